"""etcd is nearly full, then full: one user gets EDQUOT, others can save, and `ckptfs status` shows the remedy."""

import contextlib
import errno
import os
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import trio

from replicator.cluster.etcd import Etcd, OutOfSpace, Txn
from replicator.cluster.etcd_space import CHECK_INTERVAL_S, REMEDY
from tests.cluster.conftest import NodeMaker
from tests.fs.posix.lib import NOBODY, OTHER, in_child
from tests.mount.test_user_share import save
from tests.replicator.cluster.test_etcd_space import follow_remedy
from tests.support.services.etcd import EtcdCluster
from tests.support.waiting import DEADLINE_S, NEVER_S, wait_until

QUOTA_BYTES = 32 << 20
# several times as much as one user can add before the node reads the size of etcd again
FREE_BYTES = 12 << 20
VALUE = bytes(15_000)  # in a cluster, the attributes of a file are limited to 16 KiB


def fill(top: Path) -> int:
    """Creates files with an extended attribute until the user's share is used up. Returns their number."""
    for number in range(10_000):
        path = top / str(number)
        try:
            path.touch()
            os.setxattr(path, "user.x", VALUE)
        except OSError as error:
            assert error.errno == errno.EDQUOT
            return number
    raise AssertionError("no quota error")


def test_a_full_etcd_refuses_changes_and_accepts_deletions(make_cluster, tmp_path):
    async def fill_etcd():
        client = Etcd(etcd.endpoints)
        for number in range(1000):
            await client.txn(Txn().put(b"/another application/%d" % number, bytes(1 << 20)))

    with contextlib.closing(EtcdCluster(tmp_path / "etcd", quota_bytes=QUOTA_BYTES // 2)) as etcd:
        mount = make_cluster(etcd).add("a")
        for name in "old", "kept":
            (mount.path / name).write_text(name)
        with pytest.raises(OutOfSpace):
            trio.run(fill_etcd)
        with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
            (mount.path / "new").mkdir()
        (mount.path / "old").unlink()
        assert os.listdir(mount.path) == ["kept"]
        assert (mount.path / "kept").read_text() == "kept"


@pytest.mark.long
def test_saves_succeed_while_etcd_fills_up(
    make_cluster: Callable[[EtcdCluster], NodeMaker], tmp_path: Path
) -> None:
    etcd = EtcdCluster(tmp_path / "etcd", quota_bytes=QUOTA_BYTES)
    try:
        nodes = make_cluster(etcd)
        mount = nodes.add("a")
        for name, uid in (("greedy", NOBODY), ("other", OTHER)):
            (mount.path / name).mkdir()
            os.chown(mount.path / name, uid, uid)

        async def fill_etcd(free_bytes: int) -> None:
            client = Etcd(etcd.endpoints)
            number = 0
            while (await client.status()).used_bytes < QUOTA_BYTES - free_bytes:
                number += 1
                await client.txn(Txn().put(b"/another application/%d" % number, bytes(1 << 20)))

        trio.run(fill_etcd, FREE_BYTES)
        time.sleep(CHECK_INTERVAL_S + 1)
        assert in_child(lambda: fill(mount.path / "greedy"), uid=NOBODY, timeout_s=NEVER_S) > 100
        in_child(lambda: save(mount.path / "other"), uid=OTHER)
        with pytest.raises(OutOfSpace):
            trio.run(fill_etcd, -QUOTA_BYTES)
        wait_until(lambda: mount.status()["cluster"]["etcd"] == "full", "the alarm")
        with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
            (mount.path / "other/later").write_text("x")
        (mount.path / "greedy/0").unlink()
        assert "0" not in os.listdir(mount.path / "greedy")
        shown = mount.cli("status").stdout
        assert "etcd is out of space" in shown
        assert REMEDY in " ".join(shown.split())
        assert "etcd is unreachable" not in shown + mount.log()
        follow_remedy(etcd)
        wait_until(lambda: mount.status()["cluster"]["etcd"] == "reachable", "the end of the alarm")
        (mount.path / "other/later").write_text("x")
        assert not (mount.path / "greedy/0").exists()
        nodes.agree(within_s=DEADLINE_S)
    finally:
        etcd.close()
