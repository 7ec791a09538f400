"""Runs a job's command without a mount.

    bare-failed.SESSION    in the hidden folder: a command of that step has failed, under --kill-on-bad-exit

Invariant: a node that has failed waits for no other. So its note stays, until a later failure finds it old.
"""

import contextlib
import os
from collections.abc import Callable, Sequence
from pathlib import Path

from fs.safety_times import LOOK_S, RETURN_S
from fs.storage.base import HIDDEN
from fs.storage.boards import DirectoryBoard
from mount.console.output import say_error
from mount.run.node import processes
from mount.run.tasks.task_link import Bare

FAILED = "bare-failed."


def run_bare(
    arguments: Sequence[str], order: Bare, prepare: Callable[[], None] = lambda: None
) -> int:
    """Returns the exit status of the command. Raises JobError."""
    directory, status = os.fsdecode(order.directory), None
    board, note = DirectoryBoard(Path(directory, HIDDEN)), FAILED + order.session
    try:
        command = processes.UserCommand(arguments, {processes.VARIABLE: directory}, prepare)
        while (status := command.wait(LOOK_S)) is None:
            if order.session and os.path.exists(board.path / note) and command.terminate():
                say_error("the command has failed in another task; stopping it here")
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
