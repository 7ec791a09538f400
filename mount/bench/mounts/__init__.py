"""Benchmarks of a mount, of its store and of a cluster."""
