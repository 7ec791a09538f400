"""Checks after a failure: all nodes show the same tree, saved files are complete, and nothing is left over.

"Left over" means unreachable: in etcd, inodes without a name, and names without an inode; on a node, the data of
deleted files, and changes that were never sent.
"""

import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import trio

from fs.posix.orphans import LINGERING_BYTES, LINGERING_KEPT
from mount.config.settings import parse_cluster, wants_tls
from replicator.cluster.etcd import Etcd, Kv
from replicator.cluster.names.model.records import decode, object_of
from replicator.cluster.schema import prefix_of
from tests.fs.posix.test_side_by_side import World
from tests.support.harness import Mount
from tests.support.waiting import DEADLINE_S

Tree = dict[str, Any]

OTHER_KINDS = (
    b"node inbox writer keeper hold held writing editing ended journal vacant dead history prefetch"
).split()


def agree(
    url: str,
    mounts: Sequence[Mount],
    saved: Mapping[str, bytes],
    *,
    certificates: Path | None = None,
    within_s: float = 0,
) -> Tree:
    """Checks the cluster at *url*. Returns the tree that all *mounts* show, as `World` describes it.

    *saved*: the contents of acknowledged files by path. *within_s*: time in which the nodes have to agree; 0: at once.
    *certificates*: the directory of any node's certificate, for an etcd with TLS.
    """
    trees: list[Tree] = []

    def differences() -> list[str]:
        with ThreadPoolExecutor(len(mounts)) as pool:
            trees[:] = pool.map(lambda mount: World(mount.path).tree(), mounts)
        return [
            f"{mount.name}, {path}: {_short(tree.get(path))}, on {mounts[0].name} {_short(trees[0].get(path))}"
            for mount, tree in zip(mounts, trees, strict=True)
            for path in sorted(tree.keys() | trees[0].keys())
            if tree.get(path) != trees[0].get(path)
        ]

    _wait_until_none(differences, within_s, "nodes do not agree")
    wrong = [
        f"{path}: {_short(trees[0].get(path))}"
        for path, data in saved.items()
        if trees[0].get(path, (0, 0))[1] != data
    ]
    assert not wrong, f"{len(wrong)} of {len(saved)} acknowledged files are wrong: {wrong[:10]}"
    _wait_until_none(
        lambda: _find_leftovers(url, certificates, mounts, len(trees[0])), DEADLINE_S, "left over"
    )
    return trees[0]


def _short(entry: Any) -> str:
    text = "nothing" if entry is None else repr(entry)
    return text if len(text) < 200 else f"{text[:200]}..."


def _wait_until_none(find: Callable[[], list[str]], timeout_s: float, problem: str) -> None:
    deadline_s = time.monotonic() + timeout_s
    while found := find():
        if time.monotonic() >= deadline_s:
            lines = "\n".join(found[:20])
            raise AssertionError(f"{problem} after {timeout_s} s ({len(found)} in total):\n{lines}")
        time.sleep(0.2)


def _find_leftovers(
    url: str, certificates: Path | None, mounts: Sequence[Mount], count: int
) -> list[str]:
    """Describes data in etcd and on nodes that belongs to none of the *count* names that the nodes show."""
    endpoints, cluster = parse_cluster(url)

    async def read_all() -> list[Kv]:
        ours = certificates if wants_tls(url) else None
        etcd = Etcd(endpoints, prefix_of(cluster), certificates=ours)
        return (await etcd.get_range(b"a", b"{"))[0]

    names: dict[int, int] = {}
    where: dict[int, int] = {}
    others: dict[bytes, int] = {}
    objects: list[str] = []
    for kv in trio.run(read_all):
        key = kv.key
        kind = key.partition(b"/")[0]
        if kind == b"name":
            ino = decode(key, kv.value or b"").ino
            names[ino] = names.get(ino, 0) + 1
        elif kind == b"where":
            where[int(key[6:], 16)] = len(decode(key, kv.value or b""))
        elif kind in (b"time", b"sub", b"copy"):
            others[key] = int(key.split(b"/")[1], 16)
        elif kind == b"object":
            objects.append(object_of(key)[1])
        elif kind not in OTHER_KINDS:
            return [f"unknown key in etcd: {kv.key!r}"]
    left = [
        f"key of a deleted inode in etcd: {key!r}"
        for key, ino in others.items()
        if ino not in names
    ]
    twice = {name for name, count in Counter(objects).items() if count > 1}
    left += [f"etcd has several records of the object {name}" for name in twice]
    if names != where:
        left.append(f"names and inodes in etcd do not match: {names.items() ^ where.items()}")
    if sum(names.values()) != count + 1:
        left.append(f"etcd has {sum(names.values()) - 1} names, but nodes show {count}")
    for mount in mounts:
        status = mount.status()["cluster"]
        if status["waiting"]:
            left.append(f"{mount.name} has {status['waiting']} unsent changes")
        left += _find_deleted_data(mount, set(names))
    return left


def _find_deleted_data(mount: Mount, inodes: set[int]) -> list[str]:
    """Describes the data of deleted files on a node, except for a few small files that it keeps for a while."""
    data = mount.run_dir / mount.name / "arena" / "data"
    sizes = {path.name: path.stat().st_size for path in data.iterdir()}
    deleted = {name: size for name, size in sizes.items() if int(name) not in inodes}
    if len(deleted) <= LINGERING_KEPT and all(size <= LINGERING_BYTES for size in deleted.values()):
        return []
    return [
        f"{mount.name} has {size} bytes of deleted inode {int(name):x}"
        for name, size in deleted.items()
    ]
