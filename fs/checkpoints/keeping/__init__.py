"""Decides which checkpoint of a series is complete, safe, and returns after a loss. Pure."""
