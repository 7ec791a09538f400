"""Tests of mount/run/mounting."""
