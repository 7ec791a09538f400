"""Tests of mount/run/node."""
