"""What lets a node answer from its cache, without asking etcd."""
