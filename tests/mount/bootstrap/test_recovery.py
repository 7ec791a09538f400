"""A recovery of the quorum after a power loss, with real members of etcd and without mounts."""

from __future__ import annotations

import os
import signal

import pytest
import trio

from fs.errors import CkptfsError
from mount.daemon.bootstrap import administration, recovery
from mount.daemon.bootstrap.membership import DatabasesDiffer
from mount.daemon.bootstrap.roster import known_members
from replicator.etcd import Txn
from tests.mount.bootstrap.members import Member

pytestmark = pytest.mark.services


async def survivor_of_power_loss(member) -> Member:
    """Returns a member whose database has the key /last, which its log does not know to be committed."""
    a = member("a")
    await a.enter()
    b = member("b", a)
    await b.enter()
    await b.roster.local.txn(Txn().put(b"/last", b"acknowledged"))
    await b.roster.local.manage("/maintenance/hash", {})  # writes the database to the disk
    for each in (b, a):
        os.kill(each.etcd.pid, signal.SIGKILL)
        await each.etcd.stop(0)
    return b


def test_new_members_get_the_recovered_database(member):
    async def main():
        b = await survivor_of_power_loss(member)
        await recovery.recover(b.state, b.etcd)
        assert (await b.roster.local.txn(Txn().put(b"/next", b""))).succeeded
        c = member("c", b)
        await c.enter()
        assert await c.voters() == ["b", "c"]
        assert [kv.key for kv in (await c.keys())[0]][-2:] == [b"/last", b"/next"]
        assert await c.keys() == await b.keys()
        with pytest.raises(CkptfsError, match="second cluster on c"):
            await trio.to_thread.run_sync(
                lambda: administration.recover_quorum(b.state, force=True)
            )

    trio.run(main)


def test_a_member_with_other_data_gets_no_vote(member, monkeypatch):
    """The state after a recovery by release 0.2.0, which neither committed the log nor took a snapshot."""

    async def main():
        b = await survivor_of_power_loss(member)
        with monkeypatch.context() as patch:
            start = b.etcd._start
            patch.setattr(recovery.RaftLog, "commit", lambda log: None)
            patch.setattr(b.etcd, "_start", lambda *given: start(*given, "--snapshot-count=9999"))
            await recovery.recover(b.state, b.etcd)
        if not (await b.roster.status(b.address))["version"].startswith("3.4."):
            pytest.skip("this etcd may keep its log")
        c = member("c", b)
        for _ in range(2):  # the second attempt waits, and only reports
            with pytest.raises(DatabasesDiffer, match=r"node b.*recover-quorum MOUNTPOINT --force"):
                await c.enter()
        assert [each.node for each in (await c.roster.read()).members] == ["b"]
        assert known_members(c.state.tls) == [b.address] and not c.state.has_etcd_data()

        await recovery.recover(b.state, b.etcd)
        d = member("d", b)
        await d.enter()
        assert await d.voters() == ["b", "d"] and await d.keys() == await b.keys()

    trio.run(main)
