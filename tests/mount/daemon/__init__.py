"""Mirrors mount/daemon/."""
