"""Looks up names and attributes, and lists directories."""
