"""An orderly stop writes the only copies to the local disk, and the mount after a reboot has them."""

import contextlib
import os
import random
import shutil
import signal
import stat
import time
from pathlib import Path
from unittest import mock

import pytest

from mount.daemon.supervision import shutdown
from mount.daemon.supervision.signals import SHUTDOWN_SIGNAL
from mount.system import disk_copy, mounts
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
    assert not [*local.iterdir()]
    if has_store:
        mount.cli("wait", str(mount.path), "--timeout", str(DEADLINE_S))
        assert tree(disk.path).items() >= tree(control).items()
        # the store can keep an old name a little longer, since its writer still runs
        deleted = [disk.path / name for name in tree(disk.path).keys() - tree(control).keys()]
        wait_until(lambda: not any(map(os.path.lexists, deleted)), f"the deletion of {deleted}")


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


def test_old_copy_undoes_no_later_change(start) -> None:
    mount = start()
    (mount.path / "a").write_text("a")
    stop(mount)
    mount.mount(size="128MiB")
    (mount.path / "a").unlink()
    mount.kill_supervisor()
    boot(mount)
    assert os.listdir(mount.path) == []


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
