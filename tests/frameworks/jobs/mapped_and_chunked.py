"""Saves as tensordict and Orbax do: by torch.from_file, and into an array of TensorStore whose chunks all ranks share.

mapped_and_chunked.py save DIRECTORY RANK      prints a line, and waits for one before it writes
mapped_and_chunked.py check DIRECTORY...
"""

import sys

import numpy
import tensorstore
import torch

RANKS, COUNT, CHUNKS = 3, 300_001, 8


def array(directory, **options):
    metadata = {"shape": [RANKS, CHUNKS * 1000], "chunks": [RANKS, 1000], "dtype": "<f4"}
    spec = {"driver": "zarr", "kvstore": f"file://{directory}/array/", "metadata": metadata}
    return tensorstore.open(spec, open=True, **options).result()


def save(directory, rank):
    print(flush=True)
    input()
    mapped = torch.from_file(f"{directory}/{rank}.memmap", shared=True, size=COUNT)
    array(directory, create=True)[rank] = rank + 1
    mapped.copy_(torch.arange(COUNT) + rank)


def check(directory):
    for rank in range(RANKS):
        assert (array(directory)[rank].read().result() == rank + 1).all(), (directory, rank)
        values = numpy.fromfile(f"{directory}/{rank}.memmap", "f4")
        assert (values == numpy.arange(COUNT) + rank).all(), (directory, rank)


if __name__ == "__main__":
    if sys.argv[1] == "save":
        save(sys.argv[2], int(sys.argv[3]))
    else:
        for path in sys.argv[2:]:
            check(path)
