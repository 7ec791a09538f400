"""Publishes the state of a job in its directory store, for commands on other machines (mount.protocol.job_notes).

Invariants:
- It runs in a thread of its own, so a store that hangs delays no warning, and the end of the job only briefly.
- A look without news costs the store one call.
- A job that has lost the store replaces and removes no note.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import threading
import time
from pathlib import Path

import msgspec

from fs.checkpoints.names import is_log, recognise
from fs.errors import CkptfsError
from mount.config import active
from mount.console.output import unicode_text
from mount.protocol.answers import UnsavedReport
from mount.protocol.calls import ask_worker
from mount.protocol.job_notes import (
    DETAILS,
    EXIT,
    PULSE,
    PULSE_S,
    JobDetails,
    JobExit,
    JobPulse,
    hidden_folder,
    read_note,
)
from mount.protocol.requests import CheckpointsRequest, UnsavedRequest
from mount.run.node.job_mark import own_node
from mount.system.run_dir import RunDir

MAX_UNSAVED = 4000
CHECK_S = 30.0  # whether another node has replaced the pulse
EXIT_S = 2.0


class _OwnerId(msgspec.Struct):
    """A part of fs.storage.ownership.Owner."""

    id: str
    renewed_ns: int = 0


class Bulletin:
    """The notes of the mount *run*. The first node writes them until `update` names the elected one."""

    def __init__(self, run: RunDir, *, is_first: bool) -> None:
        self._run = run
        self._is_writer = is_first
        self._writer = secrets.token_hex(8)
        self._store: Path | None = None
        self._owner_id = ""
        self._serial = 0
        self._problems: dict[str, str] = {}
        self._first_seen_ns: dict[str, int] = {}  # of the pending changes
        self._published: JobDetails | None = None
        self._pulse_fd: int | None = None
        self._checked_s = 0.0
        self._is_uploaded = False
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._work, name="bulletin", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def update(self, problems: dict[str, str], *, is_elected: bool) -> None:
        """Takes the problems of the mount by kind. Each keeps its first text, as later ones differ in their ages."""
        self._problems = {kind: self._problems.get(kind, text) for kind, text in problems.items()}
        self._is_writer = is_elected

    def finish(self, timeout_s: float, *, is_uploaded: bool) -> None:
        """*is_uploaded*: all commands have ended, and the store has all files."""
        self._is_uploaded = is_uploaded
        self._stop.set()
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def note_exit(self, lost_nodes: set[str]) -> None:
        """Says that the cluster has ended, unless it has uploaded all files. Call it after the unmount."""

        def write(store: Path) -> None:
            with contextlib.suppress(OSError), hidden_folder(store) as folder:
                owner, _ = read_note(folder, "owner", _OwnerId)
                if owner is not None and owner.id == self._owner_id:
                    note = JobExit(owner.id, owner.renewed_ns, sorted(lost_nodes))
                    os.close(self._write(folder, EXIT, note, 0o644, time.time_ns()))

        if self._store is not None and not self._is_uploaded:
            thread = threading.Thread(target=write, args=[self._store], daemon=True)
            thread.start()
            thread.join(EXIT_S)

    def _work(self) -> None:
        with contextlib.suppress(CkptfsError, OSError):
            settings = active.read(self._run).settings
            if not settings.store_directory or settings.read_only:
                return
            self._store = store = Path(settings.store_directory)
            while not self._stop.is_set():
                with contextlib.suppress(CkptfsError, OSError):
                    if not self._owner_id:
                        with hidden_folder(store) as folder:
                            self._owner_id = _owner_id(folder)
                    if self._is_writer:
                        self._publish(store)
                self._stop.wait(PULSE_S)
            self._close_pulse()
            if self._is_uploaded:
                self._withdraw(store)

    def _look(self) -> JobDetails:
        # Open files come first: one that is closed between the two requests is then in the second answer.
        facts = ask_worker(self._run, CheckpointsRequest(b"", timeout_s=0))
        if facts.is_offline or facts.is_keeper_silent:
            raise CkptfsError("the files of other nodes are unknown")
        request, unsaved = UnsavedRequest(), dict[str, UnsavedReport]()
        while True:
            answer = ask_worker(self._run, request)
            for change in answer.unsaved:
                # sizes and times that change with each line would be news at each look
                size_bytes = 0 if change.is_output else change.size_bytes
                unsaved[change.key] = UnsavedReport(
                    change.key, size_bytes, 0, change.state, "", stored_ns=change.stored_ns
                )
            request.after_cookie = answer.next_cookie
            if not answer.next_cookie or len(unsaved) >= MAX_UNSAVED:
                break
        unsaved |= {key: UnsavedReport(key, 0, 0, "writing", "") for key in facts.writing}
        facts.writing = []
        return JobDetails(
            self._owner_id,
            self._writer,
            unsaved=[unsaved[key] for key in sorted(unsaved)],
            is_partial=bool(answer.next_cookie),
            facts=facts,
            problems=list(map(unicode_text, self._problems.values())),
        )

    def _publish(self, store: Path) -> None:
        looked_ns = time.time_ns()
        details = self._look()
        if self._pulse_fd is not None and details == self._published:
            try:
                os.utime(self._pulse_fd, ns=(looked_ns, looked_ns))
                if time.monotonic() < self._checked_s + CHECK_S:
                    return
                self._checked_s = time.monotonic()
                if os.fstat(self._pulse_fd).st_nlink:
                    return
            except OSError:
                pass  # NFS reports a replaced file as stale
        self._close_pulse()
        self._serial += 1
        job = os.environ.get("SLURM_JOB_ID")
        name = unicode_text(f"{f'job {job}' if job else 'a job'} on {own_node()}")
        since_ns = self._waiting_since_ns(details, looked_ns)
        pulse = JobPulse(self._owner_id, self._writer, self._serial, name, since_ns)
        with hidden_folder(store) as folder:
            if _owner_id(folder) == self._owner_id:
                self._write_details(folder, details, looked_ns)
                self._pulse_fd = self._write(folder, PULSE, pulse, 0o644, looked_ns)
                self._published = details

    def _waiting_since_ns(self, details: JobDetails, looked_ns: int) -> int | None:
        # A skipped step_5 never appears. But a skipped last.pt may have an old version in the store.
        # An open or skipped log is always listed, so `ckptfs wait` confirms no log by this time.
        stored_ns = {
            change.key: min(change.stored_ns, looked_ns)
            for change in details.unsaved
            if not (change.state in ("writing", "skipped") and is_log(change.key))
            if not (change.state == "skipped" and recognise(change.key))
        }
        # "" stands for the changes that were not listed. Any new key may be one of them.
        new_ns = self._first_seen_ns.get("", looked_ns)
        if details.is_partial:
            stored_ns[""] = 0
        self._first_seen_ns = {
            key: max(self._first_seen_ns.get(key, new_ns), stored_ns[key]) for key in stored_ns
        }
        return min(self._first_seen_ns.values(), default=None)

    def _withdraw(self, store: Path) -> None:
        looked_ns, details = time.time_ns(), None
        with contextlib.suppress(CkptfsError):
            details = self._look() if self._is_writer else None
        with hidden_folder(store) as folder:
            if self._owner_id not in ("", _owner_id(folder)):
                return
            _remove(folder, PULSE)
            _remove(folder, EXIT)
            if details and (details.problems or details.facts.rules or details.facts.uncommitted):
                self._write_details(folder, details, looked_ns)
            elif self._is_writer or self._serial:
                _remove(folder, DETAILS)  # a private file would fail a colleague's `cp -r`

    def _write_details(self, folder: int, details: JobDetails, looked_ns: int) -> None:
        note = msgspec.structs.replace(details, serial=self._serial, looked_ns=looked_ns)
        os.close(self._write(folder, DETAILS, note, 0o600, looked_ns))

    def _write(self, folder: int, name: str, note: object, mode: int, mtime_ns: int) -> int:
        """Replaces a note, and returns its descriptor."""
        temporary = f".{name}-{self._writer}"
        fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode, dir_fd=folder)
        try:
            with open(os.dup(fd), "wb") as file:  # NFS sends the bytes at a close
                file.write(msgspec.json.encode(note))
            os.utime(fd, ns=(mtime_ns, mtime_ns))
            os.replace(temporary, name, src_dir_fd=folder, dst_dir_fd=folder)
        except OSError:
            with contextlib.suppress(OSError):
                os.close(fd)
            _remove(folder, temporary)
            raise
        return fd

    def _close_pulse(self) -> None:
        if self._pulse_fd is not None:
            with contextlib.suppress(OSError):
                os.close(self._pulse_fd)
        self._pulse_fd = None


def _owner_id(folder: int) -> str:
    if (owner := read_note(folder, "owner", _OwnerId)[0]) is None:
        raise CkptfsError("the store has no owner")
    return owner.id


def _remove(folder: int, name: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(name, dir_fd=folder)
