"""dcp_step.py DIRECTORY RANK RANKS: loads the newest save of a DCP job, checks it, and saves the next step."""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

VALUES = 3 << 20  # 12 MiB for each rank


def weights(rank: int, step: int) -> torch.Tensor:
    return torch.rand(VALUES, generator=torch.Generator().manual_seed(100 * step + rank))


def main(directory: Path, rank: int, ranks: int) -> None:
    dist.init_process_group("gloo", init_method="tcp://node-1:29500", rank=rank, world_size=ranks)
    step = max(
        (int(path.name.removeprefix("step_")) for path in directory.glob("step_*")), default=0
    )
    if step:
        state = {f"weights_{each}": torch.zeros(VALUES) for each in range(ranks)}
        dcp.load(state, checkpoint_id=directory / f"step_{step}")
        assert all(
            torch.equal(state[f"weights_{each}"], weights(each, step)) for each in range(ranks)
        )
    print(f"resumed from step {step}.")
    dist.barrier()
    dcp.save(
        {f"weights_{rank}": weights(rank, step + 1)}, checkpoint_id=directory / f"step_{step + 1}"
    )
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
