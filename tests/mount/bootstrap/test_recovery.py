"""A recovery of the quorum after a power loss, with real members of etcd and without mounts."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal

import pytest
import trio

from fs.errors import CkptfsError
from mount.config.loader import load_all
from mount.daemon.bootstrap import administration, plan, recovery
from mount.daemon.bootstrap.enrolment import Enrolment
from mount.daemon.bootstrap.etcd_process import EtcdProcess
from mount.daemon.bootstrap.membership import DatabasesDiffer, OwnMembership
from mount.daemon.bootstrap.roster import Roster, known_members
from mount.daemon.bootstrap.state_dir import NodeConfig, StateDir
from replicator.etcd import Txn, Unavailable, below
from tests.frameworks.lib import need_command
from tests.support.waiting import NEVER_S

pytestmark = pytest.mark.services


class Member:
    """The state directory, the etcd and the membership of a node. *contact*: a member; None founds a cluster."""

    def __init__(self, directory, name: str, contact: Member | None) -> None:
        self.state = StateDir(directory / name)
        loaded = load_all(None, {"node": name, "listen": "127.0.0.1"}, environ={})
        with Enrolment(None, None, None, 0, self.state).enrolled(loaded):
            self.address = self.state.config().address
        if contact is not None:  # one certificate fits all members on this address
            shutil.copytree(contact.state.tls, self.state.tls, dirs_exist_ok=True)
            self.state.save(NodeConfig(name, self.address, {}))
        self.etcd, self.roster = EtcdProcess(self.state), Roster(self.state.tls, self.address)
        self.membership = OwnMembership(self.state, self.roster, self.etcd, lease_s=600)
        self.membership.ensure_running()

    async def enter(self) -> None:
        with trio.fail_after(NEVER_S):
            while True:
                with contextlib.suppress(Unavailable):
                    if await self.membership.reconcile(await self.roster.read()):
                        return

    async def keys(self):
        return await self.roster.local.get_range(*below(b"/"))

    async def voters(self) -> list[str]:
        return sorted(member.node for member in plan.voters((await self.roster.read()).members))


@pytest.fixture
def member(tmp_path):
    need_command("etcd")
    members = []

    def make(name, contact=None):
        members.append(Member(tmp_path, name, contact))
        return members[-1]

    yield make
    for each in members:
        trio.run(each.etcd.stop, 0)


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
    """The state after a recovery that was interrupted before its snapshot, or made by release 0.2.0."""

    async def main():
        b = await survivor_of_power_loss(member)
        with monkeypatch.context() as patch:
            start = b.etcd._start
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
