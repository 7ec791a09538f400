#!/usr/bin/env python3
"""Saves with torch.distributed.checkpoint and async_save, on two ranks.

    ckptfs run --over ./run -- python examples/dcp_async.py run

Each rank writes its own part in the background, while training continues. The example starts the ranks itself. With
torchrun, call `run_rank` in each rank.
"""

import argparse
import os
import socket
import sys
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from states import existing_directory, show
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

RANKS = 2


def make_model() -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.GELU(), torch.nn.Linear(256, 64))
    return model, torch.optim.AdamW(model.parameters())


def state_of(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    weights, moments = get_state_dict(model, optimizer)
    return {"model": weights, "optimizer": moments}


def train_step(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
    loss = model(torch.randn(16, 64)).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def run_rank(rank: int, port: int, run: Path) -> None:
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    dist.init_process_group("gloo", rank=rank, world_size=RANKS)
    model, optimizer = make_model()
    pending = None
    for step in (1, 2, 3):
        train_step(model, optimizer)
        if pending is not None:
            pending.result()  # wait until the previous checkpoint is complete
        pending = dcp.async_save(state_of(model, optimizer), checkpoint_id=run / f"step_{step}")
    assert pending is not None
    pending.result()
    wanted = {name: value.clone() for name, value in model.state_dict().items()}

    model, optimizer = make_model()  # as after a restart
    train_step(model, optimizer)
    state = state_of(model, optimizer)
    dcp.load(state, checkpoint_id=run / "step_3")
    set_state_dict(
        model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"]
    )
    same = all(torch.equal(value, wanted[name]) for name, value in model.state_dict().items())
    dist.destroy_process_group()
    if not same:
        sys.exit(f"rank {rank}: the weights loaded from {run}/step_3 differ from the saved ones")
    print(f"rank {rank}: saved {run}/step_1 to step_3, and loaded step_3 correctly")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("directory", type=existing_directory, help="directory on a ckptfs mount")
    run: Path = parser.parse_args().directory / "dcp_async"
    run.mkdir(exist_ok=True)
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    torch.multiprocessing.spawn(run_rank, (port, run), nprocs=RANKS)
    show(run)


if __name__ == "__main__":
    main()
