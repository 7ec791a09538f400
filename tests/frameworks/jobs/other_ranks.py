"""The common part of other_ranks_*.py. Their arguments are RUN SAVES, and they run until they are killed.

Each process resumes from the newest checkpoint in RUN, and saves SAVES more. With SAVES = 0 it is an evaluator.
It reports to the test through files in the directory MEETING_DIR, which is not on the mount.
"""

import hashlib
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

SAVE_STEPS = 10
STEP_S = 0.2  # as in real jobs, the longest pauses lie between the saves
WIDTH = 384  # 1, 2, 3 and 4 ranks can divide it


def join():
    """Joins the other ranks. Returns the arguments RUN and SAVES."""
    dist.init_process_group(
        "gloo",
        init_method=_meeting_file("rendezvous").as_uri(),
        rank=int(os.environ["RANK"]),
        world_size=int(os.environ["WORLD_SIZE"]),
    )
    torch.manual_seed(1)
    return Path(sys.argv[1]), int(sys.argv[2])


def report_load(step, weights):
    """Reports the step and the weights that this rank has loaded. Returns when the test lets it continue."""
    digest = hashlib.sha256(b"".join(tensor.detach().numpy().tobytes() for tensor in weights))
    _report("loaded", {"step": step, "weights": digest.hexdigest()})
    while not _meeting_file("continue").exists():
        time.sleep(0.05)


def report_save_and_halt(step):
    """Reports the last save of this rank, and waits for SIGKILL."""
    _report("saved", step)
    signal.pause()


def initial_rows():
    """Returns this rank's rows of a square matrix."""
    return torch.randn(WIDTH, WIDTH).chunk(dist.get_world_size())[dist.get_rank()].clone()


def loader_state():
    """Returns the buffer of this rank's data loader, which makes the size of a save depend on the number of ranks.

    No job loads it, because another number of ranks divides the data in another way.
    """
    return {f"loader_{dist.get_rank()}": torch.rand(1 << 20)}


def train(rows, first_step, saves, save):
    """Trains *rows* in place, and calls `save(step)` *saves* times. Never returns."""
    report_load(first_step, [rows])
    optimizer = torch.optim.SGD([weight := torch.nn.Parameter(rows)], lr=0.1)
    last_step = first_step + saves * SAVE_STEPS
    for step in range(first_step + 1, last_step + 1):
        optimizer.zero_grad()
        (weight @ torch.randn(WIDTH, 8)).square().mean().backward()
        optimizer.step()
        time.sleep(STEP_S)
        if step % SAVE_STEPS == 0:
            save(step)
    report_save_and_halt(last_step)


def _meeting_file(name):
    return Path(os.environ["MEETING_DIR"], name)


def _report(event, value):
    draft = _meeting_file(f"draft-{dist.get_rank()}")
    draft.write_text(json.dumps(value))
    draft.rename(_meeting_file(f"{event}-{dist.get_rank()}"))
