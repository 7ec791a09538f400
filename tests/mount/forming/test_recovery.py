"""A recovery of the quorum after a power loss, with real members of etcd and without mounts."""

import math
import os
import signal

import pytest
import trio

from fs.errors import CkptfsError
from mount.forming import administration
from mount.forming.etcd import etcd_process, sole_member
from mount.forming.etcd.own_member import DatabasesDiffer
from mount.forming.etcd.roster import known_members
from mount.forming.state.raft_log import WAL
from mount.forming.state.state_dir import Address
from replicator.cluster.etcd import Etcd, Txn
from tests.mount.forming.members import Member
from tests.support.waiting import wait_until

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
        await sole_member.recover(b.state, b.etcd)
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


@pytest.mark.long
def test_a_member_with_other_data_gets_no_vote(member, monkeypatch):
    """The state after a recovery by release 0.2.0, which neither committed the log nor took a snapshot."""

    async def main():
        b = await survivor_of_power_loss(member)
        with monkeypatch.context() as patch:
            start = b.etcd._start
            patch.setattr(sole_member.RaftLog, "commit", lambda log: None)
            patch.setattr(
                b.etcd,
                "_start",
                lambda *given, **named: start(*given, "--snapshot-count=9999", **named),
            )
            await sole_member.recover(b.state, b.etcd)
        if not (await b.roster.status(b.address))["version"].startswith("3.4."):
            pytest.skip("this etcd may keep its log")
        c = member("c", b)
        for _ in range(2):  # the second attempt waits, and only reports
            with pytest.raises(DatabasesDiffer, match=r"node b.*recover-quorum MOUNTPOINT --force"):
                await c.enter()
        assert [each.node for each in (await c.roster.read()).members] == ["b"]
        assert known_members(c.state.tls) == [b.address] and not c.state.has_etcd_data()

        await sole_member.recover(b.state, b.etcd)
        d = member("d", b)
        await d.enter()
        assert await d.voters() == ["b", "d"] and await d.keys() == await b.keys()

    trio.run(main)


async def founder_with_learner_in_snapshot(member, monkeypatch) -> Member:
    """Returns a stopped member. Another node has died while it joined."""
    monkeypatch.setattr(etcd_process, "SNAPSHOT_ENTRIES", 1)
    a = member("a")
    await a.enter()
    await a.roster.add_learner(Address(a.address.host, a.address.port + 1))
    for _ in range(sole_member.SNAPSHOT_WRITES):
        await a.roster.local.txn(Txn().put(b"/last", b"acknowledged"))
    await a.etcd.stop(sole_member.RECOVERY_S)
    return a


def test_recovery_removes_a_learner_that_is_in_a_snapshot(member, monkeypatch):
    async def main():
        a = await founder_with_learner_in_snapshot(member, monkeypatch)
        await sole_member.recover(a.state, a.etcd)
        assert [one.node for one in (await a.roster.read()).members] == ["a"]

    trio.run(main)


@pytest.mark.long
def test_founder_of_a_warm_start_takes_no_learner_for_itself(member, monkeypatch):
    """It would then count as removed, and erase the only database."""

    async def main():
        a = await founder_with_learner_in_snapshot(member, monkeypatch)
        a.etcd.start()
        await a.enter()
        a.state.update(first_token=await a.roster.token(), member_id=0)
        view = await a.roster.read()
        view.members.sort(key=lambda one: not one.is_learner)  # etcd sorts them by random ids
        await a.membership.reconcile(view)
        assert a.state.config().member_id == view.members[1].id
        await a.enter()
        b = member("b", a)
        await b.enter()
        assert sorted(one.node for one in (await b.roster.read()).members) == ["a", "b"]
        assert (await b.roster.local.get(b"/last"))[0].value == b"acknowledged"

    trio.run(main)


@pytest.mark.long
def test_long_job_keeps_no_old_files_of_the_log(member, monkeypatch):
    monkeypatch.setattr(etcd_process, "SNAPSHOT_ENTRIES", 10)

    async def main():
        a = member("a")
        await a.enter()
        await a.roster.local.txn(Txn().put(b"/first", b"kept"))
        await a.etcd.stop()
        a.etcd = etcd_process.EtcdProcess(a.state, is_in_ram=True)
        a.etcd.start()
        client = Etcd([a.address.endpoint], certificates=a.state.tls, give_up_s=math.inf)
        for _ in range(220):  # three files and a half
            await client.txn(Txn().delete(b"x" * 10**6))
        log = a.state.etcd_data / WAL
        await a.etcd.stop(0)
        a.etcd.start()  # otherwise it deletes files only every 30 s
        wait_until(lambda: len(list(log.glob("*.wal"))) == 1, "the deletion of old files")
        await a.etcd.stop(0)
        await sole_member.recover(a.state, a.etcd)
        assert (await client.get(b"/first"))[0].value == b"kept"

    trio.run(main)
