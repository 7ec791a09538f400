"""Members of etcd, workers, supervisors and whole nodes are killed with SIGKILL while every node saves.

Like a rank, a saver writes a checkpoint under a temporary name, replicates it with fsync, renames it, and removes old
checkpoints. In the end, all acknowledged files have to exist with their contents, and nothing else.
"""

import itertools
import os
import random
import shutil
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster.conftest import NodeMaker
from tests.cluster.replication.test_copies import members_of
from tests.support.harness import Mount
from tests.support.services.etcd import EtcdCluster
from tests.support.waiting import DEADLINE_S, wait_until
from tests.support.workloads import seeds

KEPT = 4
PAUSE_S = 0.05


class Saver(threading.Thread):
    """Saves on one node until `over` is set. After an error, it continues when its node is mounted again."""

    def __init__(self, mount: Mount, name: str, over: threading.Event) -> None:
        super().__init__(name=f"saver {name}", daemon=True)
        self.saved: dict[str, bytes] = {}
        self.errors: list[OSError] = []
        self.saves = 0
        self._mount = mount
        self._name = name
        self._over = over
        (mount.path / f"of-{name}").mkdir()

    def run(self) -> None:
        for step in itertools.count():
            directory = self._mount.path / f"of-{self._name}/step-{step}"
            try:
                self._save(directory)
                if step >= KEPT:
                    self._remove(directory.with_name(f"step-{step - KEPT}"))
            except OSError as error:
                self.errors.append(error)
                self._clean_up(directory.parent)
            # stands for the training between two saves; without a pause, restarting nodes would wait for the CPU
            if self._over.wait(PAUSE_S):
                return

    def _key(self, directory: Path) -> str:
        return f"{directory.relative_to(self._mount.path)}/model"

    def _save(self, directory: Path) -> None:
        directory.mkdir()  # without its parent, so that it fails on a bare mountpoint
        data = os.urandom(30_000)
        with open(directory / "tmp", "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        (directory / "tmp").rename(directory / "model")
        self.saved[self._key(directory)] = data
        self.saves += 1

    def _remove(self, directory: Path) -> None:
        self.saved.pop(self._key(directory), None)
        shutil.rmtree(directory)

    def _clean_up(self, root: Path) -> None:
        """Removes unfinished checkpoints, like a job that restarts."""

        def is_clean() -> bool:
            if not self._mount.answers():  # not mounted: the path is a plain directory
                return False
            try:
                for unfinished in root.glob("step-*"):
                    if self._key(unfinished) not in self.saved:
                        shutil.rmtree(unfinished)
            except OSError:
                return False
            return True

        wait_until(is_clean, f"node {self._name} is back", interval_s=0.2)


@pytest.mark.timed
def test_saved_files_survive_kills_of_all_processes(
    own_etcd: Callable[[int], EtcdCluster],
    make_cluster: Callable[[EtcdCluster], NodeMaker],
) -> None:
    seed = seeds.seed()
    rng = random.Random(seed)
    etcd = own_etcd(3)
    nodes = make_cluster(etcd)
    nodes.settings = '[[rules]]\npath = "**"\nfsync = "replicated"\n'
    mounts = {name: nodes.add(name) for name in "abc"}
    wait_until(lambda: len(members_of(mounts["a"])) == 3, "all nodes")
    over = threading.Event()
    savers = {name: Saver(mount, name, over) for name, mount in mounts.items()}

    def wait_for_saves() -> None:
        """Waits until each saver has started and finished a save."""
        wanted = {saver: saver.saves + 2 for saver in savers.values()}
        for saver, saves in wanted.items():
            wait_until(lambda s=saver, n=saves: s.saves >= n, f"two saves of {saver.name}")

    for saver in savers.values():
        saver.start()
    try:
        for member in rng.sample(etcd.members, 3):
            member.kill()
            wait_for_saves()
            member.again()
            wait_until(member.is_healthy, "the etcd member is healthy")
        for mount in rng.sample([*mounts.values()], 3):
            mount.wait_new_worker(mount.kill_worker())
            wait_for_saves()
        # so far, no saver has seen an error
        assert [error for saver in savers.values() for error in saver.errors] == []
        dying, lost = rng.sample("abc", 2)
        mounts[dying].kill_supervisor()
        time.sleep(rng.uniform(0, 3))  # shorter or longer than the lease
        nodes.remount(mounts[dying], dying)
        wait_for_saves()
        other = next(mount for name, mount in mounts.items() if name != lost)
        mounts[lost].kill_supervisor()
        mounts[lost].cli("umount", str(mounts[lost].path), "--force", "--discard")
        wait_until(lambda: lost not in members_of(other), f"removal of node {lost}")
        nodes.remount(mounts[lost], lost)
        wait_for_saves()
        assert savers[next(name for name in "abc" if name not in (dying, lost))].errors == []
    finally:
        over.set()
        for saver in savers.values():
            saver.join(DEADLINE_S)
    saved: dict[str, bytes] = {}
    for saver in savers.values():
        saved |= saver.saved
    # a recovery sets aside the save that a killed node did not finish, whose data may be lost
    if (aside := other.path / ".ckptfs-aside").exists():
        shutil.rmtree(aside)
    tree = nodes.agree(saved)
    assert {path for path in tree if tree[path][1] is not None} == saved.keys()
