"""Starts commands and daemons as forks, which saves the time of their imports."""
