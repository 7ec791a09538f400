"""Owns a directory store for the time of a rollback.

Invariants:
- It takes a claim only from an owner that has ended, or whose silence it has watched.
- The store gets a new last owner, so the RAM of a killed job cannot bring newer saves back.
"""

import contextlib
import os
import secrets
import socket
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from fs.errors import CkptfsError
from fs.safety_times import JOB_RENEW_S
from fs.storage.boards import DirectoryBoard
from fs.storage.intents import finish_intents
from fs.storage.liveness import LOGIN_START, Life, LifeEvidence, judge_life
from fs.storage.owner import Owner, release_ended
from fs.storage.ownership import Ownership
from fs.storage.process import Process
from mount.console.output import say_error, say_warnings
from mount.login.job import POLL_S, JobSight, JobWatch, read_job, read_marks
from mount.login.store import PlainStore
from mount.protocol.job_notes import PULSE
from mount.system.exit_status import EXIT_BUSY


class JobRuns(CkptfsError):
    """A job uses the store."""

    exit_status = EXIT_BUSY


def await_end(root: Path) -> JobSight:
    """Returns the records of the last owner, once it is certain that no job runs. Raises JobRuns, OSError."""
    began_s, marks = time.monotonic(), read_marks(root)
    watch, has_told = JobWatch(read_job(root), began_s), False
    while True:
        state = watch.job._replace(exit=None).state  # a lost node may only be unreachable
        has_claim = state in ("running", "silent") and not watch.is_over
        if (has_claim and watch.has_changed) or read_marks(root) - marks:
            name = watch.job.name if has_claim and watch.job.pulse else "a job or a mount"
            raise JobRuns(f"{root}: {name} is running there; stop it, and try again")
        starts = judge_life(LifeEvidence(watched_s=time.monotonic() - began_s), LOGIN_START)
        if not (has_claim or (marks and starts is Life.LIVE)):
            return watch.job
        if not has_told:
            say_error(f"{root}: waiting for a sign of life from the last job")
            has_told = True
        time.sleep(POLL_S)
        watch.add(read_job(root), time.monotonic())


@contextlib.contextmanager
def claimed(store: PlainStore, job: JobSight) -> Iterator[None]:
    """Takes the store from an ended *job*, and finishes its interrupted cut. Raises CkptfsError."""
    if job.owner is None:
        raise CkptfsError(f"{store.root}: {job.describe()}; roll back inside `ckptfs run`")
    if None in PlainStore(store.root).intents:
        raise CkptfsError(
            f"{store.root}: has an interrupted upload that you cannot read; ask the job's user to roll back"
        )
    if read_job(store.root).owner != job.owner or not release_ended(store.objects, job.owner.id):
        raise JobRuns(f"{store.root}: a job has just started; stop it, and try again")
    name = f"a rollback on {socket.gethostname()}"
    # the job's details, with its rules, count for an ID that begins with its own
    owner_id = f"{job.owner.id.partition('+')[0]}+{secrets.token_hex(8)}"
    me = Owner(owner_id, name, Process.of(os.getpid()))
    ownership, is_done = Ownership(store.objects, me), threading.Event()
    ownership.claim()

    def renew() -> None:
        while not is_done.wait(JOB_RENEW_S):
            with contextlib.suppress(CkptfsError):
                ownership.claim()

    (renewer := threading.Thread(target=renew, daemon=True)).start()
    try:
        if job.state != "ended":
            say_warnings(
                [f"the next job will not resume from files that {job.name} has left in RAM"]
            )
        DirectoryBoard(store.path).remove(PULSE)
        say_warnings(finish_intents(store.objects, lambda: None))
        yield
    finally:
        is_done.set()
        renewer.join()
        release_ended(store.objects, me.id)
