"""Shows the starts in a covered directory to each other, also between users.

    .ckptfs-tier/start.JOB.ID    a start that has the mount, or asks for it. JOB: a hash of the job's name
    .ckptfs-tier/bare.JOB.ID     a start that runs on the bare directory. Only its own job reads it
    .ckptfs-tier/bare-end-UID    has the time at which such a start has last ended beside a mount

Invariants:
- A live start touches its note every BEAT_S, and writes it again if another has removed it.
- A note gives no right to write. Only the claim does (fs.storage.ownership).
- Once the command runs, a store that hangs blocks only the thread of this module.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import os
import re
import threading
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from fs.storage.base import HIDDEN
from fs.storage.directory.updated_files import BARE_END_NOTE
from mount.run.claiming.turns import JobStart, Phase
from mount.run.meeting.boards import NOTE_BYTES
from mount.system.namespaces import true_identity

BEAT_S = 5.0
LAST_SAVE_S = 300.0  # a command that outlasts a signal for this long goes on
CLOSE_S, FORGOTTEN_S = 10.0, 86_400.0
_NOTE = re.compile(r"(?P<kind>start|bare)\.(?P<job>[0-9a-f]{12})\.[0-9a-f]+(?P<draft>\.new)?")


class Sighting(NamedTuple):
    """The note of a start."""

    start: JobStart
    touched_s: float


def _job_word(job: str) -> str:
    return hashlib.sha256(ascii(job).encode()).hexdigest()[:12]


def _name(start: JobStart) -> str:
    return f"{'bare' if start.phase is Phase.BARE else 'start'}.{_job_word(start.job)}.{start.id}"


def _open_at(directory_fd: int, name: str, flags: int) -> int:
    return os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600, dir_fd=directory_fd)


class StartNotes:
    """The notes in the store *directory*. All methods raise OSError."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / HIDDEN

    @contextlib.contextmanager
    def _opened(self) -> Iterator[int]:
        fd = os.open(self.path, os.O_DIRECTORY | os.O_NOFOLLOW)  # other users may write in a store
        try:
            yield fd
        finally:
            os.close(fd)

    def read(self, job: str) -> list[Sighting]:
        """Returns the starts that matter to a job."""
        sightings = []
        with contextlib.suppress(FileNotFoundError), self._opened() as fd:
            for note in filter(None, map(_NOTE.fullmatch, os.listdir(fd))):
                if note["draft"] or (note["kind"] == "bare" and note["job"] != _job_word(job)):
                    continue
                # NFS asks its server for the time of a file only at an open
                with (
                    contextlib.suppress(FileNotFoundError, ValueError, msgspec.DecodeError),
                    open(note[0], "rb", opener=partial(_open_at, fd)) as file,
                ):
                    start = msgspec.json.decode(file.read(NOTE_BYTES) or b"", type=JobStart)
                    if _name(start) == note[0]:
                        sightings.append(Sighting(start, os.fstat(file.fileno()).st_mtime))
        return sightings

    def write(self, start: JobStart) -> None:
        draft = f"{_name(start)}.new"
        with self._opened() as fd:
            try:
                with open(draft, "xb", opener=partial(_open_at, fd)) as file:
                    with contextlib.suppress(PermissionError):
                        os.fchmod(file.fileno(), 0o644)
                    file.write(msgspec.json.encode(start))
                os.replace(draft, _name(start), src_dir_fd=fd, dst_dir_fd=fd)
            except OSError:
                os.unlink(draft, dir_fd=fd)
                raise

    def touch(self, start: JobStart) -> None:
        try:
            os.utime(self.path / _name(start), (time.time(),) * 2, follow_symlinks=False)
        except FileNotFoundError:
            self.write(start)

    def remove(self, start: JobStart) -> None:
        with contextlib.suppress(FileNotFoundError, PermissionError), self._opened() as fd:
            os.unlink(_name(start), dir_fd=fd)

    def note_bare_end(self) -> None:
        """Tells a mount that its pending changes may still meet those of another job."""
        with self._opened() as fd:
            if any(name.startswith("start.") for name in os.listdir(fd)):
                name = f"{BARE_END_NOTE}{true_identity().uid}"
                with open(name, "ab", opener=partial(_open_at, fd)) as file:
                    os.utime(file.fileno(), (time.time(),) * 2)
                    os.fchmod(file.fileno(), 0o644)

    def remove_forgotten(self) -> None:
        """Removes the notes of killed starts that no other one reads."""
        with self._opened() as fd:
            for name in filter(_NOTE.fullmatch, os.listdir(fd)):
                with contextlib.suppress(FileNotFoundError, PermissionError):
                    if time.time() - os.lstat(name, dir_fd=fd).st_mtime > FORGOTTEN_S:
                        os.unlink(name, dir_fd=fd)


class StartPresence:
    """The note of this start. It does nothing on a node that has not called `keep`."""

    def __init__(self, notes: StartNotes) -> None:
        self._notes = notes
        self._shown: JobStart | None = None
        self._phase: Phase | None = None
        self._signalled_s = -math.inf
        self._is_closed = False
        self._changed = threading.Event()
        self._thread: threading.Thread | None = None

    def show(self, start: JobStart | None) -> None:
        """Replaces, touches or removes the note. In a full store, the claim alone keeps the starts apart."""
        with contextlib.suppress(OSError):
            if self._shown is not None and (start is None or _name(start) != _name(self._shown)):
                self._notes.remove(self._shown)
                self._shown = None
            if start is not None:
                if start != self._shown:
                    self._notes.write(start)
                    self._shown = start
                self._notes.touch(start)  # the clock of a file server may be wrong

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
        if self._phase is Phase.BARE:
            with contextlib.suppress(OSError):
                self._notes.note_bare_end()
        self.show(None)

    def close(self) -> None:
        self._is_closed = True
        self._changed.set()
        if self._thread is None:
            self.show(None)
        else:
            self._thread.join(CLOSE_S)
