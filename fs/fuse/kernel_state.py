"""What the kernel still knows of a mount's earlier arenas, after its node has joined another cluster.

The mount stays attached, so the kernel goes on with its node ids, open files and listings.

Invariants:
- The node ids of two clusters differ (replicator.cluster.joining), so an old one names no new file.
- A directory keeps its node id if the new cluster has its path. Working directories and bind mounts then go on.
- Each request for an open file of an earlier arena, and the rest of each listing, fails with ESTALE.
- The processes that have saved there, or held a lock, are fenced before the new arena serves.
"""

import contextlib
from pathlib import Path

import msgspec

from fs.fuse import protocol
from fs.fuse.takeover import OpenTable, SuspendedRequests, take_requests
from fs.metadata.database import FIRST_COOKIE, Index
from fs.posix.fences import Fence
from fs.types import FH_INO_MASK


class KernelState(msgspec.Struct, frozen=True):
    """A file in the run directory. The fields from *requests* on are empty once a worker has taken them over.

    *directories*: the node id of the parent, the name, and the node id.
    """

    init_request: bytes = b""
    open_nodes: frozenset[int] = frozenset()
    next_cookie: int = FIRST_COOKIE
    requests: list[bytes] = []
    backing_ids: set[int] = set()
    directories: list[tuple[int, bytes, int]] = []
    fences: list[Fence] = []

    @classmethod
    def read(cls, path: Path) -> KernelState | None:
        """Returns None if the mount has had one arena. Raises OSError."""
        with contextlib.suppress(FileNotFoundError):
            return msgspec.msgpack.decode(path.read_bytes(), type=cls)
        return None

    @classmethod
    def of_arena(cls, path: Path, index: Index, fences: list[Fence]) -> KernelState:
        """Returns the state that includes the present arena. No worker may run. Raises OSError."""
        before, table = cls.read(path) or cls(), OpenTable(index.path.parent, fresh=False)
        return cls(
            before.init_request or table.init_request,
            before.open_nodes | {fh & FH_INO_MASK for fh, _ in table.opens()},
            max(before.next_cookie, index.next_cookie),
            before.requests + take_requests(index.path.parent),
            before.backing_ids | table.backing_ids() - {0},
            before.directories or index.directories(),
            before.fences + fences,
        )

    def save(self, path: Path) -> None:
        """Raises OSError."""
        temporary = path.with_suffix(".new")
        temporary.touch(mode=0o600)
        temporary.write_bytes(msgspec.msgpack.encode(self))
        temporary.rename(path)

    def continue_in(self, table: OpenTable, index: Index) -> None:
        """Makes a new arena look as if a dead worker had served the mount from it."""
        index.begin_cookies(self.next_cookie)
        suspended = SuspendedRequests(index.path.parent, fresh=False)
        for request in self.requests:
            suspended.save(request)
        table.init_request = self.init_request

    def taken_over(self) -> KernelState:
        """Returns the part that every later worker needs."""
        return msgspec.structs.replace(
            self, requests=[], backing_ids=set(), directories=[], fences=[]
        )

    def is_stale(self, opcode: int, request: memoryview) -> bool:
        """Returns whether a request is for an open file or a listing of an earlier arena."""
        if opcode == protocol.READDIRPLUS:
            return FIRST_COOKIE <= protocol.cookie_of(request) < self.next_cookie
        return not self.open_nodes.isdisjoint(protocol.nodes_of(request))
