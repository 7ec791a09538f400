"""A real Kubernetes on this machine, and the run of `tests/run.sh --kubernetes` on it."""
