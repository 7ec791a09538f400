"""with_torchrun.py [crash]: resumes and ends. Without a checkpoint it saves, and then waits. With `crash` it fails."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

if __name__ == "__main__":
    dist.init_process_group("gloo")
    rank, checkpoint = dist.get_rank(), Path(os.environ["CKPTFS_DIR"], "step_1")
    torch.manual_seed(rank)
    weights = torch.rand(8 << 20)
    if has_resumed := (checkpoint / ".metadata").exists():
        loaded = torch.zeros_like(weights)
        dcp.load({f"weights_{rank}": loaded}, checkpoint_id=checkpoint)
        assert torch.equal(loaded, weights)
        os.write(1, f"resumed on {os.uname().nodename}\n".encode())
    else:
        dcp.save({f"weights_{rank}": weights}, checkpoint_id=checkpoint)
        subprocess.run(["ckptfs", "wait", "--until", "replicated", checkpoint], check=True)
        os.write(1, b"saved\n")
    dist.barrier()
    if sys.argv[1:] == ["crash"]:
        sys.exit(1)
    if not has_resumed:
        signal.pause()
    dist.destroy_process_group()
