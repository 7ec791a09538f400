# Built from examples/deploy/Dockerfile, and pushed to your registry.
image: ckptfs:0.8.0
# Required: s3://BUCKET/PREFIX.
bucket: ""
# EKS: the ARN of an IAM role with access to the bucket.
role: ""
# Memory that the daemon requests on each node. 1 GiB of it is for ckptfs itself, the rest for files.
memory: 65Gi
# A directory on each node's local disk, such as /mnt/nvme/ckptfs, for files that memory cannot hold. Empty: no disk.
disk: ""
# How much of that disk to use: a size such as 2Ti, or a percentage of its free space. Empty: 80%.
diskSize: ""
# Lines for the configuration file (docs/configuration.md), such as rules.
config: ""
# More variables for the daemon, as in a container's `env`.
env: []

# The other nodes consider a node dead after this long. Should be longer than the replacement of its pod takes.
leaseSeconds: 60
# A daemon that stops has this long to copy files that exist only on its node. When the machine shuts down, the
# kubelet's shutdownGracePeriodCriticalPods limits this: on EKS 1.34 to 30 s, unless you raise it (docs/kubernetes.md).
stopGraceSeconds: 240
# While a node has no daemon, file operations wait this long, and then fail with EIO.
giveUpSeconds: 300
# RollingUpdate, or OnDelete if pods use the mount through a hostPath: they get errors when the daemon is replaced.
updateStrategy: RollingUpdate
kubeletDir: /var/lib/kubelet

etcd:
  # Required unless `url` is set: a release of etcd, from a registry that you trust.
  image: ""
  # Empty: the default StorageClass.
  storageClass: ""
  storage: 20Gi
  # An etcd of your own (etcds://HOST:PORT,...) instead of three pods. It must use the same certificate authority.
  url: ""

# Create a certificate authority, unless the Secret ckptfs-authority exists.
createAuthority: true
# Only for plain manifests. With Helm, pass --create-namespace.
createNamespace: false

monitoring:
  # A PodMonitor and alerts for the Prometheus operator.
  enabled: false
hyperpod:
  # The gateway for Amazon's HyperPod checkpointing client (docs/kubernetes.md).
  enabled: false
