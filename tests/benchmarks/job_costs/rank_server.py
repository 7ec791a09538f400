"""rank_server.py SOCKET MODULE: imports a training program once, and forks a rank of it for each task.py.

So the nodes do not compete for the CPUs of one machine with their imports. A rank takes the namespaces, the user and
the environment of its task, and with that the direct lane. This process must have preloaded the lane's library.
"""

import ctypes
import functools
import gc
import importlib
import json
import os
import shutil
import signal
import socket
import struct
import sys
import time
import traceback
import warnings
from types import ModuleType, SimpleNamespace

import torch.distributed as dist

PR_SET_DUMPABLE, CAPABILITY_VERSION = 4, 0x20080522


def record(plan: SimpleNamespace, event: str, **facts: int) -> None:
    line = json.dumps(facts | {"event": event, "rank": plan.rank, "at_s": time.monotonic()})
    with open(f"{plan.records}/events", "a") as file:
        file.write(f"{line}\n")


def join_task(task: socket.socket) -> None:
    """Gives this process the namespaces, the output and the user of a task, and no capabilities."""
    libc = ctypes.CDLL(None)
    pid, uid, gid = struct.unpack("3i", task.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    os.setsid()
    os.dup2(os.open(f"/proc/{pid}/fd/2", os.O_WRONLY | os.O_APPEND), 2)
    os.dup2(2, 1)
    kinds = "user", "net", "uts", "mnt"
    users, *others = (os.open(f"/proc/{pid}/ns/{kind}", os.O_RDONLY) for kind in kinds)
    for namespace in others:
        os.setns(namespace)
    os.setgroups([])
    os.setgid(gid)
    os.setuid(uid)
    if not os.path.samestat(os.fstat(users), os.stat("/proc/self/ns/user")):
        os.setns(users)
    assert libc.capset(struct.pack("Ii", CAPABILITY_VERSION, 0), bytes(24)) == 0
    assert libc.prctl(PR_SET_DUMPABLE, 1, 0, 0, 0) == 0


def run_rank(task: socket.socket, program: ModuleType) -> None:
    try:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        plan = SimpleNamespace(**json.loads(task.recv(1 << 16)))
        join_task(task)
        os.environ.update(plan.env, RANK=str(plan.rank), WORLD_SIZE=str(plan.ranks))
        os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1", MASTER_ADDR="localhost")
        libc, arena = ctypes.CDLL(None), os.environb.get(b"_CKPTFS_ARENA")
        assert bool(arena) == plan.has_mount, "the job has no mount, or not the direct lane"
        libc.ckptfs_direct_attach(arena)
        record(plan, "started")
        meeting = f"file://{plan.records}/meeting"
        dist.init_process_group("gloo", meeting, rank=plan.rank, world_size=plan.ranks)
        program.run(plan, functools.partial(record, plan))
        direct_bytes = ctypes.c_int64.in_dll(libc, "ckptfs_direct_bytes").value
        print(f"rank {plan.rank}: {direct_bytes} bytes in the direct lane", flush=True)
        dist.barrier()
        if plan.then == "idle":
            signal.pause()
        task.send(b"done")
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def main(address: str, module: str) -> None:
    warnings.simplefilter("ignore")
    program = importlib.import_module(module)
    program.warm_up()
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.bind(address)
        shutil.chown(address, "me")
        server.listen()
        print("ready", flush=True)
        while True:
            with server.accept()[0] as task:
                if os.fork() == 0:
                    run_rank(task, program)


if __name__ == "__main__":
    main(*sys.argv[1:])
