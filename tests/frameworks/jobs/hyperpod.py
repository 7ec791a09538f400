"""One rank of a job that saves and loads with Amazon's client for HyperPod.

Usage: hyperpod.py NAMESPACE ACTION..., with these actions:

    save=STEP                saves a checkpoint
    load=STEP                loads this checkpoint
    latest=STEP              loads the newest checkpoint, which must be STEP
    plain=STEP=DIRECTORY     loads the output of `ckptfs gateway export` for STEP, without Amazon's client
"""

import os
import sys
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor


def state(step: int) -> dict[str, Any]:
    """Returns a tensor that is sharded over all ranks, and two small values."""
    full = torch.arange(1003 * 96, dtype=torch.float32).reshape(1003, 96) + step
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    return {
        "model": {"rows": distribute_tensor(full, mesh, [Shard(0)]), "bias": full[0].clone()},
        "step": step,
    }


def load(wanted: int, **options: Any) -> None:
    """Loads a checkpoint, and compares every value with that of step *wanted*."""
    loaded, expected = state(-1), state(wanted)
    dcp.load(loaded, **options)
    assert loaded["step"] == wanted, loaded["step"]
    assert torch.equal(loaded["model"]["rows"].to_local(), expected["model"]["rows"].to_local())
    assert torch.equal(loaded["model"]["bias"], expected["model"]["bias"])


def act(namespace: str, action: str) -> None:
    kind, number, *directory = action.split("=")
    step = int(number)
    if kind == "plain":
        assert "amzn_sagemaker_checkpointing" not in sys.modules
        load(step, checkpoint_id=directory[0])
        return
    from amzn_sagemaker_checkpointing.checkpointing.filesystem import (
        SageMakerTieredStorageReader,
        SageMakerTieredStorageWriter,
    )
    from amzn_sagemaker_checkpointing.config.sagemaker_checkpoint_config import (
        SageMakerCheckpointConfig,
    )

    config = SageMakerCheckpointConfig(
        namespace=namespace,
        world_size=dist.get_world_size(),
        s3_tier_base_path=os.environ.get("S3_TIER", ""),
    )
    if kind == "save":
        dcp.save(state(step), storage_writer=SageMakerTieredStorageWriter(config, step=step))
    else:
        reader = SageMakerTieredStorageReader(config, step=None if kind == "latest" else step)
        load(step, storage_reader=reader)


def main() -> None:
    rank, world_size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    torch.set_num_threads(1)
    dist.init_process_group(
        "gloo",
        init_method=f"file://{os.environ['RENDEZVOUS_FILE']}",
        rank=rank,
        world_size=world_size,
    )
    namespace, *actions = sys.argv[1:]
    for action in actions:
        act(namespace, action)


main()
dist.barrier()
dist.destroy_process_group()
os._exit(0)  # on a normal exit, torch's background threads can abort the process
