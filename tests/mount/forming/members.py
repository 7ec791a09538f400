"""Real members of etcd with their state directories, without mounts."""

import contextlib
import shutil
from concurrent.futures import ThreadPoolExecutor

import trio

from mount.config.loader import load_all
from mount.forming.admission.enrolment import Enrolment
from mount.forming.etcd import member_plan
from mount.forming.etcd.etcd_process import EtcdProcess
from mount.forming.etcd.own_member import OwnMembership
from mount.forming.etcd.roster import Roster
from mount.forming.state.state_dir import NodeConfig, StateDir
from replicator.cluster.etcd import Unavailable, below
from tests.support.waiting import NEVER_S


class Member:
    """The etcd and the membership of a node. *contact*: a member; None founds a cluster or resumes."""

    def __init__(self, directory, name: str, contact: Member | None, **flags) -> None:
        self.state = StateDir(directory / name)
        loaded = load_all(
            None, {"node": name, "listen": "127.0.0.1", "port": 0} | flags, environ={}
        )
        with ThreadPoolExecutor(1) as pool:  # the enrolment runs an event loop of its own
            pool.submit(self._enrol, loaded).result()
        self.address = self.state.config().address
        if contact is not None:  # one certificate fits all members on this address
            shutil.copytree(contact.state.tls, self.state.tls, dirs_exist_ok=True)
            self.state.save(NodeConfig(name, self.address, {}))
        self.etcd, self.roster = EtcdProcess(self.state), Roster(self.state.tls, self.address)
        self.membership = OwnMembership(self.state, self.roster, self.etcd, lease_s=600)
        self.membership.ensure_running()

    def _enrol(self, loaded) -> None:
        with Enrolment(loaded.settings, self.state).enrolled(loaded):
            pass

    async def enter(self) -> None:
        with trio.fail_after(NEVER_S):
            while True:
                with contextlib.suppress(Unavailable):
                    if await self.membership.reconcile(await self.roster.read()):
                        return

    async def keys(self):
        return await self.roster.local.get_range(*below(b"/"))

    async def voters(self) -> list[str]:
        return sorted(
            member.node for member in member_plan.voters((await self.roster.read()).members)
        )
