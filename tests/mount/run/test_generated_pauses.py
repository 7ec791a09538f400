"""The jobs of tests.cluster.simulation.pauses under `ckptfs run`, with default timeouts. SIGSTOP pauses a part."""

import contextlib
import inspect
import os
import pickle
import signal
import sys
import time
from pathlib import Path

import pytest

from fs.fuse.exit_status import read_proc
from mount.system.run_dir import RunDir
from replicator.cluster.names.lookup.name_reader import CACHE_S
from tests.cluster.simulation.pauses import call_bare, contents, script_of
from tests.mount.run.test_cluster import with_etcd
from tests.support import harness
from tests.support.slow_directory import SlowDirectory
from tests.support.waiting import wait_until

RANK = f"""import fcntl, os, pickle, shutil, sys, time
from pathlib import Path
{inspect.getsource(call_bare)}
top, shared, rank = Path(os.environ["CKPTFS_DIR"]), Path(os.environ["SHARED"]), int(sys.argv[1])
phases, paused_phase = pickle.loads((shared / "script").read_bytes())

def meet(number):
    (shared / f"at-{{number}}-{{rank}}").touch()
    names = [f"at-{{number}}-{{other}}" for other in range(len(phases[0]))]
    while not all((shared / name).exists() for name in names + ["go"] * (number == paused_phase)):
        time.sleep(0.01)

cached_until_s = 0
for number, phase in enumerate(phases):
    meet(number)
    for call, result in phase[rank]:
        with open(top / "data/lock" if call[0] == "count" else shared / f"at-0-{{rank}}") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            left_s, found = cached_until_s - time.monotonic(), call_bare(top, *call)
            if call[0] == "list":
                cached_until_s = time.monotonic() + {CACHE_S}
            elif call[0] == "size" and found != result and left_s > 0:  # stat() right after a listing may be old
                time.sleep(left_s)
                found = call_bare(top, *call)
            assert found == result, (number, call[:2], str(found)[:200])
meet(len(phases))
"""
PARTS = "store", "etcd", "worker", "node"


def pids_of(part, task, store):
    if part == "store":
        return [store._server.pid]
    if part == "worker":
        runs = (RunDir(path.name, path.parent) for path in task.node.run_dir.glob("job-*"))
        return [
            state.worker_pid for run in runs if (state := run.supervisor()) and state.worker_pid
        ]
    pids = {*task.node.pids(), task.process.pid}
    return [pid for pid in pids if part == "node" or read_proc(f"{pid}/comm") == b"etcd\n"]


def cases():
    """The default tier has a pause beyond the lease. The long ones also outlast each former limit of a minute."""
    yield pytest.param(1, "etcd", 13, "seeded")
    for seed, when in enumerate(["seeded"] * 4 + ["start"] * 4 + ["end"] * 4):
        yield pytest.param(seed, PARTS[seed % 4], 70, when, marks=pytest.mark.long)


@pytest.mark.mount
@with_etcd
@pytest.mark.parametrize(("seed", "part", "length_s", "when"), list(cases()))
def test_a_real_job_outlasts_a_pause(site, seed, part, length_s, when):
    script, bare = script_of(seed, length_s, part), site.base / "bare"
    phase = {"start": -1, "end": len(script.phases)}.get(when, script.pause.phase)
    with contextlib.closing(SlowDirectory(site.base / "share", os.getuid())) as store:
        for name, data in (script.before | {"data/lock": b"."}).items():
            for top in (bare, store.on_server):
                call_bare(top, "write", name, data)
        phases = [
            [[(call, call_bare(bare, *call)) for call in calls] for calls in ranks]
            for ranks in script.phases
        ]
        (site.base / "script").write_bytes(pickle.dumps((phases, phase)))
        Path(program := site.base / "rank.py").write_text(RANK)
        commands = {
            "abc"[rank]: f"{sys.executable} {program} {rank}" for rank in range(script.nodes)
        }
        tasks = site.start_step(commands, "--durable", str(store.path))
        task = tasks[script.pause.node]
        if phase >= 0:
            wait_until(lambda: len([*site.base.glob(f"at-{phase}-*")]) == len(tasks), "the phase")
        wait_until(lambda: pids_of("etcd", task, store), "the start of etcd")
        pids = wait_until(lambda: pids_of(part, task, store), f"the {part}")
        for pid in pids:
            harness.kill_pid(pid, signal.SIGSTOP)
        site.flag("go")
        time.sleep(length_s)
        for pid in pids:
            harness.kill_pid(pid, signal.SIGCONT)
        for task in tasks:
            task.succeeds()
        assert contents(store.on_server) == contents(bare)
