"""A job for torchrun that knows nothing of ckptfs. Each rank saves two files in place, and loads the highest step.

Its first start stalls inside the third save: one rank has not written its second file. On a plain directory, the
next start fails.
"""

import argparse
import signal
from pathlib import Path

import torch
import torch.distributed as dist

STEPS = 4


def report(text: str) -> None:
    print(f"{text}\n", end="", flush=True)  # in one write, because ranks share the output


def main(out: Path, stalling_rank: int) -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    state = {name: torch.zeros((rank + 1) << 19) for name in ("model", "optimizer")}
    start = max((int(path.name.removeprefix("step_")) for path in out.glob("step_*")), default=0)
    if start:
        state = {name: torch.load(out / f"step_{start}/{name}_{rank}.pt") for name in state}
        report(f"resumed {start} with {torch.cat(list(state.values())).unique().tolist()}")
    for step in range(start + 1, STEPS + 1):
        dist.barrier()
        (out / f"step_{step}").mkdir(exist_ok=True)
        for name, tensor in state.items():
            if (start, step, rank, name) == (0, 3, stalling_rank, "optimizer"):
                report("stalled")
                signal.pause()
            torch.save(tensor.add_(1), out / f"step_{step}/{name}_{rank}.pt")
        report(f"saved {step}")
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--stalling-rank", type=int, required=True)
    main(**vars(parser.parse_args()))
