"""The seed of tests that make random choices. It is the same in every run, unless CKPTFS_SEED sets another."""

import os


def seed():
    """Returns the seed, and prints it for the report of a failed test."""
    value = int(os.environ.get("CKPTFS_SEED", "0"))
    print(f"CKPTFS_SEED={value}")
    return value
