"""Spares a job the wait for a claim on its object store that nobody uses any more.

Invariants:
- A store is taken over only from an earlier start of the same job, which Slurm has ended.
- A claim is released only if the job's own database has its ID, and all nodes have unmounted.
"""

from __future__ import annotations

import contextlib

import msgspec

from fs.storage.base import OWNER_BYTES, OWNER_KEY, ObjectMissing, ObjectStore
from mount.cli.output import say_warnings
from mount.launcher.job.boards import ERRORS, Board
from mount.launcher.job.step import JobStep
from mount.system.run_dir import RunDir

NOTE = "claim"
# without the record, the next start waits until the claim has expired
_ERRORS = (*ERRORS, msgspec.DecodeError, UnicodeError, RecursionError)


class _Owner(msgspec.Struct):
    """A part of fs.storage.ownership.Owner."""

    id: str
    process: object = None
    released: bool = False


class _ClaimRecord(msgspec.Struct):
    owner_id: str
    job: str
    restarts: int


def _owner(store: ObjectStore) -> _Owner:
    return msgspec.json.decode(store.read(OWNER_KEY, OWNER_BYTES)[0], type=_Owner)


def last_owner(store: ObjectStore) -> str:
    """Returns the ID of the last owner of a store; "" if it has no valid record. Raises StoreError."""
    with contextlib.suppress(ObjectMissing, msgspec.DecodeError, UnicodeError, RecursionError):
        return _owner(store).id
    return ""


def had_cluster(store: ObjectStore | None) -> bool:
    """Returns whether the last owner of a store is known to be a cluster."""
    with contextlib.suppress(*_ERRORS):
        return store is not None and _owner(store).process is None
    return False


def release(store: ObjectStore, run: RunDir) -> None:
    """Releases the claim of the job's last mount, which has ended. Its worker has only a moment to do that."""
    try:
        if not _owner(store).released:
            from fs.storage.ownership import release_ended  # slow to import

            release_ended(store, _owner_id(run))
    except _ERRORS as error:
        say_warnings(
            [
                f"cannot release the claim on {store.describe()}: {error}; the next job may have to wait"
            ]
        )


def _owner_id(run: RunDir) -> str:
    from fs.metadata.database import Index  # slow to import
    from fs.metadata.store_identity import arena_id
    from replicator.cluster_state import ClusterState, belongs_to_cluster

    with contextlib.closing(Index(run.index / "index.sqlite", check=False)) as index:
        identity = ClusterState(index).identity() if belongs_to_cluster(index) else None
        return arena_id(index) if identity is None else identity.cluster_id


class JobClaim:
    """Notes on the *board* of a store that a Slurm job owns the store."""

    def __init__(self, step: JobStep, store: ObjectStore, board: Board) -> None:
        self._step = step
        self._store = store
        self._board = board

    def is_of_earlier_start(self) -> bool:
        """Returns whether the store still belongs to this job as it ran before a requeue."""
        with contextlib.suppress(*_ERRORS):
            record = msgspec.json.decode(self._board.read(NOTE), type=_ClaimRecord)
            is_earlier = record.job == self._step.job and record.restarts < self._step.restarts
            return is_earlier and record.owner_id == _owner(self._store).id
        return False

    def record(self) -> None:
        """Call it when the mount has claimed the store."""
        with contextlib.suppress(*_ERRORS):
            record = _ClaimRecord(_owner(self._store).id, self._step.job, self._step.restarts)
            self._board.write(NOTE, msgspec.json.encode(record).decode())

    def forget(self) -> None:
        with contextlib.suppress(*ERRORS):
            self._board.remove(NOTE)
        self._board.close()
