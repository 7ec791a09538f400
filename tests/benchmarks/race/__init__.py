"""ckptfs beside other filesystems: `python -m tests.benchmarks.race`."""
