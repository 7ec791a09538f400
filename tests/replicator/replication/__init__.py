"""Mirrors replicator/replication/."""
