"""Makes the mounts of a job step one cluster: warm, with the RAM of the last start, or cold, from the store.

    offer.SESSION.WORDS        the RAM of a node (mount.run.restart.offers)
    invitation.SESSION.KIND    the address for `ckptfs mount --join`; KIND is "warm" or "cold"
    back.SESSION.NODE          a node has joined the warm cluster; with its address
    warm.SESSION.NODE          from the founder: the keeper has judged the last save
    cold.SESSION.NODE          a node has given the warm start up

Invariants:
- No command starts before all nodes have mounted.
- A failed warm start becomes a cold one only if all nodes agree, and can mount at all. So a step that is dying, or has
  a broken node, leaves the RAM to the next.
- No wait has a time limit. It ends if a node has failed or is proved dead.
- A node gives up its RAM only when the store has a later owner.
"""

import secrets
import socket
import time
from collections.abc import Callable
from functools import partial

from fs.errors import CkptfsError
from mount.run.meeting.meeting import Meeting, Stage, listed, pauses
from mount.run.mounting.job_mount import JobMount, MountFailed
from mount.run.mounting.node_start import NodeFailed, NodeStart, NotWarm
from mount.run.node.kill_daemons import halt
from mount.run.node.places import state_directory
from mount.run.node.start_waits import WaitNotice
from mount.run.restart.offers import Ram, RamOffer, StartPlan, plan_start

SLOW_MOUNT_S = 30.0
DEATHS_S = 5.0  # between two looks for dead nodes
POLL_S, POLL_PER_NODE_S = 0.05, 0.002  # until a mount counts as slow


def start_alone(mount: JobMount) -> None:
    """Mounts for a job on one node. That stays a cluster if it has the RAM of one. Raises CkptfsError, OSError."""
    start = NodeStart(mount, socket.gethostname(), secrets.token_hex(8))
    offers = [start.offer]
    plan = plan_start(offers, start.offer.node)
    start.await_store(offers)
    why_cold = plan.why_cold
    if plan.survivors:
        try:
            start.found_warm(plan, offers)
            start.recover(lambda: None)
            start.drop_earlier_database()
            start.announce(plan, offers)
            return
        except NotWarm as error:
            if isinstance(error.__cause__, MountFailed):
                mount.require_mountable(in_cluster=mount.is_always_cluster)
            why_cold = str(error)
            start.give_up()
    if mount.is_always_cluster:
        start.prepare_cold(offers, why_cold)
        start.found_cold(plan, offers, has_name=False)
        start.announce(plan, offers)
    elif start.offer.ram is Ram.NODE:
        start.prepare_cold(offers, why_cold)
        mount.mount_lone()
    else:
        start.continue_lone(offers)


class TeamStart:
    """This node's part in the start of a job step."""

    def __init__(self, meeting: Meeting, mount: JobMount) -> None:
        self._meeting = meeting
        self._mount = mount
        # its address by its name, on the nodes that it has invited
        self._founder: dict[str, str] = {}
        self._notice = WaitNotice(SLOW_MOUNT_S)
        self._deaths_s = time.monotonic() + DEATHS_S

    def run(self, greet: Callable[[], None]) -> None:
        """Returns when all nodes have mounted. The founder calls *greet* first. Raises CkptfsError, OSError."""
        meeting, mount = self._meeting, self._mount
        start = NodeStart(mount, meeting.node, meeting.session)
        meeting.post("offer", start.offer.words())
        self._await(lambda: meeting.nodes - {offer.node for offer in self._offers()})
        offers = self._offers()
        plan = plan_start(offers, meeting.first)
        meeting.rename(plan.names)
        if is_founder := meeting.node == plan.founder:
            start.await_store(offers)
        why_cold = self._try_warm(start, plan, offers) if plan.survivors else plan.why_cold
        if not mount.is_mounted:
            if is_founder:
                start.prepare_cold(offers, why_cold)
                meeting.post("invitation", "cold", start.found_cold(plan, offers))
            else:
                invitation = self._await_invitation(plan, "cold")
                mount.start_empty()
                mount.join(meeting.node, invitation, partial(self._look_at_others, is_warm=False))
        if is_founder:  # it is the last, so no command runs without the record of the nodes
            self._await(lambda: meeting.nodes - {meeting.node} - meeting.at(Stage.MOUNTED))
            start.announce(plan, offers)
            greet()
            for topic in ("invitation", "offer", "back"):
                meeting.remove(topic)
        meeting.mark(Stage.MOUNTED)
        self._await(lambda: meeting.nodes - meeting.at(Stage.MOUNTED))
        if is_founder:
            meeting.tidy()

    def _offers(self) -> list[RamOffer]:
        return list(map(RamOffer.parse, self._meeting.posted("offer")))

    def _try_warm(self, start: NodeStart, plan: StartPlan, offers: list[RamOffer]) -> str:
        """Returns "" if all nodes have mounted. Otherwise none has, and it returns the reason."""
        meeting, node = self._meeting, self._meeting.node
        try:
            if node == plan.founder:
                meeting.post("invitation", "warm", start.found_warm(plan, offers))
                others = meeting.nodes - {node}
                self._await(lambda: others & plan.survivors - meeting.posted("back"), is_warm=True)
                start.recover(self._look_at_others)  # the mounts of new nodes wait for that
                self._await(lambda: others - meeting.posted("back"), is_warm=True)
                meeting.post("warm", node)
            else:
                invitation = self._await_invitation(plan, "warm")
                start.join_warm(node, plan, invitation, self._look_at_others)
                meeting.post("back", node, self._own_address())
                self._await(lambda: {plan.founder} - meeting.posted("warm"), is_warm=True)
            start.drop_earlier_database()
            return ""
        except NotWarm as error:
            if isinstance(error.__cause__, MountFailed):
                self._mount.require_mountable(in_cluster=True)
            meeting.post("cold", node, str(error))
            self._await(lambda: meeting.nodes - meeting.posted("cold"), needs_mount=False)
            start.give_up()
            return str(error)
        except CkptfsError:
            if self._mount.is_mounted:
                halt(self._mount.run)  # a hand-over would wait for the dead or paused node
            raise

    def _await_invitation(self, plan: StartPlan, kind: str) -> str:
        text = ""

        def missing() -> set[str]:
            nonlocal text
            text = self._meeting.read("invitation", kind)
            return set() if text else {plan.founder}

        self._await(missing, is_warm=kind == "warm")
        self._founder = {plan.founder: text}
        return text

    def _own_address(self) -> str:
        from mount.forming.state.state_dir import StateDir  # slow to import

        return str(StateDir(state_directory(self._mount.run)).config().address)

    def _await(
        self,
        find_missing: Callable[[], set[str]],
        *,
        is_warm: bool = False,
        needs_mount: bool = True,
    ) -> None:
        """Waits until no node is missing. Raises CkptfsError; if *is_warm*, also NotWarm."""
        meeting, mount = self._meeting, self._mount
        slow_s = time.monotonic() + SLOW_MOUNT_S
        short_s = POLL_S + POLL_PER_NODE_S * len(meeting.nodes)
        for pause_s in pauses():
            if not (missing := find_missing()):
                return
            self._require_no_failure(is_warm=is_warm)
            if needs_mount and mount.is_mounted:
                self._require_no_death(is_warm=is_warm)
            seconds = min(pause_s, short_s) if time.monotonic() < slow_s else pause_s
            meeting.pause(self._notice, f"{listed('node', sorted(missing))} to mount", seconds)

    def _look_at_others(self, *, is_warm: bool = True) -> None:
        self._meeting.refresh()
        self._require_no_failure(is_warm=is_warm)
        self._require_no_death(is_warm=is_warm)

    def _require_no_failure(self, *, is_warm: bool) -> None:
        meeting = self._meeting
        unmounted = meeting.at(Stage.FAILED) - meeting.at(Stage.MOUNTED)
        if failed := unmounted or meeting.at(Stage.LEFT):
            raise NodeFailed(f"node {min(failed)} could not start; see its message")
        if is_warm and (cold := meeting.posted("cold")):
            raise NotWarm(meeting.read("cold", min(cold)) or f"node {min(cold)} has failed")

    def _require_no_death(self, *, is_warm: bool) -> None:
        """A killed node leaves no note. Once it has mounted, its port shows its death."""
        meeting, run = self._meeting, self._mount.run
        if time.monotonic() < self._deaths_s:
            return
        if self._mount.is_mounted and not run.is_live():
            raise NodeFailed(f"the mount has ended early; see {run.log}")
        addresses = self._founder
        if is_warm and not addresses:
            addresses = {node: meeting.read("back", node) for node in meeting.posted("back")}
        dead = _refusing(addresses)
        self._deaths_s = time.monotonic() + DEATHS_S
        if dead:
            raise NodeFailed(f"node {min(dead)} has died during the start; start the job again")


def _refusing(addresses: dict[str, str]) -> list[str]:
    """Returns the nodes whose supervisor has ended. The worker cannot tell: it may not know them yet."""
    from mount.forming.state.state_dir import Address  # slow to import
    from replicator.cluster.probes import Knock, knock_all

    def files_of(address: str) -> str:
        host, _, port = address.rpartition(":")
        return Address(host.strip("[]"), int(port)).files

    knocks = knock_all({node: files_of(address) for node, address in addresses.items() if address})
    return [node for node in knocks if knocks[node] is Knock.REFUSED]
