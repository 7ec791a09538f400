"""Writes records of etcd to the database from which the kernel's requests are answered (fs.metadata.database).

The kernel knows an inode by its node id. This is the inode's number in the cluster, with two exceptions:
- Another node rewrites a file that is open here. Open descriptors keep their version, so the new version gets a node id
  and a backing file of its own.
- Another node moves a directory that the kernel knows under its old name. It gets a new node id, because the kernel
  cannot always move its own entry.
fs.fuse.session shows applications the same st_ino for all of them.

Invariants:
- A file that was created here and never closed is hidden from other nodes, and hides a file of theirs with the same
  name.
- Bytes that are written here are never replaced. The last close of a file decides which version is current.
- The record cache and the mount's database change in one transaction, so they always match.
"""

import contextlib
import stat
from collections.abc import Iterable, Iterator
from typing import Any, Protocol

from fs.cache.open_files import OpenFiles
from fs.metadata.catalog import ChangeRecorder
from fs.metadata.database import Index
from fs.posix.changes import Changes
from fs.types import ROOT_INO, ROOT_NUMBER, Attr, InodeNumber, Op
from replicator.cluster.names.cache.record_cache import RecordCache
from replicator.cluster.names.model.records import (
    CONFLICT_MARK,
    DESCRIPTIONS,
    ROOT_PLACE,
    Found,
    Place,
    Record,
    View,
    decode,
    encode,
    ino_of,
    is_head,
    name_key,
    place_of,
)
from replicator.cluster.names.old_versions.edit_checksums import Bases
from replicator.cluster.names.old_versions.kept_versions import KeptVersions
from replicator.cluster.names.old_versions.lost_lines import LostLines
from replicator.cluster.names.old_versions.previous_copies import PreviousCopies
from replicator.cluster.names.old_versions.remote_readers import RemoteReaders
from replicator.cluster.names.old_versions.running_merges import Unions
from replicator.cluster.names.old_versions.superseding import Superseding
from replicator.cluster.names.requests.transactions import NO_OP
from replicator.cluster.schema import NodeId, OpRecord

MAX_VACATED = 1000
_SQL_FORGET_DELETED = """
DELETE FROM unpublished WHERE node NOT IN (SELECT ino FROM inode);
DELETE FROM ahead WHERE node NOT IN (SELECT ino FROM inode);
"""


class InodeListener(Protocol):
    """Receives changes of inodes, inside their transactions."""

    def note_name(self, attr: Attr) -> None: ...

    def note_attributes(self, before: Attr, now: Attr) -> None: ...


class LocalContents(Protocol):
    """Deletes files (node ids) on this node after other nodes have changed them."""

    def drop(self, ino: int) -> None:
        """Deletes the local contents of a file, which are those of another version."""

    def free(self, ino: int) -> None:
        """Deletes an inode that has lost its last name, unless it is open."""


class Inodes(ChangeRecorder):
    """The inodes of a cluster that this node knows. Implements replicator.cluster.names.requests.transactions.Learner.

    Records the files that fs.metadata.catalog.LocalCatalog creates on this node, which etcd does not have yet. *kept*
    keeps versions that are overwritten. *uploads* notes changes, if this node can upload.
    """

    def __init__(
        self,
        me: NodeId,
        index: Index,
        open_files: OpenFiles,
        kept: KeptVersions,
        contents: LocalContents,
        uploads: InodeListener | None = None,
    ) -> None:
        self.kept = kept
        self.changes = Changes(index, open_files)
        self.bases = Bases(index, open_files.arena, kept)
        self.readers = RemoteReaders(index, open_files, kept)
        self.previous_logs = PreviousCopies(open_files.arena)
        self.superseding = Superseding(index, open_files, self.previous_logs)
        self.lost_lines = LostLines(index)
        self.unions = Unions(index)
        self._contents = contents
        self._uploads = uploads
        self.cache = RecordCache(index, me.arena)
        self.get = self.cache.get
        self.index = index
        self._node_ids = index.node_ids
        self.ino, self.node = index.node_ids.ino, index.node_ids.node
        self._db = index.db
        self.open_files = open_files
        self.me = me
        self._db.executescript(_SQL_FORGET_DELETED)
        # by inode: versions that earlier workers have published
        self.recovered: dict[InodeNumber, int] = {}
        # The cookies of names that have gone with their inode, and were not read since. They may have a new one.
        self.vacated: dict[Place, int] = {}
        self._dropped: list[int] = []
        self._freed: list[int] = []

    @contextlib.contextmanager
    def transaction(self, inodes: int) -> Iterator[None]:
        """Changes up to *inodes* inodes together, and then frees deleted files and outdated contents."""
        self.index.reserve(inodes)
        self._dropped, self._freed = [], []
        try:
            with self.index.transaction():
                yield
        except BaseException:
            self._node_ids.load()
            raise
        dropped, freed = self._dropped, self._freed
        self._dropped, self._freed = [], []
        for node in dropped:
            self._contents.drop(node)
        for node in freed:
            self._contents.free(node)

    # replicator.cluster.names.requests.transactions.Learner

    def learn(self, found: list[Found]) -> None:
        """Applies keys as etcd returned them."""
        with self.transaction(2 * len(found)):
            found = found + self._find_missing(found)
            changes = dict(self.cache.learn(found))
            # the mount's database may lack a name that has not changed: a new file of this node has hidden it
            for key in [each.key for each in found if each.key.startswith(b"name/")]:
                if key not in changes and not is_head(key) and not self.cache.has_changed(key):
                    known = self.cache.get(key)
                    if known is not None:
                        changes[key] = known.value
            self.apply(changes.items())
            for key, value, _, as_of in found:
                if key.startswith(DESCRIPTIONS) and as_of >= self.cache.described(key):
                    self.describe(key, None if value is None else decode(key, value))
                    self.cache.note_described([key], as_of)

    def _find_missing(self, found: list[Found]) -> list[Found]:
        """Returns the names that were deleted from those directories of which all names were read."""
        missing = []
        keys = {each.key for each in found}
        for head, count, _, as_of in found:
            if not is_head(head) or not head.startswith(b"name/"):
                continue
            names = [key for key in keys if key.startswith(head)]
            if len(names) - 1 == (0 if count is None else decode(b"", count)):
                deleted = [key for key in self.cache.keys(head) if key not in keys]
                missing += [Found(key, None, 0, as_of) for key in deleted]
                self.cache.set_listed(place_of(head)[0], as_of)
        return missing

    def show(self, place: Place) -> None:
        """Applies the record that etcd has for a name. A new file of this node had hidden it, and was removed."""
        with self.transaction(1):
            self._show(place)

    def _show(self, place: Place) -> None:
        known = self.cache.get(name_key(place))
        if known is not None:
            self.apply([(name_key(place), known.value)])

    def applied(self, view: View, revision: int, op: Op) -> None:
        """Applies a change of this node that etcd has executed."""
        with self.transaction(2 * len(view.writes)):
            self.cache.learn(
                Found(key, None if value is None else encode(value), revision, revision)
                for key, value in view.writes.items()
            )
            if view.attr is not None:
                self._apply_contents(view.attr, view)
            names = [key for key in view.writes if key.startswith((b"name/", b"where/"))]
            changes = [(key, known.value) for key in names if (known := self.cache.get(key))]
            self.apply(changes, own=True)
            for key, value in view.writes.items():
                if key.startswith(DESCRIPTIONS):
                    if revision > self.cache.described(key):
                        self.describe(key, value)
                elif value is None and key.startswith(b"where/"):
                    self.cache.forget(ino_of(key))
            self.cache.note_described(view.writes, revision)
            if op is not NO_OP:
                self.index.record_op(op.op_id, view.ino)

    def _apply_contents(self, attr: Attr, view: View) -> None:
        """Applies the attributes of a file whose new version was published."""
        names = {
            place_of(key)
            for key, value in view.writes.items()
            if key.startswith(b"name/") and value is not None and value.ino == view.ino
        }
        if not names or self._is_late(attr):
            return
        now = attr._replace(nlink=len(names))
        self.change_attr(self.index.attr(attr.ino), now)
        is_new = self.is_unpublished(attr.ino)
        self.note_published(attr.ino)
        self.make_current(attr.ino, now.nlink)
        if is_new:
            self.note_name(now)
            for place in self.index.names(attr.ino):
                if place not in names:  # something else has the name
                    self.index.delete_dentry(*place)
                    self._show(place)

    def _is_late(self, attr: Attr) -> bool:
        """Returns whether a later version of a node id is applied already: etcd's answers can come in any order."""
        known, now = self.cache.published(self.ino(attr.ino)), self.index.attr(attr.ino)
        if known is None or now is None or self.is_unpublished(attr.ino):
            return False
        return known.writer == self.me.arena and attr.version < known.version == now.version

    def note_name(self, attr: Attr) -> None:
        if self._uploads is not None:
            self._uploads.note_name(attr)

    def change_attr(self, before: Attr | None, now: Attr) -> None:
        """Replaces the attributes *before* of an inode."""
        if now == before:
            return
        self.index.set_attr(now)
        if self._uploads is not None and before is not None:
            self._uploads.note_attributes(before, now)

    def merge_directory(self, merged: InodeNumber, ino: InodeNumber) -> None:
        """Replaces the directory *merged* by *ino*: after a restore, two directories with one name were merged."""
        if self.ino(self.node(ino)) == merged:
            return
        self._node_ids.merge(merged, ino)
        self.cache.move_directories(merged, ino)
        # move the files that only this node knows; the others are read again
        self._db.execute(
            "UPDATE OR IGNORE dentry SET parent=? WHERE parent=? AND ino IN (SELECT node FROM unpublished)",
            (ino, merged),
        )

    # files of which this node has a newer version than etcd

    def is_unpublished(self, node: int) -> bool:
        """Returns whether a file was created here, and not closed or synced since. Only this node knows it."""
        query = "SELECT 1 FROM unpublished WHERE node=?"
        return self._db.execute(query, (node,)).fetchone() is not None

    def unpublished(self) -> list[int]:
        """Returns all such files."""
        return [node for (node,) in self._db.execute("SELECT node FROM unpublished ORDER BY node")]

    def has_unpublished_in(self, directory: InodeNumber) -> bool:
        """Returns whether such a file lies in a directory."""
        query = "SELECT 1 FROM unpublished u JOIN dentry d ON u.node=d.ino WHERE d.parent=? LIMIT 1"
        return self._db.execute(query, (directory,)).fetchone() is not None

    def made(self, parent: int, name: bytes, attr: Attr) -> None:
        self.note_created(attr.ino)

    def removed(self, parent: int, name: bytes, attr: Attr) -> None:
        self.note_published(attr.ino)

    def note_created(self, node: int) -> None:
        """Notes that a file was created here that etcd does not have."""
        self._db.execute("INSERT OR IGNORE INTO unpublished VALUES(?)", (node,))

    def note_published(self, node: int) -> None:
        """Notes that etcd has the file, in the version that this node has."""
        self._db.execute("DELETE FROM unpublished WHERE node=?", (node,))
        self._db.execute("DELETE FROM ahead WHERE node=?", (node,))

    def note_ahead(self, node: int, base_version: int | None = None) -> None:
        """Notes that a published file is being rewritten here: the version that etcd has now must not replace it.

        For a node id that is replaced already, this notes the version that its edit began with, if that is given.
        """
        if (known := self.cache.published(self.ino(node))) is not None:
            is_current = self._node_ids.current(node) == node
            version = known.version if is_current or base_version is None else base_version
            self._db.execute("INSERT OR IGNORE INTO ahead VALUES(?,?)", (node, version))

    def ahead(self) -> dict[int, int]:
        """Returns the published files that are being rewritten here, with the versions that etcd had."""
        return dict(self._db.execute("SELECT node,version FROM ahead ORDER BY node"))

    def recover(self, published: list[OpRecord]) -> None:
        """Notes which versions earlier workers have published, if they died before they noted that."""
        with self.transaction(0):
            for record in published:
                known = self.recovered.get(record.ino, 0)
                self.recovered[record.ino] = max(known, record.version)
                current = self.index.attr(self.node(record.ino))
                for node in (self.node(record.ino), *self._node_ids.older(record.ino)):
                    attr = self.index.attr(node)
                    now = None if attr is None else self.observe(attr)
                    if now is None or current is None or now.version >= record.version:
                        continue
                    if (now.size, now.mtime_ns) == (record.size, record.mtime_ns):
                        self.index.set_attr(now._replace(version=record.version))
                        self.changes.reset(node)
                        self.note_published(node)
                        if current.version < record.version:
                            self.make_current(node, current.nlink)
            for edit in self.unions.take_published(self.recovered):
                if edit.ino not in self.ahead():
                    self.index.set_attr(edit)  # otherwise its lines would be appended again

    # records

    def apply(self, changes: Iterable[tuple[bytes, Any]], *, own: bool = False) -> None:
        """Applies changed keys to the database. *own*: this node, and so its kernel, has made the change."""
        names = [(place_of(key), value) for key, value in changes if key.startswith(b"name/")]
        deleted = {
            ino_of(key) for key, value in changes if value is None and key.startswith(b"where/")
        }
        lost = []
        # remove names first, so that a moved directory never has two
        for place, record in names:
            if record is None:
                lost += self._remove_name(place)
        for place, record in names:
            if record is not None:
                lost += self._put_name(place, record, own=own)
            self.vacated.pop(place, None)
        for node in lost:
            if not self.index.names(node):
                self._lose_last_name(node, is_deleted=self.ino(node) in deleted)
        for ino in deleted:
            self.delete(ino)
        for place, record in names:
            if record is not None and record.is_fallback:
                self.lost_lines.report_fallback(place[1], record)

    def _remove_name(self, place: Place) -> list[int]:
        old = self.index.lookup(*place)
        if old is None or self.is_unpublished(old.ino):
            return []
        self.index.delete_dentry(*place)
        self.note_name(old)
        return [old.ino]

    def _put_name(self, place: Place, record: Record, *, own: bool) -> list[int]:
        old = self.index.lookup(*place)
        if old is not None and self.ino(old.ino) != record.ino and self.is_unpublished(old.ino):
            return []  # a new file of this node hides it until it is closed
        node = self._apply_record(place, record, own=own)
        if place == ROOT_PLACE or (old is not None and old.ino == node):
            return []
        if old is None:
            self.index.insert_dentry(*place, node, self.vacated.get(place, 0))
        else:
            self.index.point_dentry(*place, node)
        # the new one first: a file that was replaced was not deleted before its successor appeared
        for attr in filter(None, (self.index.attr(node), old)):
            self.note_name(attr)
        return [] if old is None else [old.ino]

    def _lose_last_name(self, node: int, *, is_deleted: bool) -> None:
        """Frees an inode that has no name here any more, unless this node still needs it."""
        attr = self.index.attr(node)
        if (
            attr is None
            or not attr.nlink
            or (stat.S_ISDIR(attr.mode) and self._node_ids.is_replacement(node))
        ):
            return  # a process may still be in a directory that has another node id now
        if not is_deleted:
            known = self.cache.published(self.ino(node))
            if known is not None and self.me.arena in known.holders:
                return  # it has another name elsewhere, or the inbox says soon that it was deleted
        self.index.set_attr(attr._replace(nlink=0))
        self._freed.append(node)
        if is_deleted:
            self.kept.forget_sparse(node)

    def delete(self, ino: InodeNumber) -> None:
        """Frees an inode that was deleted in etcd."""
        node = self.node(ino)
        if ino == ROOT_NUMBER or self.is_unpublished(node):
            return
        if len(self.vacated) > MAX_VACATED:
            self.vacated.clear()
        for place in self.index.names(node):
            self.vacated[place] = self.index.cookie_of(*place)
            self.index.delete_dentry(*place)
        self._lose_last_name(node, is_deleted=True)

    def apply_stored_file(self, record: Record) -> int:
        """Applies the record of a file that this node stores, whatever its names are; returns its node id."""
        return self._apply_record(None, record, own=False)

    def _apply_record(self, place: Place | None, record: Record, *, own: bool) -> int:
        """Applies a record; returns the node id to which its names lead."""
        node = self.node(record.ino)
        for older in self._node_ids.older(record.ino):
            attr = self.index.attr(older)
            if attr is not None:
                # an older version may be open, and has the same mode and owner
                now = attr._replace(mode=record.mode, uid=record.uid, gid=record.gid)
                self.index.set_attr(now)
        local = self.index.attr(node)
        if local is not None and stat.S_IFMT(local.mode) != stat.S_IFMT(record.mode):
            self.index.delete_inodes([node])
            local = None
        if record.is_dir and place is not None:
            return self._apply_directory(place, record, node, local, own=own)
        if local is None:
            self._insert(node, record)
            return node
        if record.is_file and local.cached and not local.nlink and self.observe(local) is None:
            # another node has renamed it, and its contents were freed when this node saw only the old name
            local = local._replace(cached=0, blocks=0)
            self.index.set_cached(node, 0, 0)
        if record.is_file and local.version != record.version and not own:
            is_newer = record.version > local.version
            here = self.observe(local)
            is_written_here = record.writer == self.me.arena and not record.is_fallback
            if (is_newer or self.is_unpublished(node)) and here is not None and is_written_here:
                # published here, but the answer is still on its way, or was lost
                is_same = (here.size, here.mtime_ns) == (record.size, record.mtime_ns)
                if not is_same or self.is_unpublished(node):
                    return node  # written again since, or new
                here = here._replace(version=record.version)
                self.change_attr(local, here)
                self.note_published(node)
                local = here
            elif node in self.open_files.shared_memory:
                pass  # all processes of this node must map the same backing file
            elif here is not None and is_newer and self._is_empty_again(local, record):
                if not here.size:
                    self.open_files.set_times(node, here.atime_ns, record.mtime_ns)
                self.change_attr(local, local := local._replace(version=record.version))
            elif here is not None and record.awaits(self.me.arena, local.version):
                # replicator.replicas.fallback.upkeep publishes the changes that only this node has
                self._db.execute("INSERT OR REPLACE INTO ahead VALUES(?,?)", (node, record.version))
            elif self.ahead().get(node) != record.version or (is_newer and record.is_fallback):
                return self._replace_version(node, local, record)
        self._set_attributes(local, record)
        return node

    def _is_empty_again(self, local: Attr, record: Record) -> bool:
        """Returns whether another node has only closed an empty file, whose writers here can keep their node id."""
        if local.size or record.size or record.is_fallback:
            return False
        return self.open_files.has_writers(local.ino) and local.ino not in self.ahead()

    def _set_attributes(self, local: Attr, record: Record) -> None:
        attr = local._replace(
            mode=record.mode, nlink=record.links, uid=record.uid, gid=record.gid, rdev=record.device,
            ctime_ns=record.ctime_ns,
        )  # fmt: skip
        if not record.is_file:
            attr = attr._replace(mtime_ns=record.mtime_ns)
        elif local.version == record.version:
            attr = attr._replace(size=record.size, mtime_ns=record.mtime_ns)
            is_idle = self.changes.sees_writes(local.ino) and not self.changes.is_changed(local.ino)
            is_written = self.open_files.has_writers(local.ino) and not is_idle
            if local.cached and record.mtime_ns != local.mtime_ns and not is_written:
                with contextlib.suppress(FileNotFoundError):  # reads report it
                    self.open_files.set_times(attr.ino, attr.atime_ns, attr.mtime_ns)
        self.change_attr(local, attr)
        self._set_xattrs(local.ino, record)

    def _set_xattrs(self, node: int, record: Record) -> None:
        before = {name: self.index.xattr(node, name) for name in self.index.xattr_names(node)}
        for name in before.keys() - record.xattrs.keys():
            self.index.delete_xattr(node, name)
        for name, value in record.xattrs.items():
            if before.get(name) != value:
                self.index.set_xattr(node, name, value)

    def _insert(self, node: int, record: Record) -> None:
        cached, blocks = 1, 0
        if record.is_file:
            arena = self.open_files.arena
            blocks = self.open_files.pins.held.bring_back((record.ino, record.version), node)
            cached = int(blocks > 0 or (record.writer == self.me.arena and record.size == 0))
            if cached:
                if not blocks:
                    arena.create(node)
                arena.set_times(node, record.mtime_ns, record.mtime_ns)
            else:
                arena.remove(node)  # a leftover of an earlier inode row
        times_ns = record.mtime_ns, record.mtime_ns, record.ctime_ns
        attr = Attr(
            node, record.mode, 2 if record.is_dir else record.links, record.uid, record.gid,
            record.device, record.size, blocks, *times_ns, record.version, cached,
        )  # fmt: skip
        self.index.insert_inode(attr, ROOT_INO, None if record.is_file else record.target)
        self._set_xattrs(node, record)

    def _replace_version(self, node: int, local: Attr, record: Record) -> int:
        """Replaces a file's version by one that another node has written. Returns its node id, which can be new."""
        is_written = self.open_files.is_unfinished(node) or self.is_written(local)
        self.superseding.note_version(local, record)
        self.changes.forget_written(node)
        if local.cached and not is_written:
            self.kept.keep(local)
            if not record.is_log:  # its next version is appended to this backing file
                self.readers.hold(node)
        if record.target == CONFLICT_MARK:
            self.lost_lines.report(record.ino)
        if not self.open_files.is_open(node):
            self.open_files.logs.discard(node)
            attr = local._replace(
                version=record.version, size=record.size, cached=0, blocks=0,
                mtime_ns=record.mtime_ns,
            )  # fmt: skip
            self.change_attr(local, attr)
            self._set_attributes(attr, record)
            self.note_published(node)
            self._dropped.append(node)
            return node
        self.bases.keep(node)
        new = self.index.next_ino()
        self._node_ids.replace(record.ino, new)
        for place in self.index.names(node):
            self.index.point_dentry(*place, new)
        self.index.set_attr(local._replace(nlink=0))
        self._freed.append(node)
        self._insert(new, record)
        return new

    def is_written(self, recorded: Attr) -> bool:
        """Returns whether a file has changed since its version. Only size and mtime show writes with passthrough."""
        now = self.observe(recorded) or recorded
        is_touched = (now.size, now.mtime_ns) != (recorded.size, recorded.mtime_ns)
        return is_touched or self.changes.is_changed(recorded.ino)

    def observe(self, attr: Attr) -> Attr | None:
        """Returns the present attributes of a file, or None if its contents are not here."""
        with contextlib.suppress(FileNotFoundError):
            return self.open_files.observe(attr) if attr.cached else None
        return None

    def make_current(self, node: int, links: int) -> None:
        """Makes the version behind a node id the current one: it was closed last."""
        ino = self.ino(node)
        current = self.node(ino)
        if current == node:
            return
        for place in self.index.names(current):
            self.index.point_dentry(*place, node)
        self._node_ids.set_current(node, ino)
        if self.open_files.is_open(current):
            self.bases.keep(current)
        for each, nlink in ((node, links), (current, 0)):
            attr = self.index.attr(each)
            if attr is not None:
                self.index.set_attr(attr._replace(nlink=nlink))
        self._freed.append(current)

    # directories

    def _apply_directory(
        self, place: Place, record: Record, node: int, local: Attr | None, *, own: bool
    ) -> int:
        before = self.cache.remembered(record.ino)
        if not own and before is not None and before[0] != place:
            # others have moved it, and the kernel may know it under the old name
            for old in self.index.names(node):
                self.index.delete_dentry(*old)
            node, local = self.index.next_ino(), None
            self._node_ids.replace(record.ino, node)
        self.cache.remember(place, record)
        if local is None:
            self._insert(node, record)
        else:
            attr = local._replace(
                mode=record.mode, uid=record.uid, gid=record.gid, nlink=max(2, local.nlink),
                ctime_ns=max(record.ctime_ns, local.mtime_ns),
            )  # fmt: skip
            self.change_attr(local, attr)
            self._set_xattrs(node, record)
        if place[0]:
            self.index.set_parent(node, self.node(place[0]))
        return node

    def renumber_directory(self, place: Place, attr: Attr, node: int) -> None:
        """Gives the directory at *place* a node id that no other inode has. The present one stays valid."""
        if node != attr.ino:
            with self.transaction(1):
                self._node_ids.replace(self.ino(attr.ino), node)
                self.index.insert_inode(attr._replace(ino=node), self.node(place[0]), None)
                self.index.point_dentry(*place, node)

    def describe(self, key: bytes, value: int | None) -> None:
        """Applies the mtime of a directory (key `time`) or the number of its subdirectories (keys `sub`)."""
        attr = self.index.attr(self.node(ino_of(key)))
        if attr is None or not attr.nlink:
            return
        if key.startswith(b"sub/"):
            links = 2 + (value or 0) if is_head(key) else attr.nlink + (1 if value else -1)
            self.change_attr(attr, attr._replace(nlink=max(2, links)))
        elif value is not None:
            now = attr._replace(mtime_ns=value, ctime_ns=max(attr.ctime_ns, value))
            self.change_attr(attr, now)
