"""While etcd is unreachable, each node continues alone. When etcd returns, the nodes merge their changes."""

import os
import random
import stat
import subprocess
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.cluster.conftest import NodeMaker
from tests.cluster.namespace.test_namespace import CLOSED_FILE_OPERATIONS, make_start_tree
from tests.cluster.replication.test_copies import cluster_of
from tests.fs.posix.test_side_by_side import Generator, World
from tests.support.waiting import DEADLINE_S, wait_until

# CKPTFS_OFFLINE_SEEDS="3 4 5" tries other seeds
SEEDS = [int(seed) for seed in os.environ.get("CKPTFS_OFFLINE_SEEDS", "1").split()]


class Pair:
    """Two nodes with their own etcd, which tests can stop."""

    def __init__(self, maker: NodeMaker) -> None:
        self.etcd = maker.etcd
        self._maker = maker
        self.url = maker.url
        self.one, self.two = maker.add("a"), maker.add("b")
        self.a, self.b = self.one.path, self.two.path

    def stop_etcd(self) -> None:
        """Kills etcd, and waits until both nodes have noticed."""
        self.etcd.kill()
        with ThreadPoolExecutor() as pool:  # each waits for etcd until its node gives up
            list(pool.map(lambda path: (path / "nothing").exists(), (self.a, self.b)))
        for mount in (self.one, self.two):
            wait_until(lambda m=mount: cluster_of(m)["etcd"] == "unreachable", "the outage")

    def restart_etcd(self) -> None:
        """Starts etcd again, and waits until both nodes have published their changes."""
        self.etcd.again()
        for mount in (self.one, self.two):
            wait_until(lambda m=mount: cluster_of(m)["etcd"] == "reachable", "etcd is reachable")

    def remount(self) -> None:
        """Mounts both nodes again after an unmount."""
        for name, mount in (("a", self.one), ("b", self.two)):
            self._maker.remount(mount, name)

    def agree(self, saved: Mapping[str, bytes] | None = None) -> dict[str, Any]:
        """Waits until both nodes agree. Returns the tree that they show."""
        return self._maker.agree(saved, within_s=DEADLINE_S)


@pytest.fixture
def pair(nodes_own_etcd: NodeMaker) -> Pair:
    # a change that depends on unknown names fails after this time
    nodes_own_etcd.settings = "read_timeout_s = 5.0\n"
    return Pair(nodes_own_etcd)


@pytest.mark.long
def test_offline_changes_are_published_when_etcd_returns(pair: Pair) -> None:
    (pair.a / "before").write_text("before")
    (pair.a / "d").mkdir()
    (pair.a / "d/kept").write_text("kept")
    (pair.a / "gone").write_text("gone")
    assert (pair.b / "before").read_text() == "before"
    pair.stop_etcd()
    began_s = time.monotonic()
    for number in range(50):
        path = pair.a / f"run/step-{number}"
        path.mkdir(parents=True)
        (path / "model.tmp").write_bytes(os.urandom(1000))
        os.rename(path / "model.tmp", path / "model")
        (pair.a / "latest").write_text(str(number))
    assert time.monotonic() - began_s < DEADLINE_S  # no change waits for etcd again
    (pair.a / "before").write_text("after")
    os.rename(pair.a / "d", pair.a / "e")
    (pair.a / "gone").unlink()
    os.symlink("e/kept", pair.a / "link")
    os.link(pair.a / "before", pair.a / "hard")
    os.chmod(pair.a / "e/kept", 0o600)
    os.setxattr(pair.a / "e", "user.x", b"1")
    (pair.b / "other").write_text("of b")
    assert cluster_of(pair.one)["waiting"] > 100
    assert not (pair.b / "run").exists()
    pair.restart_etcd()
    tree = pair.agree()
    assert len([path for path in tree if path.endswith("/model")]) == 50
    assert tree["latest"][1] == b"49"
    assert tree["before"][1] == tree["hard"][1] == b"after"
    assert tree["hard"][3] == "before"
    assert tree["other"][1] == b"of b"
    assert tree["e"][2] == {"user.x": b"1"}
    assert tree["e/kept"][1] == b"kept"
    assert tree["e/kept"][0][0] == oct(stat.S_IFREG | 0o600)
    assert not {"d", "gone"} & tree.keys()
    assert cluster_of(pair.one)["waiting"] == 0


def test_newer_of_two_conflicting_files_wins(pair: Pair) -> None:
    for name in ("x", "y"):
        (pair.a / name).write_text("old")
    pair.stop_etcd()
    (pair.a / "new").write_text("a, first")
    (pair.a / "x").write_text("a, first")
    (pair.b / "y").write_text("b, first")
    time.sleep(0.05)
    (pair.b / "new").write_text("b, later")
    (pair.b / "x").write_text("b, later")
    (pair.a / "y").write_text("a, later")
    pair.restart_etcd()
    tree = pair.agree()
    assert tree["new"][1] == b"b, later"
    assert tree["x"][1] == b"b, later"
    assert tree["y"][1] == b"a, later"
    assert tree.keys() == {"new", "x", "y"}


def test_directories_with_the_same_name_are_merged(pair: Pair) -> None:
    pair.stop_etcd()
    for path, name in ((pair.a, "a"), (pair.b, "b")):
        (path / "run/step").mkdir(parents=True)
        (path / f"run/step/{name}").write_text(name)
        (path / f"run/of-{name}").mkdir()
    (pair.a / "run/step/both").write_text("first")
    time.sleep(0.05)
    (pair.b / "run/step/both").write_text("later")
    directory_fd = os.open(pair.b / "run/step", os.O_RDONLY | os.O_DIRECTORY)
    pair.restart_etcd()
    tree = pair.agree()
    assert tree["run/step/both"][1] == b"later"
    assert tree.keys() == {
        "run", "run/step", "run/of-a", "run/of-b", "run/step/a", "run/step/b", "run/step/both",
    }  # fmt: skip
    # a process that had the directory open now uses the merged one
    fd = os.open("more", os.O_CREAT | os.O_WRONLY, dir_fd=directory_fd)
    os.close(fd)
    os.close(directory_fd)
    assert (pair.a / "run/step/more").exists()


def test_file_and_directory_with_the_same_name_are_both_kept(pair: Pair) -> None:
    pair.stop_etcd()
    (pair.a / "x").mkdir()
    (pair.a / "x/in").write_text("in")
    (pair.b / "x").write_text("file of b")
    (pair.b / "y").mkdir()
    (pair.a / "y").write_text("file of a")
    pair.restart_etcd()
    tree = pair.agree()
    (of_a,) = tree.keys() & {"y~a", "y~b"}  # the suffix is the node that reconnected last
    (of_b,) = tree.keys() & {"x~a", "x~b"}
    assert tree.keys() == {"x", "x/in", "y", of_a, of_b}
    assert (tree[of_a][1], tree[of_b][1]) == (b"file of a", b"file of b")


def test_written_file_wins_over_its_deletion_elsewhere(pair: Pair) -> None:
    (pair.a / "d/e").mkdir(parents=True)
    for name in ("removed-and-written", "written-and-removed", "removed-twice"):
        (pair.a / name).write_text("old")
    (pair.a / "d/e/f").write_text("old")
    (pair.a / "d/e/g").write_text("old")
    assert pair.agree()
    pair.stop_etcd()
    for name in ("removed-and-written", "removed-twice"):
        (pair.a / name).unlink()
    (pair.b / "removed-and-written").write_text("new of b")
    (pair.b / "removed-twice").unlink()
    (pair.a / "written-and-removed").write_text("new of a")
    (pair.b / "written-and-removed").unlink()
    subprocess.run(["rm", "-r", pair.a / "d"], check=True)
    (pair.b / "d/e/new").write_text("in a removed directory")
    pair.restart_etcd()
    tree = pair.agree()
    assert tree["removed-and-written"][1] == b"new of b"
    assert tree["written-and-removed"][1] == b"new of a"
    assert tree["d/e/new"][1] == b"in a removed directory"
    assert tree.keys() == {"removed-and-written", "written-and-removed", "d", "d/e", "d/e/new"}


def test_offline_changes_survive_killed_workers(pair: Pair) -> None:
    pair.stop_etcd()
    for number in range(50):
        (pair.a / f"f{number}").write_text(str(number))
        if number % 20 == 10:
            pair.one.wait_new_worker(pair.one.kill_worker())
    pair.etcd.again()
    pair.one.wait_new_worker(pair.one.kill_worker())
    time.sleep(0.3)
    pair.one.wait_new_worker(pair.one.kill_worker())
    pair.restart_etcd()
    tree = pair.agree()
    assert tree.keys() == {f"f{number}" for number in range(50)}
    assert all(tree[f"f{number}"][1] == str(number).encode() for number in range(50))


def test_open_file_stays_writable_during_an_etcd_outage(pair: Pair) -> None:
    with open(pair.a / "open", "wb") as file:
        file.write(b"one ")
        file.flush()
        pair.stop_etcd()
        file.write(b"two ")
        file.flush()
        os.fsync(file.fileno())
        pair.restart_etcd()
        file.write(b"three")
    assert (pair.b / "open").read_bytes() == b"one two three"


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.long
def test_nodes_agree_after_random_offline_changes(pair: Pair, seed: int) -> None:
    """Random operations on both nodes. The tests above check the rules of merging."""
    generator = Generator(seed)
    rng = random.Random(seed)
    worlds = [World(pair.a), World(pair.b)]
    make_start_tree(worlds[0])
    for _ in range(2):
        pair.stop_etcd()
        done = 0
        while done < 120:
            name, args = generator.next()
            if name in CLOSED_FILE_OPERATIONS:
                rng.choice(worlds).apply(name, args)
                done += 1
        pair.restart_etcd()
        tree = pair.agree()
    assert "given up" not in pair.one.log(100_000) + pair.two.log(100_000)
    for path, (attributes, *_) in tree.items():
        assert attributes[1] >= 1, path
    for world in worlds:
        subprocess.run(
            ["rm", "-rf", *[f"{world.root}/{name}" for name in os.listdir(world.root)]], check=True
        )
        assert not os.listdir(world.root)
