"""Runs the real keeper against simulated jobs, nodes and an object store. See __main__.py."""
