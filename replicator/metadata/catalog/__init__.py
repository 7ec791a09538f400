"""The catalog of a cluster, and its parts."""
