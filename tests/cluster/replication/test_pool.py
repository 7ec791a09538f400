"""A full node moves its closed files to nodes with room, and keeps the number of copies."""

import contextlib
import errno
import json
import os
import random
import shutil
import signal
from pathlib import Path

import pytest

from replicator.replicas.holders import SCAN_INTERVAL_S
from tests.cluster.conftest import NodeMaker
from tests.cluster.recovery.jobs import wait
from tests.cluster.replication.test_copies import cluster_of, kill_node, members_of, wait_replicated
from tests.cluster.uploads.test_durable import leader_of
from tests.replicator.writeback.test_killed import S3
from tests.support.harness import Mount
from tests.support.services import s3_faults
from tests.support.waiting import wait_until

MIB = 1 << 20
SIZE, SMALL, LARGE = 9 * MIB, "48MiB", "256MiB"  # a small node has room for five files


def start(nodes: NodeMaker, **sizes: str) -> list[Mount]:
    mounts = [nodes.add(name, size=size) for name, size in sizes.items()]
    wait_until(lambda: all(len(members_of(each)) == len(sizes) for each in mounts), "all nodes")
    return mounts


def contents(name: str) -> bytes:
    return random.Random(name).randbytes(SIZE)


def write(mount: Mount, *names: str) -> dict[str, bytes]:
    for name in names:
        (mount.path / name).parent.mkdir(parents=True, exist_ok=True)
        (mount.path / name).write_bytes(contents(name))
    return {name: contents(name) for name in names}


def fits(mount: Mount, name: str, size: int = SIZE) -> bool:
    """Writes a file. Returns False, and leaves none, after ENOSPC."""
    try:
        with open(mount.path / name, "wb", 0) as file:
            left = memoryview(contents(name) * (size // SIZE))
            while left:
                left = left[file.write(left) :]
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        (mount.path / name).unlink()
        return False
    return True


def arena_of(mount: Mount) -> Path:
    return mount.run_dir / mount.name / "arena"


def has(mount: Mount, ino: int) -> bool:
    """Returns whether a node's memory has all bytes of a file, whatever the node reports."""
    try:
        return (arena_of(mount) / f"data/{ino}").stat().st_blocks * 512 >= SIZE
    except FileNotFoundError:
        return False


def holds(mount: Mount, ino: int) -> bool:
    return any((arena_of(mount) / "held").glob(f"{ino}-*"))


def listed(mount: Mount) -> dict[int, int]:
    """Returns the number of replicas that `ckptfs ls` shows, by inode."""
    entries = json.loads(mount.cli("ls", str(mount.path), "--json").stdout)["entries"]
    return {entry["ino"]: entry["replicas"] for entry in entries}


@pytest.mark.timed
@pytest.mark.long
def test_moved_files_survive_two_losses(nodes: NodeMaker) -> None:
    a, b, c = start(nodes, a=SMALL, b=LARGE, c=LARGE)
    data = write(a, *"klmnopqrst")
    wait_replicated(a.path, mount=a)
    inos = [(a.path / name).stat().st_ino for name in data]
    moved = [ino for ino in inos if not has(a, ino)]
    assert len(moved) >= 5
    assert all(has(b, ino) and has(c, ino) for ino in moved)
    assert {listed(a)[ino] for ino in moved} == {2}

    # the writer is the only node that can replace c, and has room for few of the files
    for name in "st":
        (a.path / name).unlink()
        del data[name]
    kill_node(c, b, "c")
    wait_until(lambda: cluster_of(a)["copied_files"], "a replica on the writer")
    assert all(count <= has(a, ino) for ino, count in listed(b).items())

    d = nodes.add("d", size=LARGE)
    wait(d, "replicated")
    assert all(has(b, ino) and (has(a, ino) or has(d, ino)) for ino in listed(d))
    kill_node(b, d, "b")
    assert {name: (d.path / name).read_bytes() for name in data} == data


def test_full_cluster_fails_with_enospc_and_rests(nodes: NodeMaker) -> None:
    nodes.settings += "full_wait_s = 2.0\nreplicas = 0\n"
    a, b = start(nodes, a=SMALL, b=SMALL)
    names = "klmnopqrs"
    for name in names:
        wait_until(lambda name=name: fits(a, name), f"space for {name}")
    assert not cluster_of(a)["peer_received_bytes"]
    assert not fits(a, "large", 3 * SIZE)
    assert not fits(b, "large", 3 * SIZE)
    # five files fit on b; then there is room for one more, which the write on b can have moved
    assert sum(cluster_of(mount)["peer_received_bytes"] for mount in (a, b)) <= 6 * SIZE
    for name in names:
        holder = a if has(a, (a.path / name).stat().st_ino) else b
        assert (holder.path / name).read_bytes() == contents(name)


def test_file_stays_if_a_move_would_cost_a_copy(nodes: NodeMaker) -> None:
    nodes.settings += "full_wait_s = 2.0\n"
    a, b = start(nodes, a=SMALL, b=LARGE)
    write(a, *"klmno")
    wait_replicated(a.path, mount=a)
    assert not fits(a, "p")
    assert all(has(a, ino) and has(b, ino) for ino in listed(a))


@pytest.mark.timed
def test_dropped_replica_is_replaced_at_once(nodes: NodeMaker) -> None:
    nodes.settings += "lease_s = 600.0\n"  # no node publishes that it is full
    a, b, c = start(nodes, a=LARGE, b=SMALL, c=LARGE)
    write(a, "k")
    wait_replicated(a.path, mount=a)
    ino = (a.path / "k").stat().st_ino
    assert has(b, ino)
    with open(b.path / "open", "wb") as file:
        file.write(bytes(4 * SIZE + MIB))  # with the replica, less than the reserve is left
        wait_until(lambda: has(c, ino), "another replica", limit_s=SCAN_INTERVAL_S - 5)


def test_safe_checkpoint_moves_only_once_it_is_held(nodes: NodeMaker) -> None:
    nodes.settings += "full_wait_s = 2.0\nlease_s = 120.0\nreplicas = 0\n"
    keeper, writer, other = start(nodes, a="16MiB", b=SMALL, c=LARGE)
    model = writer.path / "run/step_1/model"
    model.parent.mkdir(parents=True)
    model.write_bytes(bytes(2 * SIZE))  # too large for the keeper's node
    wait(writer, "replicated")
    ino = model.stat().st_ino
    wait_until(lambda: holds(writer, ino), "the safe checkpoint")

    pids = keeper.supervisor_pid, keeper.worker_pid
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)  # it cannot order the other node to hold the file
        is_copied = False
        while not is_copied:
            is_copied = bool(cluster_of(other)["copied_files"])
            assert not fits(writer, "k", 4 * SIZE)
        assert holds(writer, ino)
    finally:
        for pid in reversed(pids):
            os.kill(pid, signal.SIGCONT)
    wait_until(lambda: fits(writer, "k", 4 * SIZE), "the move")
    assert holds(other, ino)
    assert not has(writer, ino)
    assert not holds(writer, ino)


@pytest.mark.timed
@pytest.mark.long
def test_moved_checkpoint_returns_after_the_loss_of_its_writer(nodes: NodeMaker) -> None:
    a, writer, c = start(nodes, a=LARGE, b=SMALL, c=LARGE)
    data = write(writer, *(f"run/step_1/{name}" for name in "klmnopqr"))
    wait(writer, "replicated")
    (writer.path / "run/step_2").mkdir()
    file = open(writer.path / "run/step_2/k", "wb", 0)  # noqa: SIM115
    try:
        file.write(contents("k"))
        shutil.rmtree(writer.path / "run/step_1")
        kill_node(writer, a, "b")
    finally:
        writer.abort()
        with contextlib.suppress(OSError):
            file.close()
    wait_until(lambda: os.listdir(c.path / "run") == ["step_1"], "the recovery")
    assert {name: (c.path / name).read_bytes() for name in data} == data


def test_rewrite_and_crash_during_a_move(nodes: NodeMaker) -> None:
    nodes.settings += "peer_mib_s = 18.0\nreplicas = 0\n"
    a, b = start(nodes, a=SMALL, b=LARGE)
    data = write(a, *"klmn")
    with open(a.path / "open", "wb", 0) as file:
        file.write(bytes(SIZE))
        wait_until(
            lambda: cluster_of(a)["peer_sent_bytes"] or cluster_of(b)["to_copy_files"], "a move"
        )
        data["k"] = contents("new")
        (a.path / "k").write_bytes(data["k"])
        a.wait_new_worker(a.kill_worker())
        file.write(bytes(SIZE))
    nodes.agree(data | {"open": bytes(2 * SIZE)})


@pytest.mark.parametrize("publishes", [True, False])
@pytest.mark.long
def test_moved_files_are_uploaded(nodes, rgw, proxy, monkeypatch, publishes) -> None:
    bucket = S3(rgw)
    for name, value in bucket.environment.items():
        monkeypatch.setenv(name, value)
    config = bucket.config.replace(rgw.endpoint_url, proxy.url)
    nodes.settings, nodes.options = f'replicas = 0\npart_size = "5MiB"\n{config}', bucket.options
    first = nodes.add("a", size=SMALL if publishes else LARGE)
    wait_until(lambda: leader_of(first) == "a", "the election")
    second = nodes.add("b", size=LARGE if publishes else SMALL)
    proxy.inject(s3_faults.black_hole(), operation="upload_part", times=None)
    data = write(first if publishes else second, *"klmnopqr")
    assert not bucket.objects()
    proxy.heal()
    wait(second)
    assert bucket.objects() == data
    assert "RAM were missing" not in first.log(100_000)
