"""The names of the job's files."""

from pathlib import Path

from tests.cluster.healing.machine import MOUNTPOINT

RUN = Path(MOUNTPOINT, "run")
POINTER = "latest"
KEPT = 3  # saves


def name_of(step: int) -> str:
    return f"step_{step}"


def step_of(path: str) -> int:
    return int(path.rpartition("step_")[2].partition("/")[0])
