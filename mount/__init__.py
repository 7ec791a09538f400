"""The command line interface, the daemon, and everything that touches the operating system."""

VERSION = "0.3.0"
