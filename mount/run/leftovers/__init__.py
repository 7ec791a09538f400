"""Frees the RAM of ended jobs."""
