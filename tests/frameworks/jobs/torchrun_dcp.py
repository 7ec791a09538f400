"""Two ranks under torchrun that save with DCP and keep one checkpoint: torchrun_dcp.py DIR0:DIR1 MAX_STEPS [resume].

Each rank has its own path to the run. The job resumes from the highest step, without checking that it is complete.
Prints as JSON: a digest of the final weights, and the step at which it started.
"""

import hashlib
import json
import os
import shutil
import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed import run as torchrun
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

SAVE_STEPS = 2


def saved_steps(run: Path) -> list[int]:
    return sorted(int(path.name.removeprefix("step_")) for path in run.glob("step_*"))


def train() -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    run, max_steps = Path(sys.argv[1].split(os.pathsep)[rank]), int(sys.argv[2])
    torch.manual_seed(0)
    layers = torch.nn.Sequential(*(torch.nn.Linear(128, 128) for _ in range(4)))
    model = torch.nn.parallel.DistributedDataParallel(layers)
    optimizer = torch.optim.Adam(model.parameters())

    def state() -> dict:
        names = "model_state_dict", "optim_state_dict"
        return dict(zip(names, get_state_dict(model, optimizer), strict=True))

    first = 0
    if sys.argv[3:] == ["resume"]:
        first, loaded = saved_steps(run)[-1], state()
        dcp.load(loaded, checkpoint_id=run / f"step_{first}")
        set_state_dict(model, optimizer, **loaded)
    for step in range(first + 1, max_steps + 1):
        inputs = torch.randn(16, 128, generator=torch.Generator().manual_seed(2 * step + rank))
        loss = (model(inputs) - inputs.sin()).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % SAVE_STEPS == 0:
            dcp.save(state(), checkpoint_id=run / f"step_{step}")
            if rank == 0:
                print(f"saved {run}/step_{step}", flush=True)
                for old in saved_steps(run)[:-1]:
                    shutil.rmtree(run / f"step_{old}")
    if rank == 0:
        weights = b"".join(value.numpy().tobytes() for value in layers.state_dict().values())
        print(
            json.dumps({"weights": hashlib.sha256(weights).hexdigest(), "started_at": first}),
            flush=True,
        )
    dist.barrier()
    dist.destroy_process_group()


if "RANK" in os.environ:
    train()
else:
    # Forked ranks need not import torch again.
    options = (
        "--standalone --local-addr=127.0.0.1 --nproc-per-node=2 --start-method=fork --run-path"
    )
    torchrun.main([*options.split(), *sys.argv])
