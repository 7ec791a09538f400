"""Versions of files that a newer version has replaced."""
