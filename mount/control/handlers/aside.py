"""The handler that gives a user a directory for the checkpoints that a rollback sets aside."""

from __future__ import annotations

import os
import stat
import time

from fs.checkpoints.keeping.aside import ROLLBACK, folder_name
from fs.checkpoints.names import ASIDE
from fs.errors import CkptfsError, FsError
from fs.posix.vfs import Vfs
from fs.types import ROOT_INO, Attr, Op
from mount.control.job import Job
from mount.control.owners import require_own, require_writable_place
from mount.control.paths import key_of, walk
from mount.control.permissions import caller
from mount.control.protocol.answers import AsideAnswer
from mount.control.protocol.requests import AsideRequest

MODE = 0o755


class AsideCommands:
    """Creates directories below the reserved one, in which only the user who mounted may write."""

    def __init__(self, vfs: Vfs) -> None:
        self._vfs = vfs

    async def do_aside(self, request: AsideRequest, job: Job) -> AsideAnswer:
        """Creates a directory for the owner of a checkpoint. Other users must not gain a place to write."""
        checkpoint, _ = await walk(self._vfs, request.path)
        require_own(checkpoint.uid)
        require_writable_place(self._vfs.index, key_of(request.path))
        top, folder = await self._reserved(), folder_name(time.time_ns(), ROLLBACK)
        name = os.fsencode(folder.split("/")[1])
        await self._vfs.mkdir(top.ino, name, MODE, Op(caller.get().uid, checkpoint.gid))
        return AsideAnswer(folder)

    async def _reserved(self) -> Attr:
        name = ASIDE.encode()
        try:
            return await self._vfs.mkdir(ROOT_INO, name, MODE, Op(os.getuid(), os.getgid()))
        except FsError:
            if (top := await self._vfs.lookup(ROOT_INO, name)) is None:
                raise
        if top.uid != os.getuid() or not stat.S_ISDIR(top.mode):
            raise CkptfsError(f"{ASIDE}: another user has taken this reserved name: rename it")
        return top
