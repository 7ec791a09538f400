"""Remembers that a Slurm job owns its object store, so that it need not wait for its own claim after a requeue.

Invariant: a store is taken over only from an earlier start of the same job, which Slurm has ended.
"""

from __future__ import annotations

import contextlib

import msgspec

from fs.errors import CkptfsError
from fs.storage.base import OWNER_BYTES, OWNER_KEY
from mount.config.settings import Settings
from mount.launcher.job.meeting import job_directory, make_job_directory
from mount.launcher.job.slurm import SlurmStep

# without the record, the next start waits until the claim has expired
_ERRORS = (OSError, CkptfsError, msgspec.DecodeError, UnicodeError)


class _OwnerId(msgspec.Struct):
    """A part of fs.storage.ownership.Owner."""

    id: str


class _ClaimRecord(msgspec.Struct):
    owner_id: str
    restarts: int


class JobClaim:
    """The record for the mount called *name*."""

    def __init__(self, step: SlurmStep, settings: Settings, name: str) -> None:
        self._step = step
        self._settings = settings
        self._path = job_directory(step) / f"claim.{name}"

    def _owner_id(self) -> str:
        from fs.storage.options import S3Options, open_store  # slow to import

        store = open_store(self._settings.durable, S3Options(**self._settings.s3))
        return msgspec.json.decode(store.read(OWNER_KEY, OWNER_BYTES)[0], type=_OwnerId).id

    def is_of_earlier_start(self) -> bool:
        """Returns whether the store still belongs to this job as it ran before a requeue."""
        with contextlib.suppress(*_ERRORS):
            record = msgspec.json.decode(self._path.read_bytes(), type=_ClaimRecord)
            return record.restarts < self._step.restarts and record.owner_id == self._owner_id()
        return False

    def record(self) -> None:
        """Call it when the mount has claimed the store."""
        with contextlib.suppress(*_ERRORS):
            make_job_directory(self._step)
            record = _ClaimRecord(self._owner_id(), self._step.restarts)
            self._path.write_bytes(msgspec.json.encode(record))

    def forget(self) -> None:
        with contextlib.suppress(OSError):
            self._path.unlink()
            self._path.parent.rmdir()  # unless it is in use
