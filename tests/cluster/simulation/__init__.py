"""Jobs and faults on a virtual cluster (tests.support.virtual)."""
