"""Mounts that mount(8) starts. Modules directly in mount/launcher would be installed twice (see setup.py)."""
