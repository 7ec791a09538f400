"""trainer.py SOCKET: imports torch once, prints the CPU seconds for that, and forks a rank for each task.py.

A rank takes the namespaces and the user of its task. It knows nothing of ckptfs: it loads the highest step that has
a `.metadata`, sleeps for each step, and keeps two checkpoints.
"""

import ctypes
import gc
import itertools
import json
import os
import shutil
import signal
import socket
import struct
import sys
import tempfile
import time
import traceback
import warnings
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

PR_SET_DUMPABLE, CAPABILITY_VERSION = 4, 0x20080522


class Rank:
    def __init__(self, plan):
        self._plan, self._out, self._records = plan, Path(plan.out), Path(plan.records)
        self._record("started", pid=os.getpid())
        meeting = f"file://{plan.records}/meeting"
        dist.init_process_group("gloo", meeting, rank=plan.rank, world_size=plan.ranks)
        self._savers = dist.new_group()  # a background save must not share the group of the steps
        torch.manual_seed(plan.rank)
        self._initial = torch.rand(plan.mib << 18)
        self._weights = torch.zeros_like(self._initial)
        self._state = {f"weights_{plan.rank}": self._weights}
        self._background, self._saving = ThreadPoolExecutor(1), None

    def run(self):
        plan, signals = self._plan, []
        start = self._load()
        for _ in range(plan.trial_saves):
            start += 1
            self._save(start)
            self._await_save()
            time.sleep(plan.trial_pause_s)
        while not (self._records / "schedule").exists():
            time.sleep(0.02)
        every, skipped = json.loads((self._records / "schedule").read_text())
        if plan.saves_on_term:
            signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
        for step in itertools.count(start + skipped + 1):
            time.sleep(plan.step_s)
            dist.all_reduce(stops := torch.tensor(len(signals)))
            self._record("step", step=step)
            if stops or (step - start) % every == 0:
                self._save(step)
            if stops:
                self._await_save()
                return

    def _record(self, event, **facts):
        facts |= {"event": event, "rank": self._plan.rank, "at_s": time.monotonic()}
        with open(self._records / "events", "a") as file:
            file.write(json.dumps(facts) + "\n")

    def _steps(self, pattern):
        paths = self._out.glob(pattern)
        return sorted(int(path.relative_to(self._out).parts[0][5:]) for path in paths)

    def _load(self):
        step = max(self._steps("step_*/.metadata"), default=0)
        if step:
            dcp.load(self._state, checkpoint_id=self._out / f"step_{step}")
            assert torch.equal(self._weights, self._initial + step), f"step {step}: wrong values"
        self._record("loaded", step=step)
        dist.barrier()
        return step

    def _save(self, step):
        torch.add(self._initial, step, out=self._weights)
        self._record("saving", step=step)
        began_s = time.monotonic()
        self._await_save()
        save = dcp.async_save if self._plan.is_async else dcp.save
        path = self._out / f"step_{step}"
        result = save(self._state, checkpoint_id=path, process_group=self._savers)
        dist.barrier()
        self._record("continues", step=step, took_s=time.monotonic() - began_s)
        self._saving = self._background.submit(self._rotate, result, step, began_s)

    def _rotate(self, result, step, began_s):
        if self._plan.is_async:
            result.result()
        if self._plan.rank == 0:
            oldest = self._steps("step_*/.metadata")[-2:][0]
            for old in self._steps("step_*"):
                if old < oldest:
                    shutil.rmtree(self._out / f"step_{old}")
        self._record("saved", step=step, took_s=time.monotonic() - began_s)

    def _await_save(self):
        if self._saving:
            self._saving.result()


def join_task(task):
    """Gives this process the namespaces, the output and the user of a task, and no capabilities."""
    libc = ctypes.CDLL(None)
    pid, uid, gid = struct.unpack("3i", task.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    os.setsid()
    os.dup2(os.open(f"/proc/{pid}/fd/2", os.O_WRONLY | os.O_APPEND), 2)
    kinds = "user", "net", "uts", "mnt"
    users, *others = (os.open(f"/proc/{pid}/ns/{kind}", os.O_RDONLY) for kind in kinds)
    for namespace in others:
        assert libc.setns(namespace, 0) == 0
    os.setgroups([])
    os.setgid(gid)
    os.setuid(uid)
    if not os.path.samestat(os.fstat(users), os.stat("/proc/self/ns/user")):
        assert libc.setns(users, 0) == 0
    assert libc.capset(struct.pack("Ii", CAPABILITY_VERSION, 0), bytes(24)) == 0
    assert libc.prctl(PR_SET_DUMPABLE, 1, 0, 0, 0) == 0


def run_rank(task):
    try:
        plan = SimpleNamespace(**json.loads(task.recv(1 << 16)))
        join_task(task)
        task.send(b"%d" % os.getpid())
        Rank(plan).run()
        task.send(b"done")
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def main(address):
    warnings.simplefilter("ignore")
    with tempfile.TemporaryDirectory() as directory:  # the first calls import more modules
        for call in (dcp.save, dcp.load):
            call({"weights": torch.zeros(1)}, checkpoint_id=directory)
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.bind(address)
        shutil.chown(address, "me")
        server.listen()
        print(time.process_time(), flush=True)
        while True:
            with server.accept()[0] as task:
                if os.fork() == 0:
                    run_rank(task)


if __name__ == "__main__":
    main(sys.argv[1])
