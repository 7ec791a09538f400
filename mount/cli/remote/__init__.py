"""Runs commands in the worker of a mount, and shows their progress."""
