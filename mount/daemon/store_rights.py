"""Keeps a mount from granting more than its directory store, also after a chmod, chown or setfacl there.

Invariants:
- The root directory never opens by itself. `--mode` overrules the directories of the user who mounts, and no others.
- A chmod or chgrp of the root directory reaches the store before it returns, because no object stands for it.
- A file follows the store only while the mount has no change of its own rights to upload.
- A new entry grants nothing that a default ACL will deny, unless the store is silent: a save must not wait for it.
- One pass is bounded. Directories take turns apart from files, because each of them guards many.
"""

import contextlib
import errno
import logging
import math
import os
import stat
import threading
from functools import partial

import trio

from fs.errors import CkptfsError, FsError
from fs.metadata.bucket_entries import NO_ETAG, attr_from_metadata, closed_directory
from fs.metadata.object_table import StoredObject
from fs.storage.base import PlainDirectory, StoreError, StoreRefused, as_directory
from fs.storage.directory.acls import DEFAULT_ACL, default_mode, least_mode
from fs.storage.directory.permissions import after_chmod
from fs.storage.directory.reach import Permissions, read_reach
from fs.storage.local_ids import OVERFLOW_ID, is_real_root, local_gid, serves_others
from fs.storage.object_metadata import name_of_part
from fs.threads import run_in_thread
from fs.types import ROOT_INO, Attr, Change, Op
from mount.node.node import Node
from replicator.writeback.context import TransferContext
from replicator.writeback.others.store_watch import INTERVAL_S, PAGE_ROWS, WATCHED

log = logging.getLogger("ckptfs.discovery")

ANSWER_S = 10.0  # a start waits no longer for the store, or for etcd
RETRY_S = 1.0


class StoreRights:
    """*configured*: the fields of `Change` that the settings give for the root directory."""

    def __init__(self, node: Node, configured: dict[str, int]) -> None:
        self._node = node
        self._configured = configured
        self._directory = None if node.store is None else as_directory(node.store)
        self._has_read_store = False
        self._withheld: dict[int, tuple[float, int]] = {}  # by directory: until when, and the bits
        self._silent: threading.Event | None = None  # ends with a request that was too slow
        self._after = {True: "", False: ""}  # the last directory and file that have had their turn

    async def set_root(self) -> None:
        """Sets mode and owner of a new mount's root directory."""
        wanted = _rights_of(self._node.vfs.getattr(ROOT_INO))._replace(**self._configured)
        if self._directory is not None:
            # without an answer, all files of a job would get another group than in the bare directory
            with trio.move_on_after(math.inf if self._directory.is_covered else ANSWER_S):
                try:
                    wanted = await self._closed(await self._like_store(self._directory, wanted))
                except (StoreError, OSError) as error:
                    log.debug("cannot read the permissions of the store: %s", error)
        is_patient = math.isinf(self._node.core.resources.patience.give_up_s)
        try:
            with trio.fail_after(math.inf if is_patient else ANSWER_S):
                await self._set(self._node.vfs.getattr(ROOT_INO), wanted)
        except (FsError, trio.TooSlowError) as error:
            self._has_read_store = False
            log.error("cannot set the mode and owner of the root directory: %s", error)

    async def before_root_change(self, change: Change, op: Op) -> None:
        """Passes a chmod or a chgrp of the root directory on to the store. Raises FsError."""
        root, directory = self._node.vfs.getattr(ROOT_INO), self._directory
        if directory is None or (change.mode is None and change.gid in (None, root.gid)):
            return
        mode = root.mode if change.mode is None else change.mode
        # a mount that overrules its private store must not open it
        may_widen = directory.is_covered or not self._overrules(mode)

        def pass_on() -> None:
            if (top := directory.status("")) is None:
                raise StoreError("its directory is missing")
            if may_widen and op.uid in (0, os.geteuid(), top.st_uid):
                special = (root.mode ^ mode) & ~0o777
                wanted = after_chmod(top.st_mode, root.mode, mode) & 0o777
                wanted |= top.st_mode & 0o7000 & ~special | mode & special
                gid = None if change.gid == root.gid else change.gid
            else:
                wanted, gid = top.st_mode & (mode | ~0o077), None
            directory.set_top(None if change.mode is None else stat.S_IMODE(wanted), gid)

        try:
            await run_in_thread(pass_on, abandon_on_cancel=True)
        except StoreError as error:
            log.warning("cannot change the mode or group of the store: %s", error)
            is_denied = isinstance(error.__cause__, PermissionError)
            raise FsError(errno.EPERM if is_denied else errno.EIO) from error

    async def withheld_in(self, parent: int) -> int:
        """Returns the bits of a mode that a default ACL denies to somebody in the new entries of a directory."""
        until_s, bits = self._withheld.get(parent, (-math.inf, 0))
        is_silent = self._silent is not None and not self._silent.is_set()
        if trio.current_time() < until_s or is_silent or not self._is_shared():
            return bits
        top, done = os.fsencode(self._node.core.settings.store_directory), threading.Event()
        key = next(iter(self._node.core.paths.keys(parent)), "")

        def read() -> int:
            try:
                names = [name_of_part(part) for part in key.split("/")]
                while names and not os.path.isdir(os.path.join(top, *names)):
                    names.pop()  # it is not stored yet, and will inherit
                widest = default_mode(path := os.path.join(top, *names))
                return 0 if widest is None else 0o077 & ~least_mode(path, widest, DEFAULT_ACL)
            finally:
                done.set()

        with trio.move_on_after(RETRY_S), contextlib.suppress(OSError):
            bits = await run_in_thread(read, abandon_on_cancel=True)
        if not done.is_set():
            self._silent = done
        if len(self._withheld) > PAGE_ROWS:
            self._withheld.clear()
        self._withheld[parent] = trio.current_time() + INTERVAL_S, bits
        return bits

    def _is_shared(self) -> bool:
        """Only the job sees a mount that covers its store."""
        return self._directory is not None and not self._directory.is_covered and serves_others()

    def _overrules(self, mode: int) -> bool:
        """Only `--mode`, also that of another node, or a chmod lets others write in root's mount."""
        return "mode" in self._configured or (is_real_root() and bool(mode & 0o022))

    async def run(self) -> None:
        """Follows the store until cancelled."""
        if not self._is_shared():
            return
        while True:
            if self._has_read_store:
                await trio.sleep(INTERVAL_S)
            try:
                await self.look()
            except (CkptfsError, FsError, OSError) as error:
                log.debug("cannot read the permissions of the store: %s", error)
                await trio.sleep(RETRY_S)
            except Exception:
                log.exception("cannot read the permissions of the store; trying again")
                await trio.sleep(INTERVAL_S)

    async def look(self) -> None:
        """Makes one pass. Raises CkptfsError, OSError."""
        vfs, uploads = self._node.vfs, self._node.uploads
        before = _rights_of(vfs.getattr(ROOT_INO))
        wanted = await self._closed(before)
        if _rights_of(root := vfs.getattr(ROOT_INO)) == before:
            await self._correct(root, wanted)
        if uploads is not None and uploads.transfer.may_commit():
            for are_directories in (True, False):
                for row in self._next_rows(uploads.transfer, are_directories):
                    await self._follow(uploads.transfer, row)

    async def _like_store(self, directory: PlainDirectory, root: Permissions) -> Permissions:
        """Returns rights with which new files get the group that the store would give them."""
        if "gid" in self._configured:
            return root
        top = await run_in_thread(directory.status, "", abandon_on_cancel=True)
        if top is None or (is_real_root() and not top.st_mode & stat.S_ISGID):
            return root
        # who may write in root's mount is for its own settings to say
        is_set = is_real_root() or "mode" in self._configured
        mode = root.mode if is_set else stat.S_IMODE(top.st_mode) | stat.S_IRWXU
        return root._replace(mode=mode | top.st_mode & stat.S_ISGID, gid=local_gid(top.st_gid))

    async def _closed(self, root: Permissions) -> Permissions:
        """Returns the rights of the root directory without those that the store denies."""
        if not self._is_shared():
            return root
        path, me = self._node.core.settings.store_directory, os.geteuid()
        reach = await run_in_thread(read_reach, path, abandon_on_cancel=True)
        if self._overrules(root.mode):
            reach = reach.ignoring((me, OVERFLOW_ID))
        wanted = reach.close(
            root,
            may_own=is_real_root() and root.uid == me and "uid" not in self._configured,
            may_regroup=not (root.mode & stat.S_ISGID or "gid" in self._configured),
        )
        if wanted.mode != root.mode:
            log.info("the mount gets mode %04o, because %s admits no more", wanted.mode, path)
        self._has_read_store = True
        return wanted

    def _next_rows(self, transfer: TransferContext, are_directories: bool) -> list[StoredObject]:
        page = transfer.objects.page(self._after[are_directories], PAGE_ROWS)
        rows = [row for row in page if row.key.endswith("/") == are_directories]
        if len(rows) > WATCHED:
            self._after[are_directories] = rows[WATCHED - 1].key
        else:
            self._after[are_directories] = page[-1].key if len(page) == PAGE_ROWS else ""
        return rows[:WATCHED]

    async def _follow(self, transfer: TransferContext, row: StoredObject) -> None:
        """Gives a file the rights that it has in the store, if those deny anything that the mount grants."""
        if (directory := as_directory(transfer.store)) is None or _at_rest(transfer, row) is None:
            return
        try:
            is_implicit = row.etag == NO_ETAG
            read = partial(closed_directory, transfer.store) if is_implicit else directory.look_at
            info = await run_in_thread(read, row.key, abandon_on_cancel=True)
        except StoreRefused:
            return
        if info is None or info.etag != row.etag or (attr := _at_rest(transfer, row)) is None:
            return
        stored = _rights_of(attr_from_metadata(attr, info, None))
        if (stored.uid, stored.gid) != (attr.uid, attr.gid) or attr.mode & ~stored.mode & 0o777:
            await self._correct(attr, stored)

    async def _set(self, attr: Attr, wanted: Permissions) -> None:
        if wanted != _rights_of(attr):
            change = Change(mode=wanted.mode, uid=wanted.uid, gid=wanted.gid)
            await self._node.vfs.setattr(attr.ino, change, Op(0, 0))

    async def _correct(self, attr: Attr, wanted: Permissions) -> None:
        """Like `_set`, and drops the attributes with which the kernel checks permissions."""
        if wanted != _rights_of(attr):
            await self._set(attr, wanted)
            forget = self._node.core.kernel.forget_pages
            await run_in_thread(forget, attr.ino, abandon_on_cancel=True)


def _rights_of(attr: Attr) -> Permissions:
    return Permissions(attr.uid, attr.gid, stat.S_IMODE(attr.mode))


def _at_rest(transfer: TransferContext, row: StoredObject) -> Attr | None:
    """Returns the file or directory of a record, if the two have the same rights. It may be open, as a log is."""
    attr = transfer.paths.find(row.key)
    if attr is None or attr.is_provisional or stat.S_ISLNK(attr.mode):
        return None
    is_same = transfer.objects.are_of_one_file(row, row._replace(ino=attr.ino))
    is_stored = is_same and (row.mode, row.uid, row.gid) == (attr.mode, attr.uid, attr.gid)
    is_current = transfer.objects.get(row.key) == row and not transfer.objects.is_unsure(row.key)
    return attr if is_stored and is_current else None
