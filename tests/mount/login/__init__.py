"""Tests of mount/login."""
