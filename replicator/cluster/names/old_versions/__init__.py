"""Keeps the versions of files that a reader, a merge or a lost node may still need."""
