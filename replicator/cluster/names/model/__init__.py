"""The records of names in etcd, and each change as a function of them. Pure."""
