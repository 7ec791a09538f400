"""Decides when a file is no longer being written. `OpenFiles.has_writers` gives the result.

An open for writing usually ends with the kernel's release. The exceptions are:

    writer                                ends
    a mapping, with passthrough           when the kernel grants a read lease; the release has come at close(2)
    a late copy of the direct lane        like a mapping; another thread has closed the file during a write
    an open whose release has failed      when a retry succeeds; the kernel does not repeat it
    a descriptor from an earlier mount    at its close, or `QUIET_NS` after a change: a dead mount hides the close
    one that has ended with that mount    in a cluster as soon as etcd answers, so that its changes are merged
    children with an inherited descriptor when /proc shows that the openers are done; a change begins it anew
    a closed log, with the right to it    at the next `catch_up` or change (replicator.cluster.names.rights.log_rights)
    a leaked descriptor of a save         when the file rests and is whole (fs.posix.leaks); likewise

Invariants:
- In doubt a file is still being written.
- Each of these writers counts as an open in `OpenFiles`, and every open ends in `Writing.release`.
- `catch_up` waits for every release that runs, whichever task has started it.
- The index has notes of mappings, earlier mounts and openers, so the next worker gives the same answers.
- The worker keeps no writable descriptor of a file that uses passthrough: that would look like a mapping.
"""

import contextlib
import logging
import math
import os
import sqlite3
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Protocol

import msgspec
import trio

from fs.cache.open_files import OpenFiles, Stamp
from fs.metadata.database import Index
from fs.posix.changes import Changes
from fs.posix.holdings import UNKNOWN, Holdings, holdings_by_process, holdings_of_all
from fs.posix.leaks import LeakedSaves
from fs.posix.snapshots import OpenSnapshots
from fs.posix.unclosed import UnclosedFiles, poll_s
from fs.threads import for_each, in_slices, run_in_thread
from fs.types import FH_INO_MASK, FH_WRITABLE, Attr

log = logging.getLogger("ckptfs.files")

MAPPED_NOTE, OUTSIDE_NOTE, OPENERS_NOTE = "mapped/", "outside_writers", "openers"
POLL_S = 1.0
MAPPING_POLL_S, POLL_PER_MAPPING_S = 0.01, 0.0005
HEIR_POLL_S, BUSY_HEIR_POLL_S = 0.1, 5.0
CATCH_UP_S = 1.0  # a release that has to merge can take much longer
QUIET_NS = 5 * 10**9
RELEASES_AT_ONCE = 32
MAX_OPENERS = 256  # of one file


class Merges(Protocol):
    """The facts of a cluster's catalog about the changes that an earlier worker has not published."""

    def may_merge(self, node: int) -> bool:
        """Returns whether a node id continues a published version or a new file, and is no union."""

    def unions(self) -> set[int]:
        """Returns the node ids of unfinished merges. etcd may have published them."""

    def logs_with_rights(self) -> set[int]:
        """Returns the node ids of logs whose closes an earlier worker may have left unpublished."""

    async def until_online(self) -> None:
        """Returns when this worker can publish, and knows what earlier ones have published."""


class Closing(Protocol):
    """The steps of the vfs at the end of an open."""

    changes: Changes
    locked_by_writer: set[int]
    unclosed: UnclosedFiles
    snapshots: OpenSnapshots

    def on_written(self, ino: int) -> None: ...

    async def finish_open(self, ino: int, *, is_mapped: bool) -> None: ...

    async def wait_finished(self, ino: int) -> None: ...

    def handle_last_close(self, ino: int) -> None: ...


class _Openers(msgspec.Struct):
    """A file that is open for writing. *closed_as*: at the last close by an opener. *due_s*: the next look at it."""

    openers: set[int]
    writers: int = 0
    closed_as: Stamp | None = None
    due_s: float = math.inf


class Writing:
    """Ends the opens in *open_files*. *merges*: None without a cluster."""

    def __init__(
        self,
        index: Index,
        open_files: OpenFiles,
        vfs: Closing,
        leaks: LeakedSaves | None,
        merges: Merges | None,
    ) -> None:
        self._merges = merges
        self._leaks = leaks
        self._index = index
        self._open_files = open_files
        self._vfs = vfs
        self._running: dict[trio.Event, float] = {}  # releases, and until when `catch_up` waits
        self._failed: list[int] = []  # file handles
        self._mappings: set[int] = set()  # their release has not begun
        self._closed_logs: set[int] = set()  # likewise
        self._publishing_logs: Counter[int] = Counter()  # it runs
        self._mapping_added = trio.Event()
        self._noted_outside: set[int] = set()
        self._written_outside: set[int] = set()
        self._openers: dict[int, _Openers] = {}
        self._opener_added = trio.Event()
        self._limiter = trio.CapacityLimiter(RELEASES_AT_ONCE)
        self._nursery: trio.Nursery | None = None

    def recover(self, *, fresh_mount: bool) -> None:
        """Finds the writers that the kernel's opens do not show."""
        index, open_files = self._index, self._open_files
        for (key,) in index.db.execute(
            "SELECT key FROM note WHERE key GLOB ?", (MAPPED_NOTE + "*",)
        ):
            ino = int(key.removeprefix(MAPPED_NOTE))
            open_files.adopt([(ino | FH_WRITABLE, 1)])
            open_files.mapped.add(ino)
            self._mappings.add(ino)

        outside = msgspec.json.decode(index.note(OUTSIDE_NOTE) or b"[]", type=set[int])
        self._noted_outside = outside
        if fresh_mount:
            files = (attr for attr in index.regular_files() if attr.cached and self._counts(attr))
            outside = {
                attr.ino
                for attr in files
                if open_files.is_writable_anywhere(attr.ino) or self._is_left(attr)
            }
        unions = set() if self._merges is None else self._merges.unions()
        self._vfs.changes.left |= unions
        logs = set() if self._merges is None else self._merges.logs_with_rights()
        for ino in filter(open_files.has_writers, logs):
            self.note_closed_log(ino)  # the release of the other descriptors may be hours away
        outside = outside | logs
        for ino in outside | unions:
            open_files.note_open(ino, os.O_RDONLY)  # so it is never evicted
            open_files.outside.add(ino)
            if (
                (attr := index.attr(ino))
                and not open_files.has_writers(ino)
                and self._is_left(attr)
            ):
                self._open_for_outsider(attr)
                self._vfs.changes.left.add(ino)
        self._save_outside()

        note = index.note(OPENERS_NOTE)
        known = msgspec.msgpack.decode(note, type=dict[int, _Openers]) if note else {}
        for ino in open_files.writing_inodes():
            # a release may have come after the note
            is_known = ino in known and known[ino].writers >= open_files.count_writers(ino)
            self._openers[ino] = known[ino] if is_known else _Openers({UNKNOWN})
            self._openers[ino].due_s = -math.inf

    async def run(self) -> None:
        """Ends the writers for which no release comes, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(self._watch_mappings)
            if self._merges is not None and self._vfs.changes.left:
                self._nursery.start_soon(self._release_left, self._merges)
            if self._leaks is not None:
                self._nursery.start_soon(self._watch_leaks, self._leaks)
            while True:
                await trio.sleep(POLL_S)
                try:
                    await self._vfs.snapshots.expire()
                    await self.catch_up()
                except Exception:
                    log.exception("cannot record the changes of open files; retrying")

    async def catch_up(self) -> None:
        """Records the writes and closes that have happened. Call it before the state of a file is reported."""
        if self._nursery is None:
            return
        await self._wait_for_releases()  # one of them may leave a mapping that has ended by now
        for ino in self._open_files.outside - self._vfs.changes.left:
            self._check_outside(ino)
        self._release_closed_logs()
        while self._failed:
            self._start_release(self._failed.pop(0))
        if self._mappings:
            await self._release_unmapped()
        await self._wait_for_releases()
        if not (self._failed or self._running):
            self._save_outside()

    # releases

    async def release(self, fh: int) -> None:
        """Ends one open, after all its descriptors are closed. A mapping that remains takes its place."""
        ino, open_files = fh & FH_INO_MASK, self._open_files
        is_published_later = ino in self._vfs.locked_by_writer or ino in self._closed_logs
        if fh & FH_WRITABLE and (ino in self._publishing_logs or not is_published_later):
            was_last = open_files.count_writers(ino) == 1
            done = self._note_running()
            try:
                is_mapped = self._is_mapped(ino)
                if was_last and not is_mapped:
                    self._vfs.on_written(ino)
                await self._vfs.finish_open(ino, is_mapped=is_mapped)
                # other writers may have come and gone meanwhile
                is_mapped |= self._is_mapped(ino) if was_last else self._may_be_mapped(ino)
            except Exception:
                self._failed.append(fh)
                raise
            finally:
                self._note_done(done)
            if is_mapped:
                self._add_mapping(ino)
                return
        is_closed = open_files.note_release(fh)
        if fh & FH_WRITABLE and not open_files.count_writers(ino):
            if ino in open_files.mapped:
                open_files.mapped.remove(ino)
                with contextlib.suppress(sqlite3.OperationalError):
                    self._index.db.execute("DELETE FROM note WHERE key=?", (f"{MAPPED_NOTE}{ino}",))
            self._vfs.on_written(ino)
        if is_closed:
            self._vfs.handle_last_close(ino)

    def _start_release(self, fh: int, on_end: Callable[[], None] = lambda: None) -> None:
        """Executes a release that does not come from the kernel, in a task of its own."""

        async def release(done: trio.Event) -> None:
            try:
                async with self._limiter:
                    await self.release(fh)
            except OSError as error:
                log.debug("cannot close a file, will retry: %s", error)
            except Exception:
                log.exception("cannot close inode %d; retrying", fh & FH_INO_MASK)
            finally:
                on_end()
                self._note_done(done)

        assert self._nursery is not None
        self._nursery.start_soon(release, self._note_running())

    def _note_running(self) -> trio.Event:
        self._running[done := trio.Event()] = math.inf
        return done

    def _note_done(self, done: trio.Event) -> None:
        del self._running[done]
        done.set()

    async def _wait_for_releases(self) -> None:
        """Waits for the releases that run now. A slow one delays reports only once."""
        if not self._running:
            return
        latest_s = trio.current_time() + CATCH_UP_S
        self._running = {done: min(at_s, latest_s) for done, at_s in self._running.items()}
        for done, deadline_s in list(self._running.items()):
            with trio.move_on_at(deadline_s):
                await done.wait()

    # logs whose closes are published later

    def note_closed_log(self, ino: int) -> None:
        """Keeps a log open in place of a program that closes it, so that it gets no version yet."""
        if ino not in self._closed_logs:
            self._closed_logs.add(ino)
            self._open_files.note_open(ino, os.O_WRONLY | os.O_APPEND)

    def keeps_open(self, ino: int) -> bool:
        """Returns whether a file is such a log. Its next open then needs no new checks."""
        return ino in self._closed_logs

    async def publish_closed(self) -> None:
        """Publishes such logs, so that no later change passes their lines. Waits for at most `CATCH_UP_S`."""
        if self._closed_logs or self._publishing_logs:
            self._release_closed_logs()
            await self._wait_for_releases()

    def is_closing(self, ino: int) -> bool:
        """Returns whether a log may have closed lines that are not published."""
        is_waiting = ino in self._closed_logs or ino in self._vfs.changes.left
        return is_waiting or ino in self._publishing_logs or ino | FH_WRITABLE in self._failed

    def _release_closed_logs(self) -> None:
        while self._closed_logs and self._nursery is not None:
            self._publishing_logs[ino := self._closed_logs.pop()] += 1
            self._start_release(ino | FH_WRITABLE, partial(self._note_published, ino))

    def _note_published(self, ino: int) -> None:
        self._publishing_logs -= Counter([ino])

    # mappings

    def _may_be_mapped(self, ino: int) -> bool:
        """Returns whether one writer is left, and the kernel would not delay its release for a mapping."""
        open_files = self._open_files
        if open_files.count_writers(ino) != 1:
            return False
        if not (open_files.may_hide_stores(ino) or open_files.arena.direct.is_copying(ino)):
            return False
        current = self._index.current_attr(ino)
        return current is not None and current.nlink > 0

    def _is_mapped(self, ino: int) -> bool:
        """Returns whether a mapping outlives the release that runs."""
        if not (self._may_be_mapped(ino) and self._open_files.is_writable_anywhere(ino)):
            return False
        os.sched_yield()  # close(2) sends the release just before it drops the backing file
        return self._open_files.is_writable_anywhere(ino)

    def _add_mapping(self, ino: int) -> None:
        self._open_files.mapped.add(ino)
        self._mappings.add(ino)
        self._mapping_added.set()
        try:
            self._index.set_note(f"{MAPPED_NOTE}{ino}", b"")
        except sqlite3.OperationalError as error:
            log.error("cannot record the mapping of inode %d for the next worker: %s", ino, error)

    async def _watch_mappings(self) -> None:
        while True:
            if not self._mappings:
                self._mapping_added = trio.Event()
                await self._mapping_added.wait()
            await trio.sleep(MAPPING_POLL_S + POLL_PER_MAPPING_S * len(self._mappings))
            await self._release_unmapped()

    async def _release_unmapped(self) -> None:
        async for ino in in_slices(list(self._mappings)):
            if ino not in self._mappings or self._open_files.count_writers(ino) > 1:
                continue
            with contextlib.suppress(OSError):  # no descriptor is left
                if not (self._may_be_mapped(ino) and self._open_files.is_writable_anywhere(ino)):
                    self._mappings.remove(ino)
                    self._start_release(ino | FH_WRITABLE)

    # descriptors from an earlier mount

    def _counts(self, attr: Attr) -> bool:
        """Returns whether changes of a file matter: it has a name, or another node's version has replaced it."""
        if attr.nlink:
            return True
        current = self._index.current_attr(attr.ino)
        has_name = current is not None and current.nlink > 0
        return has_name and self._merges is not None and self._merges.may_merge(attr.ino)

    def _is_left(self, attr: Attr) -> bool:
        """Returns whether a file has unpublished changes that must join those of other nodes."""
        changes, ino = self._vfs.changes, attr.ino
        if self._merges is None or not attr.cached:
            return False
        if not (self._open_files.has_unsaved_bytes(attr) or changes.was_edited(ino)):
            return False
        # Any other new file may be half of a checkpoint, and replicator.cluster.names publishes it as it is.
        is_shared = attr.version or changes.was_appended(ino) or changes.was_edited(ino)
        return bool(is_shared) and self._merges.may_merge(ino)

    def _open_for_outsider(self, attr: Attr) -> None:
        self._vfs.unclosed.note_writer(attr, os.O_APPEND)
        appends = os.O_APPEND if attr.ino in self._open_files.logs else 0
        self._open_files.note_open(attr.ino, os.O_WRONLY | appends)

    async def _release_left(self, merges: Merges) -> None:
        """Closes the files that the writers of an earlier mount have left, as the death of a process would."""
        left = self._vfs.changes.left
        writing = sorted(ino for ino in left if self._open_files.has_writers(ino))

        async def release(ino: int) -> None:
            try:
                await self.release(ino | FH_WRITABLE)
            except OSError as error:
                log.debug("cannot close a file, will retry: %s", error)
            except Exception:
                log.exception("cannot close inode %d; retrying", ino)
            left.discard(ino)

        await merges.until_online()
        left.intersection_update(writing)
        await for_each(writing, release, RELEASES_AT_ONCE)

    def _check_outside(self, ino: int) -> None:
        # first, so that no write follows the comparison
        is_open = self._open_files.is_writable_anywhere(ino)
        attr, open_files, arena = self._index.attr(ino), self._open_files, self._open_files.arena
        counts = attr is not None and self._counts(attr)
        if (
            attr
            and counts
            and not open_files.has_writers(ino)
            and open_files.has_unsaved_bytes(attr)
        ):
            self._open_for_outsider(attr)
            self._written_outside.add(ino)
        has_ended = not (is_open and counts)
        if ino in self._written_outside and (
            has_ended or arena.now_ns() - arena.stat(ino).st_ctime_ns > QUIET_NS
        ):
            self._written_outside.remove(ino)
            self._start_release(ino | FH_WRITABLE)
        if has_ended:
            open_files.outside.remove(ino)
            self._start_release(ino)

    def _save_outside(self) -> None:
        if (outside := self._open_files.outside) != self._noted_outside:
            with self._index.transaction():
                self._index.set_note(OUTSIDE_NOTE, msgspec.json.encode(outside))
            self._noted_outside = set(outside)

    # leaked descriptors

    async def _watch_leaks(self, leaks: LeakedSaves) -> None:
        open_files = self._open_files
        while True:
            await trio.sleep(poll_s(open_files))
            async for ino in in_slices(open_files.writing_inodes()):
                open_files.notice_heirs(ino)
                attr, stamp = self._index.attr(ino), open_files.stamp(ino)
                if attr is None or not attr.nlink or ino in self._vfs.locked_by_writer:
                    continue
                try:
                    if await leaks.is_whole(attr) and open_files.stamp(ino) == stamp:
                        await self._leave_to_heirs(ino, self._openers.get(ino))
                except (OSError, sqlite3.OperationalError) as error:
                    log.debug("cannot examine inode %d: %s", ino, error)

    # children with an inherited descriptor (heirs)

    def is_synchronous(self, ino: int) -> bool:
        """Returns whether each write must wait like an fsync, because a writer has O_SYNC or O_DSYNC."""
        return bool(self._open_files.writer_flags(ino) & os.O_DSYNC)

    def note_opener(self, ino: int, process: Callable[[], int]) -> None:
        """Notes that a process has opened a file for writing. *process* finds its ID in /proc; 0: unknown."""
        openers = self._openers[ino].openers if ino in self._openers else set()
        is_log = ino in self._open_files.logs and self._open_files.writer_flags(ino) & os.O_APPEND
        # a log is never left to heirs
        openers.add(UNKNOWN if is_log or len(openers) >= MAX_OPENERS else process())
        self._openers[ino] = _Openers(openers)
        self._open_files.end_inheritance(ino)
        self._opener_added.set()

    def note_close(self, ino: int, process: Callable[[], int]) -> None:
        """Notes that a process closes a writable descriptor. The release follows only the last close."""
        file = self._openers.get(ino)
        if file is not None and file.openers != {UNKNOWN} and process() in file.openers:
            due_s = trio.current_time() + HEIR_POLL_S
            self._openers[ino] = _Openers(file.openers, 0, self._open_files.stamp(ino), due_s)

    async def watch_heirs(self, on_still_open: Callable[[int], None]) -> None:
        """Finishes the files that only heirs have open, until cancelled. Needs `note_opener` and `note_close`.

        *on_still_open* gets each file of which the only opener has closed just a duplicate.
        """
        saved = self._index.note(OPENERS_NOTE) or msgspec.msgpack.encode({})
        while True:
            if not self._openers:
                self._opener_added = trio.Event()
                await self._opener_added.wait()
            await trio.sleep(HEIR_POLL_S)
            for ino, file in list(self._openers.items()):
                self._open_files.notice_heirs(ino)
                file.writers = self._open_files.count_writers(ino)
                if not file.writers:
                    del self._openers[ino]
            if (note := msgspec.msgpack.encode(self._openers)) != saved:
                with contextlib.suppress(sqlite3.OperationalError):  # the index is full
                    self._index.set_note(OPENERS_NOTE, note)
                    saved = note
            now_s = trio.current_time()
            if due := {ino: file for ino, file in self._openers.items() if file.due_s <= now_s}:
                try:
                    await self._examine(due, on_still_open)
                except OSError as error:  # no descriptor is left
                    log.debug("cannot find out who has files open: %s", error)

    async def _examine(
        self, files: dict[int, _Openers], on_still_open: Callable[[int], None]
    ) -> None:
        openers = {pid for file in files.values() for pid in file.openers}
        holdings = await run_in_thread(holdings_by_process, openers, abandon_on_cancel=True)
        of_heirs: dict[bool, Holdings] = {}
        for ino, file in files.items():
            file.due_s = math.inf
            if not file.openers <= holdings.keys():
                continue  # an opener is unknown, or cannot be examined
            number = int(self._index.node_ids.ino(ino))
            is_open = any(number in holdings[pid].opened for pid in file.openers)
            is_mapped = any(number in holdings[pid].mapped for pid in file.openers)
            is_output = False
            if is_open and len(file.openers) == 1 and self._openers.get(ino) is file:
                on_still_open(ino)
            if not is_open and not is_mapped:
                # a child may have it as its output, or mapped
                may_map = self._open_files.may_be_mapped(ino)
                if may_map not in of_heirs:
                    of_heirs[may_map] = await run_in_thread(
                        holdings_of_all, may_map, abandon_on_cancel=True
                    )
                is_output, is_mapped = (number in numbers for numbers in of_heirs[may_map])
            if is_mapped:
                self._open_files.note_mapping(ino)
            if is_open or not self._is_as_closed(ino, file):
                continue
            if is_mapped or is_output:  # no request tells when that ends
                file.due_s = trio.current_time() + BUSY_HEIR_POLL_S
            else:
                await self._leave_to_heirs(ino, file)

    def _is_as_closed(self, ino: int, file: _Openers) -> bool:
        """Returns whether a file leaves nothing for children to fill, and is unchanged since an opener closed it."""
        open_files = self._open_files
        if self._openers.get(ino) is not file or not open_files.has_writers(ino):
            return False
        if ino in open_files.logs or ino in open_files.mapped or open_files.has_holes(ino):
            return False
        if open_files.arena.direct.is_copying(ino):
            return False
        now = open_files.stamp(ino)
        return now is not None and now.size > 0 and now == file.closed_as

    async def _leave_to_heirs(self, ino: int, file: _Openers | None) -> None:
        await self._vfs.wait_finished(ino)
        if not self._open_files.count_writers(ino):
            return
        try:
            self._vfs.on_written(ino)
            await self._vfs.finish_open(ino, is_mapped=False)
        except OSError as error:
            log.debug("cannot finish inode %d; its release will: %s", ino, error)
            return
        recorded = self._index.attr(ino)
        if self._openers.get(ino) is file and recorded is not None:
            self._open_files.leave_to_heirs(recorded)
