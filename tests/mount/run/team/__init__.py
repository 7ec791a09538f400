"""Tests of mount/run/team."""
