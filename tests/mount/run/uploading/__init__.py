"""Tests of mount/run/uploading."""
