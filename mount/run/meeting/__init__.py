"""The first phase: the nodes of a step find each other."""
