"""Tests of mount/run/leftovers."""
