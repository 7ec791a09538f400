"""One node: the parts of a worker, and how they are built."""
