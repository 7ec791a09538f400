"""The last phase: a node reports, unmounts and exits."""
