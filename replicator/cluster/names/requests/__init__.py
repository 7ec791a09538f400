"""Sends reads and changes to etcd: waits through outages, and first recalls the rights of other nodes."""
