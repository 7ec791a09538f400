"""Forms and heals clusters that run their own etcd and certificate authority. Start with the folder `ownership`."""
