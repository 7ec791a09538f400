"""The benchmark of node kills: `python -m tests.benchmarks.kills`."""
