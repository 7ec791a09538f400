"""Has the worker prefetch the newest checkpoint while the command runs (mount.control.handlers.cold_start).

Invariant: the job never waits for it, and a failure only ends it.
"""

import contextlib
import os
import threading
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from fs.checkpoints.shares import in_order, names_in
from fs.errors import CkptfsError
from mount.protocol import client
from mount.protocol.answers import Notice
from mount.protocol.requests import ColdStartRequest
from mount.run.meeting.meeting import Meeting
from mount.run.mounting.job_mount import JobMount
from mount.run.scheduler.step import JobStep

MAX_NAMES, NAME_BYTES = 200, 255  # they fit into one request


def _is_outside(word: str, directory: Path) -> bool:
    """Returns whether an argument is a path elsewhere, whose names say nothing about *directory*."""
    path = word.partition("=")[2] if word.startswith("-") else word
    if not path.startswith("/") or " " in path or Path(path).is_relative_to(directory):
        return False
    return not Path(os.path.realpath(path)).is_relative_to(directory)


def request_for(
    step: JobStep, nodes: Collection[str], command: Sequence[str], directory: Path
) -> ColdStartRequest:
    """Describes a job that has its checkpoints below *directory*, and this node's place among its *nodes*."""
    words = [
        word.replace(f"{directory}/", "/") for word in command if not _is_outside(word, directory)
    ]
    with contextlib.suppress(OSError, ValueError):
        words.insert(0, f"/{Path.cwd().relative_to(directory)}")
    names = [
        name
        for name in names_in(words)
        if name.isprintable() and len(os.fsencode(name)) <= NAME_BYTES
    ]
    position = step.rank
    if step.elastic_nodes or step.nodes != len(nodes):  # its ranks do not count nodes
        position = in_order({step.node, *nodes}).index(step.node)
    return ColdStartRequest(position, len(nodes), names[:MAX_NAMES])


def start_prefetch(mount: JobMount, meeting: Meeting, directory: Path) -> Callable[[], None]:
    """Begins after a cold start. Returns a function that ends it. Call it after the fork of the command."""
    has_ended = threading.Event()

    def require_command(_: Notice) -> None:
        if has_ended.is_set():
            raise CkptfsError("the command has ended")

    def ask() -> None:
        request = request_for(meeting.step, meeting.nodes, mount.command, directory)
        with contextlib.suppress(CkptfsError):
            client.ask(mount.run.control, request, None, require_command)

    # read-only nodes form no cluster, so each would fetch the shares of all
    if mount.uploads and not (mount.is_warm or meeting.is_late):
        threading.Thread(target=ask, daemon=True).start()
    return has_ended.set
