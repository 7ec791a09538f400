"""Lets no change pass bytes that were synced before it, and that only this node has.

Names are in etcd at once, so they survive this node. Therefore fsync waits until the holders have its bytes
(replicator.fallback.synced_copies), as it waits for the server of NFS. That also orders the changes of other nodes.

Invariants:
- The fsync of a fresh part of a save does not wait: the keeper undoes a save that loses a part. If that file stays
  open, the next change on this node waits for it.
- O_SYNC, and msync with passthrough, send no request. The next change on this node waits for such files too.
- No call fails, and none waits for a holder that is dead or full, or has failed for CALL_S. A warning then names the
  file, and the copy goes on in the background.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import stat
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass

import trio

from fs.checkpoints.names import has_weights_suffix
from fs.checkpoints.pointers import is_index, is_tracker
from fs.keeper.book import Signal
from fs.metadata.paths import ObjectKeys
from fs.metadata.usage import FileUse, usage_of
from fs.policy.grouping import Grouping
from fs.posix.outputs import is_part_of_save
from fs.storage.base import StoreError
from fs.threads import run_in_thread
from replicator.fallback.pieces import Pieces, hash_pieces
from replicator.fallback.synced_copies import WHOLE_BYTES, Progress
from replicator.metadata.cluster_metadata import ClusterMetadata
from replicator.metadata.origins import Origin
from replicator.metadata.previous_logs import MAX_SYNCED, goes_on
from replicator.metadata.records import Record
from replicator.replication.locations import ReplicaLocations
from replicator.transport.messages import CopySynced, PiecesRequest, Refused
from replicator.transport.peer_client import CALL_S, PAUSE_S, PeerClient

log = logging.getLogger("ckptfs.copies")

SMALL_BYTES = 1 << 20  # the copy of such a file takes about as long as its close
MAX_RESULTS = 256
MAX_SEARCHED_BYTES = 64 << 20  # of a mapping with passthrough: each change hashes all of it
POLL_S = 0.05  # also the time that a save has between its fsync and its close
FAILING_S = 3 * CALL_S  # after the last failed request
CALLS_AT_ONCE = 16  # their threads wait for nodes that need threads too


@dataclass(eq=False)
class _Synced:
    """A file whose version *wanted* is to be copied. No call waits for the version *settled* or an earlier one."""

    wanted: int = 0
    settled: int = 0
    is_copying: bool = False
    pieces: Pieces | None = None


class SyncOrder:
    """The writer's side. Files are given by node id. *start_soon* runs a task in the background."""

    def __init__(
        self,
        metadata: ClusterMetadata,
        locations: ReplicaLocations,
        peers: PeerClient,
        grouping: Grouping,
        start_soon: Callable[..., None],
    ) -> None:
        self._metadata = metadata
        self._inodes = metadata.inodes
        self._open_files = metadata.open_files
        self._paths = ObjectKeys(metadata.index)
        self._me = metadata.me
        self._locations = locations
        self._peers = peers
        self._grouping = grouping
        self._start_soon = start_soon
        self._files: OrderedDict[int, _Synced] = OrderedDict()
        self._fresh: dict[int, int] = {}  # open files whose fsync has not waited, with its version
        self._results: OrderedDict[int, None] = OrderedDict()  # fresh files named unlike saves
        self._failing: dict[str, float] = {}  # holders for which no call waits, and until when
        self._changed = Signal()
        self._limiter = trio.CapacityLimiter(CALLS_AT_ONCE)

    # calls that wait

    async def wait_fsync(self, ino: int) -> None:
        """Waits until other nodes have the version of a file, unless it is a fresh part of a save."""
        if (record := self._only_here(ino)) is None:
            return
        if not self._is_fresh_part(ino, record):
            await self._wait(ino, record.version)
            self._fresh.pop(ino, None)
            return
        if self._open_files.has_writers(ino):
            self._fresh[ino] = record.version
        if not self._is_named_like_a_save(ino):
            self._results[ino] = None
            if len(self._results) > MAX_RESULTS:
                self._results.popitem(last=False)

    async def _wait_for_results(self, changed: int, uid: int) -> None:
        """Waits before a file is removed or continued that is no save: no recovery would undo that change."""
        attr = self._inodes.index.attr(changed) if self._results else None
        if attr is None or not stat.S_ISREG(attr.mode) or changed in self._results:
            return
        flags = self._open_files.writer_flags(changed)
        is_synced = FileUse.SYNCED in usage_of(self._inodes.index, changed)
        is_note = is_synced and (changed in self._files or flags & os.O_APPEND)
        if (flags and not is_note) or self._is_named_like_a_save(changed):
            return
        for ino in list(self._results):
            if self._precedes(ino, changed, uid) and not self._is_named_like_a_save(ino):
                await self.wait_copied(ino)
                self._results.pop(ino, None)

    def _is_fresh_part(self, ino: int, record: Record) -> bool:
        if record.is_log or self._open_files.writer_flags(ino) & os.O_APPEND:
            return False
        if FileUse.OUTPUT in usage_of(self._inodes.index, ino):
            return False
        if not goes_on(record):  # __0_0.distcp, but also the first frames of traj.xtc
            return record.size > SMALL_BYTES or self._is_named_like_a_save(ino)
        if ino in self._fresh or ino in self._files or not self._is_named_like_a_save(ino):
            return False
        # A forked child has closed model.pt halfway, or the job has opened it again only to sync it.
        attr = self._inodes.index.attr(ino)
        is_same = attr is not None and self._inodes.kept.is_unchanged_since(attr.version - 1, attr)
        return is_same or Origin.EDITED not in record.origin

    def _is_named_like_a_save(self, ino: int) -> bool:
        return any(
            has_weights_suffix(key)
            or is_index(key)
            or is_tracker(key)
            or self._grouping.place(key)[1] is not None
            for key in self._paths.current_keys(ino)
        )

    async def wait_copied(self, ino: int) -> None:
        if (record := self._only_here(ino)) is not None:
            await self._wait(ino, record.version)

    def synced_unseen(self, changed: int, uid: int) -> list[int]:
        """Returns the open files whose programs may have synced them before a change, without a request."""
        open_files, files = self._open_files, []
        for ino in open_files.writing_inodes():
            is_synchronous = open_files.writer_flags(ino) & os.O_DSYNC
            if not (is_synchronous or self._is_hidden_array(ino)):
                continue
            if not self._precedes(ino, changed, uid) or not self._locations.replicas_of(ino):
                continue
            if is_synchronous or open_files.arena.stat(ino).st_size <= MAX_SEARCHED_BYTES:
                files.append(ino)
            elif ino not in self._files and FileUse.OUTPUT in usage_of(self._inodes.index, ino):
                self._warn(ino, "passthrough hides its msync; call fsync too, or map it in mode r+")
        return files

    def _is_hidden_array(self, ino: int) -> bool:
        """Returns whether a file keeps its size, is no running save, and may be mapped with passthrough."""
        open_files, index = self._open_files, self._inodes.index
        if not open_files.may_hide_stores(ino) or ino in open_files.shared_memory:
            return False
        attr, stamp = index.attr(ino), open_files.stamp(ino)
        if attr is None or stamp is None or not 0 < attr.size == stamp.size:
            return False
        if FileUse.OUTPUT in usage_of(index, ino):
            return True
        is_sized = open_files.was_mapped(ino) or open_files.is_unfinished(ino) or ino in self._files
        return is_sized and not any(map(is_part_of_save, self._paths.current_keys(ino)))

    def _precedes(self, ino: int, changed: int, uid: int) -> bool:
        attr = self._inodes.index.attr(ino)
        if ino == changed or attr is None or not attr.nlink or uid not in (0, attr.uid):
            return False
        # the ranks of a save do not wait for each other
        return self._saves_of(ino).isdisjoint(self._saves_of(changed))

    def _saves_of(self, ino: int) -> set[str]:
        """Returns the numbered checkpoints of a file that may be part of a save, or else its directories."""
        flags, saves = self._open_files.writer_flags(ino), set[str]()
        if flags & os.O_APPEND or FileUse.OUTPUT in usage_of(self._inodes.index, ino):
            return saves
        for key in self._paths.current_keys(ino):
            if (group := self._grouping.place(key)[1]) is not None:
                saves.add(group.entry)
            elif not flags & os.O_DSYNC and self._is_named_like_a_save(ino):
                saves.add(key.rpartition("/")[0])
        return saves

    async def before_change(self, changed: int, uid: int) -> None:
        """Waits for the synced files that have stayed open. *changed*: the file that gets a version or a name."""
        await self._wait_for_results(changed, uid)
        for ino, version in list(self._fresh.items()):
            if not self._precedes(ino, changed, uid):
                continue
            with trio.move_on_after(POLL_S):
                while ino in self._fresh:
                    await self._changed.next.wait()
            if ino in self._fresh and self._open_files.has_writers(ino):
                await self._wait(ino, version, while_open=True)
            if self._fresh.get(ino) == version:
                del self._fresh[ino]

    async def before_rename(self, ino: int) -> None:
        """Waits for the rest of a synced file. Under its new name, it could not go back to the synced part."""
        if ino in self._files and (record := self._only_here(ino)) is not None and goes_on(record):
            await self._wait(ino, record.version)

    def note_written(self, ino: int) -> None:
        """Notes that the last writer of a file is done."""
        if self._fresh.pop(ino, None) is not None:
            self._changed.send()

    def _only_here(self, ino: int) -> Record | None:
        """Returns the record of a file if this node has written its version, and other nodes may lack that."""
        record, attr = self._locations.record(ino), self._inodes.index.attr(ino)
        if record is None or attr is None or not (attr.nlink and attr.cached and record.size):
            return None
        if record.writer != self._me.arena or self._metadata.is_offline:
            return None
        if len(self._locations.arenas()) < 2:
            return None  # the status says that the cluster is too small
        is_safe = self._locations.is_uploaded(ino, record.version)
        return None if is_safe or not self._locations.replicas_of(ino) else record

    async def _wait(self, ino: int, version: int, *, while_open: bool = False) -> None:
        file = self._files.setdefault(ino, _Synced())
        self._files.move_to_end(ino)
        if len(self._files) > MAX_SYNCED and not next(iter(self._files.values())).is_copying:
            self._inodes.changes.forget_written(self._files.popitem(last=False)[0])
        file.wanted = max(file.wanted, version)
        if file.settled < version and not file.is_copying:
            file.is_copying = True
            self._start_soon(self._copy, ino, file)
        while file.settled < version and (ino in self._fresh or not while_open):
            record = self._only_here(ino)
            holders = self._holders(record) if record else []
            if holders and all(map(self._is_failing, holders)):
                self._warn(
                    ino, f"node {holders[0]} does not copy it; check that node and the network"
                )
                return
            await self._changed.next.wait()

    # copies

    def _holders(self, record: Record) -> list[str]:
        names = self._locations.arenas()
        return [names[one] for one in record.holders if one in names and one != self._me.arena]

    def _is_failing(self, node: str) -> bool:
        return trio.current_time() < self._failing.get(node, -math.inf)

    def _warn(self, ino: int, cause: str) -> None:
        self._inodes.lost_lines.report_risk(self._inodes.ino(ino), cause)

    async def _copy(self, ino: int, file: _Synced) -> None:
        """Repeats the requests to the holders until they have the wanted version, or cannot get it."""
        answered_s = trio.current_time()
        try:
            while file.settled < file.wanted and (record := self._only_here(ino)) is not None:
                wanted, failures = file.wanted, await self._copy_once(ino, file, record)
                if not failures:
                    file.settled, answered_s = max(wanted, record.version), trio.current_time()
                elif trio.current_time() >= answered_s + CALL_S:
                    self._failing |= dict.fromkeys(failures, trio.current_time() + FAILING_S)
                    if len(failures) < len(self._holders(record)):
                        file.settled = wanted  # another holder has it
                self._changed.send()
                if failures and file.settled < file.wanted:
                    await trio.sleep(PAUSE_S if all(map(self._is_failing, failures)) else POLL_S)
        except OSError as error:
            if self._only_here(ino) is not None:
                self._warn(ino, f"it cannot be read ({error}); check the disk")
        except Exception:
            log.exception("cannot copy the synced bytes of inode %d", ino)
        finally:
            file.settled, file.is_copying = max(file.settled, file.wanted), False
            self._changed.send()

    async def _copy_once(self, ino: int, file: _Synced, record: Record) -> list[str]:
        """Asks each holder for a copy. Returns those that have failed. Raises OSError."""
        holders = self._holders(record)
        if not holders:
            if len(record.holders) < 2:
                self._warn(ino, "no other node takes a copy; give the nodes more memory")
            return []
        known, file.pieces = file.pieces, None
        if record.size > WHOLE_BYTES:
            written = self._inodes.changes.take_written(ino)
            known = Pieces() if known is None or written is None else known
            with self._open_files.arena.opened(ino, os.O_RDONLY) as fd:
                size = record.size if record.is_log else os.fstat(fd).st_size
                file.pieces = await run_in_thread(hash_pieces, fd, size, known, written or ())

        async def ask(node: str, failures: list[str]) -> None:
            request = CopySynced(self._me.name, record.ino, record.version)
            progress = Progress.COPYING
            try:
                while progress is Progress.COPYING:
                    progress = await run_in_thread(
                        self._peers.ask, node, request, Progress,
                        abandon_on_cancel=True, limiter=self._limiter,
                    )  # fmt: skip
            except StoreError as error:
                log.debug("node %s does not copy the synced inode %d: %s", node, ino, error)
                failures.append(node)
                if self._is_failing(node):
                    self._failing[node] = trio.current_time() + FAILING_S
                return
            self._failing.pop(node, None)
            if progress is Progress.FULL:
                self._warn(ino, f"node {node} has no room for a copy; give the nodes more memory")

        failures: list[str] = []
        async with trio.open_nursery() as nursery:
            for node in holders:
                if not self._peers.knows(node, CopySynced):
                    self._warn(ino, f"node {node} runs an earlier release; upgrade it")
                elif not self._is_failing(node) or all(map(self._is_failing, holders)):
                    nursery.start_soon(ask, node, failures)
                elif not self._limiter.borrowed_tokens:  # it may answer again
                    self._start_soon(ask, node, [])
        return failures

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
