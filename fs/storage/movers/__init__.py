"""Movers: processes without state that encrypt and transfer file contents, so that the worker's GIL is no limit."""
