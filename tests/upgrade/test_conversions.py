"""Conversions that are interrupted or cannot finish, and formats of the future."""

import contextlib
import itertools
import os
import signal
import sqlite3

import pytest
import trio

from fs.errors import CkptfsError
from fs.metadata.database import SCHEMA_VERSION, read_version
from mount.upgrade import cluster
from mount.upgrade.arena import convert_arena
from replicator.cluster.etcd import EtcdError, Txn, Unavailable
from replicator.cluster.schema import FORMAT, FORMAT_KEY, ClusterRecord, encode
from tests.upgrade.files import change, describe, expected, fill

FIRST = "fc23c88"


def dump(path):
    with contextlib.closing(sqlite3.connect(path)) as db:
        return list(db.iterdump())


def convert_until_killed(run_dir, step: int) -> bool:
    """Converts in a process that is killed at an SQL statement or around a rename. Returns whether it finished."""
    if pid := os.fork():
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        assert status in (0, -signal.SIGKILL)
        return status == 0
    seen, connect, rename = set(), sqlite3.connect, os.rename

    def count(text):
        if "CREATE" not in text:  # of the empty index
            seen.add(text)
        if len(seen) == step:
            os.kill(os.getpid(), signal.SIGKILL)

    def traced(*args, **options):
        db = connect(*args, **options)
        db.set_trace_callback(count)
        return db

    try:
        sqlite3.connect = traced
        os.rename = lambda old, new: (count(f"from {old}"), rename(old, new), count(f"to {new}"))
        convert_arena(run_dir, None)
        os._exit(0)
    finally:
        os._exit(1)


def test_index_conversion_survives_kills_at_every_step(site):
    site.restore(FIRST, "killed")
    index = site.node("a").index
    files = {path: path.read_bytes() for path in index.parent.iterdir()}
    assert files[index.with_name("index.sqlite-wal")]
    old = dump(index)
    convert_arena(index.parents[1], None)
    new = dump(index)
    for step in itertools.count(1):
        for path, data in files.items():
            path.write_bytes(data)
        if convert_until_killed(index.parents[1], step):
            break
        assert dump(index) in (old, new), step
        convert_arena(index.parents[1], None)
        assert dump(index) == new, step
    assert step > 20
    assert os.listdir(index.parent) == [index.name]


def test_index_without_space_stays_unchanged(site):
    site.restore(FIRST, "killed")
    index = site.node("a").index
    old, space = dump(index), os.statvfs(index)
    with open(index.with_name("filler"), "wb") as filler:
        os.posix_fallocate(filler.fileno(), 0, space.f_bavail * space.f_frsize - (36 << 10))
    with pytest.raises(CkptfsError, match=r"cannot convert.*unchanged.*--size"):
        convert_arena(index.parents[1], None)
    os.unlink(filler.name)
    assert os.listdir(index.parent) == [index.name]
    assert dump(index) == old
    assert describe(site.mount("a").path) == expected(fill, change)


def convert(site, before_txn=lambda number: None):
    etcd, numbers = site.client(), itertools.count()
    execute = etcd.txn

    async def txn(request):
        await trio.to_thread.run_sync(before_txn, next(numbers))
        return await execute(request)

    etcd.txn = txn
    trio.run(cluster.convert_cluster, etcd, lambda: None)


@pytest.fixture
def old_keys(site, monkeypatch):
    monkeypatch.setattr(cluster, "TXN_KEYS", 30)
    monkeypatch.setattr(cluster, "STALLED_S", 0)
    site.restore(FIRST, "cluster")
    return site.keys()


def stable_keys(site):
    """Returns the keys without the values that differ between conversions."""
    return site.keys() | {b"_era": None, b"_converted": None}


def test_cluster_conversion_survives_an_end_at_every_step(site, old_keys):
    steps = []
    convert(site, steps.append)
    new_keys = stable_keys(site)
    assert len(steps) > 5 and not any(key.startswith(b"inode/") for key in new_keys)
    for step in steps[:-1]:

        def die(number, step=step):
            if number >= step:
                raise Unavailable("no further request arrives")

        site.set_keys(old_keys)
        with pytest.raises(CkptfsError):
            convert(site, die)
        assert old_keys.items() <= site.keys().items()
        site.txn(Txn().put(b"name/0000000000000001/deleted since", b""))
        convert(site)
        assert stable_keys(site) == new_keys


def test_overtaken_conversion_changes_nothing(site, old_keys):
    after = {}

    def overtake(number):
        if number == 1:
            convert(site)
            site.txn(Txn().delete(b"name/0000000000000001/empty"))
            after.update(site.keys())

    convert(site, overtake)
    assert site.keys() == after


@pytest.mark.parametrize("step", [0, 2])
def test_running_old_node_prevents_the_conversion(site, old_keys, step):
    with pytest.raises(CkptfsError, match=r"node z still runs.*unmount all nodes"):
        convert(site, lambda number: number == step and site.txn(Txn().put(b"node/z", b"z")))
    assert site.keys() == old_keys | {b"node/z": b"z"}


def test_refused_or_invalid_keys_change_nothing(site, old_keys):
    def refuse(number):
        if number == 2:
            raise EtcdError("request is too large")

    with pytest.raises(CkptfsError, match="too large"):
        convert(site, refuse)
    assert site.keys() == old_keys
    for key in (b"inode/0000000000000001", b"dentry/x", b"durable/x", b"_mounts"):
        site.set_keys(old_keys | {key: b"?"})
        with pytest.raises(CkptfsError, match="invalid"):
            convert(site)
        assert site.keys() == old_keys | {key: b"?"}


def test_arena_is_not_converted_after_etcd_lost_data(site, old_keys):
    for keys in ({}, old_keys | {b"_era": encode(["earlier", 0, 0, True])}):
        site.set_keys(keys)
        with pytest.raises(AssertionError, match=r"etcd has lost data.*previous version"):
            site.mount("a", "cluster", "s3")
        assert (site.keys(), read_version(site.node("a").index)) == (keys, 3)


def test_newer_formats_are_refused_with_the_remedy(site):
    site.restore("ffa58dc", "killed")
    index = site.node("a").index
    with contextlib.closing(sqlite3.connect(index)) as db:
        db.execute(f"PRAGMA user_version={SCHEMA_VERSION + 1}")
    data, keys = index.read_bytes(), {FORMAT_KEY: encode(ClusterRecord(FORMAT + 1, "id"))}
    site.set_keys(keys)
    for arguments in (["a"], ["b", "cluster"]):
        with pytest.raises(AssertionError, match="install the version of ckptfs that"):
            site.mount(*arguments)
    assert (index.read_bytes(), site.keys()) == (data, keys)
