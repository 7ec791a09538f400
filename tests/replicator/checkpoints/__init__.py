"""Mirrors replicator/checkpoints/."""
