"""Compatibility with earlier releases: conversions of their data, checks before a restart, and their names."""
