"""The handler that gives a user a directory for the checkpoints that a rollback sets aside."""

from __future__ import annotations

import os
import secrets
import stat
import time

from fs.checkpoints.aside import ROLLBACK, folder_name
from fs.checkpoints.names import ASIDE
from fs.errors import FsError
from fs.posix.names import ASIDE_PLACE
from fs.posix.vfs import Vfs
from fs.types import RENAME_NOREPLACE, ROOT_INO, Attr, Op
from mount.control.job import Job
from mount.control.owners import require_own, require_writable_place
from mount.control.paths import key_of, walk
from mount.protocol.answers import AsideAnswer
from mount.protocol.permissions import caller
from mount.protocol.requests import AsideRequest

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
        top, folder = await reserved_directory(self._vfs), folder_name(time.time_ns(), ROLLBACK)
        name = os.fsencode(folder.split("/")[1])
        await self._vfs.mkdir(top.ino, name, MODE, Op(caller.get().uid, checkpoint.gid))
        return AsideAnswer(folder)


async def reserved_directory(vfs: Vfs) -> Attr:
    """Returns the directory of checkpoints that are set aside, and creates it if necessary.

    Earlier releases let any user take its name. Such an entry is renamed.
    """
    op, top = Op(os.getuid(), os.getgid()), await vfs.lookup(*ASIDE_PLACE)
    if top is not None and top.uid == op.uid and stat.S_ISDIR(top.mode):
        return top
    try:
        if top is not None:
            other = ROOT_INO, f"{ASIDE}~{secrets.token_hex(4)}".encode()
            await vfs.rename(ASIDE_PLACE, other, RENAME_NOREPLACE, op)
        return await vfs.mkdir(*ASIDE_PLACE, MODE, op)
    except FsError:  # another command may have been faster
        if (top := await vfs.lookup(*ASIDE_PLACE)) is None or top.uid != op.uid:
            raise
        return top
