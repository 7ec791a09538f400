"""Takes the place of the mount if a step gets none over its directory: prepares all nodes to run without one.

    consent.SESSION.NODE    a node has no reason to refuse the job
    bare.SESSION.NODE       from the first node: the commands may start

Invariants:
- No command starts unless all nodes consent. A node that refuses leaves the meeting, which ends the others.
- The step has its turn meanwhile (mount.run.claiming.entry), so no other start mounts.
- No RAM is freed. To a later start, this job is a program that has changed the directory. The store gets a new owner
  only to complete an interrupted upload, or to fence a job that may only be paused.
"""

import contextlib
import io
import os
from collections.abc import Collection
from functools import partial
from pathlib import Path

from fs.errors import CkptfsError
from fs.safety_times import CLAIM_S
from fs.storage.boards import DirectoryBoard
from fs.storage.owner import Owner
from fs.storage.process import Process
from mount import lifecycle
from mount.config.loader import LoadedSettings
from mount.console.output import say_error
from mount.protocol.job_notes import PULSE
from mount.run.claiming.entry import JobEntry, bare_line
from mount.run.claiming.survey import OTHERS
from mount.run.leftovers.other_names import last_start, load_copies
from mount.run.meeting.meeting import Meeting
from mount.run.mounting.job_mount import JobMount
from mount.run.node import opening, places
from mount.run.node.start_waits import patiently


def agree(
    meeting: Meeting, mount: JobMount, loaded: LoadedSettings, directory: Path, entry: JobEntry
) -> None:
    """Returns when the commands may start. Closes the meeting. Raises CkptfsError, OSError."""
    try:
        require_valid_options(mount, loaded, entry.why_bare)
        _require_no_newer_save(mount, entry.why_bare)
        meeting.post("consent", meeting.node)
        if meeting.is_first:
            meeting.wait_until(OTHERS, lambda: meeting.nodes <= meeting.posted("consent"))
            _follow_last_owner(mount, directory, entry.survey.places)
            say_error(bare_line(directory, entry.why_bare))
            meeting.post("bare", meeting.node)
        whom = f"node {meeting.first}, which waits for the last owner of the store"
        meeting.wait_until(whom, lambda: meeting.posted("bare"))
    finally:
        meeting.close(set())


def require_valid_options(mount: JobMount, loaded: LoadedSettings, obstacle: str) -> None:
    """Raises CkptfsError for options that a mount would refuse, or that demand one."""
    if loaded.settings.require_passthrough:
        raise CkptfsError(f"--require-passthrough needs a mount, but {obstacle}")
    loaded.check_consistent()
    lifecycle.dry_run(str(mount.path), loaded)
    if loaded.settings.listen:
        from mount.forming import own_address  # slow to import

        own_address.choose(own_address.chosen_host(loaded.settings), 0, [])


def _require_no_newer_save(mount: JobMount, obstacle: str) -> None:
    """Raises CkptfsError if the job would resume from an older save than the RAM of this node has."""
    load_copies(mount.run, mount.settings)
    run = last_start(mount.run, mount.settings) or mount.run
    if os.path.exists(run.index):
        from mount.run.leftovers.freeing import describe_newer_saves  # slow to import

        with places.reserved(run, CLAIM_S):
            mount.require_free_name()
            if last_start(run, mount.settings) is run and (saves := describe_newer_saves(run)):
                raise CkptfsError(
                    f"cannot mount, because {obstacle}. Not running without a mount, because {saves}"
                )


def _follow_last_owner(mount: JobMount, directory: Path, own_places: Collection[str]) -> None:
    """Waits until no mount uploads to a directory, and completes the last upload. Raises CkptfsError, OSError."""
    assert mount.claim is not None
    if mount.takes_over:
        return
    from fs.storage.ownership import Ownership  # slow to import

    me = Owner("", "", Process.of(os.getpid()))
    patiently(Ownership(mount.claim.store, me).require_no_nesting)
    if not (last := patiently(partial(mount.claim.await_predecessor, own_places, "", {})).id):
        return
    if mount.claim.follows_silence:
        patiently(partial(mount.claim.succeed, last, f"{last}+bare"))
    from mount.login.claim import claimed  # slow to import
    from mount.login.store import PlainStore

    store = PlainStore(directory)
    if store.job.may_lack_saves("."):
        opening.warn([f"{store.job.describe()}; this job has only the files in the directory"])
    # Otherwise `ckptfs wait` and `ckptfs latest` would still expect files from that job.
    with contextlib.suppress(PermissionError):
        DirectoryBoard(store.path).remove(PULSE)
    if store.intents and all(store.intents):  # it was killed between the renames of one save
        with contextlib.redirect_stderr(io.StringIO()) as log, claimed(store, store.job):
            opening.warn(line.removeprefix("warning: ") for line in log.getvalue().splitlines())
