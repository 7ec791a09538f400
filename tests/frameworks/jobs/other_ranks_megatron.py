"""Trains a matrix that is split over all ranks, and saves it with megatron-core. See other_ranks.py.

That library leaves the names of the checkpoints and the pointer to its caller. Here they are as in Megatron-LM.
"""

import importlib
import os
import sys

import other_ranks
import torch
import torch.distributed as dist

# PYTHONPATH has no effect, because this process is a fork of a running Python.
sys.path.append(os.environ["MEGATRON_DIR"])
dist_checkpointing = importlib.import_module("megatron.core.dist_checkpointing")
ShardedTensor = dist_checkpointing.ShardedTensor
# The library calls these even if all tensors are on the CPU.
torch.cuda.synchronize = lambda: None
torch.cuda.current_device = lambda: "cpu"
del __file__  # otherwise each helper that the library spawns runs this file

run, saves = other_ranks.join()
pointer = run / "latest_checkpointed_iteration.txt"
rows = other_ranks.initial_rows()


def shards():
    part = 0, dist.get_rank(), dist.get_world_size()
    return {"weight": ShardedTensor.from_rank_offsets("weight", rows, part)}


def load():
    """Returns the step of the checkpoint that the pointer names, or 0 in a new run."""
    if not pointer.exists():
        return 0
    state = dist_checkpointing.load(shards(), str(run / f"iter_{int(pointer.read_text()):07d}"))
    rows.copy_(state["weight"])
    return state["iteration"]


def save(step):
    checkpoint = run / f"iter_{step:07d}"
    checkpoint.mkdir(parents=True, exist_ok=True)
    dist.barrier()
    loader = {
        key: ShardedTensor.from_rank_offsets(key, tensor)
        for key, tensor in other_ranks.loader_state().items()
    }
    dist_checkpointing.save(shards() | loader | {"iteration": step}, str(checkpoint))
    if dist.get_rank() == 0:
        pointer.write_text(str(step))
    dist.barrier()


other_ranks.train(rows, load(), saves, save)
