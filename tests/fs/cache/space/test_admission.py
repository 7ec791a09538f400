"""A full arena with an object store: writers are delayed instead of failing, and other programs are not affected.

A delayed writer blocks in the kernel and reacts only to SIGKILL. All writers are therefore processes.
"""

import errno
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.disk import Disk, MakeMount, durable_mount, is_held
from tests.support.harness import LANES, Mount
from tests.support.waiting import DEADLINE, DEADLINE_S, NEVER_S, wait_until
from tests.support.workloads.held_writer import MIB, block, is_whole

PROGRAM = Path(__file__).parents[4] / "tests/support/workloads/held_writer.py"
SIZE_MIB = 96
RESENDS = {"resend": {}, "no-resend": {"CKPTFS_NO_RESEND": "1"}}

PIN_RULES = """
[[rules]]
path = "pinned/**"
pin = true

[[rules]]
path = "never/**"
persist = "never"
"""


class Writers:
    """Runs processes of held_writer.py."""

    def __init__(self) -> None:
        self.all: list[subprocess.Popen[bytes]] = []

    def start(self, how: str, mib: int, *paths: Path) -> subprocess.Popen[bytes]:
        command = [sys.executable, str(PROGRAM), how, str(mib), *map(str, paths)]
        self.all.append(subprocess.Popen(command))
        return self.all[-1]

    def codes(self) -> list[int]:
        return [child.wait(DEADLINE_S) for child in self.all]

    def running(self) -> list[int]:
        return [number for number, child in enumerate(self.all) if child.poll() is None]


@pytest.fixture
def writers() -> Iterator[Writers]:
    writers = Writers()
    yield writers
    for child in writers.all:
        child.kill()
        child.wait(DEADLINE_S)


@pytest.fixture(params=LANES)
def lane(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def small_mount(
    make_mount: MakeMount, disk: Disk, lane: str = "passthrough", rules: str = "", **settings: float
) -> Mount:
    def make(**kwargs: object) -> Mount:
        return make_mount(lane=lane, **kwargs)

    settings.setdefault("full_wait_s", NEVER_S)
    return durable_mount(make, disk, rules, size=f"{SIZE_MIB}MiB", **settings)


def wait_until_blocked(mount: Mount, writers: Writers) -> None:
    """Waits until every writer that still runs waits for free memory."""

    def are_blocked() -> bool:
        waiting = mount.ask("status")["durable"]["waiting_for_room"]
        return 0 < len(writers.running()) == waiting

    wait_until(are_blocked, "all writers to block", 0.1)


def wait_until_durable(mount: Mount) -> None:
    mount.cli("wait", str(mount.path), "--timeout", DEADLINE)


# a stream of checkpoints


@pytest.mark.long
@pytest.mark.parametrize("how", ["write", "mapped", "allocated"])
def test_streams_larger_than_the_arena_succeed(
    make_mount: MakeMount, disk: Disk, writers: Writers, lane: str, how: str
) -> None:
    mount = small_mount(make_mount, disk, lane)
    mib, steps = 12, 8
    ranks = range(2)
    for rank in ranks:
        paths = [mount.path / f"step_{step}" / f"rank{rank}.pt" for step in range(steps)]
        writers.start(how, mib, *paths)
    assert writers.codes() == [0, 0]
    assert mib * steps * len(ranks) >= 2 * SIZE_MIB
    for step in range(steps):
        for rank in ranks:
            assert is_whole(str(mount.path / f"step_{step}" / f"rank{rank}.pt"), mib), (step, rank)
    wait_until_durable(mount)
    assert is_whole(str(disk.path / "step_3" / "rank1.pt"), mib)


def test_repeated_replacement_of_large_files_succeeds(
    make_mount: MakeMount, disk: Disk, writers: Writers, lane: str
) -> None:
    """A program that always replaces the same file needs memory for the old and the new version."""
    mount = small_mount(make_mount, disk, lane)
    for _ in range(3):
        for name in ("a", "b"):
            writers.start("write", 40, mount.path / f"{name}.tmp")
        assert set(writers.codes()) == {0}
        for name in ("a", "b"):
            (mount.path / f"{name}.tmp").rename(mount.path / name)
    for name in ("a", "b"):
        with open(mount.path / name, "rb") as file:
            assert is_whole_as(file.read(), f"{name}.tmp", 40)


def is_whole_as(data: bytes, name: str, mib: int) -> bool:
    return data == b"".join(block(name, number) for number in range(mib))


# the object store is unreachable


def test_writers_get_enospc_after_full_wait_s(
    make_mount: MakeMount, disk: Disk, writers: Writers, lane: str
) -> None:
    mount = small_mount(make_mount, disk, lane, full_wait_s=2.0)
    wait_until_durable(mount)
    disk.go_offline()
    paths = [mount.path / f"w{number}" / "model.pt" for number in range(8)]
    for path in paths:
        writers.start("write", SIZE_MIB // 4, path)
    codes = writers.codes()
    assert set(codes) <= {0, errno.ENOSPC}
    assert errno.ENOSPC in codes
    assert "no space for" in mount.log()
    whole = [path for path, code in zip(paths, codes, strict=True) if code == 0]
    for path in whole:
        assert is_whole(str(path), SIZE_MIB // 4)
    sizes = {path: path.stat().st_size for path in paths}
    disk.go_online()
    wait_until_durable(mount)
    for path in paths:  # incomplete files are uploaded like any other
        stored = disk.path / path.relative_to(mount.path)
        assert stored.stat().st_size == sizes[path] == path.stat().st_size
    writers.all.clear()
    writers.start("write", SIZE_MIB // 2, mount.path / "after")
    assert writers.codes() == [0]


def kept_file(mount: Mount) -> Path:
    """Returns the first or the second save, whichever is to be uploaded: they become complete together."""
    paths = [mount.path / f"step_{step}.pt" for step in (0, 1)]
    return wait_until(lambda: [path for path in paths if is_held(mount, path)], "a target")[0]


def test_deleted_checkpoints_make_room_for_new_ones(
    make_mount: MakeMount, disk: Disk, writers: Writers, lane: str
) -> None:
    """A job keeps one checkpoint, and none of them can be uploaded before it is deleted."""
    mount = small_mount(make_mount, disk, lane, full_wait_s=2.0)
    wait_until_durable(mount)
    disk.go_offline()
    for step in range(4):
        writers.start("write", 40, mount.path / f"step_{step}.pt")
        assert set(writers.codes()) == {0}
        if step == 1:
            kept_file(mount)
        if step:
            (mount.path / f"step_{step - 1}.pt").unlink()
        time.sleep(0.5)  # then its upload has begun
    assert "MiB of RAM were missing" in mount.cli("status", str(mount.path)).stdout
    disk.go_online()
    wait_until_durable(mount)
    assert [path.name for path in disk.path.glob("*.pt")] == ["step_3.pt"]
    assert "RAM were missing" not in mount.cli("status", str(mount.path)).stdout


@pytest.mark.parametrize("how", ["write", "allocated"])
def test_a_writer_gets_memory_that_is_free_only_a_moment_after_it_was_given_up(
    make_mount: MakeMount, disk: Disk, writers: Writers, how: str
) -> None:
    """The kernel frees a deleted file only when the running read of its upload has ended."""
    mount = small_mount(make_mount, disk, "plain", full_wait_s=1.0)
    wait_until_durable(mount)
    disk.go_offline()
    for step in (0, 1):
        writers.start("write", 40, mount.path / f"step_{step}.pt")
        assert set(writers.codes()) == {0}
        wait_until(lambda: "upload of step_0.pt" in mount.log(), "the upload to begin")
    first = kept_file(mount)
    with open(mount.run_dir / mount.name / "arena" / "data" / str(first.stat().st_ino), "rb"):
        first.unlink()
        writers.start(how, 40, mount.path / "step_2.pt")
        wait_until(lambda: "RAM were missing" in mount.log(), "the file to be given up")
        time.sleep(0.3)
    assert set(writers.codes()) == {0}
    disk.go_online()


@pytest.mark.long
def test_writers_wait_until_the_store_is_back(
    make_mount: MakeMount, disk: Disk, writers: Writers, lane: str
) -> None:
    mount = small_mount(make_mount, disk, lane, PIN_RULES)
    small = mount.path / "pinned" / "small"
    small.parent.mkdir()
    small.write_bytes(b"small")
    wait_until_durable(mount)
    disk.go_offline()
    paths = [mount.path / f"w{number}" / "model.pt" for number in range(8)]
    for path in paths:
        writers.start("write", SIZE_MIB // 4, path)
    wait_until_blocked(mount, writers)

    # other programs are not delayed, not even one that overwrites existing bytes
    began_s = time.monotonic()
    assert small.read_bytes() == b"small"
    with open(small, "r+b") as file:
        file.write(b"SMALL")
        file.flush()
        os.fsync(file.fileno())
    (mount.path / "d").mkdir()
    (mount.path / "d").rename(mount.path / "e")
    assert len(os.listdir(paths[0].parent)) == 1
    assert time.monotonic() - began_s < DEADLINE_S

    def is_explained() -> bool:
        status = mount.cli("status", str(mount.path)).stdout
        is_full = "full of files that cannot be evicted" in status
        return is_full and bool(re.search(r"\d requests wait for free memory", status))

    # every writer may wait for a moment before the arena is full
    wait_until(is_explained, "the warning")

    disk.go_online()
    assert writers.codes() == [0] * 8
    for path in paths:
        assert is_whole(str(path), SIZE_MIB // 4), path
    assert small.read_bytes() == b"SMALL"
    # the arena is as full as before, but its files can be evicted
    wait_until_durable(mount)
    wait_until(
        lambda: all("had to wait" in text for text in mount.status()["warnings"]),
        "only the warning about the past",
    )


def test_deleting_a_file_unblocks_writers(
    make_mount: MakeMount, disk: Disk, writers: Writers, lane: str
) -> None:
    """The file is not being uploaded: see test_a_deleted_file_frees_memory_while_its_upload_fails."""
    mount = small_mount(make_mount, disk, lane, PIN_RULES)
    wait_until_durable(mount)
    disk.go_offline()
    old = mount.path / "never" / "old"
    writers.start("write", SIZE_MIB - 30, old)
    assert writers.codes() == [0]
    writers.start("write", 60, mount.path / "new")
    wait_until_blocked(mount, writers)
    old.unlink()
    assert writers.codes() == [0, 0]
    assert is_whole(str(mount.path / "new"), 60)


def test_blocked_writers_can_be_killed(
    make_mount: MakeMount, disk: Disk, writers: Writers, lane: str
) -> None:
    mount = small_mount(make_mount, disk, lane)
    wait_until_durable(mount)
    disk.go_offline()
    paths = [mount.path / f"w{number}" for number in range(8)]
    for path in paths:
        writers.start("write", SIZE_MIB // 4, path)
    wait_until_blocked(mount, writers)
    for number in writers.running():
        writers.all[number].kill()
        writers.all[number].wait(DEADLINE_S)  # and not after full_wait_s
    # the kernel has closed their files, which can be deleted to free the space
    for path in paths:
        path.unlink()
    writers.all.clear()
    writers.start("write", SIZE_MIB // 2, mount.path / "after")
    assert writers.codes() == [0]
    assert is_whole(str(mount.path / "after"), SIZE_MIB // 2)


@pytest.mark.long
@pytest.mark.parametrize("resend", RESENDS)
def test_blocked_writers_survive_a_worker_crash(
    make_mount: MakeMount, disk: Disk, writers: Writers, lane: str, resend: str
) -> None:
    def make(**kwargs: object) -> Mount:
        return make_mount(env=RESENDS[resend], **kwargs)

    mount = small_mount(make, disk, lane)
    wait_until_durable(mount)
    disk.go_offline()
    paths = [mount.path / f"w{number}" / "model.pt" for number in range(6)]
    for path in paths:
        writers.start("write", SIZE_MIB // 4, path)
    wait_until_blocked(mount, writers)
    for _ in range(3):
        mount.wait_new_worker(mount.kill_worker())
        time.sleep(0.3)
    assert writers.running()
    disk.go_online()
    wait_until_durable(mount)  # retries the uploads now
    assert writers.codes() == [0] * 6
    for path in paths:
        assert is_whole(str(path), SIZE_MIB // 4), path


def test_umount_does_not_wait_for_blocked_writers(
    make_mount: MakeMount, disk: Disk, writers: Writers
) -> None:
    mount = small_mount(make_mount, disk, full_wait_s=600.0)
    wait_until_durable(mount)
    disk.go_offline()
    for number in range(8):
        writers.start("write", SIZE_MIB // 4, mount.path / f"w{number}")
    wait_until_blocked(mount, writers)
    busy = mount.cli("umount", str(mount.path), "--no-drain", "--timeout", "1", check=False)
    assert busy.returncode != 0
    assert str(writers.all[writers.running()[0]].pid) in busy.stderr
    limits = ("--timeout", "1", "--drain-timeout", "1s")
    forced = mount.cli("umount", str(mount.path), "--force", *limits, check=False)
    assert forced.returncode == 6, forced.stderr
    assert len(set(writers.codes())) > 1  # the blocked writers have failed


# files that may not be evicted


def test_pinned_open_and_unsaved_files_are_not_evicted(
    make_mount: MakeMount, disk: Disk, writers: Writers, lane: str
) -> None:
    mount = small_mount(make_mount, disk, lane, PIN_RULES)
    data = os.urandom(2 * MIB)
    kept = [mount.path / name for name in ("pinned/a", "opened/a", "never/a")]
    for path in kept:
        path.parent.mkdir()
        path.write_bytes(data)
    (mount.path / "plain").write_bytes(data)
    with open(kept[1], "rb") as opened:
        mount.cli("wait", str(kept[0]), str(kept[1]), "--timeout", DEADLINE)
        writers.start("write", 12, *(mount.path / f"step_{n}" / "model.pt" for n in range(16)))
        assert writers.codes() == [0]
        states = [os.getxattr(path, "user.ckptfs.state").decode() for path in kept]
        assert opened.read() == data
    assert states == ["durable", "durable", "skipped"]
    assert os.getxattr(mount.path / "plain", "user.ckptfs.state") == b"remote"
    for path in [*kept, mount.path / "plain"]:
        assert path.read_bytes() == data


def test_a_file_larger_than_the_arena_is_enospc(
    make_mount: MakeMount, disk: Disk, writers: Writers, lane: str
) -> None:
    mount = small_mount(make_mount, disk, lane)
    data = os.urandom(8 * MIB)
    (mount.path / "other").write_bytes(data)
    writers.start("write", SIZE_MIB + 8, mount.path / "huge")
    assert writers.codes() == [errno.ENOSPC]  # and not after full_wait_s, whatever full_wait_s is
    (mount.path / "huge").unlink()
    assert (mount.path / "other").read_bytes() == data
    writers.all.clear()
    writers.start("write", SIZE_MIB // 2, mount.path / "after")
    assert writers.codes() == [0]


# crashes during an eviction


def test_crash_at_every_step_of_an_eviction(
    make_mount: MakeMount, disk: Disk, writers: Writers
) -> None:
    """Kills the worker at the n-th step of several evictions, for every n."""

    def make(**kwargs: object) -> Mount:
        return make_mount(env={"CKPTFS_FAULTS": "1"}, **kwargs)

    mount = small_mount(make, disk)
    order = mount.run_dir / mount.name / "index" / "fault"
    saved: list[Path] = []
    for nth in range(1, 13):
        order.write_text(f"nth {nth} evict:")
        while order.exists():
            assert len(saved) < 300, f"an eviction has no {nth}th step"
            path = mount.path / f"step_{len(saved)}" / "model.pt"
            writers.all.clear()
            writers.start("write", 8, path)
            assert writers.codes() == [0]
            saved.append(path)
            if len(saved) > SIZE_MIB // 8:
                # this file has been evicted, possibly when the worker died
                assert is_whole(str(saved[-SIZE_MIB // 8]), 8), (nth, saved[-SIZE_MIB // 8])
    wait_until(lambda: mount.state()["worker_restarts"] == 12, "12 restarts")
    for path in saved:
        assert is_whole(str(path), 8), path
    wait_until_durable(mount)
    for path in saved:
        assert is_whole(str(disk.path / path.relative_to(mount.path)), 8), path
    # backing files that an interrupted eviction left are removed
    data = mount.run_dir / mount.name / "arena" / "data"
    states = {path: os.getxattr(path, "user.ckptfs.state") for path in saved}
    evicted = {path.stat().st_ino for path, state in states.items() if state == b"remote"}
    wait_until(
        lambda: not evicted & {int(name) for name in os.listdir(data)}, "leftover files removed"
    )


@pytest.mark.parametrize("top", ["", "alice"], ids=["apart", "together"])
def test_a_data_set_leaves_half_of_the_arena_to_saves(
    make_mount: MakeMount, disk: Disk, writers: Writers, lane: str, top: str
) -> None:
    mount = small_mount(make_mount, disk, lane)
    shards = [mount.path / top / "corpus" / f"{number}.tar" for number in range(30)]
    shards[0].parent.mkdir(parents=True)
    assert writers.start("write", 1, mount.path / top / "run/step_0/a.pt").wait(DEADLINE_S) == 0
    wait_until_durable(mount)
    disk.go_offline()
    writers.start("write", 4, *shards)
    wait_until_blocked(mount, writers)
    assert sum(shard.stat().st_size for shard in shards if shard.exists()) <= SIZE_MIB * MIB // 2
    assert writers.start("write", 36, mount.path / top / "run/step_1/a.pt").wait(DEADLINE_S) == 0
    disk.go_online()
    assert writers.codes() == [0, 0, 0]
    wait_until_durable(mount)
    assert all(is_whole(str(disk.path / top / "corpus" / shard.name), 4) for shard in shards)


@pytest.mark.parametrize("place", ["model", "tmp-checkpoint-5"])
def test_a_save_is_not_taken_for_a_data_set(
    make_mount: MakeMount, disk: Disk, writers: Writers, place: str
) -> None:
    mount = small_mount(make_mount, disk)
    shards = [mount.path / "run" / place / f"pytorch_model-{number}.bin" for number in range(6)]
    assert writers.start("write", 1, mount.path / "other/step_0.pt", *shards).wait(DEADLINE_S) == 0
    wait_until_durable(mount)
    disk.go_offline()
    assert writers.start("write", 10, *shards).wait(DEADLINE_S) == 0
    disk.go_online()
