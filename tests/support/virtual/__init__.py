"""Whole clusters in one process, on a virtual clock. Start with `cluster.py`."""
