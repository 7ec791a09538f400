"""The requests that the elected node answers for all nodes, and a single mount for itself."""
