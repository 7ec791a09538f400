"""The catalog of a cluster: asks etcd, and remembers the answers for a short time.

Invariants:
- A lookup and an open see every change that was acknowledged before they began, on any node. Only the attributes of a
  directory, and stat() after a listing, may be up to *cache_s* old.
- A lookup reads the name and, in the same request, all directory names above it. If a directory has been replaced, the
  answer is the inode to which the path leads now.
- A new file is visible to other nodes after the first close, fsync or rename. O_EXCL and mkdir have one winner.
- While etcd is unreachable, changes are made on this node only, and settled afterwards (replicator.metadata.settling).
  A name of which nothing is known is an error, never a missing file. Before a directory is first used, other nodes
  are asked for its names (replicator.metadata.peer_names).
"""

from __future__ import annotations

import contextlib
import errno
import logging
import stat
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import TypeVar

import trio

from fs.errors import FsError, exists, not_found
from fs.fuse.pending_calls import PendingCalls
from fs.metadata.catalog import Inserted, LocalCatalog
from fs.metadata.database import FIRST_COOKIE
from fs.types import RENAME_EXCHANGE, ROOT_INO, Attr, DirEntry, Op
from fs.upload.recorder import Recorder
from replicator.etcd import EtcdError, OutOfSpace, Unavailable
from replicator.metadata.changes import Namespace
from replicator.metadata.inodes import Inodes
from replicator.metadata.records import (
    CONFLICT_MARK,
    LOG_MARK,
    ROOT_PLACE,
    Place,
    Record,
    Unknown,
    View,
    is_head,
    name_key,
    names_head,
    place_of,
    replace,
    sub_key,
    time_key,
    where_key,
)
from replicator.metadata.transactions import NO_OP, Transactions
from replicator.metadata.versions import next_version

T = TypeVar("T")
log = logging.getLogger("ckptfs.cluster")

CACHE_S = 1.0
RETRY_S = 0.2
MAX_KEPT_NAMES = 1000  # in a directory, for the time when etcd is unreachable
MAX_LISTING_AGE_S = 150.0  # a missing name may exist if the listing is older
MAX_PATH_NAMES = 38  # read together with a name and with their times, in one transaction of etcd
MAX_LEVELS = 4096
MAX_REMEMBERED = 100_000
NO_THREAD = -1
MAX_XATTR_BYTES = 16 << 10  # of one file: they are part of its record
CAPABILITY_XATTR = b"security.capability"


class ClusterCatalog:
    """Implements fs.metadata.catalog.Catalog.

    *choose_holders* returns the arenas that are to store a file of this node, by node id and size. *guard* refuses
    names that the object store cannot store. *calls* knows the lookups of the system call behind a request.
    *ask_peers* learns the names in a directory from other nodes.
    """

    cache_timeout_s = 0.0
    may_wait = True
    is_shared = True

    def __init__(
        self,
        transactions: Transactions,
        namespace: Namespace,
        inodes: Inodes,
        local: LocalCatalog,
        choose_holders: Callable[[int, int], tuple[int, ...]],
        guard: Recorder | None,
        calls: PendingCalls,
        *,
        read_timeout_s: float,
        cache_s: float,
        ask_peers: Callable[[int], Awaitable[None]] | None = None,
    ) -> None:
        self._ask_peers = ask_peers
        self._asked: dict[int, trio.Event] = {}  # directories, during this outage
        self._transactions = transactions
        self._namespace = namespace
        self._cache = inodes.cache
        self._inodes = inodes
        self._local = local
        self._index = inodes.index
        self._open_files = inodes.open_files
        self._arena_number = inodes.me.arena
        self._choose_holders = choose_holders
        self._read_timeout_s = read_timeout_s
        self.listing_timeout_s = cache_s
        self._guard = guard
        self._calls = calls
        self.is_offline = len(self._cache) > 0
        self.went_offline = trio.Event()
        self._read_s: dict[int, float] = {}  # inodes: when their attributes were read
        self._listed_s: dict[int, float] = {}  # directories: when all their names were read
        self.in_use_s: dict[int, float] = {}  # directories: when they were used last
        self._moved: set[int] = set()  # directories that a path reached, but that others have moved
        # files that the kernel may know only from a listing: when it was sent, and the thread whose open() failed
        self._unchecked: OrderedDict[int, tuple[float, int]] = OrderedDict()

    # outages of etcd

    def go_offline(self, error: Exception) -> None:
        """Makes changes only on this node from now on, because etcd is unreachable or full."""
        if not self.is_offline:
            state = "out of space" if isinstance(error, OutOfSpace) else "unreachable"
            log.error("etcd is %s; changes stay on this node until it is back: %s", state, error)
            self.is_offline = True
            with self._index.transaction():
                self._cache.forget_listings(MAX_LISTING_AGE_S)
        self.went_offline.set()

    def go_online(self) -> None:
        """Uses etcd again after an outage."""
        self.is_offline = False
        self.went_offline = trio.Event()
        self._read_s.clear()
        self._listed_s.clear()
        self._asked.clear()

    async def _read_from_peers(self, directory: int) -> None:
        """Brings the names of a directory up to the beginning of the outage."""
        if self._ask_peers is None or not self.is_offline:
            return
        done = self._asked.get(directory)
        if done is None:
            if len(self._asked) >= MAX_REMEMBERED:
                self._asked.clear()
            done = self._asked[directory] = trio.Event()
            try:
                await self._ask_peers(directory)
            except BaseException:
                self._asked.pop(directory, None)
                raise
            finally:
                done.set()
        elif not done.is_set():
            await done.wait()

    @contextlib.contextmanager
    def _noticing_outage(self) -> Iterator[None]:
        """Leaves the block if etcd is unreachable, and continues without it."""
        try:
            yield
        except Unavailable as error:
            self.go_offline(error)

    async def _wait_for(self, keys: Iterable[bytes]) -> None:
        """Reads keys that are not cached. Raises FsError EIO if an outage lasts too long."""
        wanted = list(keys)
        deadline_s = trio.current_time() + self._read_timeout_s
        while True:
            try:
                self._inodes.learn(await self._transactions.read(wanted, lists=True))
                return
            except EtcdError as error:
                if trio.current_time() > deadline_s:
                    names = ", ".join(repr(key[22:]) for key in wanted if key[22:])
                    log.warning(
                        "etcd is unreachable, and %s may exist: EIO", names or "other names"
                    )
                    raise FsError(errno.EIO, str(error)) from None
            await trio.sleep(RETRY_S)

    async def change(self, decide: Callable[[View], T], op: Op = NO_OP) -> T:
        """Executes a change in etcd or, while it is unreachable, on this node."""
        while True:
            if not self.is_offline:
                with self._noticing_outage():
                    return await self._transactions.change(self._inodes, decide, op)
                # the change may have been executed; settling finds that out
            view = View(self._inodes.get)
            try:
                result = decide(view)
                view.need(*view.empty)
            except Unknown as error:
                await self._wait_for(error.keys)  # meanwhile etcd may have come back
                continue
            if view.writes:
                self._inodes.applied(view, 0, op)
            return result

    # reading

    def _note_time(self, table: dict[int, float], keys: Iterable[int], now_s: float) -> None:
        if len(table) >= MAX_REMEMBERED:
            table.clear()
        table.update(dict.fromkeys(keys, now_s))

    def _is_recent(self, table: dict[int, float], key: int) -> bool:
        return trio.current_time() < table.get(key, float("-inf")) + self.listing_timeout_s

    async def _read_keys(self, keys: Iterable[bytes]) -> None:
        found = await self._transactions.read(keys)
        if found:
            self._inodes.learn(found)

    async def lookup(self, parent: int, name: bytes, request: int = 0) -> Attr | None:
        found = await self._look_up(parent, name, request)
        if found is not None:
            self._unchecked.pop(found.ino, None)
        return found

    async def _look_up(self, parent: int, name: bytes, request: int) -> Attr | None:
        directory = self._inodes.ino(parent)
        found = self._index.lookup(directory, name)
        if found is not None:
            if stat.S_ISDIR(found.mode):
                if self._is_recent(self._read_s, self._inodes.ino(found.ino)):
                    return found
            elif self._inodes.is_unpublished(found.ino):
                return found
        self._note_time(self.in_use_s, [directory], trio.current_time())
        if not self.is_offline:
            with self._noticing_outage():
                return await self._look_up_in_etcd(parent, (directory, name), request)
        await self._read_from_peers(directory)
        if self._cache.get(name_key((directory, name))) is None:
            await self._wait_for([name_key((directory, name))])
        return self._index.lookup(directory, name)

    async def _look_up_in_etcd(self, parent: int, place: Place, request: int) -> Attr | None:
        if not await self._read(place[0], place):
            if self._calls.came_by_path(request, parent):
                self._moved.add(place[0])
                return await self._look_up_path(*place)
            # a process is in the directory, wherever that is now
            if not await self._locate(place[0]):
                return None
            await self._read(place[0], place)
        return self._index.lookup(*place)

    async def _look_up_path(self, directory: int, name: bytes) -> Attr | None:
        """Looks up a name by the path that led to *directory*, which now leads elsewhere."""
        names = [name]
        while directory != ROOT_INO and len(names) <= MAX_LEVELS:
            remembered = self._cache.remembered(directory)
            if remembered is None:
                return None
            directory = remembered[0][0]
            names.append(remembered[0][1])
        found: Attr | None = None
        for part in reversed(names):
            await self._read(directory, (directory, part))
            found = self._index.lookup(directory, part)
            if found is None:
                return None
            directory = self._inodes.ino(found.ino)
        return found

    def _path_to(self, directory: int) -> list[tuple[Place, int]] | None:
        """Returns the names that lead to a directory, the last MAX_PATH_NAMES of them, as last seen; None: unknown."""
        path: list[tuple[Place, int]] = []
        while directory != ROOT_INO and len(path) < MAX_PATH_NAMES:
            remembered = self._cache.remembered(directory)
            if remembered is None:
                return None
            path.append((remembered[0], directory))
            directory = remembered[0][0]
        return path

    async def _locate(self, directory: int) -> bool:
        """Finds out where a directory is now. Returns False if it was removed."""
        for _ in range(MAX_LEVELS):
            if directory == ROOT_INO:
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
        self, directory: int, place: Place | None = None, *, lists: bool = False
    ) -> bool:
        """Reads a name, or all names of a directory (*lists*), and the path of the directory, in one request.

        Returns False if the directory is not where it was.
        """
        path = self._path_to(directory)
        if path is None:
            if not await self._locate(directory):
                return True  # it was removed, and its names with it
            path = self._path_to(directory) or []
        now_s = trio.current_time()
        above = [ROOT_INO, *(ino for _, ino in path)]
        # refresh the attributes of these directories before they expire
        old_s = now_s - self.listing_timeout_s / 2
        described = [ino for ino in above if self._read_s.get(ino, float("-inf")) <= old_s]
        keys = [name_key(each) for each, _ in path]
        if place is not None:
            keys.append(name_key(place))
            existing = self._index.lookup(*place)
            if existing is not None and stat.S_ISDIR(existing.mode):
                described.append(self._inodes.ino(existing.ino))
        if lists:
            keys.append(names_head(directory))
        for ino in described:
            keys += time_key(ino), sub_key(ino)
        found = await self._transactions.read(keys, lists=lists)
        self._inodes.learn(found)
        for each, ino in path:
            record = self._cache.name(each)
            if record is None or record.ino != ino:
                self._read_s.clear()
                return False
        self._note_time(self._read_s, described, now_s)
        if lists:
            self._note_time(self._listed_s, [directory], now_s)
        head = names_head(directory)
        names = [each.key for each in found if each.key.startswith(head) and not is_head(each.key)]
        await self._read_details(names, described, now_s)
        return True

    async def _read_details(self, names: list[bytes], described: list[int], now_s: float) -> None:
        """Reads the times of directories, and the other names of hard-linked files.

        While etcd is unreachable, changes need these other names.
        """
        inos, links = [], []
        keys: list[bytes] = []
        for record in filter(None, map(self._cache.name, map(place_of, names))):
            inos.append(record.ino)
            if record.is_dir and record.ino not in described:
                keys += time_key(record.ino), sub_key(record.ino)
            elif record.links > 1 and not self._knows_names_of(record.ino):
                links.append(record.ino)
        await self._read_keys([*keys, *map(where_key, links)])
        places = {
            place for ino in links for place in (*self._cache.where(ino), *self._cache.places(ino))
        }
        await self._read_keys(map(name_key, places))
        self._note_time(self._read_s, inos, now_s)

    def _knows_names_of(self, ino: int) -> bool:
        return {*self._cache.places(ino)} == {*self._cache.where(ino)}

    # listings

    async def open_directory(self, node: int, request: int = 0) -> None:
        """Reads a directory that is being opened. Raises FsError ESTALE if the path leads elsewhere now."""
        directory = self._inodes.ino(node)
        self._note_time(self.in_use_s, [directory], trio.current_time())
        if self.is_offline:
            return
        with self._noticing_outage():
            if await self._read(directory, lists=True):
                return
            if self._calls.came_by_path(request, node):
                raise FsError(errno.ESTALE)
            if await self._locate(directory):
                await self._read(directory, lists=True)

    async def refresh_listing(self, directory: int) -> None:
        """Reads the names of a directory, to answer from them while etcd is unreachable. Raises EtcdError.

        Reads only names that have changed. Skips large directories, because every node would read all files that the
        others save there.
        """
        if self._is_recent(self._listed_s, directory):
            return
        head, before = names_head(directory), self._cache.listed_revision(directory) or 0
        found, count, revision = await self._transactions.read_changed(head, before, MAX_KEPT_NAMES)
        if count > MAX_KEPT_NAMES:
            with self._index.transaction():
                self._cache.forget_listing(directory)
            return
        self._inodes.learn(found)
        if len(self._cache.keys(head)) == count:
            with self._index.transaction():
                self._cache.set_listed(directory, revision)
        else:  # some were deleted
            await self._read(directory, lists=True)

    async def listed(self, ino: int, after_cookie: int = 0, limit: int | None = None) -> None:
        """Returns when `scan` shows the names that existed when this was called."""
        if after_cookie < FIRST_COOKIE:
            await self.open_directory(ino)
        directory = self._inodes.ino(ino)
        await self._read_from_peers(directory)
        if self.is_offline and not self._cache.is_listed(directory):
            await self._wait_for([names_head(directory)])

    async def entries(self, parent: int, after_cookie: int, limit: int) -> list[DirEntry]:
        if self.is_offline or not self._is_recent(self._listed_s, self._inodes.ino(parent)):
            await self.listed(parent, after_cookie)
        return self.scan(parent, after_cookie, limit)

    def scan(self, parent: int, after_cookie: int, limit: int) -> list[DirEntry]:
        return self._index.scan(self._inodes.ino(parent), after_cookie, limit)

    # files that the kernel knows from a listing: it opens them without a lookup

    def note_listing(self, node: int, entries: list[DirEntry]) -> None:
        """Notes the files of a listing: the kernel then uses them for `listing_timeout_s` without a lookup."""
        now_s, unchecked = trio.current_time(), self._unchecked
        for entry in entries:
            if not stat.S_ISDIR(entry.attr.mode):
                unchecked[entry.attr.ino] = now_s, NO_THREAD
                unchecked.move_to_end(entry.attr.ino)
        while unchecked and (
            len(unchecked) > MAX_REMEMBERED
            or next(iter(unchecked.values()))[0] < now_s - 2 * self.listing_timeout_s
        ):
            unchecked.popitem(last=False)

    def _was_listed(self, node: int) -> bool:
        listed_s, _ = self._unchecked.get(node, (float("-inf"), NO_THREAD))
        return trio.current_time() < listed_s + 2 * self.listing_timeout_s

    async def open_file(self, attr: Attr, request: int = 0) -> None:
        """Raises FsError ESTALE if the kernel knows a file only from a listing: it then looks up the path."""
        if self.is_offline or not self._was_listed(attr.ino):
            return
        listed_s, refused_pid = self._unchecked[attr.ino]
        pid = self._calls.pid_of(request)
        if pid == refused_pid and (pid or self._open_files.is_open(attr.ino)):
            return  # no lookup has followed: the thread opens an open descriptor again (/proc/self/fd)
        self._unchecked[attr.ino] = listed_s, pid
        raise FsError(errno.ESTALE)

    async def refresh_listed(self, node: int) -> None:
        """Reads the attributes of an inode again if the kernel may know it only from a listing."""
        if not self.is_offline and self._was_listed(node):
            with self._noticing_outage():
                await self.read_inode(self._inodes.ino(node))

    # attributes of inodes that the kernel already knows

    async def refresh(self, node: int) -> None:
        """Reads the attributes of an inode again if they are older than `listing_timeout_s`."""
        ino = self._inodes.ino(node)
        if self.is_offline or self._is_recent(self._read_s, ino):
            return
        if self._index.attr(node) is None or self._inodes.is_unpublished(node):
            return
        with self._noticing_outage():
            await self.read_inode(ino)
        self._note_time(self._read_s, [ino], trio.current_time())

    async def read_path(self, ino: int) -> None:
        """Reads the record of an inode, and the directories above it. Raises EtcdError."""
        await self.read_inode(ino)
        for directory, _ in self._cache.places(ino):
            await self._locate(directory)

    async def read_inode(self, ino: int) -> None:
        """Reads the record of an inode, wherever it is now. Raises EtcdError."""
        known = [ROOT_PLACE] if ino == ROOT_INO else self._cache.places(ino)[:1]
        for place in known:
            await self._read(place[0] or ROOT_INO, place)
            record = self._cache.name(place)
            if record is not None and record.ino == ino:
                return
        await self._read_keys([where_key(ino)])
        await self._read_keys(map(name_key, self._cache.where(ino)))

    async def read_unknown(self, keys: Iterable[bytes]) -> None:
        """Reads keys that are not cached, many in one request. Raises EtcdError."""
        await self._read_keys(key for key in keys if self._inodes.get(key) is None)

    async def read_old_names(self, deleted: Iterable[int]) -> None:
        """Reads the names of deleted inodes again before these are freed: a new file may have the name.

        Raises EtcdError.
        """
        nodes = map(self._inodes.node, deleted)
        await self._read_keys(
            name_key(place) for node in nodes for place in self._index.names(node)
        )

    # requests that an earlier worker may have executed

    async def _executed(self, op: Op) -> int | None:
        """Returns the inode that a request changed before, or None if it was not executed."""
        if not op.resent:
            return None
        done = self._index.recorded_op(op.op_id)
        if done is not None:
            return done
        with self._noticing_outage():
            await self._transactions.require_claim()
            ino = self._transactions.executed_ops.pop(op.op_id, None)
            if ino is None:
                return None
            await self.read_inode(abs(ino))
            with self._index.transaction():
                self._index.record_op(op.op_id, ino)
            return ino
        return None

    async def load_op_result(self, op: Op) -> None:
        """Finds out whether a request that is sent again was executed, and records that in the database."""
        await self._executed(op)

    def _attr(self, ino: int) -> Attr | None:
        return self._index.attr(self._inodes.node(ino))

    def _present(self, ino: int) -> Attr:
        attr = self._attr(ino)
        if attr is None:
            raise not_found("deleted since the request was first executed")
        return attr

    # changes of names

    async def prepare_name(self, parent: int, name: bytes, op: Op) -> None:
        """Does nothing: the transaction reads the keys that it depends on."""

    async def prepare_rename(self, source: Place, destination: Place, flags: int, op: Op) -> None:
        """Does nothing: the transaction reads the keys that it depends on."""

    def _directory(self, parent: int) -> int:
        """Returns the directory in which a change is to be made.

        Raises FsError ESTALE: the kernel walks the path again.
        """
        directory = self._inodes.ino(parent)
        if directory in self._moved:
            self._moved.discard(directory)
            raise FsError(errno.ESTALE)
        return directory

    def _hidden(self, place: Place) -> Attr | None:
        """Returns the file at a place if only this node knows it."""
        found = self._index.lookup(*place)
        return found if found is not None and self._inodes.is_unpublished(found.ino) else None

    def _check_new(self, place: Place, new: Attr) -> None:
        if self._guard is not None:
            self._guard.check_name(place, is_directory=stat.S_ISDIR(new.mode))
        self._index.require_space(new.uid)

    async def create(self, parent: int, name: bytes, new: Attr, inserted: Inserted, op: Op) -> Attr:
        if (done := await self._executed(op)) is not None:
            return self._present(done)
        if not name.startswith(b"/"):
            parent = self._directory(parent)
            self._check_new((parent, name), new)
        made = await self._local.make(parent, name, new, None, inserted, op)
        if not made.nlink:  # O_TMPFILE
            with self._index.transaction():
                self._inodes.note_created(made.ino)
        return made

    async def make(
        self, parent: int, name: bytes, new: Attr, target: bytes | None, inserted: Inserted, op: Op
    ) -> Attr:
        """Creates an inode that all nodes see at once."""
        if name.startswith(b"/"):
            return await self.create(parent, name, new, inserted, op)
        if (done := await self._executed(op)) is not None:
            if self._attr(done) is None:  # others have deleted it since
                new = new._replace(ino=done)
                return await self._local.make(parent, b"/", new, target, inserted, NO_OP)
            return self._present(done)
        place = self._directory(parent), name
        self._check_new(place, new)
        if self._hidden(place) is not None:
            raise exists()
        self._index.reserve(1)
        now_ns = self._open_files.arena.now_ns()
        version = next_version(self._arena_number, 0) if new.version else 0
        new = new._replace(
            ino=self._index.next_ino(), ctime_ns=now_ns, mtime_ns=now_ns, version=version
        )
        writer = self._arena_number if stat.S_ISREG(new.mode) else 0
        record = replace(_record_of(new, writer), target=target)
        await self.change(lambda view: self._namespace.make(view, place, record, now_ns), op)
        if record.is_dir:
            with self._index.transaction():
                self._cache.set_listed(record.ino, 0)  # it was empty
        return self._present(record.ino)

    async def link(self, ino: int, parent: int, name: bytes, now_ns: int, op: Op) -> Attr:
        if (done := await self._executed(op)) is not None:
            return self._present(done)
        place = self._directory(parent), name
        if self._hidden(place) is not None:
            raise exists()
        attr = self._index.attr(ino)
        if attr is None:
            raise not_found()
        self._check_new(place, attr)
        if self._inodes.is_unpublished(ino) and attr.nlink:
            await self.publish(attr)
        number = self._inodes.ino(ino)
        if self._inodes.is_unpublished(ino):
            await self.publish(self._open_files.observe(attr), place, op)
            return self._present(number)
        source = next(iter(self._cache.places(number)), place)
        await self.change(
            lambda view: self._namespace.link(view, source, number, place, now_ns), op
        )
        return self._present(number)

    async def unlink(self, parent: int, name: bytes, now_ns: int, op: Op) -> Attr | None:
        if (done := await self._executed(op)) is not None:
            return self._attr(done)
        place = self._directory(parent), name
        if self._hidden(place) is not None:
            removed = await self._local.unlink(*place, now_ns, op)
            self._inodes.show(place)  # a file of another node may appear in its place
            return removed
        return await self._remove(place, now_ns, op, is_dir=False)

    async def rmdir(self, parent: int, name: bytes, now_ns: int, op: Op) -> Attr | None:
        if (done := await self._executed(op)) is not None:
            return self._attr(done)
        place = self._directory(parent), name
        self._require_no_hidden(place)
        return await self._remove(place, now_ns, op, is_dir=True)

    async def _remove(self, place: Place, now_ns: int, op: Op, *, is_dir: bool) -> Attr | None:
        removed = await self.change(
            lambda view: self._namespace.remove(view, place, now_ns, is_dir=is_dir), op
        )
        return self._attr(removed.ino)

    def _require_no_hidden(self, place: Place) -> None:
        """Raises FsError ENOTEMPTY if a directory has files that only this node knows."""
        found = self._index.lookup(*place)
        if found is not None and self._inodes.has_unpublished_in(self._inodes.ino(found.ino)):
            raise FsError(errno.ENOTEMPTY)

    async def rename(
        self, source: Place, destination: Place, flags: int, now_ns: int, op: Op
    ) -> Attr | None:
        """Renames a file or directory; returns the new attributes of the inode whose name was replaced, or None."""
        if (done := await self._executed(op)) is not None:
            return self._attr(done) if done else None
        old_place = self._directory(source[0]), source[1]
        new_place = self._directory(destination[0]), destination[1]
        if old_place == new_place:
            return None
        source_attr = self._index.lookup(*old_place)
        if self._guard is not None and source_attr is not None:
            self._guard.check_rename(old_place, new_place, source_attr)
            if flags & RENAME_EXCHANGE and (other := self._index.lookup(*new_place)) is not None:
                self._guard.check_rename(new_place, old_place, other)
        # also the replaced file: otherwise its first close would take the name back
        for place in (old_place, new_place):
            if (hidden := self._hidden(place)) is not None:
                await self.publish(self._open_files.observe(hidden))
        self._require_no_hidden(new_place)
        replaced = await self.change(
            lambda view: self._namespace.rename(view, old_place, new_place, flags, now_ns), op
        )
        return None if replaced is None else self._attr(replaced.ino)

    # contents and attributes

    def next_version(self, version: int) -> int:
        return next_version(self._arena_number, version)

    async def set_attr(self, attr: Attr) -> None:
        """Replaces an inode's attributes. A new version of a file becomes visible to all nodes."""
        node = attr.ino
        before = now = self._index.attr(node)
        if before is None or now is None:
            return
        is_written = stat.S_ISREG(attr.mode) and attr.version != before.version
        if is_written and not self.is_offline and not self._transactions.claimed.is_set():
            with self._noticing_outage():  # an earlier worker may have published these contents
                await self._transactions.require_claim()
            now = self._index.attr(node) or before
        is_unchanged = (before.size, before.mtime_ns) == (attr.size, attr.mtime_ns)
        ino = self._inodes.ino(node)
        is_sent = now.version == self._inodes.recovered.get(ino) and (
            (now.size, now.mtime_ns) == (attr.size, attr.mtime_ns)
        )
        if is_sent and (known := self._cache.published(ino)) and known.stands_in_for(now.version):
            is_sent = False  # the other nodes took that version for lost
        if is_written and (is_sent or (is_unchanged and self._inodes.node(ino) != node)):
            # an earlier worker has published this, or others have rewritten the file since
            known = self._cache.published(ino)
            if not self.is_offline and (known is None or known.version < now.version):
                with self._noticing_outage():  # fsync waits for copies of the version that it knows
                    await self.read_inode(ino)
            return
        is_unfinished = is_written and self._open_files.is_unfinished(node)
        is_unpublished = self._inodes.is_unpublished(node)
        if is_unpublished and is_written and not is_unfinished and before.nlink:
            await self.publish(attr)
        elif is_unpublished or is_unfinished or self._is_deleted(node):
            with self._index.transaction():
                if not is_unpublished:
                    self._inodes.note_ahead(node)
                self._index.set_attr(attr)
        else:
            await self._update(before, attr, is_written=is_written, is_unchanged=is_unchanged)

    def _is_deleted(self, node: int) -> bool:
        """Returns whether an inode has no name left in etcd."""
        ino = self._inodes.ino(node)
        known = self._cache.get(where_key(ino))
        # after an outage, another node may have created a file again that was deleted here
        return known is not None and known.value is None and not self._cache.places(ino)

    async def publish(self, attr: Attr, place: Place | None = None, op: Op = NO_OP) -> None:
        """Publishes a file that only this node knows. *place*: its first name, which must be free."""
        node, now_ns = attr.ino, self._open_files.arena.now_ns()
        at = place or self._index.names(node)[0]
        attr = attr._replace(version=max(attr.version, next_version(self._arena_number, 0)))
        names = self._index.xattr_names(node)
        record = replace(
            _record_of(attr, self._arena_number),
            holders=self._choose_holders(node, attr.size),
            xattrs={name: self._index.xattr(node, name) or b"" for name in names},
        )

        def decide(view: View) -> Record:
            # another process may have changed the contents since
            view.attr = now = self._inodes.observe(attr) or attr
            if place is not None and view.name(place) is not None:
                raise exists()
            mark = None
            if node in self._open_files.logs:
                other = view.name(at)
                is_conflict = other is not None and other.size and other.ino != record.ino
                mark = CONFLICT_MARK if is_conflict else LOG_MARK
            new = replace(record, size=now.size, mtime_ns=now.mtime_ns, target=mark)
            return self._namespace.publish(view, at, new, now_ns)

        if (await self.change(decide, op)).target == CONFLICT_MARK:
            self._inodes.lost_lines.report(record.ino)

    async def _update(
        self, before: Attr, attr: Attr, *, is_written: bool, is_unchanged: bool
    ) -> None:
        """Changes attributes in etcd where *attr* differs from *before*; with a new version also the contents."""
        node, ino = attr.ino, self._inodes.ino(attr.ino)
        changed = {
            field: getattr(attr, field)
            for field in ("mode", "uid", "gid", "mtime_ns", "ctime_ns")
            if getattr(attr, field) != getattr(before, field)
        }
        if is_written:
            if is_unchanged and node not in self._open_files.logs:
                self._inodes.kept.note_unchanged(node, before.version)
            changed |= {
                "version": attr.version,
                "writer": self._arena_number,
                "holders": self._choose_holders(node, attr.size),
            }
        keeps_capability = self._index.xattr(node, CAPABILITY_XATTR) is not None
        now_ns = self._open_files.arena.now_ns()
        place = next(iter(self._cache.places(ino)), ROOT_PLACE)

        def change(old: Record) -> Record:
            new = replace(old, **changed)
            if CAPABILITY_XATTR in old.xattrs and not keeps_capability:
                xattrs = {k: v for k, v in old.xattrs.items() if k != CAPABILITY_XATTR}
                new = replace(new, xattrs=xattrs)
            return new

        def decide(view: View) -> Record | None:
            if is_written:
                old, _ = self._namespace.find(view, place, ino)
                now = self._index.attr(node)
                is_dropped = before.cached and now is not None and not now.cached
                is_newer = (
                    old and old.version > before.version and not old.stands_in_for(before.version)
                )
                if is_dropped or (is_unchanged and is_newer):
                    return old  # others have rewritten the file, and no contents from here are left
                contents = self._inodes.observe(attr) or attr
                changed.update(size=contents.size, mtime_ns=contents.mtime_ns)
                changed["target"] = self._log_mark(before, old)
            new = self._namespace.update(view, place, ino, change, now_ns)
            if is_written and new is not None:
                view.attr = contents._replace(version=new.version)
            return new

        if await self.change(decide) is None:
            with self._index.transaction():
                self._index.set_attr(attr._replace(nlink=0))
        elif changed.get("target") == CONFLICT_MARK:
            self._inodes.lost_lines.report(ino)

    def _log_mark(self, before: Attr, old: Record | None) -> bytes | None:
        """Returns the mark of a version that continues *before* and replaces *old*; None if the file is no log."""
        if old is not None and old.stands_in_for(before.version):
            return LOG_MARK
        if old is None or before.ino not in self._open_files.logs:
            return None
        if old.writer == self._arena_number or not old.size:
            return LOG_MARK
        is_truncated_here = old.version == self._inodes.ahead().get(before.ino)
        is_continued = (old.size, old.mtime_ns) == (before.size, before.mtime_ns)
        is_known = old.version == before.version or is_continued or is_truncated_here
        return LOG_MARK if is_known else CONFLICT_MARK

    def is_published(self, attr: Attr) -> bool:
        """Returns whether other nodes know a file's version."""
        if self._inodes.is_unpublished(attr.ino):
            return False
        known = self._cache.published(self._inodes.ino(attr.ino))
        return known is None or known.version >= attr.version

    def save_version(self, attr: Attr) -> None:
        """Saves the contents of a file that is about to be overwritten in place: other nodes may be reading them."""
        recorded = self._index.attr(attr.ino)
        if recorded is None or not recorded.cached or self._inodes.is_unpublished(attr.ino):
            return
        with contextlib.suppress(FileNotFoundError):
            now = self._open_files.observe(recorded)
            if (now.size, now.mtime_ns) == (recorded.size, recorded.mtime_ns):
                self._inodes.kept.keep(recorded)

    async def set_xattr(
        self, ino: int, name: bytes, value: bytes | None, now_ns: int, op: Op
    ) -> None:
        """Sets an extended attribute, or removes it if *value* is None. Raises FsError ENODATA, ENOSPC."""
        if await self._executed(op) is not None:
            return
        number = self._inodes.ino(ino)
        if self._inodes.is_unpublished(ino) or self._is_deleted(ino):
            await self._local.set_xattr(ino, name, value, now_ns, op)
            return
        attr = self._index.attr(ino)
        if value is not None and attr is not None:
            self._index.require_space(attr.uid)
        place = next(iter(self._cache.places(number)), ROOT_PLACE)
        created = False

        def change(old: Record) -> Record:
            nonlocal created
            xattrs = dict(old.xattrs)
            if value is None and name not in xattrs:
                raise FsError(errno.ENODATA)
            created = value is not None and name not in xattrs
            xattrs.pop(name, None)
            if value is not None:
                xattrs[name] = value
            if sum(len(each) + len(xattrs[each]) for each in xattrs) > MAX_XATTR_BYTES:
                text = f"the extended attributes of a file take at most {MAX_XATTR_BYTES} bytes"
                raise FsError(errno.ENOSPC, text)
            return replace(old, xattrs=xattrs, ctime_ns=now_ns)

        def decide(view: View) -> Record | None:
            new = self._namespace.update(view, place, number, change, now_ns)
            view.ino = -number if created else number
            return new

        await self.change(decide, op)


def _record_of(attr: Attr, writer: int) -> Record:
    """Returns the record of a new inode."""
    return Record(
        attr.ino, attr.mode, attr.uid, attr.gid, ctime_ns=attr.ctime_ns, mtime_ns=attr.mtime_ns,
        version=attr.version, size=attr.size, writer=writer, rdev=attr.rdev,
    )  # fmt: skip
