"""Mirrors mount/control/."""
