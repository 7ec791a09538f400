"""Replicas on other nodes, reads from other nodes, and nodes that die."""

import json
import mmap
import os
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.conftest import NodeMaker
from tests.support.harness import Mount
from tests.support.waiting import DEADLINE, DEADLINE_S, wait_until

MIB = 1 << 20


def state(path: Path) -> str:
    return os.getxattr(path, "user.ckptfs.state").decode()


def cluster_of(mount: Mount) -> dict[str, Any]:
    cluster = mount.status()["cluster"]
    assert isinstance(cluster, dict)
    return cluster


def members_of(mount: Mount) -> dict[str, Any]:
    return dict(mount.ask("nodes")["nodes"])


def wait_replicated(*paths: Path, mount: Mount) -> None:
    mount.cli("wait", *map(str, paths), "--until", "replicated", "--timeout", DEADLINE, "-q")


def kill_node(mount: Mount, seen_by: Mount, name: str) -> None:
    """Kills a node, and waits until another one has noticed."""
    mount.kill_supervisor()
    wait_until(lambda: name not in members_of(seen_by), f"removal of node {name}")


def is_cached(mount: Mount, path: str) -> bool:
    """Returns whether a node has a file in memory."""
    (entry,) = json.loads(mount.cli("ls", str(mount.path / path), "--json").stdout)["entries"]
    return bool(entry["memory_bytes"])


@pytest.mark.timed
def test_replicated_files_survive_the_loss_of_their_node(nodes: NodeMaker) -> None:
    one, two, three = (nodes.add(name) for name in "abc")
    data = {f"d/f{number}": os.urandom(number * MIB + 17) for number in range(6)}
    (one.path / "d").mkdir()
    for name, content in data.items():
        (one.path / name).write_bytes(content)
    wait_replicated(one.path / "d", mount=one)
    assert all(state(one.path / name) == "replicated" for name in data)
    assert sum(is_cached(each, "d/f5") for each in (one, two, three)) == 2
    kill_node(one, two, "a")
    for mount in (two, three):
        for name, content in data.items():
            assert (mount.path / name).read_bytes() == content
    # the lost replicas are replaced
    wait_replicated(two.path / "d", mount=two)
    assert cluster_of(two)["lost_files"] == 0
    kill_node(three, two, "c")
    nodes.agree(data)
    assert cluster_of(two)["degraded"]
    assert "degraded" in two.cli("nodes", str(two.path)).stdout


@pytest.mark.timed
@pytest.mark.long
def test_lost_replicas_are_replaced_with_few_etcd_requests(nodes: NodeMaker) -> None:
    one, two, three = (nodes.add(name) for name in "abc")
    wait_until(lambda: len(members_of(one)) == 3, "all nodes")
    (one.path / "d").mkdir()
    for number in range(400):
        (one.path / f"d/f{number}").write_bytes(b"%d" % number)
    wait_replicated(one.path / "d", mount=one)

    def count(name: str) -> int:
        return sum(cluster_of(mount)[name] for mount in (two, three))

    copied, transactions = count("copied_files"), count("etcd_transactions")
    one.kill_supervisor()
    wait_until(lambda: count("copied_files") >= copied + 400, "new replicas", interval_s=1)
    # heartbeats count too, and their number depends on the speed of the machine
    assert count("etcd_transactions") - transactions <= 400 // 2
    wait_replicated(two.path / "d", mount=two)


@pytest.mark.long
@pytest.mark.parametrize(("replicas", "least_s"), [("0", 1.5), ("1", 2.5)])
def test_peer_mib_s_limits_traffic_between_nodes(
    nodes: NodeMaker, replicas: str, least_s: float
) -> None:
    nodes.settings += "peer_mib_s = 8\n"
    one, two = (nodes.add(name, "--replicas", replicas) for name in "ab")
    data = os.urandom(24 * MIB)
    began_s = time.monotonic()
    (one.path / "f").write_bytes(data)
    assert (two.path / "f").read_bytes() == data
    assert time.monotonic() - began_s > least_s  # the first chunk is sent at once


def test_replicas_are_in_other_failure_domains(nodes: NodeMaker) -> None:
    racks = {"a": "r1", "b": "r1", "c": "r2"}
    mounts = {name: nodes.add(name, "--domain", f"rack={rack}") for name, rack in racks.items()}
    wait_until(lambda: len(members_of(mounts["a"])) == 3, "all nodes")
    for name in racks:
        (mounts[name].path / f"of-{name}").write_bytes(os.urandom(MIB))
    wait_replicated(mounts["a"].path, mount=mounts["a"])
    assert [is_cached(mounts[name], "of-a") for name in "abc"] == [True, False, True]
    assert [is_cached(mounts[name], "of-b") for name in "abc"] == [False, True, True]
    assert sum(is_cached(mounts[name], "of-c") for name in "ab") == 1
    assert not cluster_of(mounts["a"])["degraded"]


@pytest.mark.timed
def test_lost_file_gives_eio_until_its_node_returns(nodes: NodeMaker) -> None:
    """Two nodes die at once."""
    one, two, three = (nodes.add(name, "--replicas", "0") for name in "abc")
    (one.path / "only").write_bytes(b"only on a" * 1000)
    (three.path / "third").write_bytes(b"only on c")
    (three.path / "read").write_bytes(b"read on b")
    assert (two.path / "read").read_bytes() == b"read on b"
    (two.path / "other").write_bytes(b"on b")
    (one.path / "empty").touch()
    three.kill_supervisor()
    kill_node(one, two, "a")
    wait_until(lambda: "c" not in members_of(two), "removal of node c")
    for name in ("only", "third"):
        with pytest.raises(OSError, match="Input/output error"):
            (two.path / name).read_bytes()
    assert (two.path / "empty").read_bytes() == b""
    assert state(two.path / "only") == "lost"
    # `read` is not lost, since b has it in its cache
    wait_until(lambda: cluster_of(two)["lost"] == ["only", "third"], "two lost files")
    assert cluster_of(two)["lost_files"] == 2
    assert "only" in two.cli("status", str(two.path)).stdout
    (two.path / "empty").unlink()
    (two.path / "third").unlink()
    nodes.remount(one, "a", "--replicas", "0")
    wait_until(lambda: cluster_of(two)["lost_files"] == 0, "no lost files")
    assert (two.path / "only").read_bytes() == b"only on a" * 1000
    assert (one.path / "other").read_bytes() == b"on b"
    assert nodes.agree({"read": b"read on b"}).keys() == {"only", "other", "read"}


def test_node_that_returns_empty_can_read_all_files(nodes: NodeMaker) -> None:
    one, two = nodes.add("a"), nodes.add("b")
    (one.path / "f").write_bytes(b"f" * MIB)
    wait_replicated(one.path / "f", mount=one)
    kill_node(one, two, "a")
    one.cli("umount", str(one.path), "--discard", check=False)
    (two.path / "g").write_bytes(b"g")
    nodes.remount(one, "a", "--set-aside")
    assert (one.path / "f").read_bytes() == b"f" * MIB
    assert (one.path / "g").read_bytes() == b"g"
    (one.path / "f").write_bytes(b"new")
    assert (two.path / "f").read_bytes() == b"new"
    nodes.agree({"f": b"new", "g": b"g"})


def test_deleted_files_never_reappear(nodes: NodeMaker) -> None:
    """8 ranks save, the files are deleted, 4 ranks save to the same path, and a node dies: 4 files remain."""
    one, two, three = (nodes.add(name) for name in "abc")
    mounts = [one, two, three]
    (one.path / "ckpt").mkdir()
    for rank in range(8):
        (mounts[rank % 3].path / f"ckpt/rank-{rank}").write_bytes(b"first %d" % rank)
    wait_replicated(one.path / "ckpt", mount=one)
    for name in os.listdir(two.path / "ckpt"):
        (two.path / "ckpt" / name).unlink()
    for rank in range(4):
        (mounts[rank % 3].path / f"ckpt/rank-{rank}").write_bytes(b"second %d" % rank)
    wait_replicated(one.path / "ckpt", mount=one)
    kill_node(two, one, "b")
    for mount in (one, three):
        assert sorted(os.listdir(mount.path / "ckpt")) == [f"rank-{rank}" for rank in range(4)]
        for rank in range(4):
            assert (mount.path / f"ckpt/rank-{rank}").read_bytes() == b"second %d" % rank
    nodes.remount(two, "b")
    saved = {f"ckpt/rank-{rank}": b"second %d" % rank for rank in range(4)}
    assert nodes.agree(saved).keys() == {"ckpt", *saved}


@pytest.mark.parametrize("size", [100, 20 * MIB])
def test_damaged_replica_is_detected_and_repaired(nodes: NodeMaker, size: int) -> None:
    one, two = nodes.add("a"), nodes.add("b")
    data = {f"f{number}": os.urandom(size) for number in range(4)}
    copies = {}
    for name, content in data.items():
        (one.path / name).write_bytes(content)
    wait_replicated(one.path, mount=one)
    for name in data:
        ino = (two.path / name).stat().st_ino
        copies[name] = two.run_dir / two.name / "arena" / "data" / str(ino)
        flip(copies[name], size // 2)
    three = nodes.add("c", "--replicas", "0")
    for _ in range(40):  # each read chooses one of the replicas at random
        for name, content in data.items():
            assert (three.path / name).read_bytes() == content
        three.cli("evict", "-r", str(three.path))
        if all(copies[name].read_bytes() == content for name, content in data.items()):
            break
        time.sleep(0.2)
    for name, content in data.items():
        assert (two.path / name).read_bytes() == content
    scrub = cluster_of(two)["scrub"]
    assert (scrub["repaired_files"], scrub["not_repaired"]) == (4, 0)


def flip(path: Path, offset: int) -> None:
    """Flips one bit, like failing memory. Size and times stay the same."""
    before = path.stat()
    with open(path, "r+b") as file:
        file.seek(offset)
        old = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([old ^ 1]))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def test_scrub_repairs_damaged_replicas(nodes: NodeMaker) -> None:
    one, two = nodes.add("a"), nodes.add("b")
    data = os.urandom(3 * MIB)
    (one.path / "f").write_bytes(data)
    wait_replicated(one.path, mount=one)
    for mount in (one, two):
        ino = (mount.path / "f").stat().st_ino
        copy = mount.run_dir / mount.name / "arena" / "data" / str(ino)
        flip(copy, MIB)
        assert mount.cli("scrub", str(mount.path)).returncode == 0
        assert copy.read_bytes() == data


def test_last_close_of_two_writers_wins_on_all_nodes(nodes: NodeMaker) -> None:
    one, two = nodes.add("a"), nodes.add("b")
    (one.path / "f").write_bytes(b"old")
    with open(one.path / "f", "wb") as first, open(two.path / "f", "wb") as second:
        first.write(b"a" * (3 * MIB))
        second.write(b"b" * (2 * MIB))
        first.flush()
        second.flush()
        second.close()
        assert (two.path / "f").read_bytes() == b"b" * (2 * MIB)
        first.close()
    for mount in (one, two):
        assert (mount.path / "f").read_bytes() == b"a" * (3 * MIB)


def test_other_nodes_see_closed_files_at_once(nodes: NodeMaker) -> None:
    """Includes a tracker file that is rewritten in place and replaced by rename."""
    one, two = nodes.add("a"), nodes.add("b", lane="plain")
    for number in range(60):
        text = b"%d" % number * (1 + number % 5)
        if number % 2:
            (one.path / "latest").write_bytes(text)
        else:
            (one.path / "latest.tmp").write_bytes(text)
            os.rename(one.path / "latest.tmp", one.path / "latest")
        assert (two.path / "latest").read_bytes() == text
        new = two.path / f"n{number}"
        assert not new.exists()
        (one.path / f"n{number}").touch()
        assert new.exists()
        (one.path / f"n{number}").unlink()
        assert not new.exists()


@pytest.mark.parametrize("lane", ["passthrough", "plain"])
def test_open_file_never_mixes_two_versions(nodes: NodeMaker, lane: str) -> None:
    one, two = nodes.add("a", "--replicas", "0"), nodes.add("b", "--replicas", "0", lane=lane)
    for number in range(2):
        (one.path / "f").write_bytes(b"%d" % number * (20 * MIB))
        with open(two.path / "f", "rb", buffering=0) as seen:
            if number % 2:
                assert len(seen.read(30 * MIB)) == 20 * MIB  # now the whole file is cached
            else:
                assert seen.read(MIB) == b"%d" % number * MIB
            (one.path / "f").write_bytes(b"new" * MIB)
            (one.path / "f").chmod(0o600 + number)
            wait_until(
                lambda f=seen, n=number: os.fstat(f.fileno()).st_mode & 0o777 == 0o600 + n,
                "the new mode",
            )
            seen.seek(MIB)
            assert seen.read() == b"%d" % number * (19 * MIB)
        assert (two.path / "f").read_bytes() == b"new" * MIB


@pytest.mark.timed
def test_fsync_waits_for_replicas_if_a_rule_says_so(nodes: NodeMaker) -> None:
    nodes.settings += (
        "read_timeout_s = 2.0\n"
        '[[rules]]\npath = "safe/**"\nfsync = "replicated"\n'
        '[[rules]]\npath = "thrice"\nreplicas = 2\n'
    )
    one = nodes.add("a")
    (one.path / "safe").mkdir()

    def save(name: str) -> None:
        with open(one.path / name, "wb") as file:
            file.write(os.urandom(MIB))
            file.flush()
            os.fsync(file.fileno())

    with pytest.raises(OSError, match="Input/output error"):
        save("safe/alone")
    save("other")
    two, three = nodes.add("b"), nodes.add("c")
    wait_until(lambda: len(members_of(one)) == 3, "all nodes")
    for number in range(3):
        save(f"safe/f{number}")
        assert sum(is_cached(each, f"safe/f{number}") for each in (two, three)) == 1
    # fsync also replicates writes through a mapping, although they do not change the mtime
    with open(one.path / "safe/mapped", "w+b") as file:
        file.truncate(MIB)
        with mmap.mmap(file.fileno(), MIB) as mapping:
            for number in range(3):
                mapping[number] = 65 + number
                os.fsync(file.fileno())
                (holder,) = (each for each in (two, three) if is_cached(each, "safe/mapped"))
                ino = os.fstat(file.fileno()).st_ino
                copy = holder.run_dir / holder.name / "arena" / "data" / str(ino)
                assert copy.read_bytes()[:4] == b"ABC"[: number + 1].ljust(4, b"\0")
    save("thrice")
    wait_replicated(one.path / "thrice", mount=one)
    assert all(is_cached(each, "thrice") for each in (one, two, three))


def test_read_continues_if_its_source_dies(nodes: NodeMaker) -> None:
    one, two, three = (nodes.add(name) for name in "abc")
    data = os.urandom(64 * MIB)
    (one.path / "f").write_bytes(data)
    wait_replicated(one.path / "f", mount=one)
    reader = next(each for each in (two, three) if not is_cached(each, "f"))
    got: list[bytes] = []

    def read() -> None:
        got.append((reader.path / "f").read_bytes())

    thread = threading.Thread(target=read)
    thread.start()
    time.sleep(0.05)
    one.kill_supervisor()
    thread.join(DEADLINE_S)
    assert got == [data]
    nodes.agree({"f": data})
