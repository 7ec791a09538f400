"""The parts of the commands that run in the worker."""
