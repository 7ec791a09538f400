"""The launcher and the loop of the jobs. The ranks are forks, so that a framework is imported once.

Each argument DIRECTORY is the run as one rank sees it. Each rank ends with one line of JSON.
"""

import argparse
import ctypes
import hashlib
import json
import os
import resource
import signal
import socket
import sys
import time
from pathlib import Path

import torch

SAVE_STEPS = 2
STEP_S = 1.5  # as in real jobs, the longest pauses lie between the saves
WIDTH = 96
HALT_BYTES = 32 << 10  # less than a shard of the optimizer, and more than other files of a rank


def launch(run_rank):
    """Calls `run_rank(rank, directory, options)` in each rank, with the variables of torchrun."""
    parser = argparse.ArgumentParser()
    parser.add_argument("directories", nargs="+", type=Path, metavar="DIRECTORY")
    parser.add_argument("--steps", type=int)
    parser.add_argument("--stage", type=int, help="of ZeRO")
    parser.add_argument("--halt", type=int, nargs=2, metavar=("STEP", "RANK"))
    parser.add_argument("--pause", type=int, nargs="*", default=(), metavar="STEP")
    options = parser.parse_args()
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    os.environ.update(MASTER_PORT=str(port), WORLD_SIZE=str(len(options.directories)))
    for rank, directory in enumerate(options.directories):
        if os.fork() == 0:
            os.environ.update(RANK=str(rank), LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
            torch.manual_seed(1)
            result = run_rank(rank, directory, options)
            torch.distributed.barrier()
            say(json.dumps({"rank": rank, **result}))
            os._exit(0)  # gloo's threads can block a normal exit
    sys.exit(any(os.wait()[1] for _ in options.directories))


def say(line):
    """Prints a line in one piece, since all ranks share the output."""
    os.write(1, f"\n{line}\n".encode())


def halt_inside_next_shard():
    """Makes this process and its children block for ever in the write that takes a file beyond HALT_BYTES."""
    libc = ctypes.CDLL(None)
    libc.signal(signal.SIGXFSZ, libc.pause)  # a handler in Python would let the write fail first
    resource.setrlimit(resource.RLIMIT_FSIZE, (HALT_BYTES, HALT_BYTES))


def digest_of(tensors):
    return hashlib.sha256(b"".join(t.detach().numpy().tobytes() for t in tensors)).hexdigest()


def train(job, rank, directory, options):
    """Resumes *job* if it has a checkpoint, and trains it. Returns the result of this rank."""
    directory.mkdir(exist_ok=True)
    started_at = job.load(directory)
    say(f"began at step {started_at}")
    for step in range(started_at + 1, options.steps + 1):
        job.learn(torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(10 * step + rank)))
        time.sleep(STEP_S)
        if options.halt == [step, rank]:
            halt_inside_next_shard()
        if step % SAVE_STEPS == 0:
            job.save(directory, step)
    return {"weights": digest_of(job.weights())}
