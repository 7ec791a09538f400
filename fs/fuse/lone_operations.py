"""Lets a job that restarts on a single mount wait for its recovery.

The kernel caches the names of such a mount, and a recovery cannot drop one while a lookup waits beside it. So a process
waits when it opens a file or a directory. If that has moved meanwhile, ESTALE makes the kernel look up the path again.

Invariant: only a process that has started after a death waits.
"""

import errno
from collections.abc import Awaitable, Callable

from pyfuse3 import FileInfo, RequestContext

from fs.checkpoints.aside import is_aside, original_key
from fs.errors import FsError
from fs.fuse.first_looks import FirstLooks
from fs.fuse.operations import FuseOps, LookObserver, _op, maps_errors
from fs.fuse.request_stats import RequestStats
from fs.metadata.paths import ObjectKeys, directory_of
from fs.posix.vfs import Vfs
from fs.types import ROOT_INO
from fs.writers.recording import RecordingVfs


class LoneOps(FuseOps):
    """*is_restarted*: whether the process behind a request has started after a recent death."""

    def __init__(
        self,
        vfs: Vfs,
        stats: RequestStats,
        looks: FirstLooks,
        recording: RecordingVfs,
        paths: ObjectKeys,
        is_restarted: Callable[[int], bool],
        outside: LookObserver | None = None,
        before_statfs: Callable[[int], Awaitable[None]] | None = None,
    ) -> None:
        super().__init__(vfs, stats, None, recording, outside=outside, before_statfs=before_statfs)
        self._first_looks = looks
        self._paths = paths
        self._is_restarted = is_restarted

    async def open(self, inode: int, flags: int, ctx: RequestContext) -> FileInfo:
        if self._is_restarted(request := _op(ctx).op_id):
            index = self._vfs.index
            parents = [index.node_ids.node(parent) for parent, _ in index.names(inode)]
            await self._look(inode, parents, request)
        return await super().open(inode, flags, ctx)

    async def opendir(self, inode: int, ctx: RequestContext) -> int:
        if self._is_restarted(request := _op(ctx).op_id):
            await self._look(inode, [inode], request)
        return await super().opendir(inode, ctx)

    @maps_errors
    async def _look(self, inode: int, directories: list[int], request: int) -> None:
        keys = self._paths.keys(inode)
        # A recovery may have moved the file since the kernel has found it under its old name.
        old_keys = [original_key(key) for key in keys if is_aside(key)]
        homes = (self._paths.find(directory_of(key)) for key in old_keys)
        for directory in (*directories, *(home.ino if home else ROOT_INO for home in homes)):
            await self._first_looks.note(directory, request)
        may_be_stale = bool(old_keys) or self._paths.keys(inode) != keys
        if self._first_looks.must_look_again(request, may_be_stale=may_be_stale):
            raise FsError(errno.ESTALE)
