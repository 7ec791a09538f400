#!/usr/bin/env python3
"""Resumes from the newest complete checkpoint, and ends only when the last one is in the store.

    ckptfs run --over ./run -- python examples/python_interface.py run

Needs a mount with --durable. Run it twice to see it resume.
"""

import argparse
import json
from pathlib import Path

import ckptfs

STEPS, SAVE_EVERY = 30, 10


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("directory", type=Path, help="directory on a ckptfs mount")
    run: Path = parser.parse_args().directory / "python_interface"

    # An exception ends the job: only None means that it is right to start from the beginning.
    step = 0
    if checkpoint := ckptfs.latest(run):
        step = json.loads(Path(checkpoint, "state.json").read_text())["step"]
        print(f"resumed from {checkpoint}")

    for _ in range(STEPS):
        step += 1
        if step % SAVE_EVERY == 0:
            saved = run / f"step_{step}"
            saved.mkdir(parents=True, exist_ok=True)
            (saved / "model.bin").write_bytes(bytes([step % 256]) * 4096)
            (saved / "state.json").write_text(json.dumps({"step": step}))

    ckptfs.persist(saved)  # even if a rule uploads only some checkpoints
    ckptfs.wait(saved, timeout=600)
    for checkpoint in ckptfs.checkpoints(run):
        print(f"{checkpoint}: {checkpoint.tier}, {checkpoint.problem or 'complete'}")


if __name__ == "__main__":
    main()
