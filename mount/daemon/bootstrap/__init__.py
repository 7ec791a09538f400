"""Clusters that run their own etcd and certificate authority: `ckptfs mount --new-cluster` and `--join`."""
