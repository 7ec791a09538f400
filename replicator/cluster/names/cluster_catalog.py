"""The catalog of a cluster: creates, removes and moves names, and passes other calls on to its parts.

Invariants:
- A new file is visible to other nodes after the first close, fsync or rename. O_EXCL and mkdir have one winner.
- A call that removes or renames a directory returns when no other node finds it under its old name.
- A request that the kernel sends again after a crash of the worker is not executed twice.
"""

import errno
import stat
from collections.abc import Callable

import trio

from fs.errors import FsError, exists, not_found
from fs.fuse.pending_calls import PendingCalls
from fs.metadata.catalog import Inserted, LocalCatalog
from fs.metadata.catalog import Place as LocalPlace
from fs.types import RENAME_EXCHANGE, Attr, DirEntry, InodeNumber, Op
from replicator.cluster.etcd import Etcd
from replicator.cluster.membership import Membership
from replicator.cluster.names.cache.etcd_access import EtcdAccess
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.lookup.listed_files import ListedFiles
from replicator.cluster.names.lookup.name_reader import NameReader
from replicator.cluster.names.lookup.unlisted import ImportNames, UnlistedDirectories
from replicator.cluster.names.model.content_versions import next_version
from replicator.cluster.names.model.name_changes import Namespace
from replicator.cluster.names.model.records import (
    Place,
    Record,
    View,
    replace,
)
from replicator.cluster.names.requests.transactions import NO_OP, Transactions
from replicator.cluster.names.rights.directory_rights import DirectoryRights
from replicator.cluster.names.rights.log_rights import LogRights
from replicator.cluster.names.rights.subscriptions import Subscriptions, heads_of
from replicator.cluster.names.writing.inode_writer import HolderChooser, InodeWriter, record_of

POLL_S = 0.05


class ClusterCatalog:
    """Implements fs.metadata.catalog.SharedCatalog. The parts that it builds describe the arguments."""

    cache_timeout_s = 0.0
    is_shared = True

    def __init__(
        self,
        etcd: Etcd,
        transactions: Transactions,
        namespace: Namespace,
        inodes: Inodes,
        local: LocalCatalog,
        holders: HolderChooser,
        rights: LogRights,
        subscriptions: Subscriptions,
        calls: PendingCalls,
        *,
        cache_s: float,
        membership: Membership,
        import_names: ImportNames,
    ) -> None:
        self._transactions = transactions
        self._namespace = namespace
        self._subscriptions = subscriptions
        self._cache = inodes.cache
        self._inodes = inodes
        self._local = local
        self._index = inodes.index
        self._open_files = inodes.open_files
        self._arena_number = inodes.me.arena

        self.access = access = EtcdAccess(transactions, inodes, membership.why_replaced)
        self.change, self.go_offline = access.change, transactions.hard_mount.go_offline

        self._hot = calls.hot
        self.directories = DirectoryRights(etcd, transactions, inodes, access.listings, membership)
        self.note_append, self.logs_with_rights = rights.note_append, rights.logs
        self.attributes_s = self.directories.attributes_s
        self.reader = reader = NameReader(
            access, transactions, inodes, rights, self.directories, subscriptions, calls, cache_s
        )
        self.read_names, self.scan, self.refresh = reader.listed, reader.scan, reader.refresh
        self.open_directory = reader.open_directory
        self._unlisted = UnlistedDirectories(access, inodes.cache, import_names)
        self.read_inode, self.read_path = reader.read_inode, reader.read_path
        self.read_unknown, self.read_old_names = reader.read_unknown, reader.read_old_names
        self.valid_s, self.unchanged_s = reader.valid_s, reader.unchanged_s
        self.directory_to_change = reader.directory_to_change

        self._listed = listed = ListedFiles(access, reader, inodes, calls, cache_s)
        self.note_listing, self.open_file = listed.note_listing, listed.open_file
        self.refresh_listed = listed.refresh_listed
        self.listing_timeout_s = listed.listing_timeout_s

        self._writer = writer = InodeWriter(
            access, reader, transactions, namespace, inodes, local, holders, membership.has_lapsed
        )
        self.next_version, self.save_version = writer.next_version, writer.save_version
        self.is_published, self.edits = writer.is_published, writer.edits
        self.changes, self.refuse_edit = inodes.changes, writer.refuse
        self.note_base = inodes.bases.ensure
        self.hold_for_readers = inodes.readers.hold

    @property
    def is_offline(self) -> bool:
        return self.access.is_offline

    def may_merge(self, node: int) -> bool:
        return node not in self._inodes.ahead() and node not in self.unions()

    def unions(self) -> set[int]:
        return self._inodes.unions.of_earlier_workers()

    async def until_online(self) -> None:
        while self.is_offline or not self._transactions.claimed.is_set():  # noqa: ASYNC110
            await trio.sleep(POLL_S)

    async def lookup(self, parent: int, name: bytes, request: int = 0) -> Attr | None:
        was_unlisted = self.is_unlisted(parent)  # its import may end during the lookup
        found = await self.reader.look_up(parent, name, request)
        if found is None and (was_unlisted or self.is_unlisted(parent)):
            await self._unlisted.import_name(self._inodes.ino(parent), name)
            found = await self.reader.look_up(parent, name, request)
        if found is not None and request:  # only that renews the kernel's entry
            self._listed.note_lookup(found, (parent, name), request)
        return found

    async def recall_logs(self, attr: Attr) -> None:
        """Returns when etcd has all closed lines of the logs at or below an inode. Raises FsError EIO."""
        recalls, number = self._transactions.recalls, self._inodes.ino(attr.ino)
        if stat.S_ISDIR(attr.mode):
            await self.access.ask(recalls.recall_below, number)
        else:
            await self.access.ask(lambda: self.reader.read_inode(number, recalls=True))

    def is_unlisted(self, ino: int) -> bool:
        return self._cache.is_unlisted(self._inodes.ino(ino))

    async def import_entries(self, ino: int) -> None:
        await self._unlisted.import_entries(self._inodes.ino(ino))

    async def import_tree(self, ino: int) -> None:
        await self._unlisted.import_tree(self._inodes.ino(ino))

    async def listed(self, ino: int, after_cookie: int = 0, limit: int | None = None) -> None:
        await self.import_entries(ino)
        await self.reader.listed(ino, after_cookie, limit)

    async def entries(self, parent: int, after_cookie: int, limit: int) -> list[DirEntry]:
        await self.import_entries(parent)
        return await self.reader.entries(parent, after_cookie, limit)

    # requests that an earlier worker may have executed

    async def _executed(self, op: Op) -> InodeNumber | None:
        """Returns the inode that a request changed before, or None if it was not executed."""
        if not op.resent:
            return None
        done = self._index.recorded_op(op.op_id)
        if done is not None:
            return InodeNumber(done)
        await self.access.ask(self._transactions.require_claim)
        ino = self._transactions.executed_ops.get(op.op_id)
        if ino is None:
            return None
        await self.access.ask(self.reader.read_inode, abs(ino))
        with self._index.transaction():
            self._index.record_op(op.op_id, ino)
        self._transactions.executed_ops.pop(op.op_id, None)
        return ino

    async def load_op_result(self, op: Op) -> None:
        """Finds out whether a request that is sent again was executed, and records that in the database."""
        await self._executed(op)

    def _attr(self, ino: InodeNumber) -> Attr | None:
        return self._index.attr_by_number(ino)

    def _present(self, ino: InodeNumber) -> Attr:
        attr = self._attr(ino)
        if attr is None:
            raise not_found("deleted since the request was first executed")
        return attr

    # changes of names

    async def prepare_name(self, parent: int, name: bytes, op: Op) -> None:
        """Does nothing: the transaction reads the keys that it depends on."""

    async def prepare_rename(
        self, source: LocalPlace, destination: LocalPlace, flags: int, op: Op
    ) -> None:
        """Imports all names that move, because the publisher moves only the objects that it knows."""
        if self._index.child(*source) is None and self.is_unlisted(source[0]):
            await self.lookup(*source)
        await self._import_at(source, is_deep=True)
        await self._import_at(destination, is_deep=bool(flags & RENAME_EXCHANGE))

    async def _import_at(self, place: LocalPlace, *, is_deep: bool) -> None:
        if (attr := self._index.child(*place)) is not None and stat.S_ISDIR(attr.mode):
            await (self.import_tree if is_deep else self.import_entries)(attr.ino)

    def _hidden(self, place: Place) -> Attr | None:
        """Returns the file at a place if only this node knows it."""
        found = self._index.lookup(*place)
        return found if found is not None and self._inodes.is_unpublished(found.ino) else None

    async def _publish_open(self, attr: Attr, place: Place | None = None, op: Op = NO_OP) -> None:
        """Publishes a new file before its close, because it gets another name."""
        async with self.changes.publishing(attr.ino):
            await self._writer.publish(attr, place, op)

    async def create(self, parent: int, name: bytes, new: Attr, inserted: Inserted, op: Op) -> Attr:
        if (done := await self._executed(op)) is not None:
            return self._present(done)
        if not name.startswith(b"/"):
            parent = self._inodes.node(self.reader.directory_to_change(parent))
            self._index.require_space(new.uid)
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
                new = new._replace(ino=self._inodes.node(done))
                return await self._local.make(parent, b"/", new, target, inserted, NO_OP)
            return self._present(done)
        place = self.reader.directory_to_change(parent), name
        self._index.require_space(new.uid)
        if self._hidden(place) is not None:
            raise exists()
        self._index.reserve(1)
        now_ns = self._open_files.arena.now_ns()
        version = next_version(self._arena_number, 0) if new.version else 0
        new = new._replace(
            ino=self._index.next_ino(), ctime_ns=now_ns, mtime_ns=now_ns, version=version
        )
        writer = self._arena_number if stat.S_ISREG(new.mode) else 0
        record = replace(record_of(new, writer), target=target)
        await self.access.change(lambda view: self._namespace.make(view, place, record, now_ns), op)
        if record.is_dir:
            with self._index.transaction():
                self._cache.set_listed(record.ino, 0)  # it was empty
        else:
            self.reader.note_current(record.ino)
        return self._present(record.ino)

    async def link(self, ino: int, parent: int, name: bytes, now_ns: int, op: Op) -> Attr:
        if (done := await self._executed(op)) is not None:
            return self._present(done)
        place = self.reader.directory_to_change(parent), name
        if self._hidden(place) is not None:
            raise exists()
        attr = self._index.attr(ino)
        if attr is None:
            raise not_found()
        self._index.require_space(attr.uid)
        if self._inodes.is_unpublished(ino) and attr.nlink:
            await self._publish_open(attr)
        number = self._inodes.ino(ino)
        if self._inodes.is_unpublished(ino):
            await self._publish_open(self._open_files.observe(attr), place, op)
            return self._present(number)
        source = next(iter(self._cache.places(number)), place)
        await self.access.change(
            lambda view: self._namespace.link(view, source, number, place, now_ns), op
        )
        return self._present(number)

    async def unlink(self, parent: int, name: bytes, now_ns: int, op: Op) -> Attr | None:
        if (done := await self._executed(op)) is not None:
            return self._attr(done)
        place = self.reader.directory_to_change(parent), name
        if self._hidden(place) is not None:
            removed = await self._local.unlink(self._inodes.node(place[0]), name, now_ns, op)
            self._inodes.show(place)  # a file of another node may appear in its place
            return removed
        return await self._remove(place, now_ns, op, is_dir=False)

    async def rmdir(self, parent: int, name: bytes, now_ns: int, op: Op) -> Attr | None:
        if (done := await self._executed(op)) is not None:
            await self._announce_again([(parent, name)], done)
            return self._attr(done)
        place = self.reader.directory_to_change(parent), name
        await self._import_at((parent, name), is_deep=False)
        self._require_no_hidden(place)
        return await self._remove(place, now_ns, op, is_dir=True)

    async def _remove(self, place: Place, now_ns: int, op: Op, *, is_dir: bool) -> Attr | None:
        return await self._take_names(
            lambda view: self._namespace.remove(view, place, now_ns, is_dir=is_dir), op
        )

    async def _take_names(self, change: Callable[[View], Record | None], op: Op) -> Attr | None:
        """Executes a removal or a rename, and tells the nodes that cache the names. Returns the inode that it drops."""

        def decide(view: View) -> tuple[View, list[Place], Record | None]:
            dropped = change(view)
            lost = {place: old.ino for place, old in view.lost_names().items() if old.is_dir}
            view.asked = heads_of(lost, lost.values())
            return view, list(lost), dropped

        view, places, dropped = await self.access.change(decide, op)
        if places and not op.op_id:  # the kernel does not know of a recovery's changes
            await self._hot.expire()
        if view.asked and view.answer != []:
            with self._index.keeping_op(op.op_id):
                await self._subscriptions.announce(places, view.asked, view.answer)
        return None if dropped is None else self._attr(dropped.ino)

    async def _announce_again(self, names: list[LocalPlace], dropped: InodeNumber) -> None:
        """Tells other nodes of a change that an earlier worker has made. It may have died before it did."""
        places = [(self._inodes.ino(parent), name) for parent, name in names]
        moved = [record.ino for record in map(self._cache.name, places) if record is not None]
        await self._subscriptions.announce(places, heads_of(places, [dropped, *moved]), None)

    def _require_no_hidden(self, place: Place) -> None:
        """Raises FsError ENOTEMPTY if a directory has files that only this node knows."""
        found = self._index.lookup(*place)
        if found is not None and self._inodes.has_unpublished_in(self._inodes.ino(found.ino)):
            raise FsError(errno.ENOTEMPTY)

    async def rename(
        self, source: LocalPlace, destination: LocalPlace, flags: int, now_ns: int, op: Op
    ) -> Attr | None:
        """Renames a file or directory; returns the new attributes of the inode whose name was replaced, or None."""
        if (done := await self._executed(op)) is not None:
            await self._announce_again([source, destination], done)
            return self._attr(done) if done else None
        old_place = self.reader.directory_to_change(source[0]), source[1]
        new_place = self.reader.directory_to_change(destination[0]), destination[1]
        if old_place == new_place:
            return None
        # also the replaced file: otherwise its first close would take the name back
        for place in (old_place, new_place):
            if (hidden := self._hidden(place)) is not None:
                await self._publish_open(self._open_files.observe(hidden))
        self._require_no_hidden(new_place)
        self._listed.note_rename(old_place)
        return await self._take_names(
            lambda view: self._namespace.rename(view, old_place, new_place, flags, now_ns), op
        )

    # contents and attributes

    async def set_attr(self, attr: Attr) -> None:
        await self._writer.set_attr(attr)

    async def set_contents(self, attr: Attr) -> None:
        await self._writer.set_attr(attr, yields=True)

    async def set_xattr(
        self, ino: int, name: bytes, value: bytes | None, now_ns: int, op: Op
    ) -> None:
        if await self._executed(op) is None:
            await self._writer.set_xattr(ino, name, value, now_ns, op)
