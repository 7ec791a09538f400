"""Lets a node whose start fails end the other nodes of its step, if it cannot tell them through their meeting.

    unable.KEY.RANK.SECONDS   the start of a node has failed at that time. The text says why
    ended.KEY.RANK.SECONDS    a node has given up because of such a note

The notes are in the store and also in the home directory, because the store may be the cause.

Invariants:
- A node removes the notes of its rank before its hello. The last node that gives up removes all notes of its step.
- Another attempt can have the same key. So a note from before this start ends it only if its rank does not come soon.
- A node that gives up because of a note ends no other. Otherwise restarted pods could end each other for ever.
- A signal leaves no note: all nodes get it, or the launcher replaces this one.
"""

import contextlib
import hashlib
import math
import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from fs.errors import CkptfsError
from fs.storage.base import ObjectStore
from fs.storage.boards import ERRORS, Board, board_in_home, board_in_store
from fs.storage.options import S3Options, open_store
from mount.config.settings import Settings
from mount.run.node.processes import EXIT_SIGNAL, JobError
from mount.run.scheduler.step import JobStep

LOOK_S = 3.0
COMEBACK_S = 20.0  # for the rank of a note from before this start
RECENT_S = 120.0  # outside of Slurm, a note from so long before this start is of another attempt
KEPT_S = 86400.0
TELL_S = 10.0  # a store that hangs delays the exit for so long
MAX_TEXT = 1000
_NOTE = re.compile(r"(unable|ended)\.(\w+)\.(\w+)\.([0-9]{1,12})")


class OtherNodeFailed(CkptfsError):
    """Another node of the step has left a note that its start has failed."""


class _Note(NamedTuple):
    board: Board
    name: str
    is_cause: bool
    rank: str
    written_s: int


class FailedStarts:
    """Tells of this node's failure, and looks for those of the others.

    *settings*: None before they are loaded. *durable*: the URL of the store, if it is known even then.
    """

    def __init__(self, step: JobStep, settings: Settings | None, durable: str = "") -> None:
        self._step = step
        self._settings = settings
        durable = settings.durable if settings else durable
        # only Slurm's keys tell the jobs of a user apart
        self._key = _word(step.key, "" if step.step else durable)
        # under mpirun, all nodes with several tasks have rank 0, so their hosts take its place
        self._rank = str(step.rank) if step.share == 1 else _word(step.node.rpartition("-")[0])
        # nodes that only read do not meet, and an elastic job can start without a node
        needs_all = not (step.elastic_nodes or (settings and settings.read_only))
        self._is_needed = needs_all and step.nodes > 1 and bool(step.step or durable)
        self._home = board_in_home("failed")
        self._store: ObjectStore | None = None
        self._began_s = int(time.time())
        self._looked_s = -math.inf
        self._seen_s: dict[str, float] = {}  # by name: the first look that has shown a note
        self._others_know: Callable[[], bool] = lambda: False

    def use_store(self, store: ObjectStore | None) -> None:
        """Saves a second client for the store."""
        self._store = store

    def leave_to(self, others_know: Callable[[], bool]) -> None:
        """Call it after the meeting. *others_know*: tells whether that has shown this node's end to the others."""
        self._others_know = others_know

    def look(self) -> None:
        """Raises OtherNodeFailed. Call it before this node's hello, and then in each wait of the start."""
        if not self._is_needed or time.monotonic() < self._looked_s + LOOK_S:
            return
        notes, seen_s = self._list(), {}
        self._looked_s = now_s = time.monotonic()
        for note in notes:
            if note.rank == self._rank:
                _remove(note)
            elif note.is_cause:
                seen_s[note.name] = self._seen_s.get(note.name, now_s)
                # the last node that gives up removes its note at once, so even a new one needs two looks
                wait_s = COMEBACK_S if note.written_s < self._began_s else LOOK_S
                if now_s - seen_s[note.name] >= wait_s:
                    raise OtherNodeFailed(_read(note) + _age_of(note, self._began_s))
        self._seen_s = seen_s

    @contextlib.contextmanager
    def told(self) -> Iterator[None]:
        """Tells the other nodes of an error in the block."""
        try:
            yield
        except Exception as error:
            is_signal = isinstance(error, JobError) and error.exit_status > EXIT_SIGNAL
            needs_note = isinstance(error, OtherNodeFailed) or not self._others_know()
            if self._is_needed and needs_note and not is_signal:
                thread = threading.Thread(target=self._tell, args=[error], daemon=True)
                with contextlib.suppress(RuntimeError):  # the limit of processes may be the cause
                    thread.start()
                    thread.join(TELL_S)
            raise

    def _tell(self, error: Exception) -> None:
        kind = "ended" if isinstance(error, OtherNodeFailed) else "unable"
        name = f"{kind}.{self._key}.{self._rank}.{int(time.time())}"
        text = _printable(f"node {self._step.node} could not start: {error}")
        for board in self._boards(creates=True):
            with contextlib.suppress(*ERRORS):
                board.write(name, text)
        notes = self._list()
        if len({note.rank for note in notes}) * self._step.share >= self._step.nodes:
            for note in notes:
                _remove(note)
            for board in {note.board for note in notes} - {self._home}:  # other jobs use that one
                board.close()

    def _boards(self, *, creates: bool = False) -> Iterator[Board]:
        if creates or os.path.isdir(self._home.place):
            yield self._home
        if (settings := self._settings) is not None and settings.durable:
            with contextlib.suppress(*ERRORS):
                self._store = self._store or open_store(settings.durable, S3Options(**settings.s3))
                yield board_in_store(self._store, settings.store_directory)

    def _list(self) -> list[_Note]:
        """Returns the notes that may be of this attempt. Removes the old ones of all steps."""
        notes, oldest_s = [], -math.inf if self._step.step else self._began_s - RECENT_S
        for board in self._boards():
            with contextlib.suppress(*ERRORS):
                for match in filter(None, map(_NOTE.fullmatch, sorted(board.names()))):
                    kind, key, rank, seconds = match.groups()
                    note = _Note(board, match[0], kind == "unable", rank, int(seconds))
                    if note.written_s < self._began_s - KEPT_S:
                        _remove(note)
                    elif key == self._key and note.written_s >= oldest_s:
                        notes.append(note)
        return notes


def _word(*texts: str) -> str:
    return hashlib.sha256(ascii(texts).encode()).hexdigest()[:12]


def _printable(text: str) -> str:
    return "".join(one if one.isprintable() else " " for one in text[:MAX_TEXT])


def _remove(note: _Note) -> None:
    with contextlib.suppress(*ERRORS):
        note.board.remove(note.name)


def _age_of(note: _Note, began_s: int) -> str:
    if note.written_s >= began_s - COMEBACK_S:
        return ""
    return (
        f" ({began_s - note.written_s} s before this start); if you have mended that, "
        f"start that node first, or both within {COMEBACK_S:.0f} s"
    )


def _read(note: _Note) -> str:
    text = ""
    with contextlib.suppress(*ERRORS):
        text = _printable(note.board.read(note.name))
    return text or "another node could not start; see its message"
