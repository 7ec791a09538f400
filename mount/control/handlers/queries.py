"""Handlers of status, top and ls, which every kind of mount has."""

from __future__ import annotations

import stat
import time
from collections.abc import Callable
from typing import Any, Protocol

from fs.cache.eviction import Evictor
from fs.posix.vfs import Vfs
from fs.storage.request_metrics import MeteredStore
from fs.types import BLOCK_BYTES, Attr, SpaceUse
from mount.control.interfaces import CommandHandlers, KeeperHandlers
from mount.control.job import Job
from mount.control.paths import PAGE_ENTRIES, path_of_inode, walk
from mount.protocol.answers import FileReport, LsAnswer, StatusAnswer
from mount.protocol.requests import LsRequest, StatusRequest, TopRequest

LOW_SPACE = 0.05  # free share of the arena below which the status warns
LOW_METADATA = 0.3  # the same for the index; below a fifth, the largest user cannot create files
USERS_LISTED = 10


class ActivityCounters(Protocol):
    """Counts the bytes that applications have saved and loaded."""

    saved_bytes: int
    loaded_bytes: int


class QueryCommands:
    """Describes a mount and its files.

    metrics_url: returns the URL of the metrics
    store: the object store, which knows since when its requests fail
    """

    def __init__(
        self,
        vfs: Vfs,
        handlers: CommandHandlers,
        keeping: KeeperHandlers,
        *,
        metrics_url: Callable[[], str],
        activity: ActivityCounters | None,
        store: MeteredStore | None,
        evictor: Evictor | None,
    ) -> None:
        self._vfs = vfs
        self._handlers = handlers
        self._keeping = keeping
        self._metrics_url = metrics_url
        self._activity = activity
        self._store = store
        self._evictor = evictor

    async def do_status(self, request: StatusRequest, job: Job) -> StatusAnswer:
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
        warnings += self._keeping.warnings()
        open_files = self._vfs.open_files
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
            "writers": open_files.plain_writers.count(open_files.writing_inodes()),
            "durable": durable,
            "checkpoints": self._keeping.status(),
            "cluster": self._handlers.cluster_status(),
        }
        return StatusAnswer(status=status)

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

    async def do_top(self, request: TopRequest, job: Job) -> StatusAnswer:
        """Returns the status, and the files being saved."""
        status = (await self.do_status(StatusRequest(), job)).status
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
        return StatusAnswer(status=status | {"saving": saving, "activity": activity})

    async def do_ls(self, request: LsRequest, job: Job) -> LsAnswer:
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
        return LsAnswer(entries=entries, next_cookie=next_cookie)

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


def kind_of(mode: int) -> str:
    """Returns the file type as a word."""
    kinds = {"-": "file", "d": "directory", "l": "symlink", "p": "fifo", "s": "socket"}
    return kinds.get(stat.filemode(mode)[0], "device")
