"""Multipart uploads of large files."""
