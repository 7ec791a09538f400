"""Publishes the state of a job in its directory store, for commands on other machines (mount.protocol.job_notes).

Invariants:
- It runs in a thread of its own, so a store that hangs delays no warning, and the end of the job only briefly.
- A look without news costs the store one call.
- A job that has lost the store replaces and removes no note.
"""

import contextlib
import os
import secrets
import threading
import time
from pathlib import Path

import msgspec

from fs.checkpoints.kinds import LOG, kind_of
from fs.checkpoints.names import recognise
from fs.errors import CkptfsError
from fs.safety_times import BEAT_S
from fs.storage.base import HIDDEN
from fs.storage.boards import DirectoryBoard
from fs.storage.owner import Owner
from mount.config import active
from mount.console.output import unicode_text
from mount.protocol.answers import UnsavedReport
from mount.protocol.calls import ask_worker
from mount.protocol.job_notes import DETAILS, EXIT, OWNER, PULSE, JobDetails, JobExit, JobPulse
from mount.protocol.requests import CheckpointsRequest, UnsavedRequest
from mount.run.node.job_mark import own_node
from mount.system.run_dir import RunDir

MAX_UNSAVED = 4000
CHECK_S = 30.0  # whether another node has replaced the pulse
EXIT_S = 2.0


class Bulletin:
    """The notes of the mount *run*. The first node writes them until `update` names the elected one."""

    def __init__(self, run: RunDir, *, is_first: bool) -> None:
        self._run = run
        self._is_writer = is_first
        self._writer = secrets.token_hex(8)
        self._board: DirectoryBoard | None = None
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

        def write(board: DirectoryBoard) -> None:
            owner, _ = board.peek(OWNER, Owner)
            if owner is not None and owner.id == self._owner_id:
                note = JobExit(owner.id, owner.renewed_ns, sorted(lost_nodes))
                with contextlib.suppress(OSError):
                    self._write(board, EXIT, note, time.time_ns())

        if self._board is not None and not self._is_uploaded:
            thread = threading.Thread(target=write, args=[self._board], daemon=True)
            thread.start()
            thread.join(EXIT_S)

    def _work(self) -> None:
        with contextlib.suppress(CkptfsError, OSError):
            settings = active.read(self._run).settings
            if not settings.store_directory or settings.read_only:
                return
            self._board = board = DirectoryBoard(Path(settings.store_directory, HIDDEN))
            while not self._stop.is_set():
                with contextlib.suppress(CkptfsError, OSError):
                    self._owner_id = self._owner_id or _owner_id(board)
                    if self._is_writer:
                        self._publish(board)
                self._stop.wait(BEAT_S)
            self._close_pulse()
            if self._is_uploaded:
                self._withdraw(board)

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

    def _publish(self, board: DirectoryBoard) -> None:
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
        if _owner_id(board) == self._owner_id:
            self._write_details(board, details, looked_ns)
            self._write(board, PULSE, pulse, looked_ns)
            self._published = details

    def _waiting_since_ns(self, details: JobDetails, looked_ns: int) -> int | None:
        # A skipped step_5 never appears. But a skipped last.pt may have an old version in the store.
        # An open or skipped log is always listed, so `ckptfs wait` confirms no log by this time.
        stored_ns = {
            change.key: min(change.stored_ns, looked_ns)
            for change in details.unsaved
            if not (change.state in ("writing", "skipped") and kind_of(change.key) is LOG)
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

    def _withdraw(self, board: DirectoryBoard) -> None:
        looked_ns, details = time.time_ns(), None
        with contextlib.suppress(CkptfsError):
            details = self._look() if self._is_writer else None
        if self._owner_id not in ("", _owner_id(board)):
            return
        board.remove(PULSE)
        board.remove(EXIT)
        if details and (details.problems or details.facts.rules or details.facts.uncommitted):
            self._write_details(board, details, looked_ns)
        elif self._is_writer or self._serial:
            board.remove(DETAILS)  # a private file would fail a colleague's `cp -r`

    def _write_details(self, board: DirectoryBoard, details: JobDetails, looked_ns: int) -> None:
        note = msgspec.structs.replace(details, serial=self._serial, looked_ns=looked_ns)
        self._write(board, DETAILS, note, looked_ns)

    def _write(self, board: DirectoryBoard, name: str, note: object, mtime_ns: int) -> None:
        mode = 0o600 if name == DETAILS else 0o644
        with board.writing(name, msgspec.json.encode(note), mode) as fd:
            os.utime(fd, ns=(mtime_ns, mtime_ns))
            if name == PULSE:  # a touch by name could renew the pulse of another node
                self._pulse_fd = os.dup(fd)

    def _close_pulse(self) -> None:
        if self._pulse_fd is not None:
            with contextlib.suppress(OSError):
                os.close(self._pulse_fd)
        self._pulse_fd = self._published = None


def _owner_id(board: DirectoryBoard) -> str:
    if (owner := board.peek(OWNER, Owner)[0]) is None:
        raise CkptfsError("the store has no owner")
    return owner.id
