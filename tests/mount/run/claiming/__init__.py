"""Tests of mount/run/claiming."""
