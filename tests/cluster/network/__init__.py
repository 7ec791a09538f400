"""Connections between nodes: slow and broken links, shared reads, certificates."""
