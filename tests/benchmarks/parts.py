"""The benchmarks behind docs/benchmarks.md: the command of each, and the mount or server that it needs."""

import contextlib
import datetime
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import msgspec

from mount.bench.report import Row, describe_machine
from tests.support import harness

CLEAN_UP_S = 20
CHART = "stall.png"


class Result(msgspec.Struct):
    """The measurements of one part, and where they come from."""

    rows: list[Row]
    notes: list[str] = []
    command: str = ""
    date: str = ""
    machine: dict[str, str] = {}


# Each of these returns the values of the placeholders in a command, and its environment.


def no_service(stack):
    return {}, {}


def a_mount(lane, stack):
    mount = stack.enter_context(contextlib.closing(harness.Mount.start(size="4GiB", lane=lane)))
    return {"/ckpt": mount.path}, mount.env


class Part(NamedTuple):
    """*tiny*: options that override the sizes in *command*. *limit_s*: so that one that hangs leaves time."""

    command: str
    tiny: str
    start: Callable = no_service
    limit_s: int = 200


_RACE, _TINY_RACE = "python -m tests.benchmarks.race", "--mib 8 --files 9 --rounds 1"
_RANKS = f"{_RACE} --workload ranks --mib 672"
_KILL = f"{_RACE} --workload kill --mib 256 --files 300"
_SERIAL, _TINY_SERIAL = "python -m tests.benchmarks.serial --previous", "--mib 24 --rounds 1"
PARTS = {
    "job_costs": Part(
        "python -m tests.benchmarks.job_costs",
        "--rank-mib 4 --transfer-s 2 --rounds 1",
        limit_s=1800,
    ),
    "like_amazon": Part(
        "python -m tests.benchmarks.like_amazon",
        "--width 32 --slowdown 0.1 --initialisation-s 0 --rounds 1",
        limit_s=1200,
    ),
    "node": Part(f"{_RACE} --workload node --mib 256", _TINY_RACE, limit_s=600),
    "ranks": Part(_RANKS, _TINY_RACE, limit_s=900),
    "ranks_limited": Part(
        f"{_RANKS} --store-mb-s 100 --also 'without root'", _TINY_RACE, limit_s=900
    ),
    "zarr": Part(f"{_RACE} --workload zarr --mib 64", _TINY_RACE, limit_s=600),
    "small_calls": Part(
        "python -m tests.benchmarks.small_calls", "--files 9 --rounds 1", limit_s=600
    ),
    "many_shards": Part(
        "python -m tests.benchmarks.many_shards", "--files 9 --rounds 1", limit_s=600
    ),
    "commands": Part(
        "python -m tests.benchmarks.commands",
        "--files 20 --ranks 20 --objects 100 --rounds 1",
        limit_s=900,
    ),
    "race": Part(f"{_RACE} --mib 256 --files 300", _TINY_RACE, limit_s=1200),
    "kill": Part(_KILL, _TINY_RACE, limit_s=600),
    "kill_limited": Part(f"{_KILL} --store-mb-s 100", _TINY_RACE, limit_s=600),
    "serial_nodes": Part(f"{_SERIAL} --only replication --only remote", _TINY_SERIAL, limit_s=600),
    "serial_others": Part(
        f"{_SERIAL} --only store --only plain --only paced", _TINY_SERIAL, limit_s=600
    ),
    "stall": Part(
        f"python examples/stall_and_goodput.py /ckpt --size-mib 1024 --saves 7 --png {CHART}",
        "--size-mib 16 --saves 3 --every 1",
        partial(a_mount, "passthrough"),
    ),
    "event_loop": Part(
        "python -m tests.benchmarks.event_loop --files 50000", "--files 200 --seconds 1"
    ),
    "shared_reads": Part(
        "python -m tests.benchmarks.shared_reads --mib 64 --blocks 64 --mbit-s 80 --rounds 2",
        "--mib 4 --blocks 4 --rounds 1",
    ),
    "large_directory": Part(
        "python -m tests.benchmarks.large_directory",
        "--samples 1 --files 500 --idle-s 1",
        limit_s=600,
    ),
    "repair": Part("python -m tests.benchmarks.repair --seeds 3", "--seeds 1"),
    "thousand_nodes": Part(
        "python -m tests.benchmarks.thousand_nodes --nodes 1000 --files 800,8000",
        "--nodes 5 --files 5,20",
        limit_s=1000,
    ),
    "etcd_load": Part(
        "python -m tests.benchmarks.thousand_nodes.etcd_load",
        "--nodes 3 --each 2 --minutes 0 --pause-s 0.5",
        limit_s=2400,
    ),
    "etcd_check": Part(
        "python -m tests.benchmarks.thousand_nodes.etcd_check", "--each 2 --saves 1"
    ),
    "large_uploads": Part(
        "python -m tests.benchmarks.thousand_nodes.large_files --nodes 1000",
        "--nodes 3 --each 2 --mib 600",
        limit_s=900,
    ),
    "uploads_check": Part("python -m tests.benchmarks.thousand_nodes.check", "--each 1"),
}


def measure(part, directory, deadline_s, *, tiny):
    """Runs one part. A chart goes to *directory*. Raises SubprocessError."""
    command = f"{part.command} {part.tiny}" if tiny else part.command
    _, *words = shlex.split(command)
    with contextlib.ExitStack() as stack:
        values, env = part.start(stack)
        values[CHART] = directory / CHART
        env = os.environ | {"CKPTFS_RUN_DIR": str(harness.session_base() / "run")} | env
        output = _run(
            [sys.executable, *(values.get(word, word) for word in words), "--json"], env, deadline_s
        )
    result = msgspec.json.decode(output, type=Result)
    return Result(
        result.rows, result.notes, command, str(datetime.date.today()), describe_machine()
    )


def _run(arguments, env, deadline_s):
    # a shell starts background jobs with SIGINT ignored, and children would inherit that
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with subprocess.Popen(
        arguments, env=env, cwd=harness.REPO_ROOT, stdout=subprocess.PIPE
    ) as process:
        try:
            output, _ = process.communicate(timeout=round(deadline_s - time.monotonic()))
        except subprocess.TimeoutExpired:
            process.send_signal(signal.SIGINT)
            raise
        finally:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(CLEAN_UP_S)
            process.kill()
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, arguments)
    return output
