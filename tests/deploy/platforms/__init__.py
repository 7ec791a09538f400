"""`tests/run.sh --platforms`: runs tests with other stores, etcd, Pythons and kernels (docs/internals/limits.md)."""
