"""The etcd that the nodes run themselves: its process, its members, and its rebirth from one copy."""
