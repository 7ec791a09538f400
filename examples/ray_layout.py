#!/usr/bin/env python3
"""Saves checkpoints in the layout of Ray Train, such as `checkpoint_000000/rank_0.pt`, and keeps the two newest.

    ckptfs run --over ./run -- python examples/ray_layout.py run

This example does not use Ray. It writes the same files as Ray's workers if `RunConfig(storage_path=...)` is a directory
that all nodes share. The mounts of a ckptfs cluster are such a directory.
"""

import argparse
import json
import shutil
import sys
from pathlib import Path

import torch
from states import existing_directory, show

KEEP = 2  # CheckpointConfig(num_to_keep=2)
RANKS = 2


def report(
    run: Path, number: int, ranks: list[dict[str, torch.Tensor]], metrics: dict[str, float]
) -> Path:
    """Writes the same files as `ray.train.report(metrics, checkpoint=...)` on all ranks. Returns the checkpoint."""
    checkpoint = run / f"checkpoint_{number:06d}"
    checkpoint.mkdir()
    for rank, state in enumerate(ranks):
        torch.save(state, checkpoint / f"rank_{rank}.pt")
    (checkpoint / ".metadata.json").write_text(json.dumps(metrics))
    with open(run / "result.json", "a") as file:
        file.write(json.dumps({"checkpoint_dir_name": checkpoint.name} | metrics) + "\n")
    for old in sorted(run.glob("checkpoint_*"))[:-KEEP]:
        shutil.rmtree(old)
    return checkpoint


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("directory", type=existing_directory, help="directory on a ckptfs mount")
    run: Path = parser.parse_args().directory / "ray_layout" / "TorchTrainer_0"
    shutil.rmtree(run, ignore_errors=True)
    run.mkdir(parents=True)

    torch.manual_seed(0)
    for number in range(4):
        ranks = [{"weight": torch.randn(128, 128)} for _ in range(RANKS)]
        newest = report(run, number, ranks, {"loss": 1.0 / (number + 1)})
    for rank, wanted in enumerate(ranks):
        loaded = torch.load(newest / f"rank_{rank}.pt", weights_only=True)
        if not torch.equal(loaded["weight"], wanted["weight"]):
            sys.exit(f"{newest}/rank_{rank}.pt: the loaded weights differ from the saved ones")
    kept = ", ".join(path.name for path in sorted(run.glob("checkpoint_*")))
    print(f"saved 4 checkpoints, and loaded {newest.name} correctly; kept: {kept}")
    show(run)


if __name__ == "__main__":
    main()
