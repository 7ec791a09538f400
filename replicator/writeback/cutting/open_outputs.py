"""Brings the files that a job goes on writing into a cut, as snapshots (fs.posix.snapshots).

Invariants:
- The writers pause, the differences are taken, and then the snapshots. So a cut has all bytes that were synced before
  any of its changes, or later bytes in their place.
- The pauses take a small share of a job's time. A unit without such files has none.
- A large output that no program syncs is uploaded beside the rounds, so that it delays no checkpoint.
- New lines of a log that no program syncs wait for its interval or for a save, and pause no writer meanwhile.
"""

import contextlib
import itertools
import math
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping

import trio

from fs.cache.pins import COPY_BYTES
from fs.checkpoints.aside import is_aside
from fs.checkpoints.kinds import LOG, OF_SAVE, kind_of
from fs.checkpoints.names import is_part_of_save
from fs.metadata.logs import SMALL_LOG_BYTES, upload_interval_ns
from fs.metadata.object_table import StoredObject
from fs.metadata.sidecars import database_of, sidecars_of
from fs.metadata.usage import FileUse, usage_of
from fs.policy.rules import PersistMode
from fs.policy.series import UploadAction
from fs.posix.outputs import FLUSH_S
from fs.posix.snapshots import EXPIRY_S, PAUSE_S, Snapshot
from fs.storage.base import SPARE, StoreError
from fs.threads import for_each
from fs.types import Attr, InodeNumber
from replicator.saves.site import Site
from replicator.writeback.context import SnapshotSource, TransferContext
from replicator.writeback.cutting.cuts import SAMPLES
from replicator.writeback.planning.differences import RECORDED, Difference, Version
from replicator.writeback.planning.scheduler import APPEND_INTERVAL_NS, Schedule, has_new_lines
from replicator.writeback.planning.synced_order import is_plain_log, must_precede
from replicator.writeback.transfer.object_writer import ObjectWriter

PAUSE_RATIO = 20  # the time between two pauses, in multiples of the first
HASHED_BYTES_PER_S = 512 << 20  # an upload hashes all of a file, also if it sends only the end
MAX_ATTEMPTS = 3
MAX_FLEETING = 1000
NODES_AT_ONCE = 32
NO_SNAPSHOT = (
    "it changes in place during each upload, and a copy of it does not fit into RAM: "
    "use a larger --size, or keep the file outside of the mount"
)


class OpenOutputs:
    """The outputs of all units."""

    def __init__(
        self, transfer: TransferContext, schedule: Schedule, site: Site, writer: ObjectWriter
    ) -> None:
        self.transfer = transfer
        self.schedule = schedule
        self.writer = writer
        self.fleeting: dict[str, int] = {}  # keys whose versions were lost -> how many snapshots
        # by log: when it last went with a save, and the object that this replaced
        self._went_early: dict[str, tuple[int, StoredObject | None]] = {}
        self.in_rounds: dict[str, set[str]] = {}  # by unit: the outputs of its running round
        self.cut_ns: dict[str, int] = {}  # by unit with outputs: the instant of its last cut
        self._site = site
        self._differences = schedule.differences
        self._next_s: dict[str, tuple[float, float]] = {}  # by unit: for a save, and otherwise
        self.order_ids = itertools.count(transfer.now_ns())

    def open_keys(self) -> set[str]:
        return {writer.key for writer in self._site.writers()}

    def note_lost(self, key: str, *, is_snapshot: bool) -> bool:
        """Notes that a version was gone before its upload. Returns whether the next round does more to keep one."""
        before = self.fleeting.pop(key, None)
        self.fleeting[key] = (before or 0) + is_snapshot
        if len(self.fleeting) > MAX_FLEETING:
            del self.fleeting[next(iter(self.fleeting))]
        if self.fleeting[key] > MAX_ATTEMPTS and is_snapshot:
            self.transfer.caller.postpone(key, "uploading", NO_SNAPSHOT)
        return before is None or (is_snapshot and not before)

    def note_published(self, unit: str, cut_ns: int, uploads: list[Difference]) -> None:
        if unit in self.cut_ns:
            self.cut_ns[unit] = cut_ns
        for found in uploads if self.fleeting else ():
            if self.fleeting.get(found.key):
                self.fleeting[found.key] = 1

    def would_pass_synced(self, alone: Difference) -> bool:
        """Returns whether a file that goes beside the rounds would pass a synced one."""
        differences, uid = self._differences, _attr(alone).uid
        return any(
            (must_precede(found) or not is_plain_log(alone))
            and _attr(found).uid == uid
            and found.key not in differences.decisions
            for found in filter(None, map(differences.at, differences.synced - {alone.key}))
        )

    def would_pass_removal(self, alone: Difference) -> bool:
        """Returns whether a file that goes beside the rounds would pass the rename or the deletion of a stored one."""
        differences, keys_of = self._differences, self.transfer.paths.current_keys
        newest = itertools.islice(reversed(differences.units.get(alone.unit, {}).values()), SAMPLES)
        return any(
            differences.at(key) and key not in differences.decisions
            for one in newest
            if one.old and one.old.uid == _attr(alone).uid and not one.key.startswith(SPARE)
            if one.new is None or one.new.attr.ino != one.old.ino
            for key in (one.key, *keys_of(one.old.ino))
            if key != alone.key
        )

    # times

    def is_due(self, found: Difference) -> bool:
        """Returns whether an open output is uploaded although nothing else has changed."""
        schedule = self.schedule
        if found.old is None or found.new is None or found.forced:
            return True
        if schedule.draining or schedule.awaited:
            return True
        interval_ns = upload_interval_ns(found.size)
        if self.writer.append_offset(found.key, found.new.attr) is not None:
            interval_ns = min(interval_ns, APPEND_INTERVAL_NS)
        return not 0 <= self.transfer.now_ns() - found.old.at_ns < interval_ns

    def bulky(self) -> Iterator[Difference]:
        """Yields the open outputs that are uploaded beside the rounds."""
        pending = filter(None, map(self._differences.at, self._differences.outputs))
        large = [one for one in pending if one.size > COPY_BYTES and not one.is_synced]
        open_keys = self.open_keys() if large else set()
        return (one for one in large if one.key in open_keys and kind_of(one.key) is not LOG)

    def early_logs(self, changes: Mapping[str, Difference]) -> tuple[set[str], set[str]]:
        """Returns the logs of a cut that are not due: those that stay, and those that go with its save."""
        decide, now_ns = self.schedule.decide, self.transfer.now_ns()
        logs = filter(has_new_lines, filter(None, map(changes.get, self._differences.outputs)))
        early = {one.key for one in logs if decide(one, now_ns).action is UploadAction.HOLD}
        if not early or not any(
            _may_end_work(one) and decide(one, now_ns).action is UploadAction.UPLOAD
            for one in changes.values()
        ):
            return early, set()
        rule_for = self.schedule.policy.rule_for
        going = {
            key
            for key in early
            if changes[key].size <= SMALL_LOG_BYTES
            if not (kind_of(key) is LOG and rule_for(key).persist.mode is PersistMode.INTERVAL)
        }
        # A job may write batch_N.npy in each step, so each log goes early only once in its interval.
        recent = self._went_early.items()
        self._went_early = {key: went for key, went in recent if now_ns < went[0] + FLUSH_S * 1e9}
        for key in sorted(going):
            if self._went_early.setdefault(key, (now_ns, changes[key].old))[1] != changes[key].old:
                going.remove(key)
        return early - going, going

    def may_go_alone(self, found: Difference) -> bool:
        """Returns whether an output is due, and depends on no other file, as a database does on its journal."""
        key, transfer = os.fsencode(found.key), self.transfer
        journals = map(os.fsdecode, sidecars_of(key))
        if any(transfer.paths.find(one) or transfer.objects.get(one) for one in journals):
            return False
        is_free = found.key not in self.in_rounds.get(found.unit, ())
        is_appended = self.writer.append_offset(found.key, _attr(found)) is not None
        return (is_free or is_appended) and not database_of(key) and self.is_due(found)

    def follows_rotation(self, found: Difference) -> bool:
        """Returns whether a new train.log would replace the only object of train.log.1, which is still to come."""
        keys = self.transfer.paths.current_keys(found.old.ino) if found.old else []
        moved = () if found.key in keys else filter(None, map(self._differences.at, keys))
        return any(
            one.has_new_contents and not self.schedule.is_excluded(one.key, _attr(one).ino)
            for one in moved
        )

    def would_pass_unseen(self, alone: Difference) -> bool:
        """Returns whether another open file may have synced bytes that no version shows."""
        return any(self._may_have_synced(one.key, alone) for one in self._site.writers())

    def _may_have_synced(self, key: str, alone: Difference) -> bool:
        attr, open_files = self.transfer.paths.find(key), self.transfer.open_files
        if attr is None or key == alone.key or attr.uid != _attr(alone).uid:
            return False
        is_synced = FileUse.SYNCED in usage_of(self.transfer.index, attr.ino)
        if not open_files.has_writers(attr.ino):  # on another node
            return is_synced and not is_plain_log(alone)
        if open_files.may_hide_stores(attr.ino) and kind_of(key) is not LOG:
            stamp = open_files.stamp(attr.ino)
            return bool(stamp and stamp.size) and (is_synced or not is_part_of_save(key))
        return is_synced and bool(open_files.writer_flags(attr.ino) & os.O_DSYNC)

    def wait_s(self, unit: str, has_save: Callable[[], bool]) -> float:
        """Returns how long the writers of a unit are left alone."""
        save_s, other_s = self._next_s.get(unit, (-math.inf, -math.inf))
        now_s = trio.current_time()
        return 0.0 if now_s >= other_s else max(0.0, (save_s if has_save() else other_s) - now_s)

    def note_pause(self, unit: str, pause_s: float, size_bytes: int) -> None:
        now_s = trio.current_time()
        self._next_s = {name: times for name, times in self._next_s.items() if times[1] > now_s}
        hashing_s = min(size_bytes / HASHED_BYTES_PER_S, APPEND_INTERVAL_NS / 1e9)
        other_s = now_s + max(PAUSE_S, PAUSE_RATIO * pause_s, hashing_s)
        self._next_s[unit] = other_s if pause_s > PAUSE_S else now_s, other_s

    # writers

    def sources_of(self, unit: str) -> set[SnapshotSource]:
        """Returns the nodes whose writers must pause for a cut of a unit."""
        transfer, differences = self.transfer, self._differences
        writers = [one for one in self._site.writers() if differences.unit_of(one.key) == unit]
        sources = {transfer.source_at(one.arena) for one in writers if self._may_go_on(one.key)}
        changes = differences.units.get(unit, {})
        keys = {*differences.outputs, *self.fleeting} - self.early_logs(changes)[0]
        for found in filter(None, map(changes.get, keys)):
            if found.new and found.has_new_contents and self.needs_snapshot(found):
                sources.add(transfer.source_of(found.new.attr))
        if sources and self._has_work(changes, {one.key for one in writers}):
            return set(filter(None, sources))
        return set()

    def _may_go_on(self, key: str) -> bool:
        is_log = kind_of(key) is LOG
        if not is_log and not is_part_of_save(key):
            return not is_aside(key)
        attr = self.transfer.paths.find(key)
        if attr is None:
            # Another node has not published it yet, and may have opened it with O_SYNC.
            return True
        usage = usage_of(self.transfer.index, attr.ino)
        may_be_mapped = not is_log and self.transfer.open_files.may_hide_stores(attr.ino)
        return may_be_mapped or bool(usage & (FileUse.OUTPUT | FileUse.SYNCED))

    def needs_snapshot(self, found: Difference) -> bool:
        is_output = found.new is not None and FileUse.OUTPUT in found.new.usage
        return is_output or found.key in self.fleeting

    def _has_work(self, changes: dict[str, Difference], open_keys: set[str]) -> bool:
        now_ns, refusal = self.transfer.now_ns(), self.transfer.caller.refusal
        apart = {found.key for found in self.bulky()}
        return any(
            self.schedule.decide(found, now_ns).action is UploadAction.UPLOAD
            and (key not in open_keys or kind_of(key) is LOG or self.is_due(found))
            for key, found in reversed(changes.items())
            if key not in apart and not refusal(key)
        )


class CutSnapshots:
    """The snapshots of one round of *unit*. *taken*: the differences with their versions."""

    def __init__(self, outputs: OpenOutputs, unit: str) -> None:
        self.taken: dict[str, Difference] = {}
        self._outputs = outputs
        self._transfer = outputs.transfer
        self._differences = outputs.schedule.differences
        self._unit = unit
        self._id = next(outputs.order_ids)
        self._asked: set[SnapshotSource] = set()
        self._ended = trio.Event()

    async def take_cut(self, claimed: Collection[str]) -> dict[str, Difference]:
        """Returns the differences of the unit. Call `keep` afterwards. *claimed*: keys that it leaves out."""
        outputs, differences = self._outputs, self._differences
        if not (sources := outputs.sources_of(self._unit)):
            return dict(differences.units.get(self._unit, {}))
        offered: dict[InodeNumber, SnapshotSource] = {}

        async def pause(source: SnapshotSource) -> None:
            offered.update(dict.fromkeys(await source.pause(self._id), source))

        await self._on_each(sources, pause)
        busy_s = 0.0
        for _ in range(MAX_ATTEMPTS):  # a journal may be deleted before its writer has to pause
            if self._transfer.remote is not None:
                await self._transfer.remote.catch_up()
            await differences.update()
            changes = dict(differences.units.get(self._unit, {}))
            wanted = {
                found.key: (found, source)
                for found, source in self._wanted(changes, offered)
                if found.key not in claimed and not self._transfer.caller.refusal(found.key)
            }
            began_s = trio.current_time()
            await self._take(wanted.values())
            busy_s += trio.current_time() - began_s
            if not any(self._is_replaced(wanted[key][0]) for key in wanted.keys() - self.taken):
                break
        self.taken = {key: found for key, found in self.taken.items() if found.has_new_contents}
        if wanted:
            outputs.note_pause(self._unit, busy_s, sum(one.size for one in self.taken.values()))
        return changes | self.taken

    async def take_one(self, found: Difference) -> Difference:
        """Returns a difference with a version that stays readable, if it needs one."""
        source = self._transfer.source_of(found.new.attr) if found.new else None
        if source is not None and self._outputs.needs_snapshot(found):
            await self._take([(found, source)])
        return self.taken.get(found.key, found)

    def _is_replaced(self, found: Difference) -> bool:
        now = self._transfer.paths.find(found.key)
        return now is None or self._transfer.remote is not None or now.ino != _attr(found).ino

    def _wanted(
        self, changes: dict[str, Difference], offered: Mapping[InodeNumber, SnapshotSource]
    ) -> Iterator[tuple[Difference, SnapshotSource]]:
        outputs, transfer, schedule = self._outputs, self._transfer, self._outputs.schedule
        apart = {found.key for found in outputs.bulky()} | outputs.early_logs(changes)[0]
        newest = self._differences.synced & {*itertools.islice(reversed(changes), SAMPLES)}
        keys = {*self._differences.outputs, *outputs.fleeting, *newest} - apart
        for found in filter(None, map(changes.get, sorted(keys))):
            may_be_replaced = found.is_synced and not found.checkpoint and found.size <= COPY_BYTES
            if found.size and (may_be_replaced or outputs.needs_snapshot(found)):
                source = transfer.source_of(_attr(found))
                if source is not None and not schedule.is_excluded(found.key, _attr(found).ino):
                    yield found, source
        for number, source in offered.items():
            if (attr := transfer.index.attr_by_number(number)) is None:
                continue
            for key in transfer.paths.keys(attr.ino):
                is_ours = self._differences.unit_of(key) == self._unit and not is_aside(key)
                if is_ours and not schedule.is_excluded(key, attr.ino):
                    found = changes.get(key) or self._unchanged(key, attr)
                    if (new := found.new) is not None:
                        # Without a recorded use, its node offers it for a mapping.
                        usage = new.usage or FileUse.SYNCED | FileUse.STEPWISE
                        yield found._replace(new=new._replace(usage=usage)), source

    def _unchanged(self, key: str, attr: Attr) -> Difference:
        group, old = self._outputs.schedule.place(key)[1], self._transfer.objects.get(key)
        name, now_ns = group.name if group else "", self._transfer.now_ns()
        return Difference(key, name, self._unit, old, Version(attr), now_ns, RECORDED, False)

    async def _take(self, wanted: Collection[tuple[Difference, SnapshotSource]]) -> None:
        number_of, fleeting = self._transfer.index.node_ids.ino, self._outputs.fleeting
        by_source: dict[SnapshotSource, list[tuple[InodeNumber, Difference]]] = defaultdict(list)
        for found, source in wanted:
            by_source[source].append((number_of(_attr(found).ino), found))

        async def take(source: SnapshotSource) -> None:
            files = by_source[source]
            edited = {number for number, found in files if fleeting.get(found.key)}
            snapshots = await source.take(self._id, sorted(dict(files)), edited)
            by_number = {snapshot.ino: snapshot for snapshot in snapshots}
            for number, found in files:
                if number in by_number:
                    self.taken[found.key] = self._with_snapshot(found, by_number[number])

        self.taken = {}
        await self._on_each(by_source.keys(), take)
        if self._transfer.remote and any(found.is_recorded for found in self.taken.values()):
            await self._transfer.remote.catch_up()  # or the next round might upload older versions

    def _with_snapshot(self, found: Difference, snapshot: Snapshot) -> Difference:
        assert found.new is not None
        old = found.old
        is_same_size = old and old.size == snapshot.size and old.mtime_ns != snapshot.mtime_ns
        if (
            snapshot.is_edited or is_same_size
        ) and snapshot.size > self._transfer.sizes.single_put_bytes:
            self._outputs.writer.note_rewritten(found.key)
        if snapshot.version <= found.new.attr.version:
            return found
        attr = found.new.attr._replace(
            version=snapshot.version, size=snapshot.size, mtime_ns=snapshot.mtime_ns
        )
        # its bytes are newer than the other changes of the cut, which may rely on them
        usage = FileUse.SYNCED | FileUse.STEPWISE
        if not found.checkpoint or FileUse.OUTPUT in usage_of(self._transfer.index, attr.ino):
            usage |= FileUse.OUTPUT  # else it stays with its checkpoint
        return found._replace(new=found.new._replace(attr=attr, usage=usage), number=RECORDED)

    async def _on_each(
        self, sources: Collection[SnapshotSource], step: Callable[[SnapshotSource], Awaitable[None]]
    ) -> None:
        """Runs a step on some nodes. The files of one that fails come from their replicas, or hold up the cut."""

        async def run(source: SnapshotSource) -> None:
            with contextlib.suppress(StoreError):
                await step(source)

        self._asked.update(sources)
        await for_each(list(sources), run, NODES_AT_ONCE)

    @property
    def is_used(self) -> bool:
        return bool(self._asked)

    async def keep(self) -> None:
        """Lets the writers go on, and keeps the snapshots until `close`."""
        while not self._ended.is_set():
            await self._on_each(self._asked, lambda source: source.keep(self._id))
            with trio.move_on_after(EXPIRY_S / 4):
                await self._ended.wait()
        await self._on_each(self._asked, lambda source: source.end(self._id))

    def close(self) -> None:
        self._ended.set()


def _may_end_work(found: Difference) -> bool:
    """Returns whether a change is a part of a save, a pointer, or an empty marker such as _SUCCESS."""
    if not found.has_new_contents or found.is_output or found.key.endswith("/"):
        return False
    is_marker = found.old is None and not found.size
    is_saved = kind_of(found.key, in_save=bool(found.checkpoint)) in OF_SAVE
    return is_saved or is_marker or bool(found.new_names)


def _attr(found: Difference) -> Attr:
    assert found.new is not None
    return found.new.attr
