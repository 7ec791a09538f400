"""Tests of mount/run/tasks."""
