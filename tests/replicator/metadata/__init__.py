"""Mirrors replicator/metadata/."""
