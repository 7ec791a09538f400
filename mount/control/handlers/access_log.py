"""Streams every filesystem operation with its path, duration and error to `ckptfs access-log`.

Invariants:
- While no client follows the log, it costs one comparison per operation.
- Operations never wait for a client. A slow client misses lines, and gets their number.

With passthrough, reads and writes do not reach the worker, so they are not logged.
"""

import errno
import math
import time
from typing import Any

import trio

from fs.metadata.database import Index
from fs.types import FH_INO_MASK
from mount.node.commands.job import Job
from mount.node.commands.paths import path_of_inode
from mount.node.node import Node
from mount.protocol.answers import AccessBatch, AccessRecord, Answer
from mount.protocol.requests import AccessRequest

MAX_BUFFERED_LINES = 10_000
LINES_PER_MESSAGE = 500
SEND_INTERVAL_S = 0.05
_BY_HANDLE = frozenset(
    "read write lseek flush fsync release opendir readdir releasedir fsyncdir".split()
)
_BY_NAME = frozenset("lookup mknod mkdir unlink rmdir symlink create".split())


async def do_access(node: Node, request: AccessRequest, job: Job) -> Answer:
    """Sends operations to a client until it disconnects or the request's timeout expires."""
    index = node.core.index
    index.index_names()
    lines: list[AccessRecord] = []
    missed = 0

    def add(operation: str, arguments: tuple[Any, ...], took_s: float, code: int) -> None:
        nonlocal missed
        if len(lines) >= MAX_BUFFERED_LINES:
            missed += 1
            return
        error = errno.errorcode.get(code, str(code)) if code else ""
        path = path_of(index, operation, arguments)
        lines.append(AccessRecord(time.time_ns(), operation, path, took_s, error))

    timeout_s = math.inf if request.timeout_s is None else request.timeout_s
    deadline_s = trio.current_time() + timeout_s
    with node.core.kernel.stats.follow(add):
        while trio.current_time() < deadline_s:
            await trio.sleep(SEND_INTERVAL_S)
            found, lines = lines, []
            for start in range(0, len(found), LINES_PER_MESSAGE):
                batch = found[start : start + LINES_PER_MESSAGE]
                await job.send(AccessBatch(batch))
            if missed:
                await job.send(AccessBatch(missed=missed))
                missed = 0
    return Answer()


def path_of(index: Index, operation: str, arguments: tuple[Any, ...]) -> bytes:
    """Returns the path of an operation's file relative to the mount, or b"(inode N)" if the file has no name."""
    if operation == "statfs" or not arguments:
        return b""
    if operation == "rename":
        old = _join(index, arguments[0], arguments[1])
        return old + b" -> " + _join(index, arguments[2], arguments[3])
    if operation in _BY_NAME:
        return _join(index, arguments[0], arguments[1])
    if operation == "link":
        return _join(index, arguments[1], arguments[2])
    ino = arguments[0] & FH_INO_MASK if operation in _BY_HANDLE else arguments[0]
    return path_of_inode(index, ino)


def _join(index: Index, parent: int, name: bytes) -> bytes:
    directory = path_of_inode(index, parent)
    return name if directory in (b"", b".") else directory + b"/" + name
