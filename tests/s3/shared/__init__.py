"""Stores that other programs use too, or that refuse requests."""
