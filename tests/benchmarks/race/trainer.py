"""The job of the race. Each line of its input calls a function of CALLS, and gets the result. Both are JSON.

Each load is compared with the saved values after its time has ended. It gets new memory, like that of a new job.
"""

import ctypes
import functools
import json
import multiprocessing
import os
import shutil
import sys
import time
from pathlib import Path

import safetensors.torch
import torch

LAYERS, SMALL_BYTES, RANKS = 32, 16 << 10, 8
CHUNKS = 2  # of each array of zarr
PR_SET_THP_DISABLE = 41


def random_state(size_bytes, layers=LAYERS):
    return {f"layer{number}": torch.rand(size_bytes // layers // 4) for number in range(layers)}


def are_equal(saved, loaded):
    if isinstance(saved, dict):
        return all(are_equal(saved[key], loaded[key]) for key in saved)
    return torch.equal(saved, loaded)


class Format:
    """Saves `state` in a directory that exists, and loads it."""

    def run(self, action, directory):
        """Returns when the action began, and when it ended."""
        ctypes.CDLL(None).malloc_trim(0)
        began_s = time.monotonic()
        if action == "save":
            directory.mkdir(exist_ok=True)
            self.save(directory)
            return began_s, time.monotonic()
        loaded = self.load(directory)
        ended_s = time.monotonic()
        self.before_comparison()
        if not are_equal(self.state, loaded):
            sys.exit(f"{directory}: the loaded values differ from the saved ones")
        return began_s, ended_s

    def before_comparison(self):
        pass


class OneFile(Format):
    def __init__(self, size_bytes):
        self.state = random_state(size_bytes)

    def save(self, directory):
        torch.save(self.state, directory / "model.pt")

    def load(self, directory):
        return torch.load(directory / "model.pt", weights_only=True)


class Mapped(OneFile):
    def load(self, directory):
        state = torch.load(directory / "model.pt", weights_only=True, mmap=True)
        for tensor in state.values():
            tensor.sum()  # reads each byte
        return state


class Safetensors(OneFile):
    def save(self, directory):
        safetensors.torch.save_file(self.state, directory / "model.safetensors")

    def load(self, directory):
        return safetensors.torch.load_file(directory / "model.safetensors")


class SmallFiles(Format):
    def __init__(self, count):
        self._count, self._data = count, os.urandom(SMALL_BYTES)

    def save(self, directory):
        for number in range(self._count):
            (directory / f"{number}.dat").write_bytes(self._data)


class Zarr(Format):
    """One array for each layer, without compression."""

    def __init__(self, size_bytes):
        import zarr

        self._zarr, self.state = zarr, random_state(size_bytes, LAYERS // 2)

    def save(self, directory):
        group = self._zarr.create_group(directory)
        for name, tensor in self.state.items():
            chunks = (len(tensor) // CHUNKS,)
            group.create_array(name, data=tensor.numpy(), chunks=chunks, compressors=None)

    def load(self, directory):
        group = self._zarr.open_group(directory, mode="r")
        return {name: torch.from_numpy(group[name][:]) for name in self.state}


class Rank(Format):
    """One rank of MLPerf Storage's checkpointing workload: weights and optimizer in the ratio 1:6, each with fsync."""

    def __init__(self, rank, size_bytes, barrier):
        torch.manual_seed(rank)
        self.before_comparison = barrier.wait  # the others need the CPUs
        self.state = {
            f"zero_pp_rank_{rank}_mp_rank_0_{kind}_states.pt": random_state(size_bytes * n // 7, n)
            for kind, n in (("model", 1), ("optim", 6))
        }

    def save(self, directory):
        for name, state in self.state.items():
            with open(directory / name, "wb") as file:
                torch.save(state, file)
                file.flush()
                os.fsync(file.fileno())

    def load(self, directory):
        return {name: torch.load(directory / name, weights_only=True) for name in self.state}


class Ranks:
    """Runs an action in all ranks at once. They are forks, so that torch is imported once."""

    def __init__(self, size_bytes):
        context = multiprocessing.get_context("fork")
        barrier, self._links = context.Barrier(RANKS), []
        for rank in range(RANKS):
            ours, theirs = context.Pipe()
            self._links.append(ours)
            arguments = theirs, rank, size_bytes // RANKS, barrier
            context.Process(target=self._serve, args=arguments, daemon=True).start()
            theirs.close()

    def _serve(self, link, *arguments):
        ctypes.CDLL(None).prctl(1, 9)  # PR_SET_PDEATHSIG: SIGKILL
        rank = Rank(*arguments)
        while True:
            link.send(rank.run(*link.recv()))

    def run(self, action, directory):
        for link in self._links:
            link.send((action, directory))
        began_s, ended_s = zip(*(link.recv() for link in self._links), strict=True)
        return min(began_s), max(ended_s)


FORMATS = {
    "file": OneFile,
    "mapped": Mapped,
    "safetensors": Safetensors,
    "small": SmallFiles,
    "zarr": Zarr,
    "ranks": Ranks,
}


@functools.cache
def format_of(name, amount):
    torch.manual_seed(0)  # the trainer of another node compares with the same values
    return FORMATS[name](amount)


CALLS = {
    "run": lambda action, name, amount, path: format_of(name, amount).run(action, Path(path)),
    "pid": os.getpid,
    "remove": shutil.rmtree,
    "state": lambda path: os.getxattr(path, "user.ckptfs.state").decode(),
    "has_library": lambda: hasattr(ctypes.CDLL(None), "ckptfs_direct_bytes"),
    "forbid_huge_pages": lambda: ctypes.CDLL(None).prctl(PR_SET_THP_DISABLE, 1, 0, 0, 0),
}


def main() -> None:
    torch.set_num_threads(1)
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        print(json.dumps(CALLS[name](*arguments)), flush=True)


if __name__ == "__main__":
    main()
