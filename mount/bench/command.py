"""Forwards to mount.cli.bench.command."""

from mount.cli.bench.command import bench as bench
