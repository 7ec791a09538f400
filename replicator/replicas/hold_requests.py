"""Answers the nodes that ask this one to keep the versions which they have open.

Invariants:
- A request is recorded even if this node lacks the version: its replica or its upload may be on the way.
- Only the publishing node names objects, because only it can keep them.
"""

import contextlib
import enum
from typing import Annotated

import msgspec
import trio

from fs.cache.pins import VersionId
from fs.errors import FsError
from fs.metadata.object_table import ObjectTable
from fs.threads import in_slices
from replicator.cluster.membership import Membership
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.transport.messages import HoldRequest, Refused
from replicator.replicas.locations import KnownObjects

MAX_VERSIONS = 60  # in each list of a request, which has at most 6 KiB
MAX_OBJECTS = 4  # of one version
EXPIRY_CHECK_S = 5.0

_ObjectKey = Annotated[str, msgspec.Meta(pattern="^[^\0]+$")]


class CopyState(enum.IntEnum):
    """The state of a version in one place."""

    MISSING = 0
    CURRENT = 1
    RETIRED = 2  # its file was deleted or overwritten


class Holding(msgspec.Struct, frozen=True):
    """The copies of a version that a node keeps. *objects*: keys and ETags."""

    arena: CopyState = CopyState.MISSING
    store: CopyState = CopyState.MISSING
    objects: tuple[tuple[_ObjectKey, str], ...] = ()


class HoldServer:
    """Executes the requests. *records*: None without an object store."""

    def __init__(
        self, inodes: Inodes, membership: Membership, records: KnownObjects | None
    ) -> None:
        self._index = inodes.index
        self._readers = inodes.readers
        self._held = inodes.open_files.pins.held
        self._objects = ObjectTable(inodes.index)
        self._membership = membership
        self._records = records

    def answer(self, request: HoldRequest) -> list[Holding]:
        """Records a request, and describes each version that it holds. Raises Refused if the index is full."""
        try:
            for version in request.release:
                self._readers.remove(request.reader, version)
            self._readers.add(request.reader, request.hold)
            return [self._describe(version) for version in request.hold]
        except FsError as error:
            raise Refused(str(error), retry=True) from None

    def _describe(self, version: VersionId) -> Holding:
        if version not in self._held.read:
            return Holding()
        attr = self._index.attr_by_number(version[0])
        if attr is not None and not attr.nlink:
            self._readers.hold(attr.ino)  # a process here may still have it open
            attr = None
        arena = CopyState.RETIRED if version in self._held else CopyState.MISSING
        if self._readers.size_in(attr, version[1]):
            arena = CopyState.CURRENT
        if not (objects := self._objects_of(version)):
            return Holding(arena)
        is_current = attr is not None and attr.version == version[1]
        return Holding(arena, CopyState.CURRENT if is_current else CopyState.RETIRED, objects)

    def _objects_of(self, version: VersionId) -> tuple[tuple[str, str], ...]:
        if self._records is None or not self._records.is_publisher:
            return ()
        node_ids = self._index.node_ids
        return tuple(
            (stored.key, stored.etag)
            for node in (node_ids.node(version[0]), *node_ids.older(version[0]))
            for stored in self._objects.of(node)
            if stored.version == version[1]
        )[:MAX_OBJECTS]

    async def run(self) -> None:
        """Forgets dead readers until cancelled."""
        while True:
            await trio.sleep(EXPIRY_CHECK_S)
            async for version in in_slices(list(self._held.read)):
                with contextlib.suppress(FsError):  # the next check tries again
                    self._readers.expire(
                        version, self._membership.members, may_pause=not self._membership.expires
                    )
