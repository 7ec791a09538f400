"""A job in the direct lane that overwrites two files, and dies inside its third save. Standard library only.

python crashing_save.py save|load
"""

import ctypes
import mmap
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path

NAMES = "model.bin", "optimizer.bin"
RESUMED = "loaded the steps [2, 2]"
TRAINING_S = 1.0


def contents(step):
    return bytes([step]) + random.Random(step).randbytes(100_003) * 50


def save():
    for step in 1, 2:
        for name in NAMES:
            Path(name).write_bytes(contents(step))
        subprocess.run(["ckptfs", "wait", "-q", "."], check=True)
        time.sleep(TRAINING_S)
    print(
        "direct bytes:",
        ctypes.c_int64.in_dll(ctypes.CDLL(None), "ckptfs_direct_bytes").value,
        flush=True,
    )
    Path(NAMES[0]).write_bytes(contents(3))
    with open(NAMES[1], "wb", 0) as file:
        file.write(contents(3)[: 1 << 20])
        os.kill(os.getpid(), signal.SIGKILL)


def load():
    with open(NAMES[1], "rb") as file, mmap.mmap(file.fileno(), 0, mmap.MAP_PRIVATE) as mapping:
        files = Path(NAMES[0]).read_bytes(), mapping[:]
    print("loaded the steps", [data[0] if data == contents(data[0]) else None for data in files])


if __name__ == "__main__":
    {"save": save, "load": load}[sys.argv[1]]()
