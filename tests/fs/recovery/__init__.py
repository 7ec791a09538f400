"""Tests of fs/recovery."""
