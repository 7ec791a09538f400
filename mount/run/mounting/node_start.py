"""The steps of one node in the start of a job. mount.run.mounting.team_start puts them in order.

Invariants:
- The store has a new owner before it is compared with the RAM, so a node that was only cut off changes it no more.
- Any failure of a warm start raises NotWarm, except for a signal and the failure of a whole node.
- A store that does not answer has no other owner. The start waits for it, as for etcd and other nodes.
"""

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING

from fs.errors import CkptfsError
from fs.storage.base import StoreError
from fs.storage.owner import last_owner
from fs.storage.s3.credentials import KeysRefused
from mount.console.output import count_text
from mount.protocol.calls import ask_worker
from mount.protocol.errors import CommandError
from mount.protocol.requests import CheckpointsRequest
from mount.run.claiming.claim import Predecessor, place_of
from mount.run.meeting.meeting import pauses
from mount.run.mounting.job_mount import JobMount, Look, MountFailed
from mount.run.node import opening, unmounting
from mount.run.node.processes import JobError, pause_start
from mount.run.node.start_waits import NOTICE_S, WaitNotice, patiently
from mount.run.restart.offers import Ram, RamOffer, StartPlan
from mount.run.uploading import drain
from mount.run.uploading.upload_wait import NoOtherNodes

if TYPE_CHECKING:
    from mount.run.restart.revival import Revival

SIGNAL_S = 0.5  # Slurm signals the processes of a step one after the other
KEEPER = "the check of the last save, which needs etcd, the store and all nodes"
NO_RAM = "none of these nodes has the RAM of the last start"


class NotWarm(Exception):
    """The RAM of the last start cannot be used. The text says why."""


class NodeFailed(CkptfsError):
    """A node of the step has failed or died, so a cold start would fail too."""


@contextlib.contextmanager
def _or_cold(action: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # the job can always start from the store
        is_signal = isinstance(error, JobError) and not isinstance(error, MountFailed)
        if is_signal or isinstance(error, (NotWarm, NodeFailed)):
            raise
        pause_start(SIGNAL_S)
        raise NotWarm(f"{action} has failed ({error})") from error


class NodeStart:
    """Removes the mount of an earlier start, and makes the `offer` of *node*. Raises CkptfsError, OSError."""

    _revival: Revival

    def __init__(self, mount: JobMount, node: str, session: str) -> None:
        self._mount = mount
        self._warm_id, self._cold_id = f"{session}-warm", session
        self._ram_id = ""  # the last owner at the time of the offer
        self._addresses: dict[str, str] = {}
        self._last = Predecessor()
        unmounting.unmount(mount.run)
        self.offer = RamOffer(node, place_of(mount.run))
        if mount.claim is not None and mount.earlier_settings() is not None:
            from mount.run.restart.surviving import examine  # slow to import

            self._ram_id = patiently(partial(last_owner, mount.claim.store))
            self.offer, self._addresses = examine(
                mount.run, self.offer, self._ram_id, self._warm_id
            )

    def await_store(self, offers: list[RamOffer]) -> None:
        """Returns when the last owner has ended. Only the founder calls it."""
        if (claim := self._mount.claim) is None:
            return
        if self._mount.takes_over or self.offer.ram is Ram.LONE:  # that one had this node's lock
            self._last = Predecessor(self._ram_id)
            return
        known = self._addresses | {one.arena_node: "" for one in offers if one.ram is Ram.NODE}
        wait = partial(claim.await_predecessor, {one.place for one in offers}, self._ram_id, known)
        if self._ram_id:
            self._last = patiently(wait)
        else:
            try:
                self._last = patiently(wait, self._mount.patience.read_timeout_s)
            except KeysRefused:
                raise  # the mount would wait as long again for the same answer
            except StoreError:
                pass  # the mount reports it, or claims the store later
        if self._last.is_unfinished and len(offers) == 1:  # otherwise the meeting does it
            claim.remove_notes(self._last.id.partition("-")[0])

    def _succeed(self, owner_id: str) -> bool:
        claim = self._mount.claim
        return claim is None or patiently(partial(claim.succeed, self._last.id, owner_id))

    def _record(self, owner_id: str, plan: StartPlan, offers: list[RamOffer]) -> None:
        self._mount.record_claim(owner_id, {plan.names[one.node]: one.place for one in offers})

    def announce(self, plan: StartPlan, offers: list[RamOffer]) -> None:
        """Records the nodes for the next start. The founder calls it when all have mounted."""
        is_warm = self._mount.is_warm
        self._record(self._warm_id if is_warm else self._cold_id, plan, offers)
        if is_warm:
            self._say_warm(len(plan.survivors))

    def _say_warm(self, nodes: int) -> None:
        opening.remark(
            f"warm start: continuing with the files of the last start in the RAM of {count_text(nodes, 'node')}"
        )

    # warm

    def found_warm(self, plan: StartPlan, offers: list[RamOffer]) -> str:
        """Creates a cluster around the earlier database. Returns its address. Raises NotWarm."""
        from mount.run.restart import revival  # slow to import

        mount, claim = self._mount, self._mount.claim
        if claim is None or self._last.id != self._ram_id or not self._succeed(self._warm_id):
            raise NotWarm("another job has used the store since")
        self._last = self._last._replace(id=self._warm_id)
        self._record(self._warm_id, plan, offers)
        revision = max(offer.revision for offer in offers)
        self._revival = revival.Revival(
            mount.run, mount.settings, claim.store, plan.survivors, revision, command=mount.command
        )
        with _or_cold("reading the etcd of the last start"):
            if reason := patiently(partial(self._revival.prepare, self._warm_id)):
                raise NotWarm(reason)
        mount.is_warm = True
        with _or_cold(f"the mount of node {plan.founder}"):
            return mount.found(plan.founder)

    def join_warm(self, node: str, plan: StartPlan, invitation: str, look: Look) -> None:
        """Raises NotWarm, NodeFailed."""
        mount = self._mount
        if node not in plan.survivors:
            mount.start_empty()
        mount.is_warm = True
        with _or_cold(f"the mount of node {node}"):
            mount.join(node, invitation, look)

    def drop_earlier_database(self) -> None:
        """Call it when the warm start has succeeded."""
        if any(self.offer.position):
            from mount.run.restart import surviving  # slow to import

            surviving.discard(surviving.earlier_state(self._mount.run))

    def recover(self, look_at_others: Callable[[], None]) -> None:
        """Waits until the keeper has handled lost nodes and torn saves. Raises NotWarm, NodeFailed.

        *look_at_others*: raises if another node makes the wait useless.
        """
        run, notice = self._mount.run, WaitNotice(NOTICE_S / 2)

        def look(whom: str) -> None:
            if not run.is_live():
                raise CkptfsError(f"the mount has ended; see {run.log}")
            look_at_others()
            notice.update(whom)

        with _or_cold("the recovery of the last save"):
            patiently(partial(self._revival.allow_election, look))
            for pause_s in pauses():
                try:
                    answer = ask_worker(run, CheckpointsRequest(b""), lambda _: look(KEEPER))
                    if not (answer.is_offline or answer.is_keeper_silent):
                        return
                except CommandError, NodeFailed:
                    raise
                except CkptfsError:
                    pass  # the worker is paused, or being replaced
                look(KEEPER)
                pause_start(pause_s)

    def give_up(self) -> None:
        """Ends the mount of a failed warm start."""
        self._mount.unmount()
        self._mount.is_warm = False

    # cold

    def prepare_cold(self, offers: list[RamOffer], reason: str) -> None:
        """Makes the founder's mount empty. *reason*: "" if no node has files of a cluster."""
        if self.offer.ram is Ram.LONE:
            reason = self._upload_lone()
        if reason := reason or NO_RAM * self._last.is_unfinished:
            opening.remark(f"cold start: {reason}, so the files come from the store")
        self._give_up_ram(offers)

    def _give_up_ram(self, offers: list[RamOffer], reason: str = "") -> None:
        if self._mount.run.has_data() and not self._succeed(self._cold_id):
            self.await_store(offers)  # another job was faster
            self._succeed(self._cold_id)
        self._mount.start_empty(reason)

    def found_cold(self, plan: StartPlan, offers: list[RamOffer], *, has_name: bool = True) -> str:
        """Creates an empty cluster. Returns its address."""
        self._record(self._cold_id, plan, offers)
        return self._mount.found(plan.founder if has_name else "", self._cold_id)

    # a mount without a cluster

    def continue_lone(self, offers: list[RamOffer]) -> None:
        """Mounts without a cluster, with the files of an earlier such mount if they count."""
        mount, before = self._mount, self._mount.earlier_settings()
        if before is None or before.cluster:
            self.prepare_cold(offers, "")
        elif reason := patiently(mount.catch_up):
            self._give_up_ram(offers, reason)
        mount.mount_lone()
        if mount.is_warm:
            self._say_warm(1)

    def _upload_lone(self) -> str:
        """Passes the files of a mount without a cluster on through the store. Returns why the start is cold."""
        mount = self._mount
        if reason := patiently(mount.catch_up):
            return reason
        try:
            with _or_cold("the upload of the last start's files"):
                mount.mount_lone("--listen", "", "--replicas", "1")
                timeout_s = mount.patience.umount_drain_s
                if left := drain.upload_rest(mount.run, timeout_s, NoOtherNodes())[0]:
                    raise CkptfsError(f"{count_text(len(left), 'change', 'is')} left")
        except NotWarm as error:
            return str(error)
        finally:
            mount.unmount()
        return "the last start had one node, which has now uploaded its files"
