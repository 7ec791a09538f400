"""A trainer whose workers write its checkpoints: saving_workers.py START_METHOD LAYOUT LAST_STEP [VICTIM]

It runs in the directory of its checkpoints, and first prints the steps of the files that it loads.
The VICTIM dies in the last save: `all` in the middle of its second file, or `trainer` before that file.
"""

import ctypes
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

FILE_BYTES = 2 << 20


def write(name, step, dies=False):
    with open(name, "wb") as file:
        file.write(b"%d" % step * (FILE_BYTES // 2))
        if dies:
            file.flush()
            os.killpg(0, signal.SIGKILL)
        file.write(b"%d" % step * (FILE_BYTES // 2))
    if multiprocessing.parent_process():
        print("direct:", is_direct(), flush=True)


def is_direct():
    library, name = ctypes.CDLL(None), "ckptfs_direct_bytes"
    return hasattr(library, name) and ctypes.c_int64.in_dll(library, name).value > 0


def in_process(*arguments):
    worker = multiprocessing.Process(target=write, args=arguments)
    worker.start()
    worker.join()


def save(layout, step, victim, pool):
    run, second = in_process, "model.pt"
    if layout == "pool":
        os.mkdir(f"step_{step}")
        pool.apply(write, (f"step_{step}/shard_0.pt", step))
        run, second = lambda *arguments: pool.apply(write, arguments), f"step_{step}/shard_1.pt"
    elif layout == "state":
        Path("state.json").write_text(str(step))
    else:
        (write if layout == "with the trainer" else in_process)("optim.pt", step)
    if victim == "trainer":
        raise MemoryError
    run(second, step, victim == "all")


def load():
    newest = max(Path().glob("step_*"), default=Path())
    files = sorted([*newest.glob("*.pt"), *Path().glob("*.json")])
    contents = [file.read_bytes() for file in files]
    steps = [int(data[:1]) if len(data) in (1, FILE_BYTES) else "torn" for data in contents]
    print("loaded:", *steps, flush=True)
    return steps[0] if steps else 0


if __name__ == "__main__":
    method, layout, last_step, *victim = sys.argv[1:]
    os.setpgid(0, 0)
    multiprocessing.set_start_method(method)
    first_step = load() + 1
    pool = multiprocessing.Pool(1) if layout == "pool" else None
    for step in range(first_step, int(last_step) + 1):
        save(layout, step, victim[0] if victim and step == int(last_step) else "", pool)
        subprocess.run(["ckptfs", "wait", "--quiet", "."], check=True)
        time.sleep(1)
    if pool:
        pool.close()
        pool.join()
