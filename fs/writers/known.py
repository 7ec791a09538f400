"""The keeper's copy of the journals of all nodes (fs.writers.journal)."""

import logging
import posixpath
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import msgspec

from fs.checkpoints.completeness import role_of
from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.checkpoints.learning import without_part
from fs.checkpoints.records import SavedFile, replace
from fs.types import InodeNumber
from fs.writers.journal import decode_row
from fs.writers.writes import Kind, Write, Writer, WriterId

log = logging.getLogger("ckptfs.keeper")


@dataclass
class _Rows:
    """The rows of one process. *whole* and *places* are computed when they are needed."""

    writer: Writer | None = None
    writes: dict[int, Write] = field(default_factory=dict)
    whole: Writer | None = None
    places: set[str] | None = None


class KnownWriters:
    """All recorded processes. Rows may arrive in any order."""

    def __init__(self) -> None:
        self._rows: dict[WriterId, _Rows] = {}
        self._by_ino: dict[InodeNumber, set[Write]] = {}
        self._overwrites: dict[str, Write] = {}  # the last one of each key

    def take_over(self, other: KnownWriters) -> None:
        self._rows, self._by_ino = other._rows, other._by_ino
        self._overwrites = other._overwrites

    def apply(self, arena: int, name: str, value: bytes | None) -> None:
        """Takes a row of the journal of an arena. None: it was deleted."""
        try:
            number, serial, row = decode_row(name, value)
        except (ValueError, msgspec.MsgspecError) as error:
            log.error("ignoring the record %r of a writer: %s", name, error)
            return
        rows = self._rows.setdefault((arena, number), _Rows())
        rows.whole = rows.places = None
        if (old := rows.writes.pop(serial, None)) is not None and old.ino in self._by_ino:
            self._by_ino[old.ino].discard(old)
            if not self._by_ino[old.ino]:
                del self._by_ino[old.ino]
        if old is not None and self._overwrites.get(old.key) == old:
            del self._overwrites[old.key]
        if isinstance(row, Write):
            rows.writes[serial] = row
            if row.replaced_ns is not None:
                self._overwrites[row.key] = row
            if row.kind in (Kind.FILE, Kind.MOVE, Kind.DELETE):
                self._by_ino.setdefault(row.ino, set()).add(row)
        elif not serial:
            rows.writer = row
        if rows.writer is None and not rows.writes:
            del self._rows[arena, number]

    def get(self, writer_id: WriterId | None) -> Writer | None:
        """Returns a process with its changes. It is the same object until it changes."""
        rows = self._rows.get(writer_id) if writer_id else None
        if rows is None or rows.writer is None:
            return None
        if rows.whole is None:
            rows.whole = replace(
                rows.writer, writes=tuple(map(rows.writes.__getitem__, sorted(rows.writes)))
            )
        return rows.whole

    def _all(self, ids: Iterable[WriterId | None]) -> list[Writer]:
        return list(filter(None, map(self.get, ids)))

    def ids(self) -> list[WriterId]:
        return list(self._rows)

    def arenas(self) -> set[int]:
        return {arena for arena, _ in self._rows}

    def of_user(self, uid: int) -> list[Writer]:
        rows = self._rows.items()
        return self._all(one for one, own in rows if own.writer and own.writer.uid == uid)

    def of_arena(self, arena: int) -> list[Writer]:
        return self._all(writer_id for writer_id in self._rows if writer_id[0] == arena)

    def last_active_below(self, directory: str, since_ns: int) -> list[Writer]:
        """Returns the processes whose last change lies below a directory, and is recent or still open.

        They run, or have just died: the news of that can arrive later than their rows.
        """
        ids = []
        for writer_id, rows in self._rows.items():
            if (writer := rows.writer) is None or not rows.writes:
                continue
            if not writer.ended_ns or (writer.has_died and writer.ended_ns > since_ns):
                last = rows.writes[max(rows.writes)]
                if last.key.startswith(directory) and (last.is_open or last.ended_ns > since_ns):
                    ids.append(writer_id)
        return self._all(ids)

    def with_children(self, parent: Writer) -> list[Writer]:
        return [parent, *(one for one in self.of_arena(parent.id[0]) if one.parent == parent.id)]

    def _entries(self, ino: InodeNumber, kind: Kind) -> list[Write]:
        return [write for write in self._by_ino.get(ino, ()) if write.kind is kind]

    def deletion_of(self, ino: InodeNumber) -> Write | None:
        return next(iter(self._entries(ino, Kind.DELETE)), None)

    def deleter_of(self, ino: InodeNumber) -> Writer | None:
        return self.get(deletion.writer) if (deletion := self.deletion_of(ino)) else None

    def renamers_of(self, ino: InodeNumber) -> list[Writer]:
        return self._all({write.writer for write in self._entries(ino, Kind.MOVE)})

    def replacer_of(self, file: SavedFile) -> Writer | None:
        """Returns the process that has last overwritten a key, if it has found this version there."""
        write = self._overwrites.get(file.key)
        return self.get(write.writer) if write and write.replaced_ns == file.mtime_ns else None

    def editors(self) -> dict[InodeNumber, list[Writer]]:
        """Returns the processes that have each inode in their `changed`."""
        editors: dict[InodeNumber, list[Writer]] = {}
        ids = (one for one, rows in self._rows.items() if rows.writer and rows.writer.changed)
        for writer in self._all(ids):
            for ino, _ in writer.changed:
                editors.setdefault(ino, []).append(writer)
        return editors

    def editors_of(self, file: SavedFile, until_ns: int) -> list[Writer]:
        """Returns the processes that have changed a version in place, or have read its key and replaced it once."""

        def is_editor(writer: Writer) -> bool:
            writes = (one for one in writer.writes if one.key == file.key)
            times_ns = [one.began_ns for one in writes if one.kind in (Kind.FILE, Kind.MOVE)]
            is_once = len(times_ns) == 1 and file.mtime_ns < times_ns[0] < until_ns
            is_in_place = (file.ino, file.mtime_ns) in writer.changed
            return is_in_place or (is_once and file.key in writer.loaded)

        return list(filter(is_editor, self._all(self._rows)))

    def last_write(self, ino: InodeNumber) -> Write | None:
        """Returns the entry of the process that has created or truncated an inode last."""
        return max(self._entries(ino, Kind.FILE), key=lambda write: write.began_ns, default=None)

    def is_resumed_from(self, key: str) -> bool:
        """Returns whether a process has loaded a large file, and has then overwritten it or a file beside weights."""
        write = self._overwrites.get(key)
        writer = self._rows[write.writer].writer if write else None
        return writer is not None and any(
            one == key
            or (kind_of(one) is WEIGHTS and posixpath.dirname(one) == posixpath.dirname(key))
            for one in writer.loaded
        )

    def replaced_ns(self, files: Mapping[str, SavedFile]) -> dict[str, int]:
        """Returns the times of the versions that some files have replaced, by key."""
        times_ns = {}
        for key in files.keys() & self._overwrites.keys():
            write, file = self._overwrites[key], files[key]
            if write.has_made(file):
                times_ns[key] = write.replaced_ns or 0
            elif write.kind is Kind.FILE and write.ended_ns < file.mtime_ns:
                # The entry of the newest version has not arrived yet.
                times_ns[key] = write.began_ns
        return times_ns

    def was_closed_by_death(self, file: SavedFile) -> bool:
        write = self.last_write(file.ino)
        return write is not None and write.is_open and write.size > 0 and write.has_made(file)

    def authors(self, files: Iterable[SavedFile]) -> list[Writer]:
        """Returns the processes that have written these versions."""
        writes = (
            one
            for file in files
            for one in self._entries(file.ino, Kind.FILE)
            if one.has_made(file)
        )
        return self._all(sorted({write.writer for write in writes}))

    def near(self, first: Writer, *, with_siblings: bool = False) -> list[Writer]:
        """Returns the processes of the same user that write like directories, and their parents and children.

        *with_siblings*: also those that write critic/ beside actor/.
        """
        places = {place for one in self.with_children(first) for place in self._places(one.id)}
        ids = {first.id} | {one for one in self._rows if not places.isdisjoint(self._places(one))}
        if with_siblings:
            places |= set(map(posixpath.dirname, places))
            for one in self._rows:
                if any({place, posixpath.dirname(place)} & places for place in self._places(one)):
                    ids.add(one)
        parents = {writer.parent for writer in self._all(ids)}
        return self._all(
            one
            for one, rows in self._rows.items()
            if rows.writer
            and rows.writer.uid == first.uid
            and (one in ids or one in parents or rows.writer.parent in ids)
        )

    def _places(self, writer_id: WriterId) -> set[str]:
        rows = self._rows.get(writer_id, _Rows())
        if rows.places is None:
            keys = [write.key for write in rows.writes.values()]
            if rows.writer is not None and not rows.writer.has_ended_well and not keys:
                keys += rows.writer.loaded  # a rank that has resumed, before its first file
            directories = set(map(role_of, set(map(posixpath.dirname, keys))))
            directories |= set(map(without_part, directories))
            # step_5/model/ and step_5/optim/ are one place
            rows.places = directories | {
                one.rpartition("#")[0] for one in directories if "#" in one
            }
        return rows.places
