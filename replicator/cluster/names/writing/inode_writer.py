"""Publishes new files, new versions and changed attributes in etcd."""

import errno
import logging
import stat
from collections.abc import Callable
from functools import partial
from typing import Protocol

from fs.errors import FsError, exists
from fs.metadata.catalog import EditOvertaken, EditRefused, LocalCatalog, LockLost
from fs.metadata.sidecars import JOURNAL, WRITE_AHEAD_LOGS
from fs.metadata.usage import PREVIEW_XATTR, is_preview, preview_mark
from fs.types import NO_INODE, Attr, InodeNumber, Op
from replicator.cluster.names.cache.etcd_access import EtcdAccess
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.lookup.name_reader import NameReader
from replicator.cluster.names.model.closes import Close, Publication, decide_close
from replicator.cluster.names.model.content_versions import next_version
from replicator.cluster.names.model.name_changes import Namespace
from replicator.cluster.names.model.records import (
    CONFLICT_MARK,
    EDIT_MARK,
    LOG_MARK,
    PARTS_MARK,
    ROOT_PLACE,
    Place,
    Record,
    View,
    log_mark,
    replace,
    time_key,
    where_key,
)
from replicator.cluster.names.model.version_origins import RIGHT_BIT, Origin, pack_origin
from replicator.cluster.names.old_versions.lost_lines import REFUSED_EDIT, TWO_EDITORS
from replicator.cluster.names.requests.transactions import NO_OP, Transactions
from replicator.cluster.names.writing.in_place_edits import Edits

log = logging.getLogger("ckptfs.cluster")

MAX_XATTR_BYTES = 16 << 10  # of one file: they are part of its record
CAPABILITY_XATTR = b"security.capability"


class HolderChooser(Protocol):
    """Places the replicas of new versions."""

    def choose(self, ino: int, size: int) -> tuple[int, ...]:
        """Returns the arenas that are to store a file of this node, by node id and size."""


class InodeWriter:
    """Changes the records of inodes. *local* changes files that etcd does not have.

    *has_lapsed* returns whether this node's lease has ended in the last seconds.
    """

    def __init__(
        self,
        access: EtcdAccess,
        reader: NameReader,
        transactions: Transactions,
        namespace: Namespace,
        inodes: Inodes,
        local: LocalCatalog,
        holders: HolderChooser,
        has_lapsed: Callable[[float], bool],
    ) -> None:
        self._access = access
        self._reader = reader
        self._transactions = transactions
        self._namespace = namespace
        self._inodes = inodes
        self._cache = inodes.cache
        self._changes = inodes.changes
        self._index = inodes.index
        self._open_files = inodes.open_files
        self._arena_number = inodes.me.arena
        self._local = local
        self._holders = holders
        self._has_lapsed = has_lapsed
        self.edits = self._edits = Edits(inodes)

    def next_version(self, version: int) -> int:
        return next_version(self._arena_number, version)

    async def set_attr(self, attr: Attr, *, yields: bool = False) -> None:
        """Replaces an inode's attributes. A new version of a file becomes visible to all nodes.

        *yields*: raise EditOvertaken instead of replacing the changes of another node.
        """
        recorded = self._index.attr(attr.ino)
        if recorded is not None and self._edits.refused_at(recorded) is not None:
            if yields:
                raise EditOvertaken
            return
        try:
            await self._set_attr(attr, yields=yields)
        except LockLost:
            raise  # it is refused already
        except EditRefused:
            await self.refuse(attr.ino)
            raise
        self._edits.note_published(attr.ino)

    async def refuse(self, node: int) -> None:
        """Lets the descriptors of an outdated file publish nothing any more."""
        self._inodes.lost_lines.report_changes(self._inodes.ino(node), REFUSED_EDIT)
        place = next(iter(self._index.names(self._index.node_ids.current(node))), ROOT_PLACE)
        if place != ROOT_PLACE and self._inodes.is_unpublished(node):
            (directory, name), now_ns = place, self._open_files.arena.now_ns()
            await self._local.unlink(self._inodes.node(directory), name, now_ns, NO_OP)
            self._inodes.show(place)
        self._edits.refuse(node, place)
        await self._access.change(partial(self._withdraw_sidecars, place))

    def _withdraw_sidecars(self, database: Place, view: View) -> None:
        """Takes the journal of a refused transaction away: the next reader would apply it to the newer database.

        A write-ahead log has commits, and stays as NAME~NODE.
        """
        namespace, now_ns = self._namespace, self._open_files.arena.now_ns()
        for suffix in (JOURNAL, *WRITE_AHEAD_LOGS):
            place = database[0], database[1] + suffix
            record = view.name(place) if self._is_written_here(place) else None
            if record is None or record.writer != self._arena_number:
                continue
            if suffix == JOURNAL:
                namespace.drop(view, place, record, now_ns)
            elif not self._is_written_here(database):  # else it belongs to a newer connection
                free = namespace.free_place(view, place, NO_INODE)
                namespace.move(view, record, place, free, now_ns)

    def _is_written_here(self, place: Place) -> bool:
        attr = self._index.lookup(*place)
        return attr is not None and self._open_files.has_writers(attr.ino)

    async def _set_attr(self, attr: Attr, *, yields: bool) -> None:
        node = attr.ino
        if (before := self._index.attr(node)) is None:
            return
        if stat.S_ISREG(attr.mode) and attr.version != before.version:
            await self._set_version(before, attr, yields=yields)
        elif self._inodes.is_unpublished(node) or self._is_deleted(node):
            self._set_only_here(attr)
        else:
            if attr.atime_ns != before.atime_ns:
                with self._index.transaction():  # records have no atime, so it stays on this node
                    self._index.set_attr(before._replace(atime_ns=attr.atime_ns))
            await self._update(before, attr, is_written=False, is_unchanged=False)

    async def _set_version(self, before: Attr, attr: Attr, *, yields: bool) -> None:
        """Handles the new version that a close, an fsync or a truncation has given a file."""
        node, ino, now = attr.ino, self._inodes.ino(attr.ino), before
        if not self._transactions.claimed.is_set():
            # an earlier worker may have published these contents
            await self._access.ask(self._transactions.require_claim)
            now = self._index.attr(node) or before
        is_unchanged = not self._edits.is_changed(before, attr)
        if is_unchanged and not self._open_files.is_unfinished(node):
            has_stores = await self._edits.has_stores(before)
            if has_stores:
                attr, is_unchanged = self._edits.touch(attr), False
            elif (
                has_stores is False and attr.mode == before.mode and self._edits.is_foreign(before)
            ):
                # a new version would give the next connection on that node another backing file than the open ones
                return
        is_rewritten_elsewhere = is_unchanged and self._inodes.node(ino) != node
        if self._was_sent_by_earlier_worker(now, attr) or is_rewritten_elsewhere:
            known = self._cache.published(ino)
            if known is None or known.version < now.version:
                # fsync waits for copies of the version that it knows
                await self._access.ask(self._reader.read_inode, ino)
            return
        is_unfinished = self._open_files.is_unfinished(node)
        if yields and attr.size and not self._changes.is_emptied(node):
            is_unfinished = False  # another rank has only sized the file during this close
        is_new = self._inodes.is_unpublished(node)
        if is_new and (is_unfinished or not before.nlink):
            self._set_only_here(attr)
        elif is_new:
            async with self._edits.publishing(node):
                await self.publish(attr, yields=yields)
        elif self._is_deleted(node):
            if not is_unfinished:
                # the next holder of a lost lock may have deleted the file
                await self._access.ask(self._transactions.require_admission)
                self._require_unrefused(node, yields=yields)
            self._set_only_here(attr)
        elif is_unfinished:
            # only the contents wait for the close; a truncation can also clear suid
            truncated = attr._replace(mode=before.mode, uid=before.uid, gid=before.gid)
            self._edits.note_truncation(before)
            with self._index.transaction():
                self._inodes.note_ahead(node, before.version)
                self._index.set_attr(truncated)
            if attr != truncated:
                await self._update(truncated, attr, is_written=False, is_unchanged=False)
        else:
            async with self._edits.publishing(node):
                await self._update(
                    before, attr, is_written=True, is_unchanged=is_unchanged, yields=yields
                )

    def _was_sent_by_earlier_worker(self, recorded: Attr, attr: Attr) -> bool:
        ino = self._inodes.ino(attr.ino)
        if recorded.version != self._inodes.recovered.get(ino):
            return False
        if self._edits.is_changed(recorded, attr) or is_preview(self._index, recorded):
            return False
        known = self._cache.published(ino)
        # it is sent again if the other nodes took that version for lost
        return known is None or not known.stands_in_for(recorded.version)

    def _set_only_here(self, attr: Attr) -> None:
        """Changes a file that etcd does not have yet, or has deleted."""
        with self._index.transaction():
            if not self._inodes.is_unpublished(attr.ino):
                self._inodes.note_ahead(attr.ino)
            self._index.set_attr(attr)

    def _is_deleted(self, node: int) -> bool:
        """Returns whether an inode has no name left in etcd."""
        ino = self._inodes.ino(node)
        known = self._cache.get(where_key(ino))
        # a restore of etcd can bring back a file that was deleted here
        return known is not None and known.value is None and not self._cache.places(ino)

    def _is_fenced(self, node: int, found: Record | None) -> bool:
        """Returns whether a file, which was opened under a lease that has ended, must not replace another node's."""
        open_s = self._open_files.writing_for_s(node)
        if found is None or found.writer == self._arena_number or open_s is None:
            return False
        open_s = min(open_s, self._open_files.since_lock_s(node))
        return node not in self._open_files.logs and self._has_lapsed(open_s)

    def _require_unrefused(self, node: int, *, yields: bool) -> None:
        """Raises EditRefused or EditOvertaken if a file was fenced while its change has waited."""
        recorded = self._index.attr(node)
        if recorded is not None and self._edits.refused_at(recorded) is not None:
            raise EditOvertaken if yields else LockLost

    def _outcome(self, close: Close, *, yields: bool) -> Publication:
        """Decides a close. Raises EditRefused, or EditOvertaken if it needs the newest version's contents."""
        outcome = decide_close(close._replace(can_merge=yields))
        if outcome is Publication.REFUSE and (close.is_fenced or not yields):
            raise EditRefused
        if yields and outcome in (Publication.MERGE, Publication.DISPLACE, Publication.REFUSE):
            raise EditOvertaken
        return outcome

    async def publish(
        self, attr: Attr, place: Place | None = None, op: Op = NO_OP, *, yields: bool = False
    ) -> None:
        """Publishes a file that only this node knows. *place*: its first name, which must be free."""
        node, now_ns = attr.ino, self._open_files.arena.now_ns()
        at = place or self._index.names(node)[0]
        as_preview = self._open_files.previews.get(node) == attr.version
        attr = attr._replace(version=max(attr.version, next_version(self._arena_number, 0)))
        names = self._index.xattr_names(node)
        record = replace(
            record_of(attr, self._arena_number),
            holders=self._holders.choose(node, attr.size),
            xattrs={name: self._index.xattr(node, name) or b"" for name in names},
        )
        record = _marked(record, as_preview=as_preview)

        is_outdated = False

        def decide(view: View) -> Record:
            nonlocal is_outdated
            self._require_unrefused(node, yields=yields)
            # another process may have changed the contents since
            view.attr = now = self._inodes.observe(attr) or attr
            if place is not None and view.name(place) is not None:
                raise exists()
            mark, other = None, view.name(at)
            is_conflict = bool(other and other.is_file and other.size and other.ino != record.ino)
            if node in self._open_files.logs:
                mark = CONFLICT_MARK if is_conflict else LOG_MARK
            elif self._changes.has_editors(node) and now.size:
                mark = EDIT_MARK
            elif self._changes.has_gaps(now):
                mark = PARTS_MARK
            # on one machine, both creators would have opened the same file
            is_fenced = self._is_fenced(node, other)
            is_rival = other is not None and (is_fenced or self._edits.is_rival(node, other))
            close = self._edits.describe(attr, now, other if is_rival else None)
            close = close._replace(is_fenced=is_fenced, is_syncing=close.is_syncing and is_conflict)
            outcome = self._outcome(close, yields=yields)
            is_outdated = is_conflict and outcome is Publication.DISPLACE
            new = replace(record, size=now.size, mtime_ns=now.mtime_ns, target=mark)
            if outcome is Publication.FENCED:
                log.warning("conflict: keeping the newer %r from another node", at[1])
                free = self._namespace.free_place(view, at, record.ino)
                return self._namespace.publish(view, free, new, now_ns)
            new = self._namespace.publish(view, at, new, now_ns)
            view.attr = now._replace(version=new.version)
            return new

        if (await self._access.change(decide, op)).target == CONFLICT_MARK:
            self._inodes.lost_lines.report(record.ino)
        elif is_outdated:
            self._inodes.lost_lines.report_changes(record.ino, TWO_EDITORS)

    async def _update(
        self,
        before: Attr,
        attr: Attr,
        *,
        is_written: bool,
        is_unchanged: bool,
        yields: bool = False,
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
                self._inodes.kept.note_unchanged(before, attr.version)
            changed |= {
                "version": attr.version,
                "writer": self._arena_number,
                "holders": self._holders.choose(node, attr.size),
            }
        as_preview = self._open_files.previews.get(node) == attr.version
        keeps_capability = self._index.xattr(node, CAPABILITY_XATTR) is not None
        now_ns = self._open_files.arena.now_ns()
        place = next(iter(self._cache.places(ino)), ROOT_PLACE)

        def change(old: Record) -> Record:
            new = replace(old, **changed)
            if CAPABILITY_XATTR in old.xattrs and not keeps_capability:
                xattrs = {k: v for k, v in old.xattrs.items() if k != CAPABILITY_XATTR}
                new = replace(new, xattrs=xattrs)
            return _marked(new, as_preview=as_preview) if is_written else new

        base, is_in_place = self._edits.base_of(before), self._edits.is_in_place(before)
        outcome = Publication.PUBLISH

        def decide(view: View) -> Record | None:
            nonlocal outcome
            if is_written:
                self._require_unrefused(node, yields=yields)
                old, _ = self._namespace.find(view, place, ino)
                now = self._index.attr(node)
                if before.cached and now is not None and not now.cached:
                    return old  # others have rewritten the file, and no contents from here are left
                is_newer = bool(
                    old and old.version > before.version and not old.stands_in_for(before.version)
                )
                is_fenced = is_newer and self._is_fenced(node, old)
                is_rival = old is not None and self._edits.is_outdated(base, old)
                is_rival |= is_fenced or (is_newer and is_unchanged)
                contents = self._inodes.observe(attr) or attr
                close = self._edits.describe(before, contents, old if is_rival else None)
                is_changed = not is_unchanged or (not is_newer and not is_in_place)
                close = close._replace(is_changed=is_changed, is_fenced=is_fenced)
                outcome = self._outcome(close, yields=yields)
                if outcome is Publication.FENCED:
                    log.warning("conflict: keeping the newer %r from another node", place[1])
                if outcome in (Publication.NOTHING, Publication.FENCED):
                    return old
                changed.update(
                    size=contents.size, mtime_ns=contents.mtime_ns, ctime_ns=contents.ctime_ns
                )
                is_edit = self._changes.has_editors(node) and not is_unchanged
                is_edit |= bool(old and old.is_edit and before.size and not is_rival)
                is_edit &= not self._changes.is_emptied(node)
                if self._changes.is_emptied(node):
                    has_parts = self._changes.has_gaps(contents)
                else:  # a union has no writers, and no name yet
                    is_union = not before.nlink and not self._open_files.count_writers(node)
                    has_parts = is_union or bool(old and old.has_parts and not is_rival)
                mark = EDIT_MARK if is_edit else PARTS_MARK if has_parts else None
                changed["target"] = self._log_mark(before, old) or mark
                if old is not None:
                    origin = self._edits.origin_of(old, before, contents, is_edit=is_in_place)
                    if old.xattrs.get(PREVIEW_XATTR) == preview_mark(old.version):
                        origin = old.origin  # a preview is no earlier state to go back to
                    right = RIGHT_BIT if old.right_holder == self._arena_number else 0
                    changed["rdev"] = pack_origin(origin, attr.version, old.version) | right
            new = self._namespace.update(view, place, ino, change, now_ns)
            if is_written and new is not None:
                view.attr = contents._replace(version=new.version)
            elif new is not None and new.is_dir and "mtime_ns" in changed:
                view.put(time_key(ino), new.mtime_ns)
            return new

        if await self._access.change(decide) is None:
            with self._index.transaction():
                self._index.set_attr(attr._replace(nlink=0))
        elif changed.get("target") == CONFLICT_MARK:
            self._inodes.lost_lines.report(ino)
        elif outcome is Publication.DISPLACE:
            self._inodes.lost_lines.report_changes(ino, TWO_EDITORS)

    def _log_mark(self, before: Attr, old: Record | None) -> bytes | None:
        """Returns the mark of a version that continues *before* and replaces *old*; None if the file is no log."""
        if old is not None and old.is_log and old.stands_in_for(before.version):
            return LOG_MARK
        if old is None or before.ino not in self._open_files.logs:
            return None
        is_truncated_here = old.version == self._inodes.ahead().get(before.ino)
        is_truncated = is_truncated_here if old.size else Origin.REPLACED in old.origin
        mark = log_mark(old.version if is_truncated else old.truncated_after)
        is_current = self._inodes.node(old.ino) == before.ino  # else *old* may be a union
        if (old.writer == self._arena_number and is_current) or not old.size:
            return mark
        is_continued = (old.size, old.mtime_ns) == (before.size, before.mtime_ns)
        is_known = old.version == before.version or is_continued or is_truncated_here
        return mark if is_known else CONFLICT_MARK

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
        if self._inodes.observe(recorded) and not self._inodes.is_written(recorded):
            self._inodes.kept.keep(recorded)

    async def set_xattr(
        self, ino: int, name: bytes, value: bytes | None, now_ns: int, op: Op
    ) -> None:
        """Sets an extended attribute, or removes it if *value* is None. Raises FsError ENODATA, ENOSPC."""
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

        await self._access.change(decide, op)


def _marked(record: Record, *, as_preview: bool) -> Record:
    """Returns the record of a new version with the mark of a preview, or without an earlier one."""
    xattrs = {name: value for name, value in record.xattrs.items() if name != PREVIEW_XATTR}
    if as_preview:
        xattrs[PREVIEW_XATTR] = preview_mark(record.version)
    return replace(record, xattrs=xattrs)


def record_of(attr: Attr, writer: int) -> Record:
    """Returns the record of a new inode."""
    return Record(
        InodeNumber(attr.ino), attr.mode, attr.uid, attr.gid, ctime_ns=attr.ctime_ns, mtime_ns=attr.mtime_ns,
        version=attr.version, size=attr.size, writer=writer, rdev=attr.rdev,
    )  # fmt: skip
