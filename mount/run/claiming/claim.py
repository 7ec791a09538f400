"""Spares a job the wait for a claim on its object store that nobody uses any more.

Invariants:
- A claim ends at once only on proof (fs.storage.liveness). A start that is only silent loses it too, or no job could
  follow a dead node. That start stops if it returns (mount.node.others.pauses).
- A job that has changed nothing leaves the store to a predecessor whose files wait in RAM on other nodes.
- CLAIM_NOTE describes the start that owns the store. It stays until a job has finished and released the store.
- A job releases its own claim only if its database has the ID, and all nodes have unmounted.
"""

import contextlib
import hashlib
import os
import socket
import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec

from fs import presence
from fs.errors import CkptfsError
from fs.safety_times import CLAIM_S, LOOK_S, TERM_S
from fs.storage.base import OWNER_BYTES, OWNER_KEY, ObjectMissing, ObjectStore
from fs.storage.boards import ERRORS, Board
from fs.storage.liveness import NEXT_JOB, Life, LifeEvidence, NodeCounts, Silence, judge_life
from fs.storage.owner import UNDECODABLE, Owner, last_owner, read_owner, release_ended
from fs.storage.use_mark import note_release, shows_cluster
from mount.console.output import say_error, say_warnings
from mount.run.meeting.meeting import CLAIM_NOTE
from mount.run.node.places import is_free
from mount.run.node.processes import pause_start
from mount.run.node.start_waits import NOTICE_S, Stopwatch, WaitNotice
from mount.run.scheduler.step import UNKNOWN_LAUNCHER, JobStep
from mount.system.run_dir import RunDir
from mount.system.shared_state import OWNERS_FILE

# without the record, the next start waits until the claim has expired
_ERRORS = (*ERRORS, *UNDECODABLE)


class _ClaimRecord(msgspec.Struct):
    """*places* (see `place_of`) and *addresses*: of the nodes, by name ("" without a cluster). 0.5.0 has neither.

    *before*: the owner record and the note of the predecessor to which the store can go back.
    """

    owner_id: str
    job: str
    restarts: int
    places: dict[str, str] = {}
    addresses: dict[str, str] = {}
    before: tuple[bytes, str] | None = None


def place_of(run: RunDir) -> str:
    """Identifies the lock of a job's name, as MACHINE-LOCK. Only one `ckptfs run` at a time has it."""
    machine = socket.gethostname(), Path("/proc/sys/kernel/random/boot_id").read_text()
    base = run.path.parent.stat()  # containers on one machine can each have a /dev/shm
    lock = base.st_dev, base.st_ino, run.name
    return "-".join(
        hashlib.sha256(ascii(part).encode()).hexdigest()[:12] for part in (machine, lock)
    )


def _machines(places: Collection[str]) -> set[str]:
    return {place.partition("-")[0] for place in places}


def had_cluster(store: ObjectStore | None) -> bool:
    """Returns whether the last owner of a store is known to be a cluster."""
    with contextlib.suppress(*_ERRORS):
        return store is not None and read_owner(store).process is None
    return False


def release(store: ObjectStore, run: RunDir) -> None:
    """Releases the claim of the job's last mount, which has ended. Its worker has only a moment to do that."""
    problem = ""
    # another node, or a last request of the worker, may write at the same moment
    for _ in range(2):
        try:
            if not read_owner(store).released:
                release_ended(store, _owner_id(run))
            return
        except _ERRORS as error:
            problem = f"cannot release the ownership lease on {store.describe()}: {error}"
    say_warnings([f"{problem}; the next job may have to wait"])


def _owner_id(run: RunDir) -> str:
    with contextlib.suppress(FileNotFoundError):
        return (run.path / OWNERS_FILE).read_text().split()[-1]

    from fs.metadata.database import Index  # slow to import
    from fs.metadata.store_identity import arena_id
    from replicator.cluster.cluster_state import ClusterState, belongs_to_cluster

    with contextlib.closing(Index(run.index / "index.sqlite", check=False)) as index:
        identity = ClusterState(index).identity() if belongs_to_cluster(index) else None
        return arena_id(index) if identity is None else identity.cluster_id


class Predecessor(NamedTuple):
    """The last owner of a store; *id*: "" for none. *is_unfinished*: it is a job that may have left files in RAM."""

    id: str = ""
    is_unfinished: bool = False


class JobClaim:
    """The claim of the mount *run* on a *store*, and its note on the *board* there. *covers*: under --over.

    `hint`: ends a message about another owner, which may be a rank of the same job.
    `follows_silence`: the last owner has lost its claim without proof of its end.
    `is_unwritten`: the job has ended, and no node has changed a file.
    """

    def __init__(
        self,
        step: JobStep,
        run: RunDir,
        store: ObjectStore,
        board: Board,
        *,
        covers: bool = False,
    ) -> None:
        self._covers = covers
        self.store = store
        self._job, self._restarts = (step.job, step.restarts) if step.step else ("", 0)
        self.hint = f"; {UNKNOWN_LAUNCHER}" * step.lacks_launcher
        self._run = run
        self._board = board
        self._silence = Silence()
        self._before: tuple[bytes, str] | None = None
        self.is_unwritten = self.follows_silence = False

    def _read(self, owner_id: str) -> _ClaimRecord | None:
        with contextlib.suppress(*_ERRORS):
            record = msgspec.json.decode(self._board.read(CLAIM_NOTE), type=_ClaimRecord)
            return record if record.owner_id == owner_id else None
        return None

    def await_predecessor(
        self, places: Collection[str], known_id: str, known: Mapping[str, str]
    ) -> Predecessor:
        """Returns when the store is free. Raises CkptfsError; StoreError if it does not answer.

        *places*: of the nodes of this start. *known*: the addresses of the nodes of the owner *known_id*, as an arena
        has them; "" for one whose arena is in this start.
        """
        waited, notice, has_said = Stopwatch(), WaitNotice(NOTICE_S), False
        limit_s = CLAIM_S
        while True:
            try:
                owner = read_owner(self.store)
                limit_s = max(CLAIM_S, owner.term_s + CLAIM_S - TERM_S)
                record, refusal = self._read(owner.id), ""
                if not owner.released:
                    nodes = known if owner.id == known_id else {}
                    refusal = self._release_if_ended(owner.id, record, places, nodes)
                elif record and record.places and set(places).isdisjoint(record.places.values()):
                    note = msgspec.json.encode(msgspec.structs.replace(record, before=None))
                    self._before = bytes(self.store.read(OWNER_KEY, OWNER_BYTES)[0]), note.decode()
            except (ObjectMissing, *UNDECODABLE):
                has_expired = self._silence.look(None, time.monotonic()) >= TERM_S
                if has_expired or not shows_cluster(self.store, for_job=True):
                    return Predecessor()
                refusal = f"{self.store.describe()} was used by a cluster, and {OWNER_KEY} is missing or damaged"
            if not refusal:
                return Predecessor(owner.id, record is not None)
            if waited.look() > limit_s:
                raise CkptfsError(refusal + self.hint)
            if not has_said:
                say_error(f"waiting up to {limit_s:.0f} s: {refusal}{self.hint}")
                has_said = True
            notice.update(f"the end of the last owner of {self.store.describe()}")
            pause_start(LOOK_S)

    def _release_if_ended(
        self,
        owner_id: str,
        record: _ClaimRecord | None,
        places: Collection[str],
        known: Mapping[str, str],
    ) -> str:
        """Returns why the store is not free, or ""."""
        owner, record = read_owner(self.store), record or _ClaimRecord(owner_id, "", 0)
        watched_s = self._silence.look(owner.renewed_ns, time.monotonic())
        evidence = owner.evidence_for(Owner.of_mount("", str(self._run.path), os.getpid()))
        if record.job == self._job and record.restarts < self._restarts:
            evidence = evidence._replace(has_left=True)  # Slurm has requeued the job
        nodes = NodeCounts() if evidence.has_left else self._gather(record, places, known)
        life = judge_life(evidence._replace(nodes=nodes, watched_s=watched_s), owner.expiry)
        # A start that follows a job does not wait for the expiry. Release 0.5.0 has no places, and renews less often.
        has_mounted = bool(record.addresses) or "" in record.places
        follows = nodes.ended or (has_mounted and (self._covers or record.job == self._job != ""))
        if follows and record.places and not life.is_over:
            evidence = LifeEvidence(owner.age_s(), watched_s, exists=nodes.answering > 0)
            life = judge_life(evidence, NEXT_JOB)
        # it may have renewed its claim while its nodes were asked
        is_over = life is Life.ENDED or (life.is_over and read_owner(self.store) == owner)
        if not (is_over and release_ended(self.store, owner_id)):
            return owner.refusal(self.store)
        note_release(self.store)
        self.follows_silence = life is Life.SILENT
        if self.follows_silence and not nodes.ended:
            say_error(
                f"{self.store.describe()}: its last job has been silent for {owner.age_s():.0f} s, so this one starts; "
                "if that job is only paused, it fails when it continues"
            )
        return ""

    def is_paused_at(self, places: frozenset[str]) -> bool:
        """Returns whether a silent start that has mounted at some *places* provably still exists on all of them."""
        here = place_of(self._run)
        with contextlib.suppress(*_ERRORS):
            record = self._read(read_owner(self.store).id)
            if record is None or not places.issubset(record.places.values()):
                return False
            if set(record.places.values()) == {here}:
                return not is_free(self._run)
            nodes = self._gather(record, (), {}, is_near=here in places)
            return nodes.answering >= len(places) and not nodes.silent
        return False

    def has_ended_at(self, places: frozenset[str], free: Collection[str]) -> bool:
        """Returns whether a start that has mounted at some *places* is over. *free*: places without a lock."""
        with contextlib.suppress(*_ERRORS):
            if (owner := read_owner(self.store)).released:
                return True  # its first node has died, and the others have finished
            self._silence.look(owner.renewed_ns, time.monotonic())
            record = self._read(owner.id)
            if record is not None and places.issubset(record.places.values()):
                return judge_life(LifeEvidence(nodes=self._gather(record, free, {}))) is Life.ENDED
        return False

    def _gather(
        self,
        record: _ClaimRecord,
        places: Collection[str],
        known: Mapping[str, str],
        *,
        is_near: bool = False,
    ) -> NodeCounts:
        from replicator.cluster.probes import Knock, knock_all  # slow to import

        ended = {name for name, place in record.places.items() if place in places}
        addresses = dict.fromkeys(record.places, "") | record.addresses
        if not addresses:
            addresses, ended = dict(known), {name for name in known if not known[name]}
        is_own_job = record.job == self._job != ""
        # In another network, the same address is another machine.
        is_near = is_near or bool(ended) or is_own_job
        is_near = is_near or bool(_machines(places) & _machines(record.places.values()))
        here, asked = {"", *_machines([place_of(self._run)])}, {}
        for name in addresses.keys() - ended:
            is_loopback = addresses[name].startswith(("127.", "[::1]"))
            if is_near and (not is_loopback or _machines([record.places.get(name, "")]) <= here):
                asked[name] = addresses[name]
        knocks = list(knock_all(asked).values())
        gone, answering = len(ended) + knocks.count(Knock.REFUSED), knocks.count(Knock.ANSWERED)
        return NodeCounts(gone, answering, len(addresses) - gone - answering)

    def succeed(self, last_id: str, new_id: str) -> bool:
        """Replaces the last owner, which has ended. Returns False if the store has another. Raises StoreError."""
        self._before = None  # this start uses RAM of an earlier one, or gives it up
        with contextlib.suppress(ObjectMissing):
            # the answer to an earlier attempt may have been lost
            is_done = release_ended(self.store, last_id, new_id)
            return is_done or last_owner(self.store) == new_id
        return False

    def record(self, owner_id: str, places: dict[str, str], addresses: dict[str, str]) -> None:
        """Adds nodes to the note of this start. *owner_id*: "" for that of the running mount."""
        with contextlib.suppress(*_ERRORS):
            if not (owner_id or addresses or self._job or self._covers):
                return  # the claim of a lone mount names its process
            owner_id = owner_id or read_owner(self.store).id
            if addresses and (before := self._read(owner_id)):
                places, addresses = before.places | places, before.addresses | addresses
            record = _ClaimRecord(
                owner_id, self._job, self._restarts, places, addresses, self._before
            )
            self._board.write(CLAIM_NOTE, msgspec.json.encode(record).decode())

    def remove_notes(self, session: str) -> None:
        """Removes the notes that the nodes of an ended start have left for each other."""
        with contextlib.suppress(*ERRORS):
            for name in self._board.names():
                if name.split(".")[1:2] == [session]:
                    self._board.remove(name)

    def _give_back(self) -> bool:
        """Makes the predecessor the last owner again if this job has changed nothing. Then its RAM still counts."""
        if not self.is_unwritten:
            return False
        data, info = self.store.read(OWNER_KEY, OWNER_BYTES)
        owner = msgspec.json.decode(data, type=Owner)
        if (record := self._read(owner.id)) is None or not owner.released:
            return False
        if owner.id != _owner_id(self._run):
            return True  # another node of this job has done it
        if record.before is None:
            return False
        self.store.put(OWNER_KEY, record.before[0], {}, info.etag)
        self._board.write(CLAIM_NOTE, record.before[1])
        return True

    def finish(self) -> None:
        """Call it before the RAM of a job is freed. Does nothing while other nodes have the claim."""
        with contextlib.suppress(*_ERRORS):
            if (owner := read_owner(self.store)).released and not self._give_back():
                if presence.exists(self._run.path / OWNERS_FILE):
                    # a node that has died earlier must not bring back files that the job has deleted since
                    self.succeed(_owner_id(self._run), f"{owner.id}-finished")
                self._board.remove(CLAIM_NOTE)
        self._board.close()
