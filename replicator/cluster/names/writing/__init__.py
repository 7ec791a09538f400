"""Publishes the new files, versions and attributes of this node."""
