"""Upload rules on a real mount: uploads, fsync(2), and overrides by users."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support.disk import Disk, MakeMount, durable_mount
from tests.support.harness import Mount
from tests.support.waiting import DEADLINE, DEADLINE_S, wait_until
from tests.support.walking import stored_files

RULES = """
[[rules]]
path = "latest/**"
persist = "latest"

[[rules]]
path = "third/**"
persist = "every 3rd"

[[rules]]
path = "scratch"
persist = "never"

[[rules]]
path = "safe/**"
fsync = "durable"
"""
SYNC = "import os, sys; f = open(sys.argv[1], 'wb'); f.write(b'x' * 100000); f.flush(); os.fsync(f)"


@pytest.fixture
def mount(make_mount: MakeMount, disk: Disk) -> Mount:
    return durable_mount(make_mount, disk, RULES)


def save(directory: Path, data: bytes = b"weights") -> None:
    directory.mkdir(parents=True)
    (directory / "model.pt").write_bytes(data)
    (directory / "optimizer.pt").write_bytes(data)


def stored(disk: Disk, under: str = "") -> list[str]:
    return sorted(key for key in stored_files(disk.path / under) if key.endswith(".pt"))


def settled(mount: Mount, path: str) -> None:
    """Waits until all files below *path* are uploaded, held or skipped."""

    def states() -> list[str]:
        answer = json.loads(mount.cli("unsaved", str(mount.path / path), "--json").stdout)
        return [each["state"] for each in answer["unsaved"]]

    wait_until(lambda: set(states()) <= {"skipped", "held"}, f"{path}: {states()}")


def test_every_nth_checkpoint_is_uploaded_completely(mount: Mount, disk: Disk) -> None:
    for step in range(1, 8):
        save(mount.path / "third" / f"step_{step}")
    whole = [f"step_{step}/{name}.pt" for step in (3, 6) for name in ("model", "optimizer")]
    # a checkpoint also counts as held until the running upload has ended
    wait_until(lambda: {*stored(disk, "third")} >= {*whole}, "every third checkpoint")
    settled(mount, "third")
    assert stored(disk, "third") == whole
    # the other checkpoints can still be read
    assert (mount.path / "third" / "step_5" / "model.pt").read_bytes() == b"weights"


def test_umount_reports_and_keeps_files_excluded_by_rules(mount: Mount, disk: Disk) -> None:
    save(mount.path / "scratch" / "a")
    settled(mount, "scratch")
    assert stored(disk) == []
    kept_out = "rules keep 2 files (14 B) out of the store"
    status = mount.cli("status", str(mount.path)).stdout
    assert kept_out in status
    assert "every other closed file is uploaded" in status
    refused = mount.cli("umount", str(mount.path), "--discard", check=False)
    assert refused.returncode == 6
    assert f"still mounted: {kept_out}, and they would be lost" in refused.stderr
    assert "not uploaded yet" not in refused.stderr
    model = mount.path / "scratch" / "a" / "model.pt"
    assert os.getxattr(model, "user.ckptfs.state") == b"skipped"
    waited = mount.cli("wait", str(model), "--timeout", DEADLINE, check=False)
    assert waited.returncode == 1
    assert "never" in waited.stderr
    mount.cli("persist", str(model), "--wait", "--timeout", DEADLINE)
    assert stored(disk) == ["scratch/a/model.pt"]
    mount.cli("umount", str(mount.path))
    refused = mount.cli("umount", mount.name, "--discard", check=False)
    assert refused.returncode == 6
    assert "rules keep 1 of its files out" in refused.stderr
    assert "scratch/a/optimizer.pt" in refused.stderr
    erased = mount.cli("umount", mount.name, "--discard-skipped").stdout
    assert "rules keep 1 file (7 B) out of the store; erased" in erased


def test_a_users_request_overrides_the_rules(mount: Mount, disk: Disk) -> None:
    scratch = mount.path / "scratch"
    scratch.mkdir()
    os.setxattr(scratch, "user.ckptfs.persist", b"always")
    save(scratch / "a")
    mount.cli("wait", str(scratch), "--timeout", DEADLINE)
    assert stored(disk) == ["scratch/a/model.pt", "scratch/a/optimizer.pt"]
    os.removexattr(scratch, "user.ckptfs.persist")
    save(scratch / "b")
    settled(mount, "scratch")
    assert len(stored(disk)) == 2
    os.setxattr(scratch, "user.ckptfs.persist", b"always")  # uploads the skipped files now
    mount.cli("wait", str(scratch), "--timeout", DEADLINE)
    assert len(stored(disk)) == 4


def test_policy_command_shows_rule_and_upload_state(mount: Mount) -> None:
    for step in (1, 2):
        save(mount.path / "third" / f"step_{step}")
    settled(mount, "third")
    os.setxattr(mount.path / "third" / "step_1", "user.ckptfs.persist", b"always")
    second, first = (str(mount.path / "third" / f"step_{n}" / "model.pt") for n in (2, 1))
    mount.cli("wait", first, "--timeout", DEADLINE)
    answer = json.loads(mount.cli("policy", second, first, "--json").stdout)["paths"]
    assert answer[0]["rule"] == 2
    assert answer[0]["checkpoint"] == "third/step_2"
    assert (answer[0]["state"], answer[1]["state"]) == ("held", "durable")
    assert "1 later" in answer[0]["now"]
    assert answer[1]["override"] == "always"
    text = mount.cli("policy", str(mount.path / "third" / "step_9" / "not_there_yet")).stdout
    assert "rule 2 (third/**: every 3rd)" in text


def test_fsync_waits_for_the_upload_if_a_rule_says_so(mount: Mount, disk: Disk) -> None:
    safe = mount.path / "safe"
    safe.mkdir()
    fd = os.open(safe / "a", os.O_RDWR | os.O_CREAT)
    try:
        os.write(fd, b"one")
        os.fsync(fd)
        assert (disk.path / "safe" / "a").read_bytes() == b"one"
        os.pwrite(fd, b"two", 0)
        os.fdatasync(fd)
        assert (disk.path / "safe" / "a").read_bytes() == b"two"
        os.fsync(fd)  # no new data
    finally:
        os.close(fd)
    with open(safe / "b.tmp", "wb") as file:  # the safe way to replace a file
        file.write(b"three")
        file.flush()
        os.fsync(file.fileno())
    os.rename(safe / "b.tmp", safe / "b")
    mount.cli("wait", str(safe), "--timeout", DEADLINE)
    assert sorted(os.listdir(disk.path / "safe")) == ["a", "b"]


def test_only_fsync_waits_for_an_unreachable_store(mount: Mount, disk: Disk) -> None:
    (mount.path / "safe").mkdir()
    mount.cli("wait", str(mount.path), "--timeout", DEADLINE)
    disk.go_offline()
    waiting = [
        subprocess.Popen([sys.executable, "-c", SYNC, mount.path / "safe" / str(number)])
        for number in range(12)
    ]
    try:
        wait_until(lambda: len(os.listdir(mount.path / "safe")) == 12, "all have written")
        time.sleep(0.5)
        assert [child.poll() for child in waiting] == [None] * 12
        (mount.path / "other").write_bytes(b"others go on")
        assert (mount.path / "other").read_bytes() == b"others go on"
        os.kill(waiting[0].pid, signal.SIGKILL)
        assert waiting[0].wait(DEADLINE_S) == -signal.SIGKILL
        mount.wait_new_worker(mount.kill_worker())
        time.sleep(0.5)
        assert [child.poll() for child in waiting[1:]] == [None] * 11
        disk.go_online()
        mount.cli("wait", str(mount.path), "--timeout", DEADLINE)  # retries at once
        for child in waiting[1:]:
            assert child.wait(DEADLINE_S) == 0
        for number in range(1, 12):
            assert (disk.path / "safe" / str(number)).stat().st_size == 100000
    finally:
        for child in waiting:
            child.kill()
            child.wait(DEADLINE_S)


@pytest.mark.timed
def test_fsync_fails_if_the_store_refuses_the_upload(make_mount: MakeMount, disk: Disk) -> None:
    mount = durable_mount(make_mount, disk, RULES, read_timeout_s=1.0)
    (mount.path / "safe").mkdir()
    mount.cli("wait", str(mount.path), "--timeout", DEADLINE)
    disk.go_offline()  # a missing directory is a permanent error: fsync fails after read_timeout_s
    done = subprocess.run(
        [sys.executable, "-c", SYNC, mount.path / "safe" / "a"], timeout=DEADLINE_S
    )
    assert done.returncode == 1
    assert "fsync fails with EIO: safe/a" in mount.log()
    assert (mount.path / "safe" / "a").stat().st_size == 100000
    disk.go_online()
    mount.cli("persist", str(mount.path), "--wait", "--timeout", DEADLINE)
    assert (disk.path / "safe" / "a").stat().st_size == 100000


def test_a_full_arena_uploads_held_checkpoints(make_mount: MakeMount, disk: Disk) -> None:
    """Files held back by a rule cannot be evicted, so they are uploaded before a save would fail."""
    rules = '[[rules]]\npath = "**"\npersist = "every 10h"\n'
    mount = durable_mount(make_mount, disk, rules, full_wait_s=30.0)
    data = os.urandom(24 << 20)
    for step in range(8):  # 48 MiB each, in an arena of 128 MiB
        save(mount.path / f"step_{step}", data)
    for step in range(8):
        directory = mount.path / f"step_{step}"
        assert (directory / "model.pt").read_bytes() == data, step
        assert (directory / "optimizer.pt").read_bytes() == data, step


def test_a_mount_with_a_store_refuses_attributes(make_mount, disk) -> None:
    """No upload would keep them."""
    (path := durable_mount(make_mount, disk).path / "a").write_bytes(b"data")
    with pytest.raises(OSError, match="not supported"):
        os.setxattr(path, "user.note", b"lost")
    os.setxattr(path, "user.ckptfs.persist", b"always")
    assert os.listxattr(path) == ["user.ckptfs.persist"]
