"""Tests of mount/run/leaving."""
