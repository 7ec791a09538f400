"""A rank of a job with DDP and torch.distributed.checkpoint. It resumes from the newest step that has `.metadata`.

dcp_job.py DIRECTORY control     trains to the end, and prints a hash of the weights
dcp_job.py DIRECTORY faults      the same, but its first two attempts stop where the test needs them
dcp_job.py DIRECTORY load        prints the hash of the final model
"""

import hashlib
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

RUN, MODE = Path(sys.argv[1]), sys.argv[2]
STEPS = 6
torch.set_num_threads(1)
torch.manual_seed(0)
model = torch.nn.Sequential(*(torch.nn.Linear(256, 256) for _ in range(4)))


def print_weights() -> None:
    data = b"".join(tensor.numpy().tobytes() for tensor in model.state_dict().values())
    print("weights", hashlib.sha256(data).hexdigest())


class Writer(dcp.FileSystemWriter):
    def write_data(self, plan, planner):
        if MODE == "faults" and (resumed, step, rank) == (0, 3, 1):
            with open(Path(self.path, "__1_0.distcp"), "wb", buffering=0) as shard:
                shard.write(bytes(100_000))
                print("inside a save")
                time.sleep(3600)
        return super().write_data(plan, planner)


if MODE == "load":
    dcp.load(model.state_dict(), checkpoint_id=RUN / "final")
    print_weights()
    sys.exit()

rank = int(os.environ["JOB_COMPLETION_INDEX"])
dist.init_process_group("gloo", rank=rank, world_size=2)
parallel = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(parallel.parameters(), lr=0.1, momentum=0.9)
resumed = max((int(path.parent.name[5:]) for path in RUN.glob("step_*/.metadata")), default=0)


def state() -> dict:
    return dict(zip(("model", "optimizer"), get_state_dict(parallel, optimizer), strict=True))


if resumed:
    dcp.load(loaded := state(), checkpoint_id=RUN / f"step_{resumed}")
    set_state_dict(
        parallel, optimizer, model_state_dict=loaded["model"], optim_state_dict=loaded["optimizer"]
    )
print("resumed", resumed)
for step in range(resumed + 1, STEPS + 1):
    batch = torch.randn(8, 256, generator=torch.Generator().manual_seed(2 * step + rank))
    optimizer.zero_grad()
    (parallel(batch) - batch).square().mean().backward()
    optimizer.step()
    dcp.save(state(), storage_writer=Writer(RUN / f"step_{step}"))
    print("saved", step)
    if MODE == "faults" and (resumed, step) == (2, 4):
        while True:  # fails when the other rank has died
            dist.barrier()
            time.sleep(1)
dcp.save(model.state_dict(), checkpoint_id=RUN / "final")
print_weights()
dist.destroy_process_group()
