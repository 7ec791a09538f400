"""Tests of mount/run/restart."""
