"""Tests of mount/run/output."""
