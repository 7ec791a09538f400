"""Reads names and attributes from etcd, and remembers the answers for a short time.

Invariants:
- A lookup and an open see every change that was acknowledged before they began, on any node. Only the attributes of a
  directory, and stat() after a listing, may be up to *cache_s* old.
- The name of a directory is cached for as long, but other nodes report its removal
  (replicator.cluster.names.rights.subscriptions).
- A lookup reads the name and, in the same request, all directory names above it. If a directory has been replaced, the
  answer is the inode to which the path leads now.
- A name in a directory to which this node has the right is not read (replicator.cluster.names.rights.directory_rights).
- A log to which this node has the right is not read. That of another node is recalled before a program sees it.
"""

import contextlib
import errno
import stat
from collections.abc import Collection, Iterable, Mapping

import trio

from fs.errors import FsError
from fs.fuse.pending_calls import PendingCalls
from fs.metadata.database import FIRST_COOKIE
from fs.threads import in_parts, let_others_run
from fs.types import ROOT_NUMBER, Attr, DirEntry, InodeNumber
from replicator.cluster.etcd import EtcdError
from replicator.cluster.names.cache.etcd_access import MAX_REMEMBERED, EtcdAccess
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.cache.listings import LEARNED_AT_ONCE
from replicator.cluster.names.model.records import (
    ROOT_PLACE,
    Place,
    is_head,
    name_key,
    names_head,
    place_of,
    sub_key,
    time_key,
    where_key,
)
from replicator.cluster.names.requests.transactions import KEYS_PER_READ, Transactions
from replicator.cluster.names.rights.directory_rights import DirectoryRights
from replicator.cluster.names.rights.log_rights import LogRights
from replicator.cluster.names.rights.subscriptions import Reading, Subscriptions

CACHE_S = 1.0
MAX_PATH_NAMES = 38  # read together with a name and with their times, in one transaction of etcd
MAX_LEVELS = 4096
MAX_REREADS = 8


class NameReader:
    """Reads records into *inodes*. *calls* knows the lookups of the system call behind a request."""

    def __init__(
        self,
        access: EtcdAccess,
        transactions: Transactions,
        inodes: Inodes,
        rights: LogRights,
        directories: DirectoryRights,
        subscriptions: Subscriptions,
        calls: PendingCalls,
        cache_s: float,
    ) -> None:
        self._rights = rights
        self._directories = directories
        self._subscriptions = subscriptions
        self._access = access
        self._transactions = transactions
        self._inodes = inodes
        self._cache = inodes.cache
        self._index = inodes.index
        self._calls = calls
        self._cache_s = cache_s
        self._read_s: dict[InodeNumber, float] = {}  # inodes: when their attributes were read
        self._listed_s: dict[InodeNumber, float] = {}  # directories: when all their names were read
        # directories that a path reached, but that others have moved
        self._moved: set[InodeNumber] = set()

    def expire(self) -> None:
        """Treats all earlier answers as outdated."""
        self._read_s.clear()
        self._listed_s.clear()
        self._subscriptions.forget()
        self._directories.forget()

    def _note_time(
        self, table: dict[InodeNumber, float], keys: Iterable[InodeNumber], now_s: float
    ) -> None:
        if len(table) >= MAX_REMEMBERED:
            table.clear()
        table.update(dict.fromkeys(keys, now_s))

    def _is_recent(self, table: dict[InodeNumber, float], key: InodeNumber) -> bool:
        return trio.current_time() < table.get(key, float("-inf")) + self._cache_s

    async def _read_keys(self, keys: Iterable[bytes]) -> None:
        found = await self._transactions.read(keys)
        if found:
            self._inodes.learn(found)

    async def _read_vacated(self, directory: InodeNumber) -> None:
        """Reads the names whose files were deleted after the last read, so that a replaced file is not missing."""
        vacated = self._inodes.vacated
        for _ in range(MAX_REREADS):
            places = [place for place in vacated if place[0] == directory]
            if not places:
                return
            await self._access.look(self._read_keys, list(map(name_key, places)))
            for place in places:
                vacated.pop(place, None)

    async def look_up(self, parent: int, name: bytes, request: int) -> Attr | None:
        directory = self._inodes.ino(parent)
        found = self._index.lookup(*(place := (directory, name)))
        if found is not None and stat.S_ISDIR(found.mode):
            ino = self._inodes.ino(found.ino)
            if request:
                self._calls.hot.note_lookup(parent, found.ino)
            if self._subscriptions.is_cached(ino, directory) and self._is_recent(self._read_s, ino):
                return found
            return await self._access.look(self._look_up_in_etcd, parent, place, request)
        if found and (self._rights.is_held(found.ino) or self._inodes.is_unpublished(found.ino)):
            return found
        if self._directories.vouches_for(place, found) and self._is_in_place(parent):
            if found is not None:
                self.note_current(self._inodes.ino(found.ino))
            return found
        found = await self._access.look(self._look_up_in_etcd, parent, place, request)
        if request and self._cache_s:
            self._directories.note_lookup(place)
        return found

    def _is_in_place(self, node: int) -> bool:
        """Returns whether a directory has the name by which the kernel knows it."""
        if (directory := self._inodes.ino(node)) == ROOT_NUMBER:
            return True
        is_named = self._inodes.node(directory) == node and bool(self._index.names(node))
        return is_named and self._subscriptions.cached_s(directory) > 0

    def unchanged_s(self, node: int) -> float:
        """Returns how long the kernel may cache the name of an inode."""
        valid_s = self._subscriptions.cached_s(self._inodes.ino(node))
        return self._rights.unchanged_s(node) or (
            valid_s and self._calls.hot.timeout_s(node, valid_s)
        )

    def note_current(self, ino: InodeNumber) -> None:
        """Notes that the index has the attributes of an inode as etcd has them now."""
        self._note_time(self._read_s, [ino], trio.current_time())

    async def _look_up_in_etcd(self, parent: int, place: Place, request: int) -> Attr | None:
        if not await self._read(place[0], place, recalls=bool(request)):
            if self._calls.came_by_path(request, parent):
                self._moved.add(place[0])
                return await self._look_up_path(*place)
            # a process is in the directory, wherever that is now
            if not await self._locate(place[0]):
                return None
            await self._read(place[0], place, recalls=bool(request))
        if place in self._inodes.vacated:
            await self._read_keys([name_key(place)])
        return self._index.lookup(*place)

    async def _look_up_path(self, directory: InodeNumber, name: bytes) -> Attr | None:
        """Looks up a name by the path that led to *directory*, which now leads elsewhere."""
        names = [name]
        while directory != ROOT_NUMBER and len(names) <= MAX_LEVELS:
            remembered = self._cache.remembered(directory)
            if remembered is None:
                return None
            directory = remembered[0][0]
            names.append(remembered[0][1])
        found: Attr | None = None
        for part in reversed(names):
            await self._read(directory, (directory, part), recalls=True)
            found = self._index.lookup(directory, part)
            if found is None:
                return None
            directory = self._inodes.ino(found.ino)
        return found

    def _path_to(self, directory: InodeNumber) -> list[tuple[Place, InodeNumber]] | None:
        """Returns the names that lead to a directory, the last MAX_PATH_NAMES of them, as last seen; None: unknown."""
        path: list[tuple[Place, InodeNumber]] = []
        while directory != ROOT_NUMBER and len(path) < MAX_PATH_NAMES:
            remembered = self._cache.remembered(directory)
            if remembered is None:
                return None
            path.append((remembered[0], directory))
            directory = remembered[0][0]
        return path

    async def _locate(self, directory: InodeNumber) -> bool:
        """Finds out where a directory is now. Returns False if it was removed."""
        for _ in range(MAX_LEVELS):
            if directory == ROOT_NUMBER:
                return True
            await self._read_keys([where_key(directory)])
            places = self._cache.where(directory)
            if not places:
                return False
            await self._read_keys([name_key(places[0])])
            record = self._cache.name(places[0])
            if record is not None and record.ino == directory:
                self._cache.remember(places[0], record)
                directory = places[0][0]
        return False

    async def _read(
        self,
        directory: InodeNumber,
        place: Place | None = None,
        *,
        lists: bool = False,
        recalls: bool = False,
    ) -> bool:
        """Reads a name, or all names of a directory (*lists*), and the path of the directory, in one request.

        Returns False if the directory is not where it was. *recalls*: a program needs the last lines of logs.
        """
        path = self._path_to(directory)
        if path is None:
            if not await self._locate(directory):
                return True  # it was removed, and its names with it
            path = self._path_to(directory) or []
        now_s = trio.current_time()
        above = [ROOT_NUMBER, *(ino for _, ino in path)]
        # refresh the attributes of these directories before they expire
        old_s = now_s - self._cache_s / 2
        described = [ino for ino in above if self._read_s.get(ino, float("-inf")) <= old_s]
        keys = [name_key(each) for each, _ in path]
        parents = {ino: each[0] for each, ino in path}
        if ROOT_NUMBER in described and place != ROOT_PLACE:
            keys.append(name_key(ROOT_PLACE))  # no path has it
        if place is not None:
            keys.append(name_key(place))
            existing = self._index.lookup(*place)
            if existing is not None and stat.S_ISDIR(existing.mode):
                described.append(self._inodes.ino(existing.ino))
                parents[described[-1]] = place[0]
        if lists:
            keys.append(names_head(directory))
        for ino in described:
            keys += time_key(ino), sub_key(ino)
        was_unlisted = lists and self._cache.is_unlisted(directory)
        # a subscription is a write in etcd, which the listing of mere files does not need
        attr = self._index.attr_by_number(directory) if lists else None
        listed = directory if attr is not None and attr.nlink > 2 else None
        reading = await self._subscriptions.read(keys, parents, listed, lists=lists)
        await self._access.listings.learn(found := reading.found)
        for each, ino in path:
            record = self._cache.name(each)
            if record is None or record.ino != ino:
                self._read_s.clear()
                return False
        self._note_time(self._read_s, described, now_s)
        self._subscriptions.cache(reading, parents)
        if lists and not was_unlisted:  # else an import adds names, which a listing must show
            self._note_time(self._listed_s, [directory], now_s)
        head = names_head(directory)
        for start in range(0, len(found), LEARNED_AT_ONCE):
            if start:
                await let_others_run()
            part = [each.key for each in found[start : start + LEARNED_AT_ONCE]]
            names = [key for key in part if key.startswith(head) and not is_head(key)]
            await self._read_details(names, described, reading, recalls=recalls)
        return True

    async def _read_details(
        self, names: list[bytes], described: list[InodeNumber], reading: Reading, *, recalls: bool
    ) -> None:
        """Reads the times of directories, the other names of hard-linked files, and the logs that it *recalls*.

        A change of such a file needs these other names. *reading*: the answer that had the *names*.
        """
        inos, links, logs = [], [], []
        keys: list[bytes] = []
        new: dict[InodeNumber, Place] = {}  # directories that the reading has not subscribed to
        for key in names:
            if (record := self._cache.name(place_of(key))) is None:
                continue
            inos.append(record.ino)
            if record.is_dir and record.ino not in described:
                keys += time_key(record.ino), sub_key(record.ino)
                place = place_of(key)
                self._subscriptions.cache(reading, {record.ino: place[0]})
                if self._cache_s and not reading.is_covered(record.ino, place[0]):
                    new[record.ino] = place
            elif record.links > 1 and not self._knows_names_of(record.ino):
                links.append(record.ino)
            elif recalls and record.right_holder not in (0, self._inodes.me.arena):
                logs.append(record.ino)
                keys.append(key)
        if logs:
            await self._transactions.recalls.recall(logs)
        await self._read_directories(new, [*keys, *map(where_key, links)])
        places = {
            place for ino in links for place in (*self._cache.where(ino), *self._cache.places(ino))
        }
        await self._read_keys(map(name_key, places))
        self._note_time(self._read_s, inos, reading.began_s)

    async def _read_directories(
        self, directories: Mapping[InodeNumber, Place], keys: Iterable[bytes]
    ) -> None:
        """Reads the names of directories and further keys, and caches these names."""
        parents = {ino: place[0] for ino, place in directories.items()}
        above = {*parents.values()}
        # one subscription serves all subdirectories of a directory
        listed = above.pop() if len(parents) > len(above) == 1 else None
        reading = await self._subscriptions.read(
            [*map(name_key, directories.values()), *keys], parents, listed
        )
        if reading.found:
            self._inodes.learn(reading.found)
        self._subscriptions.cache(reading, parents)

    def _knows_names_of(self, ino: InodeNumber) -> bool:
        return {*self._cache.places(ino)} == {*self._cache.where(ino)}

    # listings

    async def open_directory(self, node: int, request: int = 0) -> None:
        """Reads a directory that is being opened. Raises FsError ESTALE if the path leads elsewhere now."""
        await self._access.look(self._open_directory, node, request)

    async def _open_directory(self, node: int, request: int) -> None:
        directory = self._inodes.ino(node)
        if await self._read(directory, lists=True, recalls=bool(request)):
            return
        if self._calls.came_by_path(request, node):
            raise FsError(errno.ESTALE)
        if await self._locate(directory):
            await self._read(directory, lists=True, recalls=bool(request))

    async def listed(self, ino: int, after_cookie: int = 0, limit: int | None = None) -> None:
        """Returns when `scan` shows the names that existed when this was called."""
        if after_cookie < FIRST_COOKIE:
            await self.open_directory(ino)
        await self._read_vacated(self._inodes.ino(ino))

    async def entries(self, parent: int, after_cookie: int, limit: int) -> list[DirEntry]:
        if not self._is_recent(self._listed_s, self._inodes.ino(parent)):
            await self.listed(parent, after_cookie)
        else:
            await self._read_vacated(self._inodes.ino(parent))
        return self.scan(parent, after_cookie, limit)

    def scan(self, parent: int, after_cookie: int, limit: int) -> list[DirEntry]:
        self._access.listings.note_reading(self._inodes.ino(parent))
        return self._index.children(parent, after_cookie, limit)

    # attributes of inodes that the kernel already knows

    async def refresh(self, node: int) -> None:
        """Reads the attributes of an inode again if they are older than *cache_s*.

        It does not wait for etcd: the kernel also asks before a read of an open file, and before an unmount.
        """
        ino = self._inodes.ino(node)
        if self._is_recent(self._read_s, ino) or self._rights.is_held(node):
            return
        # a directory is remembered after it has lost its name here: it may have been moved
        is_known = self._index.attr(node) is not None or self._cache.remembered(ino) is not None
        if not is_known or self._inodes.is_unpublished(node):
            return

        async def read() -> None:
            with contextlib.suppress(EtcdError):  # an error would also fail each path through it
                await self.read_inode(ino)
                self.note_current(ino)

        await self._access.unless_offline(read)

    def valid_s(self, node: int) -> float:
        """Returns how long `refresh` would still accept the attributes of an inode."""
        read_s = self._read_s.get(self._inodes.ino(node), float("-inf"))
        return max(0.0, read_s + self._cache_s - trio.current_time())

    async def renew_path(self, ino: InodeNumber) -> None:
        """Reads the directories above a file again if half of their time is over. Raises EtcdError."""
        old_s = trio.current_time() - self._cache_s / 2
        for directory, _ in self._cache.places(ino):
            above = [ROOT_NUMBER, *(each for _, each in self._path_to(directory) or ())]
            if any(self._read_s.get(each, old_s) <= old_s for each in above):
                await self._read(directory)

    async def read_path(self, ino: InodeNumber) -> None:
        """Reads the record of an inode, and the directories above it. Raises EtcdError."""
        await self.read_inode(ino)
        for directory, _ in self._cache.places(ino):
            await self._locate(directory)

    async def read_inode(self, ino: InodeNumber, *, recalls: bool = False) -> None:
        """Reads the record of an inode, wherever it is now. *recalls*: see `_read`. Raises EtcdError."""
        known = [ROOT_PLACE] if ino == ROOT_NUMBER else self._cache.places(ino)[:1]
        for place in known:
            await self._read(place[0] or ROOT_NUMBER, place, recalls=recalls)
            record = self._cache.name(place)
            if record is not None and record.ino == ino:
                return
        await self._read_keys([where_key(ino)])
        await self._read_keys(map(name_key, self._cache.where(ino)))

    async def read_inodes(self, inos: Collection[InodeNumber]) -> None:
        """Reads the records of many files, in one request unless they have moved. Raises EtcdError."""
        known = {ino: self._cache.places(ino)[:1] for ino in inos}
        keys = [name_key(place) for places in known.values() for place in places]
        async for part in in_parts(keys, KEYS_PER_READ):
            await self._read_keys(part)
        for ino in inos:
            if not self._cache.places(ino):
                await self.read_inode(ino)

    async def read_unknown(self, keys: Iterable[bytes]) -> None:
        """Reads keys that are not cached, many in one request. Raises EtcdError."""
        await self._read_keys(key for key in keys if self._inodes.get(key) is None)

    async def read_old_names(self, deleted: Iterable[InodeNumber]) -> None:
        """Reads the names of deleted inodes again before these are freed: a new file may have the name.

        Raises EtcdError.
        """
        nodes = map(self._inodes.node, deleted)
        await self._read_keys(
            name_key(place) for node in nodes for place in self._index.names(node)
        )

    def directory_to_change(self, parent: int) -> InodeNumber:
        """Returns the directory in which a change is to be made.

        Raises FsError ESTALE: the kernel walks the path again.
        """
        directory = self._inodes.ino(parent)
        if directory in self._moved:
            self._moved.discard(directory)
            raise FsError(errno.ESTALE)
        return directory
