"""Notices that etcd has lost changes, and makes those of this node again."""
