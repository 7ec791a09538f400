"""The job of tests.benchmarks.overflow: `MOUNT BARE MIB ROUNDS CASE`. Prints the seconds of each save as JSON."""

import json
import os
import shutil
import string
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

FIRST = "one file, of an unknown size"
SHARES = {
    FIRST: [1],
    "one file, saved before": [1],
    "eight unequal writers": [16, 1, 8, 2, 4, 1, 5, 3],
}
BLOCK = os.urandom(1 << 20)


def write(path: Path, mib: int) -> None:
    with open(path, "wb", 0) as file:
        for _ in range(mib):
            file.write(BLOCK)
        os.fsync(file.fileno())  # on NFS, a close waits as long


def save(directory: Path, name: str, sizes_mib: list[int]) -> float:
    directory.mkdir()
    paths = [directory / f"{name}_{rank}.pt" for rank in range(len(sizes_mib))]
    began_s = time.monotonic()
    with ThreadPoolExecutor(len(paths)) as pool:
        list(pool.map(write, paths, sizes_mib))
    took_s = time.monotonic() - began_s
    assert [path.stat().st_size >> 20 for path in paths] == sizes_mib
    return took_s


def main(mount: str, bare: str, mib: str, rounds: str, case: str) -> None:
    sizes_mib = [int(mib) * share // sum(SHARES[case]) for share in SHARES[case]]
    samples = []
    for step in range(int(rounds) + (case != FIRST)):
        name = f"model_{string.ascii_lowercase[step] * 3}" if case == FIRST else "model"
        bare_s = save(Path(bare, "step"), name, sizes_mib)
        shutil.rmtree(Path(bare, "step"))
        samples.append((save(Path(mount, f"step_{step}"), name, sizes_mib), bare_s))
        subprocess.run(["ckptfs", "wait", mount], check=True, stdout=subprocess.DEVNULL)
    print("samples", json.dumps(samples[-int(rounds) :]))


if __name__ == "__main__":
    main(*sys.argv[1:])
