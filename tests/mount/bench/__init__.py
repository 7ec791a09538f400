"""Tests of mount/bench."""
