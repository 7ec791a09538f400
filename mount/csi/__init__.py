"""The CSI node plugin, through which pods of Kubernetes use the mount of their node."""
