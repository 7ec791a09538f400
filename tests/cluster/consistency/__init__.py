"""Clients on five machines use one filesystem under seeded faults, and a checker judges their history."""
