"""Shows the starts in a covered directory to each other, also between users.

    .ckptfs-tier/start.JOB.ID    a start that has the mount, or asks for it. JOB: a hash of the job's name
    .ckptfs-tier/bare.JOB.ID     a start that runs on the bare directory

Invariants:
- A live start touches its note every BEAT_S, and writes it again if another has removed it.
- A note gives no right to write. Only the claim does (fs.storage.ownership).
- Once the command runs, a store that hangs blocks only the thread of this module.
"""

import contextlib
import hashlib
import math
import os
import re
import threading
import time
from pathlib import Path

import msgspec
from msgspec.structs import replace

from fs.safety_times import BEAT_S, RETURN_S
from fs.storage.base import HIDDEN
from fs.storage.boards import DirectoryBoard
from mount.run.claiming.turns import JobStart, Phase

LAST_SAVE_S = 300.0  # a command that outlasts a signal for this long goes on
CLOSE_S = 10.0
_NOTE = re.compile(r"(start|bare)\.[0-9a-f]{12}\.[0-9a-f]+")


def _job_word(job: str) -> str:
    return hashlib.sha256(ascii(job).encode()).hexdigest()[:12]


def _name(start: JobStart) -> str:
    return f"{'bare' if start.phase is Phase.BARE else 'start'}.{_job_word(start.job)}.{start.id}"


def read_starts(board: DirectoryBoard) -> dict[JobStart, float]:
    """Returns the starts, with the times of their notes. Raises OSError."""
    starts = {}
    with contextlib.suppress(FileNotFoundError):
        for name in filter(_NOTE.fullmatch, board.names()):
            with contextlib.suppress(FileNotFoundError, ValueError, msgspec.DecodeError):
                data, status = board.look(name)
                if _name(start := msgspec.json.decode(data, type=JobStart)) == name:
                    starts[start] = status.st_mtime
    return starts


def remove_start(board: DirectoryBoard, start: JobStart) -> None:
    with contextlib.suppress(PermissionError):
        board.remove(_name(start))


def remove_forgotten(board: DirectoryBoard) -> None:
    """Removes the notes and drafts of starts that were killed long ago. Raises OSError."""
    for name in filter(_NOTE.search, board.names(with_drafts=True)):
        if board.age_s(name) > RETURN_S:
            with contextlib.suppress(PermissionError):
                board.remove(name)


class StartPresence:
    """The note of this start in the store *directory*. It does nothing on a node that has not called `keep`."""

    def __init__(self, directory: Path) -> None:
        self._board = DirectoryBoard(directory / HIDDEN)
        self._shown: JobStart | None = None
        self._phase: Phase | None = None
        self._signalled_s = -math.inf
        self._is_closed = False
        self._changed = threading.Event()
        self._thread: threading.Thread | None = None

    def show(self, start: JobStart | None) -> None:
        """Replaces, touches or removes the note. In a full store, the claim alone keeps the starts apart."""
        before = self._shown
        with contextlib.suppress(OSError):
            if start is not None:
                text = msgspec.json.encode(start).decode()
                if start != self._shown:
                    self._board.write(_name(start), text, is_public=True)
                    self._shown = start
                self._touch(_name(start), text)
        # only now, or another step of a job that falls back could see neither note, and mount
        if before is not None and (start is None or _name(start) != _name(before)):
            with contextlib.suppress(OSError):
                remove_start(self._board, before)
                if self._shown is before:
                    self._shown = None

    def _touch(self, name: str, text: str) -> None:
        """Gives a note the time of this machine, because the clock of a file server may be wrong."""
        path, times_s = self._board.path / name, (time.time(),) * 2
        try:
            os.utime(path, times_s, follow_symlinks=False)
        except FileNotFoundError:
            self._board.write(name, text, is_public=True)
            os.utime(path, times_s, follow_symlinks=False)

    def keep(self, start: JobStart, phase: Phase | None) -> None:
        """Shows a start until `close`. *phase*: None for no note until `enter`."""
        self._phase = phase
        self._thread = threading.Thread(target=self._beat, args=[start], daemon=True)
        self._thread.start()

    def enter(self, phase: Phase) -> None:
        self._phase = phase
        self._changed.set()

    def note_signal(self, signalled_s: float) -> None:
        """Notes when the command has last got a signal."""
        if signalled_s > self._signalled_s:
            self._signalled_s = signalled_s
            self._changed.set()

    def _beat(self, start: JobStart) -> None:
        while not self._is_closed:
            phase = self._phase
            if phase is Phase.RUNNING and time.monotonic() - self._signalled_s < LAST_SAVE_S:
                phase = Phase.STOPPING
            self.show(None if phase is None else replace(start, phase=phase))
            self._changed.wait(BEAT_S)
            self._changed.clear()
        self.show(None)

    def close(self) -> None:
        self._is_closed = True
        self._changed.set()
        if self._thread is None:
            self.show(None)
        else:
            self._thread.join(CLOSE_S)
