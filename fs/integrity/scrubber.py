"""Verifies files in RAM in the background and repairs them.

Invariants:
- Each pass reads every cached file that has checksums and no writers. Passes start at most once per period and read
  at a limited rate, which is lower while transfers to or from the object store run.
- A file gets its checksums when it is uploaded or copied to another node. Files that exist only in this node's RAM are
  not verified.
- A file counts as damaged only if a second read confirms it and the file did not change meanwhile (see
  fs.integrity.stable_file).
- A damaged file is recorded in the metadata database and in the log before the repair starts. The record stays until
  the file has been read and verified, rewritten, evicted or deleted. It refers to the inode, so it survives a rename.
- A file that cannot be repaired stays unchanged and recorded. If the repair failed only because no other copy could be
  read, it is soon retried.
- The position of a pass is stored, so that the next worker continues there.
"""

import logging
import stat
import time
from dataclasses import dataclass
from typing import Any, Protocol

import msgspec
import trio

from fs.cache.arena import data_name
from fs.cache.open_files import OpenFiles
from fs.cache.replica_reader import ReplicaIndex
from fs.integrity.copy_reader import describe_blocks
from fs.integrity.repair import Repairer, RepairFailed
from fs.integrity.stable_file import (
    READ_ATTEMPTS,
    RETRY_S,
    BackingFileMissing,
    BeforeRead,
    FileChanged,
    Finding,
    Progress,
    StableFile,
    regular_file,
)
from fs.metadata.database import Index
from fs.metadata.paths import ObjectKeys
from fs.storage.base import RangeReader
from fs.storage.checksums import Digests
from fs.threads import run_in_thread
from fs.types import Attr, Fault

log = logging.getLogger("ckptfs.scrub")

OK, REPAIRED, DAMAGED, CHANGED, SKIPPED = "ok", "repaired", "damaged", "changed", "skipped"
SAVE_INTERVAL_S = 1.0
MAX_PAUSE_S = 60.0  # between checks whether a pass is due and whether failed repairs now succeed
BUSY_DIVISOR = 8  # the rate is divided by this while transfers run
INODES_PER_QUERY = 4096
MAX_REPORTED_FILES = 20
NOTE = "scrub:state"

_SQL_VERIFIABLE = f"""
SELECT i.ino FROM inode i JOIN digest d ON d.ino=i.ino AND d.version=i.version
WHERE i.ino>? AND i.ino<=? AND i.cached=1 AND i.nlink>0 AND i.size>0
  AND i.mode & {0o170000} = {stat.S_IFREG} ORDER BY i.ino"""


class Damage(msgspec.Struct):
    """A file whose contents in RAM do not match its checksums.

    *lasting* means that it cannot be repaired; otherwise the repair is retried.
    """

    key: str
    ino: int
    version: int
    size_bytes: int
    since_ns: int
    reason: str
    lasting: bool
    place: str = "in memory"


class ScrubState(msgspec.Struct):
    """The current pass (*began_ns* is 0 if there is none), the last pass, and counters since the arena was created."""

    began_ns: int = 0
    after_ino: int = 0
    pass_files: int = 0
    pass_bytes: int = 0
    last_began_ns: int = 0
    last_ended_ns: int = 0
    last_files: int = 0
    last_bytes: int = 0
    scrubbed_files: int = 0
    scrubbed_bytes: int = 0
    damaged_files: int = 0
    repaired_files: int = 0
    repaired_bytes: int = 0
    damaged: dict[int, Damage] = {}


@dataclass(frozen=True)
class ScrubContext:
    """The files to verify, and the other copies for repairs (*objects*, read from *store*)."""

    index: Index
    open_files: OpenFiles
    objects: ReplicaIndex
    store: RangeReader
    paths: ObjectKeys
    fault: Fault


class ScrubOwner(Protocol):
    """The node, as its scrubber sees it."""

    def is_clean(self, ino: int) -> bool:
        """Returns whether an inode has no pending changes in the object store."""

    def is_busy(self) -> bool:
        """Returns whether transfers are running, so that scrubbing should be slow."""

    def on_repaired(self, ino: int) -> None:
        """Called in a thread after a file was repaired."""

    async def is_only_copy(self, attr: Attr) -> bool:
        """Returns whether the store lacks a version, and the other holders have yet to copy it."""

    def on_lost_from_disk(self, ino: int) -> None:
        """Called when the copy of a file on the local disk no longer counts."""


class Scrubber:
    """Verifies the arena of one node.

    `run` makes the background passes; a *rate_bytes_s* of 0 turns them off. *timeout_s* limits how long a repair waits
    for an unreachable store.
    """

    def __init__(
        self,
        context: ScrubContext,
        owner: ScrubOwner,
        *,
        rate_bytes_s: float,
        period_s: float,
        timeout_s: float = 60.0,
    ) -> None:
        self._context = context
        self._rate_bytes_s = rate_bytes_s
        self._period_s = period_s
        self._owner = owner
        self._limiter = trio.CapacityLimiter(2)  # its own threads, so that uploads do not wait
        self._repairer = Repairer(
            context.store, context.objects, context.fault, timeout_s=timeout_s
        )
        self._repairing = trio.Lock()
        self._next_s = 0.0
        self._saved_s = float("-inf")
        query = "SELECT value FROM note WHERE key=?"
        row = context.index.db.execute(query, (NOTE,)).fetchone()
        self._state = ScrubState() if row is None else msgspec.json.decode(row[0], type=ScrubState)

    # background passes

    async def run(self) -> None:
        """Makes passes until cancelled."""
        while self._rate_bytes_s:
            try:
                for damage in self._damaged():
                    if not damage.lasting:
                        await self._scrub(damage.ino, self._limit_rate)
                if self._due_s() <= 0:
                    await self._pass()
            except Exception:
                log.exception("scrubbing failed; retrying")
            await trio.sleep(min(MAX_PAUSE_S, max(RETRY_S, self._due_s())))

    def _due_s(self) -> float:
        """Returns in how many seconds a pass begins, or continues."""
        state = self._state
        return 0 if state.began_ns else state.last_began_ns / 1e9 + self._period_s - time.time()

    async def _pass(self) -> None:
        """Finishes the current pass, or makes a new one."""
        state, index = self._state, self._context.index
        if not state.began_ns:
            state.began_ns = time.time_ns()
            state.after_ino = state.pass_files = state.pass_bytes = 0
            self._save()
        while (end := index.inos_upto(state.after_ino, INODES_PER_QUERY)) is not None:
            for (ino,) in index.db.execute(_SQL_VERIFIABLE, (state.after_ino, end)).fetchall():
                self._context.fault("scrub:file")
                attr = index.attr(ino)
                result = await self._scrub(ino, self._limit_rate)
                if attr is not None and result.outcome not in (CHANGED, SKIPPED):
                    state.pass_files += 1
                    state.pass_bytes += attr.size
                state.after_ino = ino
                if trio.current_time() - self._saved_s >= SAVE_INTERVAL_S:
                    self._save()
            state.after_ino = end
            await trio.lowlevel.checkpoint()
        state.last_began_ns, state.last_ended_ns = state.began_ns, time.time_ns()
        state.last_files, state.last_bytes = state.pass_files, state.pass_bytes
        state.began_ns = 0
        self._save()
        log.info("scrub pass finished: %d files, %d bytes", state.last_files, state.last_bytes)

    async def _limit_rate(self, count: int) -> None:
        rate = self._rate_bytes_s / (BUSY_DIVISOR if self._owner.is_busy() else 1)
        now_s = trio.current_time()
        self._next_s = max(now_s, self._next_s) + count / rate
        await trio.sleep_until(self._next_s)

    # one file

    async def scrub(self, ino: int, progress: Progress | None = None) -> Finding:
        """Verifies one file now, at full speed, and repairs it if necessary.

        Raises FsError ESTALE if the inode does not exist, and EINVAL if it is not a regular file.
        """
        done, size = 0, regular_file(self._context.index, ino).size

        async def report(count: int) -> None:
            nonlocal done
            done += count
            if progress is not None:
                progress(min(done, size), size)

        result = await self._scrub(ino, report)
        self._save()
        return result

    async def _scrub(self, ino: int, before_read: BeforeRead) -> Finding:
        context = self._context
        for attempt in range(READ_ATTEMPTS):
            if attempt:
                await trio.sleep(RETRY_S)
            attr = context.index.attr(ino)
            if attr is None or not attr.nlink:
                return Finding(SKIPPED, "the file was deleted")
            if not attr.cached:
                return Finding(SKIPPED, "the file is not in memory")
            if context.open_files.has_writers(ino):
                return Finding(CHANGED, "the file is open for writing")
            digests = context.objects.digests(ino, attr.version)
            if digests is None or digests.size != attr.size:
                text = "no checksums yet: the file has been neither uploaded nor copied"
                return Finding(SKIPPED, text)
            file = StableFile(context.index, context.open_files, attr, self._limiter)
            try:
                return await self._verify(file, digests, before_read)
            except BackingFileMissing as error:
                finding = await self.restore_missing(attr, str(error))
                if finding.outcome != CHANGED:
                    return finding
            except FileChanged:
                continue
        return Finding(CHANGED, "the file was written, renamed or evicted while it was read")

    async def _verify(self, file: StableFile, digests: Digests, before_read: BeforeRead) -> Finding:
        """Reads the file, and repairs it if it is damaged. Raises FileChanged, BackingFileMissing."""
        wrong = await file.wrong_blocks(digests, before_read)
        self._state.scrubbed_files += 1
        self._state.scrubbed_bytes += file.attr.size
        if wrong:
            async with self._repairing:
                # the first read may have been wrong, not the memory
                wrong = await file.wrong_blocks(digests, blocks=wrong)
                if wrong:
                    return await self._repair(file, digests, wrong)
        self.record_intact(file.attr.ino)
        return Finding(OK)

    async def _repair(self, file: StableFile, digests: Digests, wrong: list[int]) -> Finding:
        """Repairs blocks. Raises FileChanged, BackingFileMissing."""
        attr, text = file.attr, f"checksum mismatch{describe_blocks(digests, wrong)}"
        if self._context.open_files.arena.is_on_disk(attr.ino):
            raise BackingFileMissing(text)  # the disk is not trusted with a repair
        if file.was_changed_outside():
            text += ": written by a process outside this mount; not repaired"
            return self._record_damage(attr, text, lasting=True)
        self._context.fault("scrub:found")
        self._record_damage(attr, text, lasting=False)
        try:
            await self._repairer.repair(file, digests, wrong)
        except RepairFailed as error:
            return self._record_damage(attr, f"{text}: {error}", lasting=error.lasting)
        if await file.wrong_blocks(digests):
            text += ": damaged again after its repair; check this node's memory"
            return self._record_damage(attr, text, lasting=False)
        # Drop the kernel's cached pages before the file counts as intact, so that readers see the repaired bytes.
        await run_in_thread(self._owner.on_repaired, attr.ino, abandon_on_cancel=True)
        self._state.repaired_bytes += sum(digests.extent(block)[1] for block in wrong)
        return self._record_repair(attr.ino, text)

    async def restore_missing(self, attr: Attr, text: str) -> Finding:
        """Handles a backing file that is missing or unreadable: evicts the file if another copy exists."""
        context = self._context
        before = context.index.attr(attr.ino)
        is_only_copy = await self._owner.is_only_copy(attr)
        if context.index.attr(attr.ino) != before:
            return Finding(CHANGED, "the file was changed during the search for a copy")
        has_sources = self._owner.is_clean(attr.ino) and bool(self._repairer.copies(attr))
        if is_only_copy or not has_sources:
            if has_sources and context.open_files.arena.is_on_disk(attr.ino):
                self._owner.on_lost_from_disk(attr.ino)  # the other holders wait for it
            return self._record_damage(attr, f"{text}, and there is no other copy", lasting=True)
        if context.open_files.is_used(attr.ino):
            text += "; it will be repaired when the file is closed"
            return self._record_damage(attr, text, lasting=False)
        self._record_damage(attr, text, lasting=False)
        self._context.fault("scrub:gone")
        with context.index.transaction():
            context.index.set_cached(attr.ino, 0, 0)
        if context.open_files.arena.is_on_disk(attr.ino):
            context.open_files.pins.held.forget_file(attr.ino)
            self._owner.on_lost_from_disk(attr.ino)
        context.open_files.arena.remove(attr.ino)
        return self._record_repair(attr.ino, text)

    # records

    def _name(self, ino: int) -> str:
        keys = self._context.paths.keys(ino)
        return keys[0] if keys else f"inode {ino}"

    def _record_damage(self, attr: Attr, reason: str, *, lasting: bool) -> Finding:
        ino, state = attr.ino, self._state
        known = state.damaged.get(ino)
        if known is None or known.version != attr.version:
            known = None
            state.damaged_files += 1
        place = "on the disk" if self._context.open_files.arena.is_on_disk(ino) else "in memory"
        if known is None or known.reason != reason:
            log.error("%s is damaged %s: %s", self._name(ino), place, reason)
        since_ns = time.time_ns() if known is None else known.since_ns
        state.damaged[ino] = Damage(
            self._name(ino), ino, attr.version, attr.size, since_ns, reason, lasting, place
        )
        self._save()
        self._context.fault("scrub:listed")
        return Finding(DAMAGED, reason)

    def _record_repair(self, ino: int, text: str) -> Finding:
        self._context.fault("scrub:repaired")
        self.record_intact(ino)
        self._context.fault("scrub:done")
        return Finding(REPAIRED, f"{text}: repaired from another copy")

    def is_lost_from_disk(self, attr: Attr) -> bool:
        """Returns whether the disk has failed to give this version back, and no other copy was found."""
        if attr.cached and self._context.open_files.arena.places.has_failed(data_name(attr.ino)):
            return True
        damage = self._state.damaged.get(attr.ino)
        if damage is None or not attr.cached or damage.version != attr.version:
            return False
        return damage.lasting and self._context.open_files.arena.is_on_disk(attr.ino)

    def record_intact(self, ino: int) -> None:
        """Deletes the record of a file that is no longer damaged, if there is one."""
        damage = self._state.damaged.pop(ino, None)
        if damage is not None:
            # if a worker ended before it could record a repair, the next one does
            self._state.repaired_files += not damage.lasting
            self._save()
            text = "%s was damaged %s (%s) and has been repaired"
            log.warning(text, self._name(ino), damage.place, damage.reason)

    def _save(self) -> None:
        self._saved_s = trio.current_time()
        index = self._context.index
        with index.transaction():
            value = msgspec.json.encode(self._state)
            index.db.execute("INSERT OR REPLACE INTO note VALUES(?,?)", (NOTE, value))

    def _damaged(self) -> list[Damage]:
        """Forgets files that were deleted, evicted or rewritten. Returns the others, with their current paths."""
        for ino, damage in list(self._state.damaged.items()):
            attr = self._context.index.attr(ino)
            is_current = attr is not None and attr.nlink and attr.cached
            if attr is None or not is_current or attr.version != damage.version:
                del self._state.damaged[ino]
            damage.key = self._name(ino)
        return sorted(self._state.damaged.values(), key=lambda damage: damage.since_ns)

    def status(self) -> dict[str, Any]:
        """Returns the fields for `ckptfs status`. Counters start when the arena is created."""
        damaged = self._damaged()
        return msgspec.structs.asdict(self._state) | {
            "rate_mib_s": self._rate_bytes_s / (1 << 20),
            "not_repaired": len(damaged),
            "not_repairable": sum(damage.lasting for damage in damaged),
            "damaged": [msgspec.structs.asdict(each) for each in damaged[:MAX_REPORTED_FILES]],
        }
