# Built from examples/deploy/Dockerfile, and pushed to your registry.
image: ckptfs:0.9.0
# Required: s3://BUCKET/PREFIX.
bucket: ""
# EKS: the ARN of an IAM role with access to the bucket.
role: ""
# Memory that the daemon requests on each node. 1 GiB of it is for ckptfs itself, the rest for files.
memory: 65Gi
# Another `memory` for groups of nodes, by their value of the label `groupLabel`, such as {ml.m5.xlarge: 3Gi}.
groupMemory: {}
groupLabel: node.kubernetes.io/instance-type
# The labels of the nodes that mount. Empty: ckptfs.io/node=true.
nodeSelector: {}
# Beside the usual taints of GPU nodes and of HyperPod. Empty with etcd.image or etcd.url: all taints (templates/_nodes.tpl).
# Do not tolerate karpenter.sh/disrupted, so that Karpenter waits for the daemon.
tolerations: []
# Put replicas into other zones than the writer's. AWS bills that traffic.
spreadZones: false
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
# Autoscalers leave a node alone until its files are in the bucket, but at most this long after its last save or replica.
holdSeconds: 1800
# A daemon that stops has this long to copy files that exist only on its node. When the machine shuts down, the
# kubelet's own limit applies too (docs/kubernetes.md).
stopGraceSeconds: 240
# While a node has no daemon, calls on open files wait this long, and then fail with EIO. Other calls wait on.
giveUpSeconds: 300
# RollingUpdate, or OnDelete if pods use the mount through a hostPath: they get errors when the daemon is replaced.
updateStrategy: RollingUpdate
kubeletDir: /var/lib/kubelet

# Without `image` and `url`, the nodes find each other through the bucket, and run etcd themselves.
etcd:
  # Runs three pods of this release of etcd, as release 0.8.0 did. An installation that has them must keep this value.
  image: ""
  # Empty: the default StorageClass.
  storageClass: ""
  storage: 20Gi
  # For large clusters: an etcd of your own (etcds://HOST:PORT,...). It must use the same certificate authority.
  url: ""

# With etcd.image or etcd.url: create a certificate authority, unless the Secret ckptfs-authority exists.
createAuthority: true
# Only for plain manifests. With Helm, pass --create-namespace.
createNamespace: false

monitoring:
  # A PodMonitor and alerts for the Prometheus operator.
  enabled: false
hyperpod:
  # The gateway for Amazon's HyperPod checkpointing client (docs/kubernetes.md).
  enabled: false
