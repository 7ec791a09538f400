"""Uploads at the end of a mount (umount, --discard, SIGTERM), and pending uploads of an unmounted arena."""

import json
import os
import re
import signal
import subprocess
import threading
import time
from pathlib import Path

import pytest

from fs.metadata.store_identity import adopt
from fs.posix.overrides import PERSIST
from mount import lifecycle
from mount.pending_uploads import find_pending_uploads
from mount.system.run_dir import RunDir
from tests.support import harness
from tests.support.disk import Disk, MakeMount, durable_mount
from tests.support.harness import Mount
from tests.support.nodes.durable_node import OP, DurableNode, run
from tests.support.nodes.memory_store import MemoryStore
from tests.support.waiting import DEADLINE, DEADLINE_S, NEVER_S, wait_until

# pending uploads of an unmounted arena


def kept_arena(base: Path, store: MemoryStore) -> RunDir:
    """Creates an arena with an uploaded, a pending, a skipped and an open file."""

    async def main() -> None:
        node = DurableNode(base / "kept", store)
        adopt(node.index, store.describe())
        async with node.running():
            await node.write("durable", b"d")
            await node.drained()
        await node.write("waiting", b"w" * 10)
        ino = await node.write("skipped", b"s" * 20)
        with node.index.transaction():
            node.index.set_xattr(ino, PERSIST, b"never")
        _, attr = await node.vfs.create(1, b"open", 0o644, os.O_WRONLY, OP)
        node.store_bytes(attr.ino, b"o" * 30)
        node.close()

    run(main)
    found = RunDir("kept", base)
    os.close(found.lock() or 0)
    return found


def test_pending_uploads_come_from_the_database(tmp_path: Path) -> None:
    found = find_pending_uploads(kept_arena(tmp_path, MemoryStore()))
    assert found is not None
    assert found.store == "memory:"
    assert [(left.key, left.size_bytes) for left in found.skipped] == [("skipped", 20)]
    assert found.skipped[0].reason == "a rule keeps it out of the store"
    assert {left.key for left in found.unsaved} == {"waiting", "open"}
    by_key = {left.key: left for left in found.unsaved}
    assert by_key["waiting"].size_bytes == 10
    assert "open when the mount ended" in by_key["open"].reason


def test_pending_uploads_include_unrecorded_writes(tmp_path: Path) -> None:
    kept = kept_arena(tmp_path, MemoryStore())
    before = {left.key for left in (find_pending_uploads(kept) or pytest.fail("no store")).unsaved}
    assert "durable" not in before
    backing = next(p for p in (kept.arena / "data").iterdir() if p.read_bytes() == b"d")
    backing.write_bytes(b"more")
    now = find_pending_uploads(kept)
    assert now is not None
    assert {left.key for left in now.unsaved} == before | {"durable"}


def test_discard_of_a_kept_arena(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir("/")  # as umount does, but only for this test
    monkeypatch.setenv("CKPTFS_RUN_DIR", str(tmp_path))
    kept = kept_arena(tmp_path, MemoryStore())
    with pytest.raises(lifecycle.NotDurable, match="memory:"):
        lifecycle.umount("kept", timeout_s=DEADLINE_S, force=False, discard=True)
    assert kept.has_data()
    (kept.index / "index.sqlite").write_bytes(b"damaged beyond recognition" * 100)
    with pytest.raises(lifecycle.NotDurable, match="cannot check"):
        lifecycle.umount("kept", timeout_s=DEADLINE_S, force=False, discard=True)
    assert kept.has_data()
    lifecycle.umount("kept", timeout_s=DEADLINE_S, force=True, discard=True)
    assert not kept.path.exists()


# mounts


def wait_for_end(mount: Mount, supervisor: int) -> None:
    wait_until(lambda: not harness.pid_alive(supervisor), f"the end of the mount\n{mount.log()}")
    assert not os.path.ismount(mount.path)


def test_umount_drains(make_mount: MakeMount, disk: Disk) -> None:
    mount = durable_mount(make_mount, disk)
    disk.go_offline()
    (mount.path / "a").write_bytes(b"a" * 1000)
    timer = disk.come_back_later(1.0)
    done = mount.cli("umount", str(mount.path), "--drain-timeout", "20s")
    timer.join()
    assert (disk.path / "a").read_bytes() == b"a" * 1000
    assert "stay in RAM" in done.stdout
    assert "not durable" not in done.stderr  # may contain a warning about the outage


def test_umount_names_users_before_it_uploads(make_mount: MakeMount, disk: Disk) -> None:
    mount = durable_mount(make_mount, disk)
    (mount.path / "a").write_bytes(b"a" * 1000)
    with open(mount.path / "a", "rb") as held:
        busy = mount.cli("umount", str(mount.path), "--timeout", "200ms", check=False)
        assert busy.returncode == 4
        lines = busy.stderr.splitlines()
        assert f"(pid {os.getpid()}); uploading first, stop them meanwhile" in lines[0]
        assert f"(pid {os.getpid()}); stop it" in lines[-1]
        assert held.read() == b"a" * 1000
    assert (disk.path / "a").read_bytes() == b"a" * 1000
    mount.umount()


def test_umount_lists_pending_files_and_next_mount_uploads(
    make_mount: MakeMount, disk: Disk
) -> None:
    mount = durable_mount(make_mount, disk)
    disk.go_offline()
    for number in range(25):
        (mount.path / f"f{number:02}").write_bytes(b"x" * number)
    refused = mount.cli("umount", str(mount.path), "--discard", "--no-drain", check=False)
    assert refused.returncode == 6
    assert "still mounted: 25 changes would be lost" in refused.stderr
    assert mount.answers()
    left = mount.cli("umount", str(mount.path), "--drain-timeout", "300ms", check=False)
    assert left.returncode == 6, left.stderr
    assert not os.path.ismount(mount.path)
    assert "25 changes not durable" in left.stderr
    lines = left.stderr.splitlines()
    assert sum(line.startswith("  f") for line in lines) == 20
    assert "... and 5 more" in lines[-1]
    assert str(disk.path) in lines[1]  # the reason
    refused = mount.cli("umount", mount.name, "--discard", check=False)
    assert refused.returncode == 6
    assert "--discard --force" in refused.stderr
    disk.go_online()
    mount.mount(size="128MiB", extra_args=disk.option)
    mount.cli("wait", str(mount.path), "--timeout", DEADLINE)
    assert {p.name: p.stat().st_size for p in disk.path.iterdir() if p.name[0] == "f"} == {
        f"f{number:02}": number for number in range(25)
    }
    mount.umount(discard=True)


def test_forced_discard_does_not_wait(make_mount: MakeMount, disk: Disk) -> None:
    mount = durable_mount(make_mount, disk)
    disk.go_offline()
    (mount.path / "a").write_bytes(b"a")
    began_s = time.monotonic()
    done = mount.cli("umount", str(mount.path), "--discard", "--force")
    assert time.monotonic() - began_s < DEADLINE_S  # umount_drain_s is longer
    assert "not durable" in done.stderr
    assert not (mount.run_dir / mount.name).exists()


def test_sigterm_drains_while_mounted(make_mount: MakeMount, disk: Disk) -> None:
    """Also if the worker dies during the drain."""
    mount = durable_mount(make_mount, disk, stop_grace_s=NEVER_S)
    disk.go_offline()
    (mount.path / "a").write_bytes(b"a")
    supervisor = mount.supervisor_pid
    os.kill(supervisor, signal.SIGTERM)
    wait_until(lambda: mount.log().count("draining for") == 1, "the drain")
    mount.wait_new_worker(mount.kill_worker())
    wait_until(lambda: mount.log().count("draining for") == 2, "the next worker's drain")
    (mount.path / "b").write_bytes(b"b")  # still works
    disk.go_online()
    wait_for_end(mount, supervisor)
    assert (disk.path / "a").read_bytes() == b"a"
    assert (disk.path / "b").read_bytes() == b"b"
    assert "everything is durable" in mount.log()


def test_sigterm_names_files_before_it_waits(make_mount: MakeMount, disk: Disk) -> None:
    mount = durable_mount(make_mount, disk, stop_grace_s=NEVER_S)
    disk.go_offline()
    (mount.path / "model.pt").write_bytes(b"a")
    (mount.path / "latest").symlink_to("model.pt")
    supervisor = mount.supervisor_pid
    os.kill(supervisor, signal.SIGTERM)
    wait_until(lambda: "files that are not stored yet: 2" in mount.log(), "the names")
    assert re.findall("not stored yet: ([a-z.]+)", mount.log()) == ["model.pt", "latest"]
    assert "after all" not in mount.log()
    disk.go_online()
    wait_for_end(mount, supervisor)
    assert sorted(re.findall("stored after all: (.+)", mount.log())) == ["latest", "model.pt"]


def test_sigterm_stops_after_the_grace_period(make_mount: MakeMount, disk: Disk) -> None:
    mount = durable_mount(make_mount, disk, stop_grace_s=1.5)
    disk.go_offline()
    (mount.path / "a").write_bytes(b"a")
    supervisor = mount.supervisor_pid
    os.kill(supervisor, signal.SIGTERM)
    wait_for_end(mount, supervisor)
    assert "not durable: a" in mount.log()
    assert mount.status()["state"] == "unmounted"  # its files are kept


def test_second_sigterm_stops_at_once(make_mount: MakeMount, disk: Disk) -> None:
    mount = durable_mount(make_mount, disk, stop_grace_s=NEVER_S)
    disk.go_offline()
    (mount.path / "a").write_bytes(b"a")
    supervisor = mount.supervisor_pid
    os.kill(supervisor, signal.SIGTERM)
    wait_until(lambda: "draining for" in mount.log(), "the drain")
    os.kill(supervisor, signal.SIGTERM)
    wait_for_end(mount, supervisor)


def test_commands_on_a_mount(make_mount: MakeMount, disk: Disk) -> None:
    mount = durable_mount(make_mount, disk)
    step = mount.path / "step_1"
    step.mkdir()
    data = os.urandom(3 << 20)
    (step / "model").write_bytes(data)
    os.symlink("step_1", mount.path / "latest")
    mount.cli("wait", str(mount.path / "latest"), "--until", "durable", "--timeout", DEADLINE)
    assert (disk.path / "step_1" / "model").read_bytes() == data
    model = str(step / "model")
    assert os.getxattr(model, "user.ckptfs.state") == b"durable"
    assert os.listxattr(model) == []
    with pytest.raises(PermissionError):
        os.setxattr(model, "user.ckptfs.state", b"local")
    with open(model, "rb"):
        stays = mount.cli("evict", "-r", str(step), check=False)
        assert stays.returncode == 1
        assert re.search(f"kept .* {re.escape(model)} +it is open", stays.stdout)
    wait_until(lambda: mount.cli("evict", model, check=False).returncode == 0, "evicted")
    assert os.getxattr(model, "user.ckptfs.state") == b"remote"
    listed = mount.cli("ls", "-v", str(step)).stdout
    for word in ("version", "age", "remote"):
        assert word in listed
    fetched = json.loads(mount.cli("prefetch", str(step), "--json").stdout)
    assert (fetched["done"], fetched["done_bytes"]) == (1, len(data))
    assert Path(model).read_bytes() == data
    [entry] = json.loads(mount.cli("ls", model, "--json").stdout)["entries"]
    assert (entry["state"], entry["since_ns"]) == ("durable", 0)
    assert entry["digest"] == os.getxattr(model, "user.ckptfs.digest").decode()
    disk.go_offline()
    (step / "late").write_bytes(b"late")
    late = mount.cli("wait", str(step), "--timeout", "300ms", check=False)
    assert late.returncode == 5
    assert "step_1/late" in late.stderr
    answer = json.loads(
        mount.cli("wait", model, str(step), "--timeout", "0", "--json", check=False).stdout
    )
    assert (answer["reached"], answer["unsaved_count"]) == (False, 2)  # one is not confirmed
    durable = mount.status()["durable"]
    assert durable["tier"] == f"file://{disk.path}"
    assert durable["pending_bytes"] == 4
    assert "step_1/late" in mount.cli("status", str(mount.path)).stdout
    disk.go_online()
    mount.cli("persist", str(step), "--wait", "--timeout", DEADLINE)
    assert (disk.path / "step_1" / "late").read_bytes() == b"late"


def test_command_survives_a_worker_restart(make_mount: MakeMount, disk: Disk) -> None:
    mount = durable_mount(make_mount, disk)
    disk.go_offline()
    (mount.path / "a").write_bytes(b"a")
    waiting = threading.Thread(
        target=lambda: done.append(
            mount.cli("wait", str(mount.path), "--timeout", DEADLINE, check=False)
        )
    )
    done: list[subprocess.CompletedProcess[str]] = []
    waiting.start()
    time.sleep(1.0)  # until the command waits
    mount.wait_new_worker(mount.kill_worker())
    disk.go_online()
    mount.cli("persist", str(mount.path), "--wait", "--timeout", DEADLINE)  # uploads without delay
    waiting.join(DEADLINE_S)
    assert done[0].returncode == 0, done[0].stderr
    assert (disk.path / "a").read_bytes() == b"a"


def test_discard_after_crash_names_open_files(make_mount: MakeMount, disk: Disk) -> None:
    mount = durable_mount(make_mount, disk)
    (mount.path / "closed").write_bytes(b"c")
    mount.cli("wait", str(mount.path), "--timeout", DEADLINE)
    held = os.open(mount.path / "held", os.O_WRONLY | os.O_CREAT)
    os.write(held, b"bytes")
    mount.kill_supervisor()
    try:
        refused = mount.cli("umount", str(mount.path), "--discard", check=False)
        assert refused.returncode == 6
        assert "held" in refused.stderr
    finally:
        with pytest.raises(OSError):
            os.close(held)


def test_missing_object_is_copied_from_another_name(make_mount: MakeMount, disk: Disk) -> None:
    mount = durable_mount(make_mount, disk)
    (mount.path / "f").write_bytes(b"data")
    os.link(mount.path / "f", mount.path / "link")
    mount.cli("wait", str(mount.path))
    mount.cli("evict", str(mount.path / "f"))
    (disk.path / "f").unlink()
    mount.cli("wait", str(mount.path))
    assert (disk.path / "f").read_bytes() == b"data"


def test_no_data_loss_if_objects_are_deleted(make_mount: MakeMount, disk: Disk) -> None:
    """Neither by eviction under memory pressure, nor by --discard."""
    mount = durable_mount(make_mount, disk, size="64MiB")
    data = {f"f{number}": os.urandom(4 << 20) for number in range(10)}
    for name, each in data.items():
        (mount.path / name).write_bytes(each)
    mount.cli("wait", str(mount.path))
    in_memory = [
        name for name in data if os.getxattr(mount.path / name, "user.ckptfs.state") == b"durable"
    ]
    assert len(in_memory) > 5
    for name in in_memory:
        (disk.path / name).unlink()
    for number in range(10):
        (mount.path / f"more{number}").write_bytes(bytes(4 << 20))
    for name, each in data.items():
        assert (mount.path / name).read_bytes() == each
    for number in range(10):
        (mount.path / f"more{number}").unlink()  # frees memory, so that f0 stays there
    os.link(mount.path / "f0", mount.path / "another name")  # which has its own object
    mount.cli("wait", str(mount.path))
    mount.cli("prefetch", str(mount.path / "f0"))
    mount.umount(discard=False)
    (disk.path / "f0").unlink()  # a running mount could notice this, and upload the file again
    done = mount.cli("umount", mount.name, "--discard", check=False)
    assert done.returncode == 6 and "(the first: f0)" in done.stderr
    mount.mount(size="64MiB", extra_args=disk.option)
    mount.cli("wait", str(mount.path))
    (disk.path / "f0").unlink()
    mount.umount()
    assert (disk.path / "f0").read_bytes() == data["f0"]
