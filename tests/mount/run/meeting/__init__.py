"""Tests of mount/run/meeting."""
