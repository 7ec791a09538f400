"""The names of a mount as the keeper reads and changes them (replicator.saves.site.Names).

Invariants:
- A fixed name is never missing during a recovery: its new inode is renamed over it.
- A checkpoint that moves aside keeps its path, and each directory above it keeps its mode and owner.
"""

import contextlib
import errno
import os
import stat
import time
from collections.abc import Awaitable, Callable, Container, Mapping

import trio

from fs.checkpoints.names import ASIDE
from fs.checkpoints.records import Restoration, Reversal, SavedFile, VersionId, replace
from fs.errors import FsError
from fs.metadata.bucket_listing import ClosedDirectory
from fs.metadata.database import Index
from fs.metadata.paths import ObjectKeys, directory_of, paths_above
from fs.metadata.usage import FileUse, usage_of
from fs.posix.locked_files import overwrite
from fs.posix.vfs import Vfs
from fs.storage.object_metadata import key_part, name_of_part
from fs.threads import for_each, in_slices, let_others_run, run_in_thread
from fs.types import PROVISIONAL, ROOT_INO, Attr, Change, InodeNumber, Op

PAGE_ENTRIES = 250
AT_ONCE = 8
ANNOUNCE_S = 0.1
_OP = Op(os.getuid(), os.getgid())
_KINDS = (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK)
Create = Callable[[int, bytes, SavedFile], Awaitable[None]]


class FileTree:
    """The files in *index*. *forget_name* makes the kernel drop a cached name, and runs in a thread."""

    def __init__(
        self,
        index: Index,
        paths: ObjectKeys,
        vfs: Vfs,
        forget_name: Callable[[int, bytes], None],
    ) -> None:
        self._index = index
        self._node_ids = index.node_ids
        self._paths = paths
        self._vfs = vfs
        self._forget_name = forget_name

    def now_ns(self) -> int:
        return time.time_ns()

    # reading

    def _describe(self, key: str, attr: Attr) -> SavedFile:
        key = key.rstrip("/") + ("/" if stat.S_ISDIR(attr.mode) else "")
        target = self._index.target(attr.ino) if stat.S_ISLNK(attr.mode) else None
        ino, mtime_ns = self._node_ids.ino(attr.ino), 0 if attr.is_provisional else attr.mtime_ns
        return SavedFile(
            key, ino, attr.version, attr.size, mtime_ns, attr.mode, attr.uid, attr.gid, target
        )

    def find(self, key: str) -> SavedFile | None:
        attr = self._paths.find(key)
        return None if attr is None else self._describe(key, attr)

    def names_of(self, ino: InodeNumber) -> list[SavedFile]:
        attr = self._index.attr_by_number(ino)
        if attr is None or not attr.nlink or stat.S_IFMT(attr.mode) not in _KINDS:
            return []
        return [self._describe(key, attr) for key in self._paths.keys(attr.ino)]

    def usage_of(self, file: SavedFile) -> FileUse:
        return usage_of(self._index, self._node_ids.node(file.ino))

    def known_below(self, ino: InodeNumber) -> list[InodeNumber]:
        rows = self._index.db.execute("SELECT ino FROM dentry WHERE parent=?", (ino,))
        return [self._node_ids.ino(node) for (node,) in rows]

    def changed_since(self, at_ns: int) -> list[InodeNumber]:
        query = "SELECT ino FROM inode WHERE mtime_ns>? AND nlink>0 AND version>0"
        return [self._node_ids.ino(node) for (node,) in self._index.db.execute(query, (at_ns,))]

    async def _walk(self, key: str) -> Attr | None:
        """Looks up a path. The elected node of a cluster knows all names, except those that only the store has."""
        attr = self._paths.find(key) if key else self._index.attr(ROOT_INO)
        if attr is not None and not attr.is_provisional:
            return attr
        parent = await self._walk(directory_of(key))
        if parent is None or not stat.S_ISDIR(parent.mode):
            return None
        if self._vfs.shared is not None and not self._vfs.shared.is_unlisted(parent.ino):
            return self._paths.find(key)
        return await self._vfs.catalog.lookup(parent.ino, _last_name(key))

    async def entries(self, directory: str) -> list[SavedFile]:
        attr, catalog = await self._walk(directory), self._vfs.catalog
        found: list[SavedFile] = []
        cookie = 0
        if attr is not None and self._vfs.shared is not None:
            await self._vfs.shared.import_entries(attr.ino)
        while attr is not None and stat.S_ISDIR(attr.mode):
            if catalog.is_shared:
                rows = catalog.scan(attr.ino, cookie, PAGE_ENTRIES)
            else:
                try:
                    rows = await catalog.entries(attr.ino, cookie, PAGE_ENTRIES)
                except ClosedDirectory:
                    break  # a colleague's private checkpoint, which no job here can load
            if not rows:
                break
            cookie = rows[-1].cookie
            found += [
                self._describe(directory + key_part(row.name), row.attr)
                for row in rows
                if stat.S_IFMT(row.attr.mode) in _KINDS
            ]
            if len(rows) == PAGE_ENTRIES:
                await let_others_run()
        return found

    async def complete(self, files: list[SavedFile]) -> list[SavedFile]:
        async def read(file: SavedFile) -> None:
            await self._walk(file.key)

        if unknown := [file for file in files if file.version == PROVISIONAL]:
            await for_each(unknown, read, AT_ONCE)
        found = (self.find(file.key) if file.version == PROVISIONAL else file for file in files)
        return list(filter(None, found))

    def new_inos(self, count: int) -> list[InodeNumber]:
        self._index.reserve(count)
        with self._index.transaction():
            return [InodeNumber(self._index.next_ino()) for _ in range(count)]

    # changing

    async def restore(self, plan: Restoration, create: Create) -> None:
        await self._reserve_aside()
        directories = {each.key: each for each in plan.back.directories}
        for key in sorted({*directories, *(directory_of(file.key) for file, _ in plan.restored)}):
            await self._make_directory(key, directories)
        moved = (*(file for file, _ in plan.restored), *plan.aside)
        async for directory in in_slices(dict.fromkeys(directory_of(file.key) for file in moved)):
            await self._make_aside(plan.folder, directory)

        links: dict[InodeNumber, list[SavedFile]] = {}
        for file, ino in plan.restored:
            links.setdefault(ino, []).append(replace(file, ino=ino))

        async def put_back(names: list[SavedFile]) -> None:
            for file in names:
                await self._put_back(plan.folder, file, create)

        # data, then markers, then pointers
        for rank in (0, 1, 2):
            wanted = [names for names in links.values() if _rank(names[0]) == rank]
            await for_each(wanted, put_back, AT_ONCE)
        for entry in plan.aside:
            now = self.find(entry.key)
            if now is not None and now.ino == entry.ino:
                await self._rename(entry.key, plan.folder + entry.key)

    async def reverse(self, done: Reversal, restored: Container[VersionId]) -> None:
        folder = done.folder
        keys = list(done.aside)
        for key in keys:
            if not await self._can_move_back(folder, key):
                continue
            if (now_there := await self._walk(key)) is None:
                await self._rename(folder + key, key)
            elif stat.S_ISDIR(now_there.mode):  # a job that has waited can have made it again
                keys += [each.key.removeprefix(folder) for each in await self.entries(folder + key)]
        for key in done.restored:
            if (now := self.find(key)) is None or now.id not in restored:
                continue
            if await self._can_move_back(folder, key):
                await self._rename(folder + key, key)
            elif key in done.created:
                await self._vfs.unlink(*(place := await self._place(key)), _OP)
                await self._announce(place)
        emptied = {key.rstrip("/") for key in done.created if key.endswith("/")}
        for key in (*keys, *done.restored):
            emptied.update(paths_above(folder + directory_of(key)))
        for key in sorted(emptied - {"", ASIDE}, reverse=True):
            with contextlib.suppress(FsError):  # it has other files
                await self._vfs.rmdir(*(place := await self._place(key)), _OP)
                await self._announce(place)

    async def _can_move_back(self, folder: str, key: str) -> bool:
        """Returns whether a key is aside, and its directory still exists, with the same owner."""
        above = directory_of(key)
        now, then = await self._walk(above), await self._walk(folder + above)
        if now is None or then is None or (above and now.uid != then.uid):
            return False
        return await self._walk(folder + key) is not None

    async def _reserve_aside(self) -> None:
        """Renames whatever another user has created under the reserved name."""
        top = await self._walk(ASIDE)
        if top is not None and (top.uid != _OP.uid or not stat.S_ISDIR(top.mode)):
            await self._rename(ASIDE, f"{ASIDE}~{top.ino}")

    async def _place(self, key: str) -> tuple[int, bytes]:
        parent = await self._walk(directory_of(key))
        if parent is None or not stat.S_ISDIR(parent.mode):
            raise FsError(errno.ENOTDIR, f"{directory_of(key)} is not a directory")
        return parent.ino, _last_name(key)

    async def _rename(self, old: str, new: str) -> None:
        places = await self._place(old), await self._place(new)
        await self._vfs.rename(*places, 0, _OP)
        for place in places:
            await self._announce(place)
        if self._vfs.shared is not None and old.endswith("/"):
            await self._announce_move(places[0])

    async def _announce(self, place: tuple[int, bytes]) -> None:
        """Makes the kernel drop a name. In a cluster it caches none, and lookups that wait for us would block that."""
        if self._vfs.shared is None:
            await run_in_thread(self._forget_name, *place, abandon_on_cancel=True)

    async def _announce_move(self, place: tuple[int, bytes]) -> None:
        """Makes the kernel drop the old name of a directory, as soon as no lookup waits beside it."""
        with trio.move_on_after(ANNOUNCE_S):
            await run_in_thread(self._forget_name, *place, abandon_on_cancel=True)

    async def _make_directory(self, key: str, models: Mapping[str, SavedFile]) -> None:
        """Creates a directory and those above it, with the modes and owners of *models*."""
        if await self._walk(key) is not None:
            return
        await self._make_directory(directory_of(key), models)
        model, place = models.get(key), await self._place(key)
        mode, op = (0o755, _OP) if model is None else (model.mode, Op(model.uid, model.gid))
        try:
            made = await self._vfs.mkdir(*place, stat.S_IMODE(mode), op)
        except FsError as error:
            if error.errno == errno.EEXIST:
                return
            raise
        await self._set_owner(made, mode, op)
        await self._announce(place)

    async def _set_owner(self, made: Attr, mode: int, op: Op) -> None:
        if made.gid != op.gid:  # it has inherited the group of its directory
            await self._vfs.setattr(made.ino, Change(mode=mode, gid=op.gid), _OP)

    async def _make_aside(self, folder: str, directory: str) -> None:
        models, above = {}, directory
        while above:
            if (model := self.find(above)) is not None:
                models[folder + above] = model
            above = directory_of(above)
        await self._make_directory(folder + directory, models)

    async def _put_back(self, folder: str, file: SavedFile, create: Create) -> None:
        """Gives a name to the inode of *file*, and sets aside the file that has it now."""
        vfs, now = self._vfs, self.find(file.key)
        if now is not None and now.ino == file.ino:
            return
        temporary = f"{folder}{directory_of(file.key)}.returning-{file.ino}"
        place, op = await self._place(temporary), Op(file.uid, file.gid)
        if not file.has_bytes and await self._walk(temporary) is not None:
            await vfs.unlink(*place, _OP)
        if stat.S_ISLNK(file.mode):
            await vfs.symlink(*place, file.text or b"", op)
        elif not file.has_bytes:
            await self._write(place, file, op)
        elif not self.names_of(file.ino):
            await vfs.admit_name(*place, op)
            await create(*place, file)
        elif await self._walk(temporary) is None:
            await vfs.link(self._node_ids.node(file.ino), *place, _OP)
        is_other = now is not None and (now.version, now.mtime_ns) != (file.version, file.mtime_ns)
        if now is not None and now.key.endswith("/"):
            await self._rename(file.key, folder + file.key)
        elif now is not None and is_other and await self._walk(folder + file.key) is None:
            await vfs.link(self._node_ids.node(now.ino), *await self._place(folder + file.key), _OP)
        await self._rename(temporary, file.key)

    async def _write(self, place: tuple[int, bytes], file: SavedFile, op: Op) -> None:
        vfs = self._vfs
        fh, attr = await vfs.create(*place, stat.S_IMODE(file.mode), os.O_WRONLY, op)
        try:
            with vfs.arena.opened(attr.ino) as fd:
                os.write(fd, file.text or b"")
        finally:
            await vfs.release(fh)
        await self._set_owner(attr, file.mode, op)

    async def copy_aside(self, folder: str, key: str, source: Attr) -> None:
        """Copies a file in the arena to its *key* below *folder*. Raises OSError."""
        vfs, op = self._vfs, Op(source.uid, source.gid)
        await vfs.lookup(ROOT_INO, ASIDE.encode())  # only the elected node knows all names
        await self._reserve_aside()
        await self._make_aside(folder, directory_of(key))
        place = await self._place(folder + key)
        fh, attr = await vfs.create(*place, 0o600, os.O_WRONLY, op)
        try:
            await vfs.make_room(attr.ino, source.size)
            with (
                vfs.arena.changing(attr.ino),
                vfs.arena.opened(source.ino, os.O_RDONLY) as source_fd,
                vfs.arena.opened(attr.ino) as fd,
            ):
                await run_in_thread(overwrite, source_fd, fd, source.size)
            await vfs.setattr(attr.ino, Change(mode=source.mode & 0o777, gid=source.gid), _OP)
        except OSError:
            await vfs.unlink(*place, _OP)
            raise
        finally:
            await vfs.release(fh)

    async def remove_tree(self, directory: str) -> None:
        vfs, attr = self._vfs, await self._walk(directory)
        while attr is not None and (rows := await vfs.catalog.entries(attr.ino, 0, PAGE_ENTRIES)):
            for row in rows:
                if stat.S_ISDIR(row.attr.mode):
                    await self.remove_tree(f"{directory}{key_part(row.name)}/")
                else:
                    await vfs.unlink(attr.ino, row.name, _OP)
            await let_others_run()
        place = await self._place(directory)
        await vfs.rmdir(*place, _OP)
        await self._announce(place)


def _last_name(key: str) -> bytes:
    return name_of_part(key.rstrip("/").rpartition("/")[2])


def _rank(file: SavedFile) -> int:
    return 2 if file.text is not None else 0 if file.is_data else 1
