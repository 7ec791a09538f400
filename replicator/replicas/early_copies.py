"""Copies the finished pieces of files that other nodes are still writing (replicator.replicas.growing_files).

Invariants:
- An early copy is a draft. When the file is closed, the copier keeps the pieces that match its checksums, and fetches
  the others. Until then nobody can read it, and no state counts it.
- It ends when the writer's node no longer names it, dies, or is silent for EXPIRY_S; and when its space is needed.
- It pauses while this node downloads closed files. Its requests are few and short, so those soon have the link.
- After a failure it stops growing. It never retries: the copier does.
"""

import contextlib
import logging
from collections.abc import Callable
from dataclasses import dataclass, field

import trio

from fs.cache.downloads.fetcher import Fetcher
from fs.cache.open_files import OpenFiles
from fs.storage.base import StoreError
from fs.storage.checksums import MIN_BLOCK_BYTES
from fs.threads import for_each
from fs.types import InodeNumber
from replicator.cluster.transport.messages import GROWING, MAX_GROWING, CopyEarly, GrowingFile
from replicator.cluster.transport.peer_client import PeerClient, PeerKey
from replicator.replicas.drafts import Draft
from replicator.replicas.replica_space import ReplicaSpace

log = logging.getLogger("ckptfs.copies")

EXPIRY_S, CHECK_S = 10.0, 0.5
STEP_BYTES, STEP_S = 64 << 20, 0.25  # limits of one request; a pause begins after it
TRANSFERS_PER_TURN, MAX_FLOWS = 8, 4  # a turn fetches from one file
MAX_COPIES = 2 * MAX_GROWING


@dataclass(eq=False)
class _EarlyCopy:
    """The last news of a file. *scope* ends its tasks."""

    sender: str
    file: GrowingFile
    draft: Draft
    is_paused: bool = False
    step_bytes: int = MIN_BLOCK_BYTES
    has_news: trio.Event = field(default_factory=trio.Event)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class EarlyCopies:
    """Fills the drafts in `space.early`. *start_task* runs a task for as long as the worker does."""

    def __init__(
        self,
        open_files: OpenFiles,
        space: ReplicaSpace,
        fetcher: Fetcher,
        peers: PeerClient,
        has_spare_cores: Callable[[], bool],
        start_task: Callable[..., None],
        transfers: int,
    ) -> None:
        self._open_files = open_files
        self._arena = open_files.arena
        self._space = space
        self._fetcher = fetcher
        self._peers = peers
        self._has_spare_cores = has_spare_cores
        self._start_task = start_task
        self._limiter = trio.CapacityLimiter(transfers)
        turns = max(1, transfers // TRANSFERS_PER_TURN)
        self._turns, self._flows = trio.CapacityLimiter(turns), min(turns, MAX_FLOWS)
        self._copies: dict[InodeNumber, _EarlyCopy] = {}

    def answer(self, request: CopyEarly) -> list[InodeNumber]:
        """Starts, continues and ends the copies for one node. Returns the files that still have one."""
        wanted = {file.ino: file.began_ns for file in request.files}
        for number, copy in list(self._copies.items()):
            if copy.sender == request.sender and wanted.get(number) != copy.file.began_ns:
                self._end(copy)
        kept = []
        for file in request.files:
            known = self._copies.get(file.ino) or self._begin(request.sender, file)
            if known is not None and known.sender == request.sender and not known.draft.is_stopped:
                known.file, known.is_paused = file, request.is_paused
                known.scope.deadline = trio.current_time() + EXPIRY_S
                known.has_news.set()
                kept.append(file.ino)
        return kept

    def _begin(self, sender: str, file: GrowingFile) -> _EarlyCopy | None:
        if len(self._copies) < MAX_COPIES:
            with contextlib.suppress(OSError):
                draft = self._space.early[file.ino] = Draft(self._arena, self._space)
                copy = self._copies[file.ino] = _EarlyCopy(sender, file, draft)
                self._start_task(self._keep, copy)
        return self._copies.get(file.ino)

    def _end(self, copy: _EarlyCopy) -> None:
        copy.scope.cancel()
        if self._copies.get(number := copy.file.ino) is copy:
            del self._copies[number]
            if (draft := self._space.early.pop(number, None)) is not None:
                draft.close()

    async def _keep(self, copy: _EarlyCopy) -> None:
        """Runs until a copy ends. One that was used or dropped stays known, so that it does not begin again."""
        try:
            with copy.scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._fill, copy)
                    while self._peers.is_member(copy.sender):
                        await trio.sleep(CHECK_S)
                        if not copy.draft.is_stopped:
                            self._space.drop_early(self._space.short_bytes())
                    nursery.cancel_scope.cancel()
        finally:
            self._end(copy)

    async def _fill(self, copy: _EarlyCopy) -> None:
        try:
            while not copy.draft.is_stopped:
                async with self._turns:
                    copy.has_news, done = trio.Event(), copy.draft.fetched_bytes
                    end = min(copy.file.ready_bytes, done + self._flows * copy.step_bytes)
                    if done < end and not (copy.is_paused or self._would_slow_others()):
                        if await self._arena.wants_disk(end - done, True):
                            return
                        await self._fetch(copy, range(done, end))
                        continue
                await copy.has_news.wait()
        except (StoreError, OSError) as error:
            log.debug("the early copy of inode %d stops: %s", copy.file.ino, error)
        except Exception:
            log.exception("the early copy of inode %d stops", copy.file.ino)

    def _would_slow_others(self) -> bool:
        if self._fetcher.is_busy:
            return True
        return bool(self._open_files.writing_inodes()) and not self._has_spare_cores()

    async def _fetch(self, copy: _EarlyCopy, offsets: range) -> None:
        key = PeerKey(copy.sender, copy.file.ino, GROWING).text()

        async def fetch_step(start: int) -> None:
            step = range(start, min(offsets.stop, start + copy.step_bytes))
            await copy.draft.fetch(self._peers, key, None, step, self._limiter)
            if not copy.draft.is_stopped:
                self._fetcher.count_fetched(len(step))

        began_s = trio.current_time()
        async with copy.draft.growing(len(offsets), is_optional=True):
            await for_each(offsets[:: copy.step_bytes], fetch_step, self._flows)
        is_fast = trio.current_time() < began_s + STEP_S
        copy.step_bytes = min(2 * copy.step_bytes, STEP_BYTES) if is_fast else MIN_BLOCK_BYTES
