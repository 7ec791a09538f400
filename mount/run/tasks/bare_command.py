"""Runs a job's command without a mount.

    bare-failed.SESSION    in the hidden folder: a command of that step has failed, under --kill-on-bad-exit

Invariant: a node that has failed waits for no other. So its note stays, until a later failure finds it old.
"""

import contextlib
import math
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from fs.safety_times import CLAIM_S, GAP_S, LOOK_S, RETURN_S
from fs.storage.base import HIDDEN, OWNER_KEY
from fs.storage.boards import DirectoryBoard
from fs.storage.owner import Owner
from mount.console.output import say_error
from mount.run.node import processes
from mount.run.tasks.task_link import Bare
from mount.system.exit_status import EXIT_BUSY

FAILED, OWNER = "bare-failed.", OWNER_KEY.rpartition("/")[2]


class _SuccessorWatch:
    """Notices a mount that has taken this job for dead. It reads the store only after a pause."""

    def __init__(self, board: DirectoryBoard) -> None:
        self._board = board
        self._last, _ = board.peek(OWNER, Owner)
        self._awake_s, self._resumed_s = _now_s(), -math.inf
        self.successor = ""

    def is_lost(self) -> bool:
        before_s, self._awake_s = self._awake_s, _now_s()
        if self._awake_s - before_s > GAP_S:
            self._resumed_s = self._awake_s
        if self._awake_s - self._resumed_s < CLAIM_S:  # the other job may still be mounting
            owner, _ = self._board.peek(OWNER, Owner)
            if owner and not (self._last and self._last.id == owner.id):
                self.successor = owner.name
        return bool(self.successor)


def _now_s() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def run_bare(
    arguments: Sequence[str], order: Bare, prepare: Callable[[], None] = lambda: None
) -> int:
    """Returns the exit status of the command. Raises JobError."""
    directory, status = os.fsdecode(order.directory), None
    board, note = DirectoryBoard(Path(directory, HIDDEN)), FAILED + order.session
    turn = _SuccessorWatch(board) if order.has_turn else None
    try:
        command = processes.UserCommand(arguments, {processes.VARIABLE: directory}, prepare)
        while (status := command.wait(LOOK_S)) is None:
            if order.session and os.path.exists(board.path / note) and command.terminate():
                say_error("the command has failed in another task; stopping it here")
            if turn and turn.is_lost():
                command.terminate()
        if turn and turn.is_lost():
            say_error(
                f"{directory}: taken over by {turn.successor} while this job was paused; the two share no locks, so "
                "this one has stopped; check what both have done"
            )
            status = EXIT_BUSY
    finally:
        if order.session and status != 0:
            _tell_failure(board, note)
    if order.last_line:
        say_error(os.fsdecode(order.last_line))
    return status


def _tell_failure(board: DirectoryBoard, note: str) -> None:
    try:
        board.write(note, "", is_public=True)
    except OSError as error:
        say_error(f"{board.path}: cannot stop the other tasks: {error.strerror}; cancel the job")
    with contextlib.suppress(OSError):
        for name in board.names() - {note}:
            if name.startswith(FAILED) and board.age_s(name) > RETURN_S:
                board.remove(name)
