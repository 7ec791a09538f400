"""The benchmark of kills: `python -m tests.benchmarks.kills`."""
