"""Random concurrent calls of three nodes on a few shared names are linearisable: some order explains all results.

As a program, this tries many seeds: `python -m tests.cluster.namespace.test_linearisability FIRST LAST`. It prints each
result, and continues after a failure.
"""

import contextlib
import errno
import os
import random
import stat
import sys
import threading
import time
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.cluster.conftest import NodeMaker
from tests.support import harness
from tests.support.harness import Mount
from tests.support.linearisability import Call, History, Unexplained
from tests.support.services.etcd import EtcdCluster
from tests.support.tiers import mostly_long
from tests.support.waiting import DEADLINE_S
from tests.support.workloads.random_calls import (
    FILES_ONLY,
    IN_PLACE,
    WITH_DIRECTORIES,
    Choice,
    RandomCalls,
)

DURATION_S = 5.0
TEMPORARY = "new"


class Scenario(NamedTuple):
    """The calls to make, and the number of threads on each node. *is_exact*: the directory cache is off."""

    choice: Choice
    threads: int = 1
    kills: bool = False
    is_exact: bool = True


WITHOUT_WRITES = {
    name: weight for name, weight in WITH_DIRECTORIES.weights.items() if name not in IN_PLACE
}
SCENARIOS = {
    "files": Scenario(FILES_ONLY),
    "directories": Scenario(WITH_DIRECTORIES),
    "threads": Scenario(WITH_DIRECTORIES._replace(weights=WITHOUT_WRITES), threads=2),
    "killed": Scenario(WITH_DIRECTORIES, kills=True),
    # After a listing, stat() may return old attributes, and rename() may use old entries: if both names seem to be
    # links to one file, it does nothing.
    "cached": Scenario(
        FILES_ONLY._replace(
            weights={
                name: weight
                for name, weight in FILES_ONLY.weights.items()
                if name not in ("stat", "link", "rename")
            }
        ),
        is_exact=False,
    ),
}


class Caller:
    """One thread that makes random calls below *root* and records them."""

    def __init__(self, name: str, root: Path, choice: Choice, seed: str) -> None:
        self.name = name
        self.calls: list[Call] = []
        self._root = root
        self._random = RandomCalls(name, choice, seed)

    def run(self, until_s: float) -> None:
        """Makes calls until a time of the monotonic clock."""
        while time.monotonic() < until_s:
            name, args = self._random.next()
            source = f"{TEMPORARY}-{self.name}"
            if name == "replace":
                self.write(source, args[1])
            start_ns = time.monotonic_ns()
            try:
                call = self.rename if name == "replace" else getattr(self, name)
                result = call(*((source, args[0]) if name == "replace" else args))
            except OSError as error:
                result = errno.errorcode[error.errno or 0]
            self.calls.append(Call(self.name, name, args, start_ns, time.monotonic_ns(), result))
            if name == "replace" and result is not None:
                self.unlink(source)
            time.sleep(self._random.chance.choice((0, 0, 0.001, 0.01)))

    def _path(self, path: str) -> str:
        return f"{self._root}/{path}"

    def _put(self, path: str, flags: int, data: bytes) -> None:
        fd = os.open(path, os.O_WRONLY | flags, 0o644)
        os.write(fd, data)
        os.close(fd)

    # system calls

    def create(self, path: str, data: bytes) -> None:
        self._put(self._path(path), os.O_CREAT | os.O_EXCL, data)

    def write(self, path: str, data: bytes) -> None:
        self._put(self._path(path), os.O_CREAT | os.O_TRUNC, data)

    def overwrite(self, path: str, data: bytes) -> None:
        self._put(self._path(path), os.O_TRUNC, data)

    def read(self, path: str) -> bytes:
        fd = os.open(self._path(path), os.O_RDONLY)
        try:
            return os.read(fd, 1000)
        finally:
            os.close(fd)

    def stat(self, path: str) -> tuple[Any, ...]:
        found = os.lstat(self._path(path))
        if stat.S_ISDIR(found.st_mode):
            return ("directory",)
        return "file", found.st_nlink, found.st_size

    def listdir(self, path: str) -> tuple[str, ...]:
        names = os.listdir(self._path(path))
        return tuple(sorted(name for name in names if not name.startswith(TEMPORARY)))

    def unlink(self, path: str) -> None:
        os.unlink(self._path(path))

    def mkdir(self, path: str) -> None:
        os.mkdir(self._path(path))

    def rmdir(self, path: str) -> None:
        os.rmdir(self._path(path))

    def link(self, path: str, new: str) -> None:
        os.link(self._path(path), self._path(new))

    def rename(self, path: str, new: str) -> None:
        os.rename(self._path(path), self._path(new))


def make_calls(mounts: list[Mount], scenario: Scenario, seed: str) -> list[Call]:
    """Makes concurrent calls on all nodes, in a new directory."""
    directory = f"history {seed}"
    (mounts[0].path / directory).mkdir()
    callers = [
        Caller(f"{'abc'[node]}{number}", mount.path / directory, scenario.choice, seed)
        for number in range(scenario.threads)
        for node, mount in enumerate(mounts)
    ]
    until_s = time.monotonic() + DURATION_S
    threads = [threading.Thread(target=each.run, args=(until_s,), daemon=True) for each in callers]
    for thread in threads:
        thread.start()
    chance = random.Random(seed)
    while scenario.kills and time.monotonic() < until_s - 1:
        time.sleep(chance.uniform(0.2, 1.0))
        with contextlib.suppress(ProcessLookupError):
            chance.choice(mounts).kill_worker()
        # a request that sees three workers die gets EIO (SEMANTICS.md), so let the running calls end
        counts = [len(each.calls) for each in callers]
        for each, count in zip(callers, counts, strict=True):
            while len(each.calls) == count and time.monotonic() < until_s:
                time.sleep(0.01)
    for thread in threads:
        thread.join(DEADLINE_S)
        assert not thread.is_alive(), "a call does not return"
    return [call for caller in callers for call in caller.calls]


def check(calls: list[Call]) -> Unexplained | None:
    """Returns the first call that no order explains."""
    begin_ns = min(call.start_ns for call in calls)
    return History(
        call._replace(start_ns=call.start_ns - begin_ns, end_ns=call.end_ns - begin_ns)
        for call in calls
    ).find_unexplained()


def start(nodes: NodeMaker, *, is_exact: bool) -> list[Mount]:
    """Starts three nodes. *is_exact*: without a directory cache."""
    nodes.settings = "directory_cache_s = 0.0\n" if is_exact else ""
    lanes = {"a": "passthrough", "b": "plain", "c": "passthrough"}
    return [nodes.add(name, lane=lane) for name, lane in lanes.items()]


@pytest.mark.parametrize("name", mostly_long(SCENARIOS, "killed"))
def test_concurrent_calls_are_linearisable(nodes: NodeMaker, name: str) -> None:
    scenario = SCENARIOS[name]
    calls = make_calls(start(nodes, is_exact=scenario.is_exact), scenario, name)
    unexplained = check(calls)
    assert unexplained is None, str(unexplained)


def main(first: int, last: int, *names: str) -> None:
    """Tries many seeds."""
    harness.close_stale()
    chosen = {name: SCENARIOS[name] for name in names or SCENARIOS}
    etcd = EtcdCluster(harness.session_base() / "etcd")
    counts: Counter[str] = Counter()
    try:
        for is_exact in {scenario.is_exact for scenario in chosen.values()}:
            nodes = NodeMaker(etcd)
            mounts = start(nodes, is_exact=is_exact)
            for seed in range(first, last + 1):
                for name, scenario in chosen.items():
                    if scenario.is_exact == is_exact:
                        calls = make_calls(mounts, scenario, f"{name} {seed}")
                        unexplained = check(calls)
                        counts.update(histories=1, calls=len(calls))
                        counts.update(call.result for call in calls if isinstance(call.result, str))
                        print(f"{name} {seed}: {len(calls)} calls; {unexplained}", flush=True)
                        if unexplained is not None:
                            nodes.show_logs()
            nodes.close()
    finally:
        print(dict(counts))
        harness.close_all()
        etcd.close()


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), *sys.argv[3:])
