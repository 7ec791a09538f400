"""The etcd that the nodes run themselves: its process, its members, and its recovery from one copy."""
