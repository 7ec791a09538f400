"""All nodes share one namespace with POSIX semantics, and see the changes of others at once."""

import contextlib
import os
import random
import shutil
import stat
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.conftest import NodeMaker
from tests.fs.posix.test_side_by_side import Generator, World, compare_trees, run, short
from tests.support.tiers import by_tier
from tests.support.waiting import DEADLINE_S


@pytest.fixture
def no_umask() -> Iterator[None]:
    old = os.umask(0)
    yield
    os.umask(old)


@pytest.mark.parametrize("lane", ["passthrough", "plain"])
def test_cluster_node_behaves_like_tmpfs(
    nodes: NodeMaker, tmpfs_dir: Path, no_umask: None, lane: str
) -> None:
    mount = nodes.add("a", lane=lane)
    worlds = World(mount.path), World(tmpfs_dir)
    try:
        # writing to a FIFO changes its mtime in the kernel only, which caches no attributes in a cluster
        run(
            *worlds,
            seed=11,
            count=400 if lane == "passthrough" else 300,
            without=frozenset({"mkfifo"}),
        )
    finally:
        for world in worlds:
            world.close_all()


class SeveralNodes(World):
    """Runs each operation on a random node. Nodes agree on closed files only, so no operation leaves a file open."""

    def __init__(self, roots: list[Path], seed: int) -> None:
        super().__init__(roots[0])
        self.roots = [os.fspath(root) for root in roots]
        self._rng = random.Random(seed)

    def apply(self, name: str, args: tuple[Any, ...]) -> Any:
        self.root = self._rng.choice(self.roots)
        return super().apply(name, args)


CLOSED_FILE_OPERATIONS = {
    "truncate", "rename", "link", "symlink", "readlink", "unlink", "mkdir", "rmdir", "chmod",
    "chown", "utime", "stat", "lstat", "listdir", "read_file", "write_file", "setxattr", "getxattr",
    "listxattr", "removexattr", "access",
}  # fmt: skip


def make_start_tree(world: World) -> None:
    for path in ("d", "d/e", "g"):
        world.mkdir(path, 0o755)
    for path in ("a", "b", "d/a", "g/a"):
        world.write_file(path, path.encode() * 5000)


def run_operations(
    ours: SeveralNodes, tmpfs: World, seed: int, count: int, goes_on: Callable[[], bool] = bool
) -> None:
    """Runs *count* operations, and more while `goes_on()` is true."""
    generator = Generator(seed)
    history: list[str] = []
    for world in (ours, tmpfs):
        make_start_tree(world)
    done = 0
    while done < count or goes_on():
        name, args = generator.next()
        if name not in CLOSED_FILE_OPERATIONS:
            continue
        done += 1
        expected, actual = tmpfs.apply(name, args), ours.apply(name, args)
        history.append(f"{done}: {name}{short(args)} -> {short(expected)} at {ours.root}")
        if actual != expected:
            lines = "\n".join(history[-30:])
            pytest.fail(f"seed {seed}: tmpfs {short(expected)}, ours {short(actual)}\n{lines}")
        if done % 100 == 0 or done >= count:
            for root in ours.roots:
                ours.root = root
                compare_trees(ours.tree(), tmpfs.tree(), seed, done, history)


@pytest.fixture
def uncached(nodes: NodeMaker) -> None:
    """Disables the directory cache, so that each node sees the changes of others at once."""
    nodes.settings = "directory_cache_s = 0.0\n"


def test_nodes_together_behave_like_one_tmpfs(
    nodes: NodeMaker, tmpfs_dir: Path, no_umask: None, uncached: None
) -> None:
    mounts = [
        nodes.add("a", "--mode", "1777"),
        nodes.add("b", lane="plain"),
        nodes.add("c"),
    ]
    assert {stat.S_IMODE(mount.path.stat().st_mode) for mount in mounts} == {0o1777}
    ours = SeveralNodes([mount.path for mount in mounts], seed=3)
    run_operations(ours, World(tmpfs_dir), seed=12, count=by_tier(150, 800))


@pytest.mark.long
def test_nodes_behave_like_one_tmpfs_despite_killed_workers(
    nodes: NodeMaker, tmpfs_dir: Path, no_umask: None, uncached: None
) -> None:
    """Each operation is applied exactly once, whenever a worker dies."""
    mounts = [nodes.add("a"), nodes.add("b")]
    ours = SeveralNodes([mount.path for mount in mounts], seed=4)
    stop = threading.Event()
    rng = random.Random(5)
    kills = 0

    def kill() -> None:
        nonlocal kills
        while not stop.wait(rng.uniform(0.1, 0.6)):
            mount = rng.choice(mounts)
            with contextlib.suppress(ProcessLookupError):
                mount.wait_new_worker(mount.kill_worker())
                kills += 1

    killer = threading.Thread(target=kill, daemon=True)
    killer.start()
    try:
        run_operations(ours, World(tmpfs_dir), seed=13, count=350, goes_on=lambda: kills < 5)
    finally:
        stop.set()
        killer.join(DEADLINE_S)
    nodes.agree()


POINTS = ("cluster:before_txn", "cluster:after_txn", "cluster:applied")


@pytest.mark.parametrize("point", POINTS)
def test_changes_are_applied_once_if_the_worker_dies(
    nodes: NodeMaker, point: str, uncached: None
) -> None:
    """The application sees neither an error nor a change that is applied twice."""
    one, two = nodes.add("a"), nodes.add("b")
    fault = one.fault_file
    path, other = one.path, two.path

    def arm() -> None:
        fault.write_text(point)

    arm()
    (path / "d").mkdir()
    assert not fault.exists()
    arm()
    fd = os.open(path / "d/f", os.O_CREAT | os.O_EXCL | os.O_WRONLY)
    os.write(fd, b"bytes")
    arm()
    os.close(fd)
    assert (other / "d/f").read_bytes() == b"bytes"
    arm()
    os.link(path / "d/f", path / "d/g")
    assert (other / "d/g").stat().st_nlink == 2
    arm()
    os.rename(path / "d/g", path / "h")
    assert sorted(os.listdir(other)) == ["d", "h"]
    arm()
    os.setxattr(path / "h", "user.x", b"1", os.XATTR_CREATE)
    assert os.getxattr(other / "h", "user.x") == b"1"
    arm()
    os.unlink(path / "d/f")
    arm()
    os.rmdir(path / "d")
    arm()
    os.symlink("h", path / "s")
    assert (other / "s").read_bytes() == b"bytes"
    arm()
    os.chmod(path / "h", 0o600)
    assert stat.S_IMODE((other / "h").stat().st_mode) == 0o600
    assert sorted(os.listdir(other)) == ["h", "s"]
    assert not fault.exists()


def test_directory_moved_by_another_node_can_be_moved_again(nodes: NodeMaker) -> None:
    """Until it is notified, the kernel also finds the directory under its old name."""
    one, two = nodes.add("a"), nodes.add("b")
    (one.path / "x/y/deep").mkdir(parents=True)
    assert (two.path / "x/y/deep").is_dir()
    (one.path / "x/y").rename(one.path / "moved")
    # at once, and into another directory: this rename holds the lock that the kernel needs to move its cached entry
    (two.path / "moved").rename(two.path / "x/again")
    assert (one.path / "x/again/deep").is_dir()
    assert sorted(os.listdir(two.path)) == ["x"]


@pytest.mark.skipif(os.getuid() != 0, reason="needs the right to trace the caller")
def test_a_listed_file_is_renamed_by_only_one_node(nodes: NodeMaker) -> None:
    """After the listing, the kernel finds one inode under both names."""
    one, two = nodes.add("a"), nodes.add("b")
    for name in ("todo", "done"):
        (one.path / name).mkdir()
    for name in "xy":
        (one.path / "todo" / name).touch()
        assert os.listdir(two.path / "todo") == [name]
        (one.path / "todo" / name).rename(one.path / "done" / name)
        if name != "x":
            assert name in os.listdir(two.path / "done")
        with pytest.raises(FileNotFoundError):
            (two.path / "todo" / name).rename(two.path / "done" / name)
        (two.path / "new").touch()
        (two.path / "new").rename(two.path / "done" / name)  # another source may replace it


def test_working_directory_survives_a_move_by_another_node(nodes: NodeMaker) -> None:
    nodes.settings += "directory_cache_s = 0.0\n"
    one, two = nodes.add("a"), nodes.add("b")
    for case in ("unnoticed", "missed", "forgotten"):
        (two.path / case).mkdir()
        (two.path / case / "before").write_text(case)
        fd = os.open(two.path / case, os.O_PATH)  # like a working directory
        try:
            (one.path / case).rename(one.path / f"{case}-moved")
            if case != "unnoticed":
                assert not (two.path / case).exists()
            if case == "forgotten":  # a new worker deletes the rows of inodes without names
                two.wait_new_worker(two.kill_worker())
            os.mkdir("step", dir_fd=fd)
            os.close(os.open("after", os.O_WRONLY | os.O_CREAT, dir_fd=fd))
            assert os.stat("before", dir_fd=fd).st_size == len(case)
            assert sorted(os.listdir(one.path / f"{case}-moved")) == ["after", "before", "step"]
            shutil.rmtree(one.path / f"{case}-moved")
            with pytest.raises(FileNotFoundError):
                os.mkdir("late", dir_fd=fd)
        finally:
            os.close(fd)


def test_files_are_checked_at_each_open_after_a_listing(nodes: NodeMaker) -> None:
    """After a listing, the kernel briefly opens files without a lookup."""
    one, two = nodes.add("a").path, nodes.add("b").path
    (one / "f").write_bytes(b"0")
    assert os.listdir(two) == ["f"]
    (one / "f").write_bytes(b"1")
    assert (two / "f").read_bytes() == b"1"
    (one / "f").write_bytes(b"22")
    assert (two / "f").read_bytes() == b"22"
    (one / "new").write_bytes(b"333")
    assert sorted(os.listdir(two)) == ["f", "new"]
    (one / "new").rename(one / "f")
    assert (two / "f").read_bytes() == b"333"
    assert os.listdir(two) == ["f"]
    (two / "f").rename(two / "g")
    (one / "g").unlink()
    with pytest.raises(FileNotFoundError):
        (two / "g").read_bytes()


def test_listing_does_not_hide_a_new_version(nodes: NodeMaker) -> None:
    """The kernel caches a listing for a second, but open() must return the version that was closed last."""
    one, two = nodes.add("a"), nodes.add("b")

    def list_files() -> None:
        for entry in os.scandir(two.path):
            entry.stat()

    for step in range(20):
        (one.path / "latest").write_text(f"step-{step}")
        if step % 2:
            assert (two.path / "latest").exists()
        lister = threading.Thread(target=list_files)  # nodes track lookups by thread
        lister.start()
        lister.join()
        (one.path / "latest").write_text(f"step-{step}, complete")
        assert (two.path / "latest").read_text() == f"step-{step}, complete"
    with open(two.path / "latest") as file:
        list_files()
        assert Path(f"/proc/self/fd/{file.fileno()}").read_text() == "step-19, complete"


def test_rename_replaces_a_new_file_that_is_still_open(nodes: NodeMaker) -> None:
    one, two = (nodes.add(name) for name in "ab")
    (one.path / "saved").write_bytes(b"saved")
    with open(one.path / "target", "wb", buffering=0) as replaced:
        replaced.write(b"before")
        (one.path / "saved").rename(one.path / "target")
        replaced.write(b" and after the rename")
    for mount in (one, two):
        assert os.listdir(mount.path) == ["target"]
        assert (mount.path / "target").read_bytes() == b"saved"
    nodes.agree({"target": b"saved"})
