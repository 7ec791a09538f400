"""Mirrors fs/posix/. The subfolders compare single operations on a real mount with tmpfs."""
