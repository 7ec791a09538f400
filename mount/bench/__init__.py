"""Forwards to mount.cli.bench."""
