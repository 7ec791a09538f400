"""Runs the code of `ckptfs status` and `ls` against a virtual node.

Unless a caller asks for reads, all contents pass the checks of formats, and pointers name nothing.
"""

import contextlib
import posixpath
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from fs.checkpoints.judge import FileVerdict, judge_file
from fs.errors import CkptfsError, FsError
from mount.cli.checkpoints import contents, finder, ls, run_status
from mount.node.commands.job import Job
from mount.protocol import client, wire
from mount.protocol.errors import CommandError
from tests.support.virtual.processes import block_on, run_sync

RUN_DIR = SimpleNamespace(
    problem=lambda: "",
    control=Path(),
    top=".",
    local_path=lambda path: f"/nonexistent/{path}",
    is_of_job=lambda: False,
    exists=lambda path: False,
    read_start=lambda path, limit_bytes: Path("/nonexistent").read_bytes(),
    read_link=lambda path: str(Path("/nonexistent").readlink()),
)
NO_THREADS = SimpleNamespace(map=map, shutdown=lambda **options: None)


def _reading(node):
    """Yields the patches with which a command reads the files of a node."""

    def read(path):
        return block_on(node.read, posixpath.normpath(path.removeprefix("/nonexistent/")))

    def verdict_of(self, path, entry):
        try:
            data = read(path)
        except OSError as error:
            return contents.CannotRead(str(error))
        return judge_file(path, len(data), lambda at, length: data[at : at + length])

    yield mock.patch.object(contents.Contents, "_verdict_of", verdict_of)
    yield mock.patch.object(RUN_DIR, "read_start", lambda path, limit_bytes: read(path))
    yield mock.patch.object(RUN_DIR, "read_link", lambda path: read(path).decode())


async def _run(node, function, *, reads=False):
    def replies(path, request, silence_s):
        try:
            answer = block_on(node._control._execute, wire.encode_request(request), Job())
        except (CkptfsError, FsError) as error:
            answer = error if isinstance(error, CommandError) else CommandError(str(error))
        yield wire.decode_reply(wire.encode_reply(answer), request)

    with (
        mock.patch.object(client, "_replies", replies),
        mock.patch.object(contents.Contents, "_verdict_of", return_value=FileVerdict()),
        mock.patch.object(contents, "ThreadPoolExecutor", return_value=NO_THREADS),
        mock.patch.object(finder, "ThreadPoolExecutor", return_value=NO_THREADS),
        contextlib.ExitStack() as stack,
    ):
        for patch in _reading(node) if reads else ():
            stack.enter_context(patch)
        return await node._call(lambda: run_sync(function))


async def status_of(node, path, *, reads=False):
    has_store = node.parts.uploads is not None
    return await _run(
        node, lambda: run_status.run_status(RUN_DIR, path, has_store=has_store), reads=reads
    )


async def rows_of(node, path):
    return (await _run(node, lambda: ls._rows(RUN_DIR, path, adds_all=True)))[1]
