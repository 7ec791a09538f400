"""Checksums of local files, and system calls for them."""
