"""Keeps the samples of each story in a file, so that a run can be interrupted, or be made in parts."""

from pathlib import Path

import msgspec

from mount.bench.report import Row
from tests.benchmarks.job_costs.measures import ROWS, SIDES

Round = dict[str, dict[str, float]]  # seconds, by side and row


def read_rounds(file: Path) -> list[Round]:
    return msgspec.json.decode(file.read_bytes(), type=list[Round]) if file.exists() else []


def write_rounds(file: Path, rounds: list[Round]) -> None:
    draft = file.with_suffix(".new")
    draft.write_bytes(msgspec.json.encode(rounds))
    draft.replace(file)


def read_rows(directory: Path) -> list[Row]:
    """Returns the rows of all stories that have samples."""
    rounds = [one for file in directory.glob("*.json") for one in read_rounds(file)]
    rows = []
    for name in ROWS:
        samples = {side: [one[side][name] for one in rounds if name in one[side]] for side in SIDES}
        if all(samples.values()):
            rows.append(Row(name, "s", False, samples))
    return rows
