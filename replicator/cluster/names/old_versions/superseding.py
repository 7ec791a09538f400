"""Turns a cached version into a previous copy when another node replaces it (names.old_versions.previous_copies)."""

from fs.cache.open_files import OpenFiles
from fs.metadata.database import Index
from fs.types import Attr, InodeNumber
from replicator.cluster.names.model.content_versions import closed_ns
from replicator.cluster.names.model.records import Record
from replicator.cluster.names.model.version_origins import Origin
from replicator.cluster.names.old_versions.previous_copies import (
    PreviousCopies,
    PreviousCopy,
    synced_label,
)

# A second link keeps a held version from moving to the disk, so large saves are left to the keeper.
MAX_HELD_BYTES = 16 << 20


class Superseding:
    """Fills *previous* from the files in *index*. Call it before a record is applied to them."""

    def __init__(self, index: Index, open_files: OpenFiles, previous: PreviousCopies) -> None:
        self._index = index
        self._open_files = open_files
        self._previous = previous

    def note_version(self, local: Attr, record: Record) -> None:
        """Keeps the contents *local*, which the newer *record* replaces."""
        self._previous.note_version(record)
        if record.is_fallback:
            return  # they may be a sidecar that no longer fits
        is_output = Origin.EDITED in record.origin or self._previous.is_synced(record.ino)
        if record.is_log:
            if record.size and local.cached and local.size:
                self._previous.keep(PreviousCopy(record.ino, local.version, local.size), local.ino)
        elif is_output or (record.origin and not self._is_large_save(local)):
            is_next = record.follows(local.version)
            self._keep(record.ino, local, closed_ns(record.version) if is_next else 0)

    def note_message(self, record: Record) -> None:
        """Handles a record from the inbox. This node may no longer be a holder, or the file may be deleted."""
        local = self._index.attr_by_number(record.ino)
        if record.links:
            if local is not None and local.version < record.version and not record.is_log:
                self.note_version(local, record)
            return
        if (successor := record.successor()) is not None and not self._has_synced(successor[0]):
            number, place = successor
            self._previous.drop(number)
            if (older := self._previous.get(record.ino)) is not None:
                self._previous.rename(older, older._replace(number=number))
            if local is not None and not self._is_large_save(local):
                self._keep(number, local, record.ctime_ns if local.version == record.version else 0)
            if self._previous.get(number) is not None:
                self._previous.names[number] = place, record.uid
        self._previous.drop(record.ino)

    def _has_synced(self, number: InodeNumber) -> bool:
        """Returns whether the previous copy of a file has all bytes of its current version."""
        attr, copy = self._index.attr_by_number(number), self._previous.get(number)
        return bool(attr and copy and copy.version == synced_label(attr.version))

    def _is_large_save(self, local: Attr) -> bool:
        return local.size > MAX_HELD_BYTES and bool(self._open_files.pins.held.of_file(local.ino))

    def _keep(self, number: InodeNumber, local: Attr, replaced_ns: int) -> None:
        if local.cached and local.size and not self._open_files.has_unsaved_bytes(local):
            times_ns = local.mtime_ns, closed_ns(local.version), replaced_ns
            self._previous.keep(
                PreviousCopy(number, local.version, local.size, *times_ns), local.ino
            )
