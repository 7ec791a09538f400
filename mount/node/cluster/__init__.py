"""The cluster stage of mount.node.builder, and the objects that coordinate its parts."""
