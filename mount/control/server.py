"""The control socket in the worker: one JSON line per request, one or more per answer.

Invariants:
- Nothing that a client sends can stop the worker. Lines, answers and the number of clients are limited; long lists are
  sent in pages, and the client asks for the next page with a cookie.
- A client that sends no request, or does not read its answer, is disconnected after `CLIENT_S`.
- A command reports progress every `TICK_S`, and is cancelled when its client disconnects.
- Every user can connect; mount.control.permissions checks each command. Only root and the owner of the mount can
  run more than `USER_CLIENTS` commands at once.
"""

from __future__ import annotations

import logging
import os
import socket
import stat
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import msgspec
import trio

from fs.cache.eviction import Evictor
from fs.errors import CkptfsError, FsError
from fs.metadata.database import Index
from fs.posix.vfs import Vfs
from fs.storage.request_metrics import MeteredStore
from fs.types import BLOCK_BYTES, ROOT_INO, Attr, SpaceUse
from mount.control.client import CLIENT_S, LINE_BYTES, Answer, FileReport, FileResult, Request
from mount.control.interfaces import CommandHandlers
from mount.control.permissions import (
    FOR_EVERYBODY,
    FOR_MANAGERS,
    SEARCH,
    Caller,
    NotPermitted,
    caller,
    caller_of,
    require_read,
    require_search,
    visible,
)
from mount.monitoring.file_stats import FileStats
from mount.system.run_dir import user_name

if TYPE_CHECKING:
    from mount.control.handlers.keeper import KeeperCommands

log = logging.getLogger("ckptfs.control")

TICK_S = 0.5
PAGE_ENTRIES = 1000
PATH_PARTS = 4096
CLIENTS = 256
USER_CLIENTS = 32
LOW_SPACE = 0.05  # free share of the arena below which the status warns
LOW_METADATA = 0.3  # the same for the index; below a fifth, the largest user cannot create files
USERS_LISTED = 10
BATCH = 100  # results in one answer
_DISCONNECTED = (trio.TooSlowError, trio.BrokenResourceError, trio.ClosedResourceError)


class Job:
    """A running command. Its client gets a progress report every `TICK_S`.

    stream: the connection; None if there is no client here, such as for a command that another node forwards
    """

    def __init__(self, index: Index, stream: trio.SocketStream | None = None) -> None:
        self._progress: Callable[[], dict[str, Any]] = dict
        self._stream = stream
        self._index = index
        self._send_lock = trio.Lock()
        self._results: list[FileResult] = []

    def report(self, progress: Callable[[], dict[str, Any]]) -> None:
        """Sends the client the results of *progress* from now on."""
        self._progress = progress

    def progress(self) -> dict[str, Any]:
        """Returns the command's progress."""
        return self._progress()

    async def send(self, answer: Answer) -> None:
        """Sends an answer. Raises trio.TooSlowError if the client does not read it."""
        if self._stream is None:
            return
        async with self._send_lock:
            with trio.fail_after(CLIENT_S):
                await self._stream.send_all(encoded(answer, self._index) + b"\n")

    async def add(self, result: FileResult) -> None:
        """Reports the result for one file. Results are sent in batches."""
        self._results.append(result)
        if len(self._results) >= BATCH:
            results, self._results = self._results, []
            await self.send(Answer(final=False, results=results))

    async def run(self, command: Awaitable[Answer]) -> None:
        """Runs the command and sends its answer. If the client disconnects, the next report fails and cancels it."""
        done = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._report_progress, done)
            answer = await answer_to(command)
            done.set()  # cancelling could cut off a progress report in the middle of a line
        answer.results += self._results
        await self.send(answer)

    async def _report_progress(self, done: trio.Event) -> None:
        while not done.is_set():
            with trio.move_on_after(TICK_S):
                await done.wait()
            if not done.is_set():
                await self.send(Answer(final=False, progress=self.progress()))


def encoded(answer: Answer, index: Index) -> bytes:
    """Encodes an answer, without the names of files that the caller may not see."""
    if caller.get().is_manager:
        return msgspec.json.encode(answer)
    return msgspec.json.encode(visible(msgspec.to_builtins(answer, builtin_types=(bytes,)), index))


async def refuse(request: Request, job: Job) -> Answer:
    """Refuses a command that needs a cluster or an object store."""
    wanted = (request.command, request.until, request.source)
    if {"nodes", "whatif", "replicated", "peers"}.intersection(wanted):
        raise CkptfsError("this mount is not part of a cluster; remount with --cluster to join one")
    raise CkptfsError("this mount has no object store; remount with --durable URL")


def text_of(error: FsError | CkptfsError) -> str:
    """Returns the message of an error, without the number of an errno."""
    return str(getattr(error, "strerror", None) or error)


async def answer_to(command: Awaitable[Answer]) -> Answer:
    """Runs a command; errors become answers."""
    try:
        return await command
    except _DISCONNECTED:
        raise
    except (FsError, CkptfsError) as error:
        return Answer(error=text_of(error))
    except Exception as error:
        if isinstance(error, ExceptionGroup) and error.split(_DISCONNECTED)[1] is None:
            raise
        log.exception("control command failed")
        return Answer(error=f"bug in ckptfs: {type(error).__name__}: {error}; see the mount's log")


class ControlServer:
    """Serves the control socket of one mount.

    handlers: of the commands that need an object store or a cluster
    metrics_url: returns the URL of the metrics
    store: the object store, which knows since when its requests fail
    keeping: the handlers of the commands about the last safe checkpoint
    access_log: the handler of `access`
    """

    def __init__(
        self,
        vfs: Vfs,
        handlers: CommandHandlers | None = None,
        *,
        metrics_url: Callable[[], str] = str,
        activity: FileStats | None = None,
        store: MeteredStore | None = None,
        evictor: Evictor | None = None,
        access_log: object = None,
        keeping: KeeperCommands | None = None,
    ) -> None:
        self._keeping = keeping
        self._vfs = vfs
        self._handlers = handlers or CommandHandlers()
        self._clients: Counter[int] = Counter()  # by uid
        self._access_log = access_log
        self._metrics_url = metrics_url
        self._store = store
        self._evictor = evictor
        self._activity = activity

    async def serve(self, listener: socket.socket) -> None:
        """Accepts clients until cancelled."""
        async with trio.open_nursery() as nursery:
            accepting = trio.socket.from_stdlib_socket(listener)
            while True:
                client, _ = await accepting.accept()
                nursery.start_soon(self._serve_client, trio.SocketStream(client))

    async def _serve_client(self, stream: trio.SocketStream) -> None:
        user = caller_of(stream.socket)
        caller.set(user)
        job = Job(self._vfs.index, stream)
        try:
            async with stream:
                if self._is_busy(user):
                    text = f"too many commands of uid {user.uid} are running; try again"
                    await job.send(Answer(error=text))
                    return
                self._clients[user.uid] += 1
                try:
                    if line := await self._read_request(stream):
                        await job.run(self._execute(line, job))
                finally:
                    self._clients -= Counter([user.uid])
        except* _DISCONNECTED:
            pass

    def _is_busy(self, user: Caller) -> bool:
        if user.is_manager:
            return self._clients[user.uid] >= CLIENTS
        return self._clients[user.uid] >= USER_CLIENTS or self._clients.total() >= 2 * CLIENTS

    async def _read_request(self, stream: trio.SocketStream) -> bytes:
        """Returns the line that a client sends; b"" if it disconnects before the end, or sends too much."""
        line = b""
        with trio.fail_after(CLIENT_S):
            while not line.endswith(b"\n"):
                data = await stream.receive_some(LINE_BYTES)
                line += data
                if not data or len(line) > LINE_BYTES:
                    return b""
        return line

    async def _execute(self, line: bytes, job: Job) -> Answer:
        try:
            request = msgspec.json.decode(line, type=Request)
        except msgspec.DecodeError as error:
            raise CkptfsError(f"invalid request: {error}") from error
        self._require_permission(request)
        await self._vfs.unclosed.catch_up()
        if self._keeping is None:
            return await self._run(job, request)
        return await self._keeping.around(request, partial(self._run, job))

    async def _run(self, job: Job, request: Request) -> Answer:
        for handlers in (self, self._handlers, self._keeping, self._access_log):
            if handler := getattr(handlers, f"do_{request.command}", None):
                return cast(Answer, await handler(request, job))
        return await refuse(request, job)

    def _require_permission(self, request: Request) -> None:
        """Raises NotPermitted if the caller may not use a command at all; its handler checks the path."""
        user = caller.get()
        if request.command not in FOR_EVERYBODY | FOR_MANAGERS:
            raise CkptfsError(f"unknown command {request.command!r}")
        if not user.is_manager and request.command not in FOR_EVERYBODY:
            managers = f"{user_name(os.getuid())} and root" if os.getuid() else "root"
            raise NotPermitted(f"permission denied: only {managers} may use this command")
        if not user.may(self._vfs.getattr(ROOT_INO), SEARCH):
            raise NotPermitted(
                "permission denied: no search permission on the mount's root directory"
            )

    async def do_status(self, request: Request, job: Job) -> Answer:
        space, metadata = self._vfs.space(), self._metadata()
        files, directories = self._vfs.index.counts()
        durable = await self._handlers.upload_status()
        if durable is not None:
            failing = None if self._store is None else self._store.failing()
            durable["outage"] = failing and {
                "for_s": time.monotonic() - failing.first_s,
                "reason": failing.reason,
            }
        warnings = self._space_warnings(space) + self._metadata_warnings(metadata)
        if self._keeping is not None:
            warnings += self._keeping.warnings()
        status = {
            "arena": {
                "path": str(self._vfs.arena.root),
                **space._asdict(),
                "free_bytes": space.free_bytes,
            },
            "metrics": self._metrics_url(),
            "warnings": warnings + self._handlers.warnings(),
            "files": files,
            "directories": directories,
            "metadata": metadata,
            "durable": durable,
            "checkpoints": None if self._keeping is None else self._keeping.status(),
            "cluster": self._handlers.cluster_status(),
        }
        return Answer(status=status)

    def _metadata(self) -> dict[str, Any]:
        index = self._vfs.index
        used_bytes, free_bytes = index.used_bytes(), max(0, index.free_bytes())
        users = [use._asdict() for use in index.use()[:USERS_LISTED]]
        return {"used_bytes": used_bytes, "free_bytes": free_bytes, "users": users}

    def _metadata_warnings(self, metadata: dict[str, Any]) -> list[str]:
        size_bytes = metadata["used_bytes"] + metadata["free_bytes"]
        if metadata["free_bytes"] >= size_bytes * LOW_METADATA:
            return []
        percent = 100 * metadata["used_bytes"] // size_bytes
        first = metadata["users"][0]
        text = f"the space for names and extended attributes is {percent} % full; user {first['uid']} uses most of it"
        remedy = "delete files or attributes, or remount with a larger --size"
        if self._handlers.cluster_status() is not None:
            remedy += " (etcd's --quota-backend-bytes is a limit as well)"
        return [f"{text}, with {first['files']} files; {remedy}"]

    def _space_warnings(self, space: SpaceUse) -> list[str]:
        if space.free_bytes >= space.size_bytes * LOW_SPACE:
            return []
        percent = 100 - 100 * space.free_bytes // space.size_bytes
        if self._evictor is None:
            return [f"the arena is {percent} % full: delete files, or remount with a larger --size"]
        if not self._evictor.has_memory_pressure:
            return []  # normal: the rest are files that can be evicted at any time
        text = f"the arena is {percent} % full of files that cannot be evicted (not copied yet, open or pinned)"
        return [f"{text}, so writers wait: delete files, or remount with a larger --size"]

    async def do_top(self, request: Request, job: Job) -> Answer:
        """Returns the status, and the files being saved."""
        status = (await self.do_status(request, job)).status
        open_files = self._vfs.open_files
        saving = []
        if writing := open_files.writing_inodes():
            self._vfs.index.index_names()  # finding paths is slow without it
        for ino in writing[:PAGE_ENTRIES]:
            path = path_of_inode(self._vfs.index, ino)
            text = path.decode(errors="replace")
            size_bytes, for_s = self._vfs.getattr(ino).size, open_files.writing_for_s(ino)
            saving.append({"path": text, "size_bytes": size_bytes, "for_s": for_s})
        activity = {
            name: 0 if self._activity is None else getattr(self._activity, name)
            for name in ("saved_bytes", "loaded_bytes")
        }
        return Answer(status=status | {"saving": saving, "activity": activity})

    async def do_ls(self, request: Request, job: Job) -> Answer:
        attr, name = await walk(self._vfs, request.path)
        found, next_cookie = [(name, attr.ino)], 0
        if stat.S_ISDIR(attr.mode):
            await self._vfs.catalog.listed(attr.ino, request.after_cookie, PAGE_ENTRIES)
            rows = self._vfs.catalog.scan(attr.ino, request.after_cookie, PAGE_ENTRIES)
            found = [(row.name, row.attr.ino) for row in rows]
            next_cookie = rows[-1].cookie if len(rows) == PAGE_ENTRIES else 0
        await self._vfs.virtual_xattrs.look_up([ino for _, ino in found])
        entries = [self._report(name, self._vfs.getattr(ino)) for name, ino in found]
        await self._handlers.add_upload_states(entries)
        return Answer(entries=entries, next_cookie=next_cookie)

    def _report(self, name: bytes, attr: Attr) -> FileReport:
        return FileReport(
            name=name,
            kind=kind_of(attr.mode),
            ino=attr.ino,
            size_bytes=attr.size,
            memory_bytes=attr.blocks * BLOCK_BYTES,
            generation=attr.version,
            mtime_ns=attr.mtime_ns,
            links=attr.nlink,
            state=self._vfs.virtual_xattrs.state_of(attr),
            digest=self._vfs.virtual_xattrs.digest_of(attr) or "",
            **self._handlers.copies_of(attr),
        )


def path_of_inode(index: Index, ino: int) -> bytes:
    """Returns a path of an inode, relative to the mount. It begins with "(inode N)" below an unlinked inode.

    Slow with many files unless `index.index_names` was called before.
    """
    parts: list[bytes] = []
    while ino != ROOT_INO:
        names = index.names(ino)
        if not names or len(parts) > PATH_PARTS:
            return b"/".join([b"(inode %d)" % ino, *reversed(parts)])
        ino, name = names[0]
        parts.append(name)
    return b"/".join(reversed(parts)) or b"."


def kind_of(mode: int) -> str:
    """Returns the file type as a word."""
    kinds = {"-": "file", "d": "directory", "l": "symlink", "p": "fifo", "s": "socket"}
    return kinds.get(stat.filemode(mode)[0], "device")


async def walk(vfs: Vfs, path: bytes) -> tuple[Attr, bytes]:
    """Looks up a path relative to the mount; returns its attributes and last name.

    Raises FsError ENOENT, or NotPermitted if the caller may not read it.
    """
    attr, name = vfs.getattr(ROOT_INO), b"."
    for part in path.split(b"/"):
        if part in (b"", b"."):
            continue
        found = None
        if stat.S_ISDIR(attr.mode):
            require_search(attr, path)
            found = await vfs.lookup(attr.ino, part)
        if found is None:
            raise FsError(2, f"no such file: {path.decode(errors='replace')}")
        attr, name = found, part
    require_read(attr, path)
    return attr, name
