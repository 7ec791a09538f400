"""Requests, answers, and the client of the control socket.

Invariants: this module imports neither trio nor the index, so commands start fast. Client and server use the same
limits for lines and answers.
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from fs.errors import CkptfsError
from mount.system.run_dir import RunDir
from mount.system.unix_socket import short_address

LINE_BYTES = 1 << 16
ANSWER_BYTES = 1 << 24
CLIENT_S = 10.0
NO_SUCH_FILE = "no such file: "  # start of the error if the path does not exist


class Request(msgspec.Struct, omit_defaults=True):
    """A command, with a path relative to the mount.

    after_cookie: position after which to continue a list
    timeout_s: None for the mount's setting, or no limit
    until: "durable" or "replicated"; "confirmed" for a drain that also asks the object store for its objects
    source: "durable" or "peers", for a restore drill
    offset, length: range of a file in bytes
    """

    command: str
    path: bytes = b""
    after_cookie: int = 0
    timeout_s: float | None = None
    recursive: bool = False
    until: str = "durable"
    source: str = ""
    offset: int = 0
    length: int = 0


class FileReport(msgspec.Struct):
    """The state and the copies of one file.

    generation: the version of its contents, named like the attribute user.ckptfs.generation
    since_ns: time of its oldest change that is not durable; 0 if there is none
    durable: whether the object store has the current version
    store: "durable", or the state of its upload: "local" (waiting), "uploading", "held", "skipped"; "" without an
        object store
    replicas: number of other live nodes that have all of it in memory; None without a cluster
    """

    name: bytes
    kind: str
    ino: int
    size_bytes: int
    memory_bytes: int
    generation: int
    mtime_ns: int
    links: int
    state: str
    since_ns: int = 0
    digest: str = ""
    durable: bool = False
    store: str = ""
    replicas: int | None = None


class UnsavedReport(msgspec.Struct):
    """A file that is not durable, or on too few nodes, and why. State "skipped": a rule excludes it from the upload."""

    key: str
    size_bytes: int
    since_ns: int
    state: str
    reason: str


class RetainedReport(msgspec.Struct):
    """A checkpoint that only the object store has. *problem*: why it is not complete, or ""."""

    keys: list[str]
    files: int
    size_bytes: int
    at_ns: int
    problem: str


class FileResult(msgspec.Struct):
    """The result of a command for one file. *path*: relative to the mount."""

    path: bytes
    outcome: str
    text: str = ""
    size_bytes: int = 0


class AccessRecord(msgspec.Struct):
    """One operation in the access log. *error*: the name of the errno, or ""."""

    at_ns: int
    operation: str
    path: bytes
    took_s: float
    error: str


class Answer(msgspec.Struct, omit_defaults=True):
    """One answer to a request.

    final: whether it is the last one
    next_cookie: `after_cookie` of the request for the next page; 0 if there is none
    """

    error: str = ""
    final: bool = True
    status: dict[str, Any] = {}
    entries: list[FileReport] = []
    unsaved: list[UnsavedReport] = []
    retained: list[RetainedReport] = []
    results: list[FileResult] = []
    accesses: list[AccessRecord] = []
    progress: dict[str, Any] = {}
    counts: dict[str, int] = {}
    next_cookie: int = 0
    timed_out: bool = False
    data: bytes = b""


class Denied(CkptfsError):
    """The user may not read the path of the command."""


class ConnectionLost(CkptfsError):
    """The worker died; its successor can answer."""


def stream(path: Path, request: Request, silence_s: float = CLIENT_S) -> Iterator[Answer]:
    """Sends a request to a control socket and yields the answers, up to the final one.

    Raises CkptfsError for an error, or if nothing arrives for *silence_s*. Closing the iterator cancels the command.
    """
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as client:
            client.settimeout(silence_s)
            with short_address(path) as address:
                client.connect(address)
            # the server can refuse a request before it has read everything: its answer says why
            with contextlib.suppress(BrokenPipeError):
                client.sendall(msgspec.json.encode(request) + b"\n")
            with client.makefile("rb", buffering=1 << 18) as lines:
                while True:
                    line = lines.readline(ANSWER_BYTES)
                    if not line.endswith(b"\n"):
                        raise ConnectionLost(f"{path}: the worker process died while answering")
                    answer = msgspec.json.decode(line, type=Answer)
                    if answer.error.startswith("permission denied"):
                        raise Denied(answer.error)
                    if answer.error:
                        raise CkptfsError(answer.error)
                    yield answer
                    if answer.final:
                        return
    except TimeoutError as error:
        raise CkptfsError(
            f"{path}: no answer within {silence_s:.0f} s; the daemon may hang: see the mount's log"
        ) from error
    except (OSError, msgspec.DecodeError) as error:
        raise ConnectionLost(f"{path}: {error}") from error


def with_user_path(path: str, error: CkptfsError) -> CkptfsError:
    """Returns an error of the worker, which knows only the path in the mount, with the path that the user wrote."""
    text = str(error)
    return CkptfsError(f"{path}: {'no such file' if text.startswith(NO_SUCH_FILE) else text}")


def ask(path: Path, request: Request, timeout_s: float = CLIENT_S) -> Answer:
    """Sends a request and returns only the final answer. Raises CkptfsError as `stream` does."""
    *_, answer = stream(path, request, timeout_s)
    return answer


def entries(run: RunDir, relative: str) -> Iterator[FileReport]:
    """Yields the entries of a directory (path relative to the mount), or the file itself. Raises CkptfsError."""
    cookie = 0
    while True:
        request = Request("ls", os.fsencode(relative), cookie)
        answer = ask(run.control, request)
        yield from answer.entries
        cookie = answer.next_cookie
        if not cookie:
            return


def files_below(run: RunDir, relative: str) -> Iterator[tuple[str, FileReport]]:
    """Yields (path relative to the mount, report) of every file at or below a directory. Raises CkptfsError.

    Directories that are removed in the meantime are left out.
    """
    waiting = [relative]
    while waiting:
        directory = waiting.pop()
        try:
            found = list(entries(run, directory))
        except CkptfsError as error:
            if not str(error).startswith(NO_SUCH_FILE):
                raise
            continue
        for entry in found:
            path = os.path.normpath(os.path.join(directory, os.fsdecode(entry.name)))
            if entry.kind == "directory":
                waiting.append(path)
            elif entry.kind == "file":
                yield path, entry
