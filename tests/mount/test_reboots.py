"""An orderly stop writes the only copies to the local disk, and the mount after a reboot has them."""

import contextlib
import itertools
import os
import random
import shutil
import signal
import socket
import stat
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from fs.errors import CkptfsError
from fs.metadata.database import Index
from fs.metadata.store_identity import arena_id, earlier_ids, renew_arena_id
from fs.storage.directory.store import DirectoryStore
from fs.storage.owner import Owned, Owner, release_ended
from fs.storage.ownership import Ownership
from mount.daemon.supervision import shutdown
from mount.daemon.supervision.signals import SHUTDOWN_SIGNAL
from mount.leftovers import rescue
from mount.protocol.answers import UnsavedAnswer, UnsavedReport
from mount.system import disk_copy, mounts
from mount.system.run_dir import RunDir
from tests.mount.test_drain import wait_for_end
from tests.support import harness
from tests.support.harness import Mount
from tests.support.waiting import DEADLINE_S, wait_until

WAYS = "command", "SIGTERM", "stop unit", "umount(2)"
IMPATIENT = {"CKPTFS_UMOUNT_DRAIN_S": "0.2", "CKPTFS_STOP_GRACE_S": "1"}


@pytest.fixture
def local(tmp_path) -> Path:
    return tmp_path / "unsaved"


@pytest.fixture
def start(make_mount, local):
    def start(*options: str) -> Mount:
        env = IMPATIENT | {disk_copy.VARIABLE: str(local)}
        return make_mount(size="128MiB", extra_args=options, env=env)

    return start


def stop(mount: Mount, way: str = "command") -> None:
    supervisor = mount.supervisor_pid
    if way == "command":
        mount.cli("umount", str(mount.path), check=False)
    elif way == "umount(2)":
        mounts.umount(str(mount.path))
    else:
        os.kill(supervisor, signal.SIGTERM if way == "SIGTERM" else SHUTDOWN_SIGNAL)
    wait_for_end(mount, supervisor)


def erase_ram(mount: Mount) -> None:
    mount.collect_tracebacks()
    for point, _ in reversed(
        [*harness.mounts_under(mount.path), *harness.mounts_under(mount.run_dir)]
    ):
        harness.detach(point)
    shutil.rmtree(mount.run_dir)


def boot(mount: Mount, *options: str) -> None:
    erase_ram(mount)
    mount.mount(size="128MiB", extra_args=options)


def tree(top: Path) -> dict[str, object]:
    entries: dict[str, object] = {}
    for path in top.rglob("*"):
        if (name := str(path.relative_to(top))).startswith(".ckptfs-tier"):
            continue
        with contextlib.suppress(FileNotFoundError):  # a deletion in the store
            mode = path.lstat().st_mode
            is_file, is_link = stat.S_ISREG(mode), stat.S_ISLNK(mode)
            entries[name] = mode, (is_file and path.read_bytes()) or (is_link and path.readlink())
    return entries


def work(top: Path, seed: str) -> None:
    """Makes the same changes in each directory that has the same files."""
    rng = random.Random(seed)
    for number in range(25):
        paths = sorted(path for path in top.rglob("*") if not path.is_symlink())
        files = [path for path in paths if path.is_file()]
        new = (
            rng.choice([top, *filter(Path.is_dir, paths)])
            / f"{seed}-{'abcdefghijklmnopqrstuvwxy'[number]}"
        )
        old = rng.choice(files) if files else None
        step = rng.choice(
            "write write mkdir symlink".split() + "edit rename unlink chmod".split() * bool(old)
        )
        if step == "write":
            new.write_bytes(rng.randbytes(rng.choice((0, 100, 2 << 20))))
        elif step == "mkdir":
            new.mkdir()
        elif step == "symlink":
            new.symlink_to("elsewhere")
        elif step == "edit":
            with old.open("r+b") as file:
                file.seek(rng.randrange(9 << 20))  # leaves a hole
                file.write(rng.randbytes(5000))
        elif step == "rename":
            old.rename(new)
        elif step == "unlink":
            old.unlink()
        else:
            old.chmod(0o640)


@pytest.mark.parametrize(
    "seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(4, 40))]
)
def test_reboot_keeps_what_a_bare_directory_keeps(start, disk, local, tmp_path, seed) -> None:
    has_store = seed % 8 not in (1, 2, 4, 7)
    options = disk.option * has_store
    mount, control = start(*options), tmp_path / "control"
    control.mkdir()
    for top in (mount.path, control):
        work(top, f"old{seed}")
    if has_store:
        mount.cli("wait", str(mount.path))
        tree(mount.path)  # lists all directories
        disk.go_offline()
    for top in (mount.path, control):
        work(top, f"new{seed}")
    times = {path: path.lstat().st_mtime_ns for path in mount.path.rglob("*")}
    stop(mount, WAYS[seed % 4])
    if has_store:
        disk.go_online()
    boot(mount, *options)
    assert tree(mount.path) == tree(control)
    assert {path: path.lstat().st_mtime_ns for path in times} == times
    if has_store:
        mount.cli("wait", str(mount.path), "--timeout", str(DEADLINE_S))
        assert tree(disk.path).items() >= tree(control).items()
        # the store can keep an old name a little longer, since its writer still runs
        deleted = [disk.path / name for name in tree(disk.path).keys() - tree(control).keys()]
        wait_until(lambda: not any(map(os.path.lexists, deleted)), f"the deletion of {deleted}")
        wait_until(lambda: not [*local.iterdir()], "the deletion of the copy")


def test_stored_files_do_not_go_to_the_disk(start, disk, local) -> None:
    mount = start(*disk.option)
    (mount.path / "stored").write_bytes(data := os.urandom(8 << 20))
    mount.cli("wait", str(mount.path))
    stop(mount)
    assert not local.exists()
    mount.mount(size="128MiB", extra_args=disk.option)
    os.listdir(mount.path)
    disk.go_offline()
    (mount.path / "new").write_text("new")
    stop(mount)
    assert 0 < sum(path.stat().st_size for path in local.rglob("*")) < len(data)
    disk.go_online()
    boot(mount, *disk.option)
    assert (mount.path / "stored").read_bytes() == data


@pytest.mark.parametrize("has_store", [False, pytest.param(True, marks=pytest.mark.long)])
def test_umount_8_ends_only_after_a_copy(start, disk, local, has_store) -> None:
    """The mount is in use, so the supervisor never makes its own copy."""
    mount = start(*disk.option * has_store)
    with refusing(disk.path / "run") if has_store else contextlib.nullcontext():
        (mount.path / "run").mkdir(exist_ok=True)
        (mount.path / "run/only").write_bytes(b"only copy")
        with open(mount.path / "run/only", "rb"):
            assert subprocess.run(["umount", mount.path], check=False, cwd="/").returncode
        (place,) = local.glob("*/*")
    assert b"only copy" in map(Path.read_bytes, place.glob("arena/data/*"))
    assert disk_copy.is_used(place)


def test_old_copy_undoes_no_later_change(start, local) -> None:
    mount = start()
    (mount.path / "a").write_text("a")
    stop(mount)
    mount.mount(size="128MiB")
    (mount.path / "a").unlink()
    mount.kill_supervisor()
    boot(mount)
    assert os.listdir(mount.path) == []
    (aside,) = mount.run_dir.glob("*.aside-*")
    assert (aside / "arena/unsaved/a").read_text() == "a"
    assert "to copy them yourself" in " ".join(mount.warnings.split())
    mount.cli("umount", aside.name, "--discard", "--force")
    assert not [*local.iterdir()]


def stop_during_outage(start, disk, *, is_empty: bool) -> Mount:
    """Leaves the files "kept" and "deleted" only in the RAM and on the disk."""
    mount = start(*disk.option)
    if not is_empty:
        (mount.path / "stored").write_text("stored")
        mount.cli("wait", str(mount.path))
    os.listdir(mount.path)
    disk.go_offline()
    for name in ("kept", "deleted"):
        (mount.path / name).write_text(name)
    stop(mount)
    disk.go_online()
    return mount


@contextlib.contextmanager
def refusing(directory: Path) -> Iterator[None]:
    """Lets a directory of a store take no files."""
    directory.mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "ro", "none", directory], check=True)
    try:
        yield
    finally:
        harness.detach(str(directory))


def test_crash_during_the_outage_loses_nothing_that_a_stop_has_saved(start, disk, local) -> None:
    with refusing(disk.path / "run"):
        mount = start(*disk.option)
        for name in ("kept", "deleted"):
            (mount.path / "run" / name).write_text(name)
        stop(mount)
        boot(mount, *disk.option)
        (mount.path / "run/deleted").unlink()
        mount.kill_supervisor()
    boot(mount, *disk.option)
    wait_until(lambda: not [*local.iterdir()], "the upload of the copy")
    rescued = {path.name: path.read_text() for path in disk.path.glob("unsaved-*/run/*")}
    assert rescued == {"kept": "kept", "deleted": "deleted"}
    assert os.listdir(mount.path / "run") == os.listdir(disk.path / "run") == []


@pytest.mark.parametrize(
    ("reports", "lacks_nothing"),
    [
        ([], True),
        ([("skipped", False), ("writing", True)], True),
        ([("local", True)], False),
        ([("writing", False)], False),
        (None, False),
    ],
)
def test_used_copy_stays_while_the_store_lacks_a_file(monkeypatch, reports, lacks_nothing) -> None:
    unsaved = [UnsavedReport("a", 1, 1, state, "", is_log) for state, is_log in reports or ()]
    answer = CkptfsError("no answer") if reports is None else UnsavedAnswer(unsaved)
    monkeypatch.setattr(rescue, "ask_worker", mock.Mock(side_effect=[answer]))
    assert rescue._lacks_nothing(mock.Mock()) == lacks_nothing


@pytest.mark.parametrize(
    ("reboots", "is_empty"),
    [(False, True), pytest.param(True, False, marks=pytest.mark.long)],
)
def test_copy_from_a_snapshot_is_refused(start, disk, local, tmp_path, reboots, is_empty) -> None:
    mount = stop_during_outage(start, disk, is_empty=is_empty)
    snapshot = shutil.copytree(local, tmp_path / "snapshot")
    if reboots:
        erase_ram(mount)
    mount.mount(size="128MiB", extra_args=disk.option)
    (mount.path / "deleted").unlink()
    stop(mount)
    erase_ram(mount)
    shutil.copytree(snapshot, local, dirs_exist_ok=True)
    refused = mount.cli("mount", str(mount.path), "--name", mount.name, *disk.option, check=False)
    assert refused.returncode and "--set-aside" in refused.stderr
    assert (disk.path / "kept").exists() and not (disk.path / "deleted").exists()


def test_only_the_newest_copy_of_an_arena_gets_its_store(tmp_path) -> None:
    """The store may not have seen the ids that the arena had during an outage."""
    (tmp_path / "store").mkdir()
    store = DirectoryStore(str(tmp_path / "store"))

    def claim(index: Index) -> None:
        me = Owner(arena_id(index), "a", term_s=0)
        Ownership(store, me, knows=True, earlier_ids=earlier_ids(index)).claim()
        release_ended(store, me.id)

    with contextlib.closing(Index(tmp_path / "own", check=False)) as own:
        claim(own)
    shutil.copy(tmp_path / "own", tmp_path / "old")
    with (
        contextlib.closing(Index(tmp_path / "own", check=False)) as own,
        contextlib.closing(Index(tmp_path / "old", check=False)) as old,
    ):
        for index in (own, own, own, old):
            renew_arena_id(index)
        claim(own)
        with pytest.raises(Owned, match="since this arena was last mounted"):
            claim(old)
        claim(own)


def test_failed_write_keeps_the_last_copy(monkeypatch, tmp_path, local) -> None:
    monkeypatch.setenv(disk_copy.VARIABLE, str(local))
    monkeypatch.setattr(disk_copy, "_sync_filesystem", lambda _: None)
    (run := RunDir("a", tmp_path / "ram")).make()
    (index := run.path / disk_copy.INDEX).write_text("old")
    disk_copy.write(run.path, index, ())
    disk_copy.mark_used(run.path)
    index.write_text("new")
    with mock.patch.object(disk_copy, "_copy_file", side_effect=OSError), pytest.raises(OSError):
        disk_copy.write(run.path, index, ())
    (place,) = local.glob("*/*")
    assert (place / disk_copy.INDEX).read_text() == "old" and disk_copy.is_used(place)
    monkeypatch.setattr(disk_copy, "_free_bytes", lambda _: 0)  # only the last copy makes room
    disk_copy.write(run.path, index, ())
    assert (place / disk_copy.INDEX).read_text() == "new" and not disk_copy.is_used(place)
    for name, age_s in (("b+new", 2 * 86400), ("c+new", 3600), ("a", 2 * 86400)):
        place.with_name(name).mkdir(exist_ok=True)
        os.utime(place.with_name(name), (time.time() - age_s,) * 2)
    disk_copy.erase_unfinished(run.path.parent)
    assert sorted(os.listdir(place.parent)) == ["a", "c+new"]


@pytest.mark.filterwarnings(
    "ignore:This process .* is multi-threaded"
)  # the child only copies files
@pytest.mark.parametrize("has_ram", [False, True])
def test_cut_at_each_step_leaves_one_whole_copy(monkeypatch, tmp_path, has_ram) -> None:
    """*has_ram*: only the writer is killed, and the next write fails. Otherwise the power is cut."""
    monkeypatch.setattr(disk_copy, "_sync_filesystem", lambda _: None)
    monkeypatch.setattr(disk_copy, "_sync_directory", lambda _: None)

    def write(run: RunDir, text: str) -> None:
        for name in (disk_copy.INDEX, "arena/file"):
            (run.path / name).write_text(text)
        disk_copy.write(run.path, run.path / disk_copy.INDEX, ())

    def is_cut(run: RunDir, step: int) -> bool:
        if not (pid := os.fork()):
            events = itertools.count()  # each open, rename and deletion is one
            sys.addaudithook(lambda *_: next(events) == step and os._exit(9))
            try:
                write(run, "new")
            finally:
                os._exit(0)
        return bool(os.waitpid(pid, 0)[1])

    found = []
    for step in itertools.count():
        monkeypatch.setenv(disk_copy.VARIABLE, str(tmp_path / f"disk-{step}"))
        (run := RunDir("a", tmp_path / f"ram-{step}")).make()
        write(run, "old")
        disk_copy.mark_used(run.path)
        was_cut = is_cut(run, step)
        if has_ram:
            with (
                mock.patch.object(disk_copy, "_copy_file", side_effect=OSError),
                pytest.raises(OSError),
            ):
                write(run, "failed")
        shutil.rmtree(run.path)
        (place,) = disk_copy.copies_in(run.path.parent)
        run.make()
        assert (place.name, disk_copy.read(run.path, lambda: None)) == ("a", [])
        found.append(text := (run.path / "arena/file").read_text())
        assert (run.path / disk_copy.INDEX).read_text() == text
        assert disk_copy.is_used(place) == (text == "old")
        disk_copy.remove(run.path)
        assert not place.parent.exists()
        if not was_cut:
            break
    assert [text for text, _ in itertools.groupby(found)] == ["old", "new"]


@pytest.mark.parametrize(("kind", "is_shared"), [("nfs4", True), ("lustre", True), ("xfs", False)])
def test_nodes_have_their_own_copies_on_a_shared_filesystem(monkeypatch, tmp_path, kind, is_shared):
    """On a local disk, a machine finds its copy also under a new name."""
    monkeypatch.setenv(disk_copy.VARIABLE, str(tmp_path / "unsaved"))
    monkeypatch.setattr(mounts, "mounts", lambda: [mounts.MountEntry("server", "/", kind, "")])
    monkeypatch.setattr(disk_copy, "_sync_filesystem", lambda _: None)
    (run := RunDir("a", tmp_path / "ram")).make()
    (index := run.path / disk_copy.INDEX).write_text("of n1")
    monkeypatch.setattr(socket, "gethostname", lambda: "n1")
    disk_copy.write(run.path, index, ())
    (place,) = disk_copy.copies_in(run.path.parent)
    monkeypatch.setattr(socket, "gethostname", lambda: "n2")
    assert disk_copy.copies_in(run.path.parent) == ([] if is_shared else [place])
    assert (disk_copy.place_of(run.path) != place) == is_shared
    own = disk_copy.place_of(run.path).parents[1]  # only its owner may enter it
    monkeypatch.setattr(os, "getuid", lambda: 4711)
    assert (disk_copy.place_of(run.path).parents[1] != own) == is_shared


def test_only_a_discard_erases_the_copy(start, local, tmp_path) -> None:
    mount = start()
    (mount.path / "a").write_text("a")
    stop(mount)
    erase_ram(mount)
    failing = "mount", str(mount.path), "--name", mount.name, "--durable", str(tmp_path / "missing")
    assert mount.cli(*failing, check=False).returncode
    erase_ram(mount)
    refused = mount.cli("umount", str(mount.path), "--discard", check=False)
    assert refused.returncode == 6 and str(local) in refused.stderr
    mount.mount(size="128MiB", extra_args=["--set-aside"])
    assert os.listdir(mount.path) == []
    (mount.path / "b").write_text("b")
    stop(mount)
    mount.cli("umount", mount.name, "--discard")
    erase_ram(mount)
    (aside,) = local.glob("*/*")
    assert [path.read_text() for path in aside.glob("arena/data/*")] == ["a"]
    mount.cli("umount", aside.name, "--discard", "--force")
    assert not [*local.iterdir()]


def test_files_of_the_local_disk_survive_too(start, tmp_path) -> None:
    options = "--disk", str(tmp_path / "nvme"), "--size", "64MiB"
    mount, data = start(*options), os.urandom(20 << 20)
    for name in "abcd":
        (mount.path / name).write_bytes(name.encode() + data)
    assert [*tmp_path.glob("nvme/*/*.data")]
    stop(mount)
    boot(mount, *options)
    assert all((mount.path / name).read_bytes() == name.encode() + data for name in "abcd")


@pytest.mark.long
def test_used_copy_lacks_the_deleted_files_of_the_local_disk(start, tmp_path) -> None:
    options = "--disk", str(tmp_path / "nvme"), "--size", "64MiB"
    mount, data = start(*options), os.urandom(20 << 20)
    for name in "abcd":
        (mount.path / name).write_bytes(name.encode() + data)
    stop(mount)
    boot(mount, *options)
    arena = mount.run_dir / mount.name / "arena"
    inos = {name: (mount.path / name).stat().st_ino for name in "abcd"}
    deleted = next(name for name in "abcd" if (arena / f"data/{inos[name]}").is_symlink())
    contents = (arena / f"data/{inos[deleted]}").resolve()
    (mount.path / deleted).unlink()
    wait_until(lambda: not contents.exists(), "the deletion on the disk")
    mount.kill_supervisor()
    boot(mount, *options)
    left = {path.name: path for path in mount.run_dir.glob("*.aside-*/arena/unsaved/*")}
    assert left.keys() == {*"abcd"} - {deleted}
    assert all(path.read_bytes() == name.encode() + data for name, path in left.items())


def test_damaged_copy_gives_no_wrong_bytes(start, local) -> None:
    mount = start()
    for name in ("good", "bad"):
        (mount.path / name).write_text(name)
    ino = (mount.path / "bad").stat().st_ino
    stop(mount)
    next(local.glob(f"*/*/arena/data/{ino}")).write_text("BAD")
    boot(mount)
    assert "damaged 1 of its files" in mount.warnings
    assert (mount.path / "good").read_text() == "good"
    with pytest.raises(OSError, match="Input/output"):
        (mount.path / "bad").read_text()


def test_full_disk_is_an_error_that_names_the_files(start, local) -> None:
    mount = start()
    local.mkdir()
    harness.mount_tmpfs(local, "size=1m")
    try:
        (mount.path / "a").write_text("a")
        stop(mount, "SIGTERM")
        assert "only in RAM: a\n" in mount.log()
        mount.env[disk_copy.VARIABLE] = str(local.with_name("other"))  # that of the mount counts
        refused = mount.cli("umount", mount.name, check=False)
        assert refused.returncode == 6 and f"{local}: less than" in refused.stderr
    finally:
        harness.detach(str(local))
    assert "survive a reboot" in mount.cli("umount", mount.name).stdout


@pytest.mark.parametrize("has_room", [True, False])
def test_shutdown_leaves_time_for_a_disk_with_room(monkeypatch, tmp_path, has_room) -> None:
    """The last drain would go on while it advances, until systemd kills the supervisor."""
    (tmp_path / "arena").mkdir()
    monkeypatch.setenv(disk_copy.VARIABLE, str(tmp_path / "unsaved"))
    monkeypatch.setattr(disk_copy, "RESERVE_BYTES", 0 if has_room else 1 << 60)
    monkeypatch.setattr(shutdown, "is_shutting_down", lambda: True)
    worker = mock.Mock(serving=True)
    end = shutdown.Shutdown(tmp_path, "/mnt", mock.Mock(), mock.Mock(is_needed=False))
    end.begin_drain(worker, 10.0, is_given=False)
    assert end.begin_last_drain(worker, is_unmounted=True)
    for after_s, goes_on in ((0.0, True), (shutdown.ROOT_UPLOADS_S + 1, not has_room)):
        end.tick(time.monotonic() + after_s, worker, 10.0)
        assert worker.send.call_args.args[0]["while_advancing"] == goes_on
