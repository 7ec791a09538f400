"""Programs and sequences of calls that tests run on a mount."""
