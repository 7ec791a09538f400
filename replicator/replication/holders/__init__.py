"""Chooses and changes the nodes that store each file."""
