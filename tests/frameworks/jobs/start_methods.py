"""Uses torch's worker processes in the current directory: start_methods.py START_METHOD save|load

`save` reads samples through a DataLoader, whose workers also write, and saves their sum with dcp.async_save in a
process. It is killed after its third save, with the workers still alive. `load` prints the newest save.
"""

import os
import signal
import sys
import tempfile
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

SAMPLES, LENGTH = 8, 1 << 18


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        if not (path := Path(f"cache/{chr(97 + index)}.pt")).exists():
            torch.save(torch.full((LENGTH,), float(index)), path)
        return torch.load(path, mmap=True).clone()


def save():
    os.setpgid(0, 0)
    os.mkdir("cache")
    with tempfile.TemporaryDirectory() as place:
        dist.init_process_group("gloo", f"file://{place}/store", rank=0, world_size=1)
        loader = torch.utils.data.DataLoader(Samples(), 2, num_workers=2, persistent_workers=True)
        weights, kind = torch.zeros(LENGTH), AsyncCheckpointerType.PROCESS
        for step in (1, 2, 3):
            weights += sum(batch.sum(0) for batch in loader)
            state, path = {"weights": weights}, f"run/step_{step}"
            dcp.async_save(state, checkpoint_id=path, async_checkpointer_type=kind).result()
    os.killpg(0, signal.SIGKILL)


def load():
    state = {"weights": torch.zeros(LENGTH)}
    dcp.load(state, checkpoint_id=(newest := max(Path("run").iterdir())), no_dist=True)
    print("loaded:", newest.name, state["weights"].unique().tolist(), len(os.listdir("cache")))


if __name__ == "__main__":
    torch.multiprocessing.set_start_method(sys.argv[1])
    {"save": save, "load": load}[sys.argv[2]]()
