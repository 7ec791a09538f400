"""Mirrors replicator/transport/."""
