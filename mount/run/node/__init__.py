"""The tools of all phases on one node: directories, locks, namespaces, processes and signals."""
