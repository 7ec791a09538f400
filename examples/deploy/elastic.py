"""Trains on several ranks, and resumes from the newest complete checkpoint. Started by torchrun.sh.

Each rank saves its part with torch.distributed.checkpoint, which writes the file `.metadata` last. So a checkpoint that
contains `.metadata` is complete.
"""

import argparse
import os
import re
import shutil
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

KEEP = 2


def step_of(checkpoint: Path) -> int:
    return int(re.findall(r"\d+", checkpoint.name)[-1])


def find_newest(run: Path) -> Path | None:
    """Returns the newest complete checkpoint."""
    found = [path for path in run.glob("step_*") if (path / ".metadata").exists()]
    return max(found, key=step_of, default=None)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run", type=Path)
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--every", type=int, default=5)
    parser.add_argument("--pause-s", type=float, default=0.0, help="seconds to sleep in each step")
    parser.add_argument(
        "--die-at", type=int, default=0, help="to test a restart: kill rank 0 at this step, once"
    )
    options = parser.parse_args()
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    options.run.mkdir(parents=True, exist_ok=True)

    torch.manual_seed(0)
    model = torch.nn.Linear(64, 64)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    step = 0
    if (start := find_newest(options.run)) is not None:
        state = {"model": model.state_dict(), "step": torch.tensor(0)}
        dcp.load(state, checkpoint_id=start)
        model.load_state_dict(state["model"])
        step = int(state["step"])
    if rank == 0:
        print(f"starting at step {step}", flush=True)
    while step < options.steps:
        generator = torch.Generator().manual_seed(step)
        loss = model(torch.randn(16, 64, generator=generator)).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        time.sleep(options.pause_s)
        step += 1
        if step % options.every == 0:
            state = {"model": model.state_dict(), "step": torch.tensor(step)}
            dcp.save(state, checkpoint_id=options.run / f"step_{step}")
            if rank == 0:
                print(f"saved step_{step}", flush=True)
                old = [path for path in options.run.glob("step_*") if step_of(path) <= step]
                for path in sorted(old, key=step_of)[:-KEEP]:
                    shutil.rmtree(path)
        died = options.run / "died"
        if step == options.die_at and rank == 0 and not died.exists():
            died.touch()
            os.kill(os.getpid(), 9)
    if rank == 0:
        print(f"done: step {step}, weights {model.weight.double().sum().item():.9f}", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
