"""Compares how long torch.save of 256 MiB stalls a job under two installations. Needs root and etcd.

    python -m tests.upgrade.stall OLD/bin/ckptfs NEW/bin/ckptfs

Each gets two nodes and a directory as the store. They save in random order, and delete the previous
checkpoint within the measured time. Each is uploaded before the next begins.
"""

import contextlib
import mmap
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import torch

from tests.support.services.etcd import EtcdCluster

SAVES, WARM_UP = 31, 2


def start(stack, program, base, url):
    """Mounts two nodes. Returns the one that does not publish, and a function that waits for its uploads."""
    env = os.environ | {"CKPTFS_RUN_DIR": str(base / "run")}

    def run(*words):
        subprocess.run([program, *map(str, words)], env=env, check=True, capture_output=True)

    (base / "store").mkdir(parents=True)
    for node in "ab":
        (base / node).mkdir()
        cluster = "--cluster", url, "--node", node, "--insecure-loopback"
        run("mount", base / node, "--size", "4GiB", "--durable", f"file://{base}/store", *cluster)
        stack.callback(run, "umount", base / node, "--discard", "--force")
    return base / "b", lambda: run("wait", base / "b")


def main(programs):
    weights, rng = torch.rand(64 << 20), random.Random(0)
    with contextlib.ExitStack() as stack:
        base = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
        etcd = stack.enter_context(contextlib.closing(EtcdCluster(base / "etcd")))
        mounts = [
            start(stack, each, base / str(n), f"{etcd.url}/c{n}") for n, each in enumerate(programs)
        ]
        for name in ("step_{}.pt", "last.ckpt"):
            stalls_s = [], []
            for step in range(WARM_UP + SAVES):
                for (path, wait), times in rng.sample(list(zip(mounts, stalls_s, strict=True)), 2):
                    # the first access to a page is slow in a virtual machine
                    mmap.mmap(-1, 768 << 20, mmap.MAP_PRIVATE | mmap.MAP_POPULATE).close()
                    began_s = time.perf_counter()
                    torch.save(weights, path / name.format(step))
                    (path / f"step_{step - 1}.pt").unlink(missing_ok=True)
                    times.append(time.perf_counter() - began_s)
                    wait()
                    time.sleep(0.3)
            old_s, new_s = (statistics.median(times[WARM_UP:]) for times in stalls_s)
            print(f"{name}: {old_s:.3f} s, {new_s:.3f} s, ratio {new_s / old_s:.2f}", flush=True)
            for times in stalls_s:
                print("   ", *(f"{each:.3f}" for each in times[WARM_UP:]), flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
