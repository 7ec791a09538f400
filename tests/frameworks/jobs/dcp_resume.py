"""dcp_resume.py save|load RENDEZVOUS RANKS RANK: saves two steps with 24 MiB for each rank, or loads the second."""

import os
import sys

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard

action, rendezvous, ranks, rank = *sys.argv[1:3], *map(int, sys.argv[3:])
dist.init_process_group("gloo", init_method=f"file://{rendezvous}", rank=rank, world_size=ranks)
mesh = init_device_mesh("cpu", (ranks,))


def state_at(step):
    shard = torch.arange(6 << 20, dtype=torch.int32) + step + rank
    return {"weights": DTensor.from_local(shard, mesh, [Shard(0)]), "step": step}


if action == "save":
    for step in (10, 20):
        dcp.save(state_at(step), checkpoint_id=f"step_{step}")
else:
    dcp.load(state := state_at(0), checkpoint_id="step_20")
    assert torch.equal(state["weights"].to_local(), state_at(20)["weights"].to_local())
    print(f"loaded step {state['step']}", flush=True)
dist.barrier()
os._exit(0)  # torch's threads can abort a normal exit
