"""The last safe checkpoint on real mounts, judged by the code with which jobs resume."""
