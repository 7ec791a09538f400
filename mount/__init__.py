"""The command line interface, the daemon, and everything that touches the operating system."""

VERSION = "0.9.0"  # after a change, run examples/deploy/make_manifests.py
