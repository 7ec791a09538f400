"""Asks the holders of a file for a copy of its synced bytes (replicas.fallback.synced_copies), and waits for that.

Invariant: a version is settled only when another node or the store has it, or it is gone. If the holders are full, or
have failed for CALL_S, the wait returns that obstacle.
"""

import contextlib
import logging
import math
import os
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass

import trio

from fs.storage.base import StoreError
from fs.threads import Signal, run_in_thread
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.model.content_versions import arena_of
from replicator.cluster.names.model.records import Record
from replicator.cluster.names.old_versions.previous_copies import MAX_SYNCED, goes_on
from replicator.cluster.transport.messages import CopySynced, PiecesRequest, Refused
from replicator.cluster.transport.peer_client import CALL_S, PAUSE_S, PeerClient
from replicator.replicas.fallback.pieces import Pieces, hash_pieces
from replicator.replicas.fallback.synced_copies import WHOLE_BYTES, Progress
from replicator.replicas.locations import ReplicaLocations

log = logging.getLogger("ckptfs.copies")

POLL_S = 0.05
FAILING_S = 3 * CALL_S  # after the last failed request
CALLS_AT_ONCE = 16  # their threads wait for nodes that need threads too


_Answers = dict[str, Progress | None]  # by node; None: it has failed


@dataclass(eq=False)
class _Synced:
    """A file whose version *wanted* is to be copied. No call waits for the version *settled* or an earlier one."""

    wanted: int = 0
    settled: int = 0
    is_copying: bool = False
    obstacle: str = ""  # of its last attempt, with the remedy
    pieces: Pieces | None = None


class SyncRequests:
    """The writer's side. Files are given by node id. *start_soon* runs a task in the background."""

    def __init__(
        self,
        metadata: ClusterMetadata,
        locations: ReplicaLocations,
        peers: PeerClient,
        start_soon: Callable[..., None],
    ) -> None:
        self.changed = Signal()
        self._metadata = metadata
        self._inodes = metadata.inodes
        self._open_files = metadata.open_files
        self._me = metadata.me
        self._locations = locations
        self._peers = peers
        self._start_soon = start_soon
        self._files: OrderedDict[int, _Synced] = OrderedDict()
        self._failing: dict[str, float] = {}  # holders for which no call waits, and until when
        self._limiter = trio.CapacityLimiter(CALLS_AT_ONCE)

    def has_waited(self, ino: int) -> bool:
        return ino in self._files

    def overtaken_version(self, ino: int) -> int:
        """Returns the version of this node's writers if no fsync has waited for it, and a newer one exists; else 0."""
        record, attr = self._locations.record(ino), self._inodes.index.attr(ino)
        if record is None or attr is None or not self._open_files.has_writers(ino):
            return 0
        is_overtaken = self._files.get(ino, _Synced()).settled < attr.version < record.version
        return attr.version if is_overtaken and arena_of(attr.version) == self._me.arena else 0

    def only_here(self, ino: int) -> Record | None:
        """Returns the record of a file if this node has written its version, and other nodes may lack that."""
        record, attr = self._locations.record(ino), self._inodes.index.attr(ino)
        if record is None or attr is None or not (attr.nlink and attr.cached and record.size):
            return None
        if record.writer != self._me.arena:
            return None
        if self._inodes.changes.is_emptied(ino):
            return None  # the job is replacing these bytes
        is_safe = self._locations.is_uploaded(ino, record.version)
        return None if is_safe or not self._locations.replicas_of(ino) else record

    async def wait(self, ino: int, version: int) -> str:
        """Waits until the holders or the store have a version. Returns "", or why no holder takes it now."""
        file = self._files.setdefault(ino, _Synced())
        self._files.move_to_end(ino)
        if len(self._files) > MAX_SYNCED and not next(iter(self._files.values())).is_copying:
            self._inodes.changes.forget_written(self._files.popitem(last=False)[0])
        file.wanted = max(file.wanted, version)
        if file.settled < version and not file.is_copying:
            file.is_copying, file.obstacle = True, ""
            self._start_soon(self._copy, ino, file)
        while file.settled < version and (record := self.only_here(ino)) is not None:
            holders = self._holders(record)
            if holders and all(map(self._is_failing, holders)):
                return f"node {holders[0]} does not copy it; check that node and the network"
            if not file.is_copying:
                return file.obstacle or "its copy was interrupted"
            await self.changed.next.wait()
        return ""

    # copies

    def _holders(self, record: Record) -> list[str]:
        names = self._locations.arenas()
        return [names[one] for one in record.holders if one in names and one != self._me.arena]

    def _is_failing(self, node: str) -> bool:
        return trio.current_time() < self._failing.get(node, -math.inf)

    def warn(self, ino: int, cause: str) -> None:
        self._inodes.lost_lines.report_risk(self._inodes.ino(ino), cause)

    async def _copy(self, ino: int, file: _Synced) -> None:
        """Repeats the requests to the holders until they have the wanted version, or cannot get it."""
        asked_s = answered_s = trio.current_time()
        try:
            while file.settled < file.wanted and (record := self.only_here(ino)) is not None:
                has_lost_holders = len(record.holders) > 1 and not self._holders(record)
                may_get_others = has_lost_holders and len(self._locations.arenas()) != 1
                if may_get_others and trio.current_time() < asked_s + CALL_S:
                    await trio.sleep(POLL_S)  # replicator.replicas.holders names others
                    continue
                wanted, answers = file.wanted, await self._copy_once(ino, file, record)
                failures = [node for node, progress in answers.items() if progress is None]
                asked_s = trio.current_time()
                if is_late := bool(failures) and asked_s >= answered_s + CALL_S:
                    self._failing |= dict.fromkeys(failures, asked_s + FAILING_S)
                if Progress.DONE in answers.values() and (is_late or not failures):
                    file.settled, answered_s = max(wanted, record.version), asked_s
                elif not failures:
                    file.obstacle = "no other node has room for a copy; add a node, or memory"
                    return
                self.changed.send()
                if file.settled < wanted:
                    await trio.sleep(PAUSE_S if all(map(self._is_failing, failures)) else POLL_S)
            file.settled = max(file.settled, file.wanted)
        except OSError as error:
            file.obstacle = f"it cannot be read ({error}); check the disk"
        except Exception:
            log.exception("cannot copy the synced bytes of inode %d", ino)
        finally:
            file.is_copying = False
            self.changed.send()

    async def _copy_once(self, ino: int, file: _Synced, record: Record) -> _Answers:
        """Asks each holder for a copy. Raises OSError."""
        if not (holders := self._holders(record)):
            return {}
        known, file.pieces = file.pieces, None
        # A file that was written once usually has its replica, and needs no patch.
        if record.size > WHOLE_BYTES and (goes_on(record) or self._open_files.has_writers(ino)):
            written = self._inodes.changes.take_written(ino)
            if known is not None and written is None and goes_on(record):
                self._inodes.lost_lines.note_search(record.ino, known.size)
            known = Pieces() if known is None or written is None else known
            with self._open_files.arena.opened(ino, os.O_RDONLY) as fd:
                size = record.size if record.is_log else os.fstat(fd).st_size
                file.pieces = await run_in_thread(hash_pieces, fd, size, known, written or ())

        async def ask(node: str, answers: _Answers) -> None:
            request = CopySynced(self._me.name, record.ino, record.version)
            progress = Progress.COPYING
            try:
                while progress is Progress.COPYING:
                    progress = await run_in_thread(
                        self._peers.ask, node, request, Progress,
                        abandon_on_cancel=True, limiter=self._limiter,
                    )  # fmt: skip
                    self.changed.send()  # the store may have been faster
            except StoreError as error:
                log.debug("node %s does not copy the synced inode %d: %s", node, ino, error)
                answers[node] = None
                if self._is_failing(node):
                    self._failing[node] = trio.current_time() + FAILING_S
                return
            self._failing.pop(node, None)
            answers[node] = progress

        answers: _Answers = {}
        async with trio.open_nursery() as nursery:
            for node in holders:
                if not self._is_failing(node) or all(map(self._is_failing, holders)):
                    nursery.start_soon(ask, node, answers)
                elif not self._limiter.borrowed_tokens:  # it may answer again
                    self._start_soon(ask, node, {})
        return answers

    async def answer(self, request: PiecesRequest) -> Pieces:
        """Returns the checksums of a file whose holders are being asked for a copy. Raises Refused."""
        ino = self._inodes.node(request.pieces_of)
        file = self._files.get(ino)
        if file is not None and not self._inodes.changes.is_emptied(ino):
            if file.pieces is not None:
                return file.pieces
            with (
                contextlib.suppress(OSError),
                self._open_files.arena.opened(ino, os.O_RDONLY) as fd,
            ):
                return await run_in_thread(hash_pieces, fd, os.fstat(fd).st_size, Pieces())
        raise Refused("the file has changed meanwhile", retry=True)
