"""Kills the worker again and again while real programs use the mount. No program may see an error.

The programs check their own values. The tests only check that enough kills happened while they ran.
"""

import contextlib
import itertools
import os
import random
import sqlite3
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.frameworks import lib
from tests.frameworks.test_tools import assert_same_tree, make_tree
from tests.support.harness import Mount
from tests.support.waiting import DEADLINE_S

# Programs must finish even on a busy machine, where a worker takes seconds to start.
MAX_KILLS = 25


class Killer:
    """Kills the worker of a mount at random moments, in a thread that runs during a `with` block.

    *pause_s*: the shortest and the longest pause between two kills.
    """

    def __init__(self, mount: Mount, seed: int, pause_s: tuple[float, float] = (0.05, 0.8)):
        self.kills = 0
        self._pause_s = pause_s
        self._mount = mount
        self._rng = random.Random(seed)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="killer", daemon=True)

    def _run(self) -> None:
        pause_s = 0.02
        while self.kills < MAX_KILLS and not self._stop.wait(pause_s):
            pause_s = self._rng.uniform(*self._pause_s)
            # the worker may have exited already; then the next round kills its successor
            with contextlib.suppress(ProcessLookupError):
                killed = self._mount.kill_worker()
                self.kills += 1
                # One worker in three is killed while it starts. If all were, programs would make no progress on a busy
                # machine, where a start takes longer than the pause.
                if self._rng.random() > 1 / 3:
                    self._mount.wait_new_worker(killed)

    def __enter__(self) -> Killer:
        self._thread.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._stop.set()
        self._thread.join(DEADLINE_S)


@pytest.fixture
def killed(make_mount: Callable[..., Mount], lane: str) -> Iterator[tuple[Path, Killer]]:
    """The path of a mount, and a Killer for its worker."""
    mount = make_mount(size="2GiB", lane=lane)
    yield mount.path, Killer(mount, seed=20, pause_s=(0.05, 0.4))
    print(mount.log(20_000))  # shown when the test has failed
    assert mount.answers()
    assert mount.status()["state"] == "mounted"


def test_torch_saves_and_loads(torch: Any, killed: tuple[Path, Killer]) -> None:
    path, killer = killed
    generator = torch.Generator().manual_seed(1)
    with killer:
        for number in itertools.count():
            want = torch.randn(500_000 + number, generator=generator)
            temporary = path / "model.pt.tmp"
            torch.save({"weight": want, "step": number}, temporary)
            os.replace(temporary, path / "model.pt")
            mmap = bool(number % 2)
            got = torch.load(path / "model.pt", weights_only=True, mmap=mmap)
            assert got["step"] == number
            assert torch.equal(got["weight"], want)
            assert os.listdir(path) == ["model.pt"]
            if killer.kills >= 8:
                break


@pytest.mark.slow
@pytest.mark.parametrize("lane", ["passthrough"], indirect=True)
def test_distributed_checkpoints(torch: Any, killed: tuple[Path, Killer]) -> None:
    path, killer = killed
    with killer:
        lib.ranks("dcp", 2, "save", path / "world-2")
        while killer.kills < 5:
            lib.ranks("dcp", 1, "load", path / "world-2")


@pytest.mark.long
def test_sqlite(killed: tuple[Path, Killer]) -> None:
    path, killer = killed
    database = sqlite3.connect(path / "run.sqlite", isolation_level=None)
    database.execute("pragma journal_mode = wal")
    database.execute("create table account (id integer primary key, amount integer)")
    database.execute("create table entry (writer integer, number integer, text text)")
    database.executemany("insert into account values (?, 1000)", [(n,) for n in range(100)])
    database.close()
    commands = [
        (sys.executable, lib.JOBS / "sqlite_writer.py", path / "run.sqlite", str(writer), "1500")
        for writer in range(2)
    ]
    rounds = 0
    with killer:
        while not rounds or not killer.kills:
            lib.run_all(commands, envs=[{}, {}])
            rounds += 1
    database = sqlite3.connect(path / "run.sqlite", isolation_level=None)
    assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
    assert database.execute("select sum(amount) from account").fetchone() == (100_000,)
    assert database.execute("select count(*) from entry").fetchone() == (3000 * rounds,)
    database.close()


@pytest.mark.long
def test_trees_copied_packed_and_removed(killed: tuple[Path, Killer], tmpfs_dir: Path) -> None:
    """Thousands of changes of the namespace, each of which must be executed exactly once."""
    path, killer = killed
    make_tree(tmpfs_dir / "tree")
    with killer:
        for number in itertools.count():
            copy = path / f"copy-{number}"
            lib.run("cp", "-a", tmpfs_dir / "tree", copy)
            assert_same_tree(tmpfs_dir / "tree", copy)
            lib.run("rsync", "-aHX", f"{copy}/", path / "mirror")
            assert_same_tree(tmpfs_dir / "tree", path / "mirror")
            lib.run("tar", "-C", path, "-cf", path / "tree.tar", copy.name)
            assert lib.run("tar", "-C", path, "--compare", "-f", path / "tree.tar") == ""
            lib.run("rm", "-r", path / "mirror", path / "tree.tar", copy)
            assert os.listdir(path) == []
            if killer.kills >= 12:
                break
