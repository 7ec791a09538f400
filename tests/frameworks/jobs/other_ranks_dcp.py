"""Trains a matrix that is split over all ranks, and saves it with DCP. See other_ranks.py."""

import other_ranks
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard

run, saves = other_ranks.join()
mesh = init_device_mesh("cpu", (dist.get_world_size(),))
rows = other_ranks.initial_rows()
state = {"weight": DTensor.from_local(rows, mesh, [Shard(0)]), "step": 0}


def save(step):
    dcp.save(
        state | other_ranks.loader_state() | {"step": step}, checkpoint_id=run / f"step_{step}"
    )


if steps := [int(path.parent.name.removeprefix("step_")) for path in run.glob("step_*/.metadata")]:
    dcp.load(state, checkpoint_id=run / f"step_{max(steps)}")
other_ranks.train(rows, state["step"], saves, save)
