"""Benchmarks with temporary mounts on the object store or the etcd of a site."""
