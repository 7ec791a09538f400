"""The series that the keeper looks after, and the answers that uploads need from them.

Invariants:
- Only this module changes a series or the book. Others read their fields, and call the method for an event.
- The object of a deleted checkpoint is deleted only on proof: its series has a safe checkpoint in the store, and the
  version is not part of a safe checkpoint or a target. Or the series was released.
- A series is read when one of its files changes, so untouched runs cost nothing.
"""

import contextlib
import functools
import itertools
import math
import posixpath
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec
import trio

from fs.checkpoints.declared_series import MAX_SERIES, describe
from fs.checkpoints.judge import FileVerdict
from fs.checkpoints.kinds import LOG, WEIGHTS, kind_of
from fs.checkpoints.names import ASIDE, Group, has_temporary, is_best, is_staged, recognise
from fs.checkpoints.records import (
    MAX_FILES,
    Absence,
    Ending,
    KeeperNotes,
    RecoveryReport,
    RefusalReport,
    Restoration,
    Reversal,
    SavedFile,
    SeriesRecord,
    TierRecord,
    VersionId,
    WholeSave,
    replace,
)
from fs.checkpoints.save import Save
from fs.checkpoints.saves import SaveHistory
from fs.checkpoints.succession import Succession
from fs.metadata import sidecars
from fs.metadata.paths import directory_of
from fs.policy.grouping import Grouping
from fs.policy.rules import is_commit
from fs.storage.base import HIDDEN
from fs.storage.manifests import Manifest
from fs.threads import Signal
from fs.types import InodeNumber
from fs.writers.known import KnownWriters
from fs.writers.writes import GroupOf, Writer

MAX_ORDERED, MAX_REPORTS, MAX_REVERSALS = 100_000, 20, 4
CompanionFiles = dict[int, tuple[SavedFile, ...]]  # by the `saved_ns` of their checkpoint
_SIDECARS = tuple(suffix.decode() for suffix in sidecars.SUFFIXES)
JOB_DIED = "the death of its job"
UNKNOWN_NAMES = "?"  # ends the name of a series without files (replicator.saves.evidence.deaths)


class SeriesPlace(NamedTuple):
    """The series of a key, and the directory in which it has its entry. *group*: None for a fixed name."""

    series: str
    home: str
    group: Group | None

    @property
    def label(self) -> str:
        return "" if self.group is None else self.group.label


class DamagedSave(msgspec.Struct, frozen=True):
    """A checkpoint of which the store has only a part (replicator.saves.evidence.damaged_saves).

    *files*: the first that are present, beginning with the version *largest*. Like the *missing* ones, they are
    relative to *directory*.
    """

    directory: str
    directory_ino: InodeNumber
    files: tuple[str, ...]
    missing: tuple[str, ...]
    largest: VersionId
    saved_ns: int

    def lack(self) -> str:
        return f"the store lacks {self.missing[0]}" + " and more" * (len(self.missing) > 1)

    def warning(self) -> str:
        return (
            f"a checkpoint is damaged: {self.lack()}, which was saved with {self.files[0]}; "
            "copy the missing file into this directory, or move this checkpoint away and resume from an earlier one"
        )


class SilentRank(NamedTuple):
    """A *process* that owes a file like *key* to the saves of *savers* (replicator.saves.evidence.silent_ranks).

    *whole*: the last save that has its file. *beside*: its files in other series, such as critic/.
    *since_ns*: a time between that save and the others. *was_away*: its node has lost its lease since.
    *is_only_late*: a single save lacks it, and its node has answered while a user waits for the store.
    """

    process: Writer
    key: str
    whole: Save
    beside: list[SavedFile]
    since_ns: int
    savers: list[Writer]
    was_away: bool
    is_only_late: bool


@dataclass(eq=False)
class KeptSeries:
    """The state of one series. Its fields and its events are in the order of its life."""

    record: SeriesRecord  # it outlives this keeper
    history: SaveHistory
    stored: SeriesRecord | None = None  # as it was saved last; None: the next review saves it

    # 1. Its files change, and a review reads them.
    lock: trio.Lock = field(default_factory=trio.Lock)
    wakeup: Signal = field(default_factory=Signal)
    hurry: Signal = field(default_factory=Signal)  # a process or a recovery waits for a review
    reviewed: Signal = field(default_factory=Signal)
    needs_review: bool = True
    needs_listing: bool = True
    changed_ns: int = 0
    judged_ns: int = 0  # the verdicts on its saves know of all changes until then
    inos: set[InodeNumber] = field(default_factory=set)  # a change of these may change the series
    succession: Succession = field(default_factory=Succession)
    trackers: dict[str, SavedFile] = field(default_factory=dict)
    verdicts: dict[VersionId, FileVerdict] = field(default_factory=dict)

    # 2. A save ends, and becomes the target of the replicas and of the store.
    begun_ns: int = 0  # see evidence.begun_saves
    finished_ns: int = 0  # the end of a save that the record of writers shows to be complete
    late_part: KeptSeries | None = None  # its newest save waits for it (evidence.late_parts)
    early_parts: set[KeptSeries] = field(default_factory=set)  # they wait for its save
    silent_rank: SilentRank | None = None  # its newest saves lack that one
    kept: set[VersionId] = field(default_factory=set)

    # 3. The store has its objects and its manifest.
    is_loaded: bool = False  # its manifest is known
    is_checked: bool = False  # its manifest was compared with the store
    is_recording: bool = False  # its manifest is out of date
    stored_pause_ns: int = 0  # from its manifest; the store may have skipped saves since
    companion_keys: tuple[str, ...] = ()  # from its manifest (evidence.companions)
    lacks_pauses: bool = False  # its cuts were forced, or RAM was short
    spared: set[InodeNumber] = field(default_factory=set)  # their objects wait for their deletion
    removed: set[InodeNumber] = field(default_factory=set)  # of an earlier run, or replaced

    # 4. Its job dies, and a recovery follows.
    deaths: dict[Ending, str] = field(default_factory=dict)  # still to be handled, with causes
    awaits_parent: bool = False  # its recovery waits for a job that goes on, so no first look does
    is_wanted: bool = False  # a process has looked for it since the last death
    grace_until_s: float = -math.inf  # until then, a recovery waits for the end of a running save
    recovered_s: float = -math.inf  # the end of its last recovery; infinite while one runs
    foreign_plans: list[Restoration] = field(default_factory=list)  # recoveries of other series

    # 5. Its job has finished, or its run is removed.
    used_ns: int = 0  # when it last had names or writers
    is_bare: bool = False  # the store keeps nothing of it that has no name (letting_go)
    is_released: bool = False

    # 1. reviews

    def wake(self, *, has_changed: bool = False) -> None:
        """Asks for a review. *has_changed*: names or writers have changed."""
        self.needs_listing |= has_changed
        self.needs_review = True
        self.wakeup.send()

    def begin_review(self) -> None:
        """A review begins, so any later change needs another one."""
        self.needs_review = False

    def begin_listing(self, now_ns: int) -> None:
        """A review begins to read the names."""
        if self.needs_listing:
            self.needs_listing, self.changed_ns = False, now_ns
        if self.is_used() or not self.used_ns:
            self.used_ns = now_ns

    def note_trackers(self, trackers: dict[str, SavedFile]) -> None:
        """A review has read the pointers, such as `latest`."""
        self.trackers = trackers

    def begin_examining(self) -> None:
        """A review begins to check formats. Only the versions of known saves still need verdicts."""
        known = {file.id for save in self.history.saves for file in save.written.values()}
        known |= {one.id for save in self.history.saves[-1:] for one in save.indexes().values()}
        self.verdicts = {key: each for key, each in self.verdicts.items() if key in known}

    def note_verdict(self, file: SavedFile, verdict: FileVerdict) -> None:
        """The format of a version was checked."""
        self.verdicts[file.id] = verdict

    # 2. saves

    def note_begun(self, mtime_ns: int) -> None:
        """Its save has gone on after a file of that time."""
        self.begun_ns = mtime_ns

    def accept(self, now_ns: int) -> None:
        """A user has waited for all its files."""
        self.record = replace(self.record, accepted_ns=now_ns)
        self.wake()

    def withdraw_early_acceptance(self) -> None:
        """A save may go on although a user has waited for it: the wait fell between two of its files."""
        history, accepted_ns = self.history, self.record.accepted_ns
        for save in history.current.values():
            first_ns = min((file.mtime_ns for file in save.written.values()), default=0)
            if save.is_complete or not 0 < first_ns <= accepted_ns:
                continue
            keys = [one.key for one in save.listing.writing if one.key not in save.written]
            usual = history.habit.names
            keys += (
                one.key
                for one in save.data()
                if one.mtime_ns > accepted_ns and history.name_of(one.key) in usual
            )
            if keys:
                self.record = replace(self.record, accepted_ns=first_ns - 1)

    def note_outlived(self, until_ns: int, *, is_finished: bool = False) -> None:
        """No death can undo the saves until then. *is_finished*: their writers show that they are complete."""
        self.record = replace(self.record, outlived_ns=until_ns)
        if is_finished:
            self.finished_ns = until_ns
            self.wake()

    def note_parts(self, parts: tuple[str, ...], before_ns: int) -> None:
        """Other series have saved in step with it. *before_ns*: the time of their previous save."""
        if parts != self.record.parts:
            whole_ns = self.record.whole_ns if self.record.parts else before_ns
            self.record = replace(self.record, parts=parts, whole_ns=whole_ns)
            self.wake()

    def wait_for_part(self, late: KeptSeries | None) -> None:
        """Its newest save goes on in another series; None: in no other."""
        self.late_part = late
        if late is not None:
            late.early_parts.add(self)

    def note_judged(self, silent_rank: SilentRank | None, began_ns: int) -> None:
        """A review has judged its saves. *silent_rank*: the newest ones lack it."""
        if silent_rank and not self.silent_rank:
            self.wake(has_changed=True)  # the listing has had only its newest saves
        self.silent_rank, self.judged_ns = silent_rank, began_ns

    def wake_early_parts(self) -> None:
        """It has changed, and has a complete save, for which other parts may wait."""
        while self.early_parts:
            self.early_parts.pop().wake()

    def note_targets(self, ram: TierRecord, store: TierRecord) -> None:
        """A review has chosen the checkpoints that the replicas and the store keep, and copy next."""
        self.record = replace(self.record, ram=ram, store=store, pause_ns=self.history.pause_ns)

    def note_milestones(self, milestones: Iterable[WholeSave]) -> None:
        """A review has found the checkpoints that a rule retains, and that the store has yet to get."""
        self.record = replace(self.record, milestones=tuple(milestones))

    def note_companions(self, companions: CompanionFiles) -> None:
        """A review has found the files that were saved with its checkpoints."""
        if companions != self.record.companions:
            self.record = replace(self.record, companions=companions)

    def note_record_saved(self, record: SeriesRecord | None) -> None:
        """The next keeper would find this record; None: it was deleted."""
        self.stored = record

    # 3. the store

    def note_forced_cut(self) -> None:
        """Its files were uploaded without a pause of the job, or while RAM was short."""
        if not self.lacks_pauses:
            self.lacks_pauses = True
            self.wake()

    def begin_recording(self) -> None:
        """Its objects or its record have changed, so the manifest may be out of date."""
        self.is_recording = True

    def end_recording(self, *, was_reviewed: bool) -> None:
        """The manifest is up to date, unless a review has ended during the comparison."""
        self.is_recording = was_reviewed

    def note_whole(self, saved_ns: int) -> None:
        """The store has all parts of the save of that time."""
        self.record = replace(self.record, whole_ns=saved_ns)

    def note_manifest_written(self, checkpoint: WholeSave) -> None:
        """The manifest names a checkpoint that was the target, so that is safe."""
        self.stored_pause_ns, target = 0, self.record.store.target
        if target is not None:  # else it was given up meanwhile, and its objects may be deleted
            tier = TierRecord(checkpoint, None if target == checkpoint else target)
            self.record = replace(self.record, store=tier)
        self.wake()

    def note_loaded(self) -> None:
        """Its manifest was read, or the store has none."""
        self.is_loaded, self.stored = True, None
        self.wake()

    def spare(self, ino: InodeNumber) -> None:
        """The deletion of an object was put off for its sake."""
        self.spared.add(ino)

    def take_spared(self) -> set[InodeNumber]:
        """It needs other versions now. Returns the inodes whose objects must be looked at again."""
        spared, self.spared = self.spared, set()
        return spared

    def note_replaced(
        self, inos: Iterable[InodeNumber], has_object: Callable[[InodeNumber], object]
    ) -> None:
        """A cut has replaced these files, and the manifest no longer needs their objects."""
        self.removed = {*filter(has_object, self.removed), *inos}

    # 4. recoveries

    def note_death(self, ending: Ending) -> None:
        """A process that may have written it has just ended."""
        self.note_endings([ending], JOB_DIED)
        self.awaits_parent = False
        self.hurry.send()

    def note_endings(self, endings: Iterable[Ending], cause: str) -> None:
        """Processes or arenas have ended, so it may need a recovery."""
        self.deaths |= dict.fromkeys(endings, cause)
        self.is_wanted = False

    @property
    def needs_recovery(self) -> bool:
        """Whether a recovery is due or runs. One whose plan cannot be saved changes no name."""
        if self.record.restoration is None:
            return bool(self.deaths)
        return self.stored is not None and self.stored.restoration is not None

    def note_look(self) -> None:
        """A process wants to resume, so its recovery no longer waits for other jobs to die too."""
        if self.deaths and not self.is_wanted:
            self.is_wanted = True
            self.wake()

    def dismiss_endings(self, endings: Collection[Ending]) -> None:
        """These ends need no recovery any more: it is done or given up, or the node has returned."""
        self.deaths = {one: why for one, why in self.deaths.items() if one not in endings}

    def note_decision(self, *, awaits_parent: bool) -> None:
        """The keeper has decided about its deaths, or must wait for the parent of the dead processes."""
        self.awaits_parent = awaits_parent

    def note_resuming(self, grace_s: float) -> None:
        """A job was told that it can resume, so a running save may be its first."""
        self.grace_until_s = trio.current_time() + grace_s

    def note_absences(self, absences: Iterable[Absence]) -> None:
        """Arenas that wrote it were lost, or have returned. *absences*: all that are still away."""
        self.record = replace(self.record, absences=tuple(absences))

    def note_return(self) -> None:
        """A lost arena has returned, and the keeper may not have noted its changes yet."""
        self.needs_listing = True

    def begin_recovery(self, plan: Restoration) -> None:
        """A recovery is decided. Each review executes the plan until it has ended."""
        self.record = replace(self.record, restoration=plan)

    def abandon_recovery(self) -> None:
        """The plan cannot be executed, and no name has changed."""
        self.record = replace(self.record, restoration=None)

    def go_back(self, record: SeriesRecord, back: WholeSave | None, now_ns: int) -> None:
        """A recovery has changed its files. *record* lacks the undone saves, and *back* is the newest now."""
        self.record, self.needs_listing = record, True
        self.history.adopt(filter(None, [back]), now_ns)

    def end_recovery(self, plan: Restoration, done: Reversal, others: Iterable[KeptSeries]) -> None:
        """A plan was executed. It has changed the files of *others* too."""
        reversals = (*self.record.reversals, done)[-MAX_REVERSALS:]
        self.record = replace(self.record, restoration=None, reversals=reversals)
        for other in others:
            other.foreign_plans.append(replace(plan, is_of_series=False))
            other.recovered_s = max(other.recovered_s, trio.current_time())  # ends running rounds
            other.wake(has_changed=True)

    def take_foreign_plan(self) -> Restoration:
        """A review catches up with the oldest recovery of another series that has changed its files."""
        return self.foreign_plans.pop(0)

    def forget_old_losses(self, lost_ns: int, saved_ns: float) -> None:
        """Arenas lost until *lost_ns* will not return, and a save has followed the recoveries until *saved_ns*."""
        absences = tuple(each for each in self.record.absences if each.loss.at_ns > lost_ns)
        reversals = tuple(each for each in self.record.reversals if each.at_ns > saved_ns)
        self.record = replace(self.record, absences=absences, reversals=reversals)

    # 5. the end

    def let_go(self, ram: TierRecord, store: TierRecord, companions: CompanionFiles) -> None:
        """Its job has finished, or the store is full. Only these checkpoints still have their names."""
        self.record = replace(self.record, ram=ram, store=store, companions=companions)
        self.is_bare, self.stored = True, None  # so the spared objects are compared again
        self.wake()  # for its next target

    def hold_on(self) -> None:
        """Its job has not finished, and the store has room for the files that the job deletes."""
        self.is_bare = False

    def note_new_run(self, old_inos: set[InodeNumber]) -> None:
        """Its run was removed, and a new one has its name."""
        self.removed = old_inos
        self.wake(has_changed=True)

    def note_use(self, *, is_released: bool, is_removed: bool) -> None:
        """A review has seen whether a job still needs it. A removal or a release ends its checkpoints."""
        if is_removed or (is_released and not self.is_released):
            self.record = replace(self.record, ram=TierRecord(), store=TierRecord(), milestones=())
            self.history.adopt([], 0)
            self.stored = None  # also a record without checkpoints must be deleted
        self.is_released = is_released

    # answers

    def is_used(self) -> bool:
        """Returns whether it has writers or files. Small files alone are no series of fixed names."""
        record = self.record
        if self.has_unknown_names:
            return bool(self.deaths or record.reversals or record.restoration)
        return any(
            save.listing.writing
            or any(file.is_data or not record.is_fixed for file in save.listing.files.values())
            for save in self.history.current.values()
        )

    def is_saving(self) -> bool:
        """Returns whether its newest save is incomplete, or the store is getting one."""
        is_whole = all(save.is_complete for save in self.history.saves[-1:])
        return self.record.store.target is not None or not is_whole

    @property
    def has_unknown_names(self) -> bool:
        return self.record.is_fixed and self.record.name.endswith(UNKNOWN_NAMES)

    def has_too_many_files(self) -> bool:
        """Returns whether the newest save cannot become a safe checkpoint, because of the number of its files."""
        saves = (save for save in self.history.saves[-1:] if save.label in self.history.current)
        return any(len(save.listing.files) > MAX_FILES for save in saves)

    def overlaps(self, path: str) -> bool:
        """Returns whether the series may have files at or below a path."""
        below = path.rstrip("/") + "/" if path else ""
        return any(
            home.startswith(below) or (below.startswith(home) and self._may_contain(below))
            for home in self.record.homes
        )

    def _may_contain(self, below: str) -> bool:
        entries = (
            entry for save in self.history.current.values() for entry in save.listing.entries
        )
        is_outdated = self.needs_listing or self.lock.locked()
        return is_outdated or any(below.startswith(each.key.rstrip("/") + "/") for each in entries)


class SeriesBook:
    """All series in use, by name. *noted*: changed inodes that the keeper has not seen, and whether they have moved."""

    def __init__(self, grouping: Grouping, settle_s: float = 60.0) -> None:
        self.grouping = grouping
        self.settle_ns = int(settle_s * 1e9)
        self.series: dict[str, KeptSeries] = {}
        self.writers = KnownWriters()
        self.notes = KeeperNotes()
        self.torn: set[VersionId] = set()  # weights of undone saves that no program can load
        self.noted: dict[InodeNumber, bool] = {}
        self.rejected: set[InodeNumber] = set()  # see evidence.removals.was_rejected
        self.checks_manifests = False  # replicator.writeback.others.checkpoint_check runs
        self.unchecked: set[KeptSeries] = set()  # they wait for that
        self.damaged: dict[str, DamagedSave] = {}  # by series
        self.half_copied: set[str] = set()  # keys (replicator.writeback.others.unfinished_copies)
        self.awaited_paths: list[str] = []  # for which `ckptfs wait` is running
        self.wakeup = Signal()
        self.progress = Signal()
        self.is_open = False  # the keeper runs, and has read its records
        self.has_followed = False  # the series that an earlier mount left are recovered
        self.opened_ns = 0
        self.restoring = 0
        self._changes = itertools.count(1)
        self._first_change: dict[InodeNumber, int] = {}
        self._last_move: dict[InodeNumber, int] = {}
        self._kept: Counter[VersionId] = Counter()
        self._watching: dict[InodeNumber, set[KeptSeries]] = {}
        self._by_change: dict[KeptSeries, int] = {}  # their `changed_ns`, in its order

    def open(self, records: Iterable[SeriesRecord], now_ns: int, *, has_followed: bool) -> None:
        """This node keeps the series now, and has read the records of its predecessor."""
        for record in records:
            series = self.add(record)
            series.record, series.is_loaded = record, record.store.safe is not None
            series.history.pause_ns = record.pause_ns
            series.history.adopt(record.checkpoints(), now_ns)
            self.keep(series, {file.id for file in record.files()})
        self.is_open, self.opened_ns, self.has_followed = True, now_ns, has_followed

    def adopt_notes(self, notes: KeeperNotes) -> None:
        """The notes of the previous keeper were read."""
        self.notes = notes
        self.learn_rotated(notes.rotated)

    def note_followed(self, found: Iterable[KeptSeries]) -> None:
        """The series that an earlier mount left unfinished are recovered."""
        self.has_followed = True
        for series in found:
            series.wake()
        self.progress.send()

    def close(self) -> None:
        """Forgets everything: another node keeps the series now."""
        self.is_open = self.has_followed = False
        for table in (self.series, self.noted, self.torn, self._kept, self._watching):
            table.clear()
        self.unchecked, self.rejected, self.damaged = set(), set(), {}
        self._by_change.clear()
        self.writers.take_over(KnownWriters())

    # names

    def locate(self, key: str) -> SeriesPlace | None:
        """Returns the series that a key belongs to, if there is one."""
        if key.partition("/")[0] in (ASIDE, HIDDEN):
            return None
        _, group = self.grouping.place(key)
        if group is not None and group.series not in self.notes.rewritten:
            if has_temporary(key.removeprefix(group.entry)):
                return None  # the job cannot load it under this name
            name = self.notes.joined.get(group.series, group.series)
            return SeriesPlace(name, directory_of(group.entry), group)
        if key.endswith("/") or is_staged(key) or kind_of(key) is LOG:
            return None
        if key.endswith(_SIDECARS):
            return None  # a kept metrics.db-journal would undo a later commit of its database
        home = directory_of(key)
        is_best_file = is_best(posixpath.basename(key))
        return SeriesPlace(home + ("best*" if is_best_file else "*"), home, None)

    def place_of(self, key: str) -> SeriesPlace | None:
        """Like `locate`, but a directory also stands for the fixed names in it."""
        return self.locate(key) or (self.locate(key + "*") if key.endswith("/") else None)

    def is_of_series(self, checkpoint: WholeSave, series: KeptSeries) -> bool:
        """Returns False if a lesson has given the names of a checkpoint to another series."""
        place = self.locate(checkpoint.files[0].key) if checkpoint.files else None
        return place is not None and place.series == series.record.name

    def group_of(self, key: str) -> Group | None:
        """Returns the numbered checkpoint of a key."""
        group = self.grouping.place(key)[1]
        return None if group is None or group.series in self.notes.rewritten else group

    def grouping_for_threads(self) -> GroupOf:
        """Returns a function like `group_of` that learns nothing, and does not use the index."""

        @functools.cache
        def group_of(key: str) -> Group | None:
            group = recognise(
                key, self.grouping.policy.rule_for(key).pattern, self.grouping.lessons
            )
            return None if group is None or group.series in self.notes.rewritten else group

        return group_of

    def series_of(self, key: str, *, is_evidence: bool = False) -> KeptSeries | None:
        """Returns the series of a key. A directory is a series of fixed names only if it holds weights."""
        place = self.locate(key)
        if place is None:
            return None
        series = self.series.get(place.series)
        if series is None:
            is_evidence = is_evidence or self.writers.is_resumed_from(key)
            if place.group is None and not (is_evidence or kind_of(key) is WEIGHTS):
                return None
            series = self.add(SeriesRecord(place.series, place.group is None))
        if place.home not in series.record.homes:
            series.record = replace(series.record, homes=(*series.record.homes, place.home))
            series.wake(has_changed=True)
        return series

    def add(self, record: SeriesRecord) -> KeptSeries:
        """Returns the series with the name of a record, which is new if none exists."""
        if record.name not in self.series:
            history = SaveHistory(is_fixed=record.is_fixed, settle_ns=self.settle_ns)
            self.series[record.name] = KeptSeries(record, history)
            self.wakeup.send()
        return self.series[record.name]

    def forget(self, series: KeptSeries) -> None:
        self.watch(series, set())
        self.keep(series, set())
        del self.series[series.record.name]
        self._by_change.pop(series, None)
        self.wakeup.send()

    # changes

    def note(self, ino: InodeNumber, *, moved: bool = False) -> None:
        """Notes that an inode (its number in the cluster) has changed. *moved*: it has gained or lost a name."""
        if not self.is_open:
            return
        self.noted[ino] = moved or self.noted.get(ino, False)
        if len(self._first_change) > MAX_ORDERED:
            self._first_change, self._last_move = {}, {}
        self._first_change.setdefault(ino, change := next(self._changes))
        if moved:
            self._last_move[ino] = change
        for series in self._watching.get(ino, ()) if moved else ():
            series.wake(has_changed=True)
        self.wakeup.send()

    def note_assigned(self, ino: InodeNumber) -> None:
        """The series of a changed inode were woken."""
        self.noted.pop(ino, None)

    def note_writer(self, key: str) -> None:
        """Notes that a file was opened for writing, or closed."""
        if (series := self.series_of(key)) is not None:
            series.wake(has_changed=True)

    def note_listing(self, series: KeptSeries) -> None:
        """A review has just begun to read the names of a series."""
        if self._by_change.get(series) != series.changed_ns:
            self._by_change.pop(series, None)
            self._by_change[series] = series.changed_ns

    def changed_since(self, at_ns: int) -> Iterator[KeptSeries]:
        """Yields the series that have changed since a time, the latest first. It looks at no others."""
        return itertools.takewhile(lambda one: one.changed_ns >= at_ns, reversed(self._by_change))

    def watch(self, series: KeptSeries, inos: set[InodeNumber]) -> None:
        """Lists a series again when one of these inodes loses its name."""
        for ino in series.inos - inos:
            self._watching[ino].discard(series)
            if not self._watching[ino]:
                del self._watching[ino]
        for ino in inos - series.inos:
            self._watching.setdefault(ino, set()).add(series)
        series.inos = inos

    def keep(self, series: KeptSeries, versions: set[VersionId]) -> None:
        """Sets the versions that a series needs."""
        self._kept.update(versions - series.kept)
        for version in series.kept - versions:
            self._kept[version] -= 1
            if not self._kept[version]:
                del self._kept[version]
        series.kept = versions

    # lessons about names (evidence.habits)

    def learn_rotated(self, lessons: list[str]) -> None:
        """Jobs have shown new numbered names. *lessons*: all that are remembered now."""
        self.notes.rotated = lessons
        self.grouping.learn_rotated(lessons)

    def learn_rewritten(self, series: KeptSeries, key: str) -> None:
        """The numbers of a series, as in *key*, have proved to be ranks, so its names are fixed."""
        self.notes.rewritten.append(series.record.name)
        self.series_of(key, is_evidence=True)
        series.wake(has_changed=True)

    def learn_joined(self, first: KeptSeries, second: KeptSeries) -> None:
        """One pointer names the saves of two series, so the second is a part of the first."""
        parts = [name for name, whole in self.notes.joined.items() if whole == second.record.name]
        self.notes.joined |= dict.fromkeys((second.record.name, *parts), first.record.name)
        homes = dict.fromkeys(first.record.homes + second.record.homes)
        first.record = replace(first.record, homes=tuple(homes))
        first.wake(has_changed=True)
        second.wake(has_changed=True)

    def note_declared(self, series: KeptSeries, *, is_forgotten: bool) -> None:
        """A review has ended. The notes say whether the fsyncs of the next save must wait."""
        record, declared, described = series.record, self.notes.declared, None
        safe = record.ram.safe or record.store.safe
        if safe is not None and not is_forgotten:
            keys = [one.key for one in (*safe.files, *record.companions.get(safe.saved_ns, ()))]
            commit = self.grouping.policy.commit_for(keys)
            described = describe(record, [key for key in keys if commit and is_commit(commit, key)])
        if described is None:
            declared.pop(record.name, None)
        elif record.name in declared or len(declared) < MAX_SERIES:
            declared[record.name] = described
        elif any(save.listing.writing for save in series.history.saves[-1:]):
            del declared[next(iter(declared))]
            declared[record.name] = described

    def learn_from_manifest(self, manifest: Manifest) -> None:
        """A manifest has the lessons of an earlier mount."""
        notes = self.notes
        notes.rewritten += {*manifest.rewritten} - {*notes.rewritten}
        notes.joined |= dict.fromkeys(manifest.joined, manifest.series)
        self.learn_rotated([*notes.rotated, *{*manifest.rotated} - {*notes.rotated}])

    def forget_lessons(self, record: SeriesRecord, *, has_objects: bool) -> None:
        """The directories of a series were removed. *has_objects*: a store may retain some of its objects."""
        notes, lessons, homes = self.notes, self.grouping.lessons, record.homes
        notes.joined = {part: whole for part, whole in notes.joined.items() if whole != record.name}
        # Without the lesson, the objects that another series there still spares would start a new series.
        others = (one.record for one in self.series.values() if one.record.name != record.name)
        left = set(homes).difference(*(other.homes for other in others))
        notes.rewritten = [each for each in notes.rewritten if directory_of(each) not in left]
        for paths in () if has_objects else (lessons.runs, lessons.dcp):
            paths -= {path for path in paths if f"{path}/".startswith(homes)}

    # the store

    def adopt_manifest(
        self, series: KeptSeries, safe: WholeSave, manifest: Manifest, mark: Manifest | None,
        accepted_ns: int, now_ns: int,
    ) -> None:  # fmt: skip
        """The store has the checkpoint *safe* of an earlier mount. *mark*: that mount left an upload unfinished."""
        series.record = replace(
            series.record,
            homes=tuple(dict.fromkeys(series.record.homes + manifest.homes)),
            store=TierRecord(safe),
            accepted_ns=max(accepted_ns, series.record.accepted_ns),
            outlived_ns=max((mark or manifest).outlived_ns, series.record.outlived_ns),
            parts=(mark or manifest).parts,
            whole_ns=max(manifest.whole_ns, mark.whole_ns if mark else 0),
        )
        series.companion_keys = manifest.companions
        series.begun_ns = mark.begun_ns if mark else 0
        for name in series.record.parts:
            self.add(SeriesRecord(name, is_fixed=True, homes=(directory_of(name),)))
        series.history.pause_ns = series.stored_pause_ns = manifest.pause_ns
        series.history.adopt(series.record.checkpoints(), now_ns)
        self.keep(series, series.kept | {file.id for file in safe.files})
        series.wake(has_changed=True)

    def begin_checks(self) -> None:
        """From now on, manifests are compared with the store on request."""
        self.checks_manifests = True

    def ask_for_check(self, series: KeptSeries) -> None:
        """A save of an earlier mount would become a target, and may be damaged."""
        self.unchecked.add(series)

    def note_checked(self, series: KeptSeries) -> None:
        """The manifest of a series was compared with the store."""
        self.unchecked.discard(series)
        series.is_checked = True
        series.wake()

    def note_damage(self, name: str, save: DamagedSave | None) -> None:
        """The store has only a part of a checkpoint of the series *name*; None: it was mended or removed."""
        if save is None:
            del self.damaged[name]
        else:
            self.damaged[name] = save

    def note_half_copied(self, keys: set[str]) -> None:
        """Other programs are still copying the checkpoints of these keys into the store."""
        self.half_copied = keys

    def note_rejected(self, series: KeptSeries, save: WholeSave) -> None:
        """A user has deleted a kept save during the next one, so no tier keeps it any longer."""

        def without(tier: TierRecord) -> TierRecord:
            saves = tier.safe, tier.target
            return TierRecord(*(None if one and one.label == save.label else one for one in saves))

        record, inos = series.record, {one.ino for one in save.files}
        series.record = replace(record, ram=without(record.ram), store=without(record.store))
        inos |= {one.ino for one in save.directories if self.group_of(one.key)}
        series.removed |= inos
        self.rejected |= inos

    def take_rejected(self) -> set[InodeNumber]:
        """Returns the inodes of such saves once, for their deletion in the store."""
        rejected, self.rejected = self.rejected, set()
        return rejected

    # recoveries

    @contextlib.contextmanager
    def changing_names(self, series: KeptSeries) -> Iterator[None]:
        """Keeps uploads from starting while the names of a series are neither old nor new."""
        self.restoring += 1
        series.recovered_s = math.inf
        try:
            yield
        finally:
            self.restoring -= 1
            series.recovered_s = trio.current_time()
            series.wake(has_changed=True)

    def note_torn(self, torn: set[VersionId], has_name: Callable[[InodeNumber], object]) -> None:
        """A recovery sets these weights aside. Earlier ones are forgotten once they are deleted."""
        self.torn = {version for version in self.torn if has_name(version[0])} | torn

    def note_recovery(self, report: RecoveryReport) -> None:
        """A recovery has ended."""
        self.notes.recoveries += 1
        self.notes.reports = [*self.notes.reports, report][-MAX_REPORTS:]

    def note_over(self, report: RecoveryReport) -> None:
        """The job has saved since a recovery, or its run was removed."""
        over = replace(report, is_over=True)
        self.notes.reports = [over if one is report else one for one in self.notes.reports]

    def note_undone(self, series: KeptSeries, done: Reversal) -> None:
        """The files that a recovery had set aside are back in their run."""
        others = tuple(each for each in series.record.reversals if each is not done)
        series.record = replace(series.record, reversals=others)
        self.notes.reports = [each for each in self.notes.reports if each.folder != done.folder]

    def note_refusals(self, refusals: Iterable[RefusalReport]) -> None:
        """The reasons why last saves stay have changed. *refusals*: all that hold now."""
        self.notes.refusals = list(refusals)

    def note_warnings(self, warnings: list[tuple[str, str]]) -> None:
        """The advice about the ways in which jobs save was renewed."""
        self.notes.warnings = warnings

    # answers

    def has_gone_before(self, old: SavedFile, new: SavedFile) -> bool:
        """Returns whether a file is known to have lost its name before another one appeared."""
        return 0 < self._last_move.get(old.ino, 0) < self._first_change.get(new.ino, 0)

    def is_from_before(self, file: SavedFile, now_ns: int) -> bool:
        """Returns whether a file is no part of a save that this keeper has seen."""
        is_old = file.mtime_ns < max(self.opened_ns, now_ns - self.settle_ns)
        return is_old and not self.writers.authors([file])

    def is_kept(self, version: VersionId) -> bool:
        """Returns whether a version is part of a safe checkpoint or a target."""
        return version in self._kept

    def is_kept_by_other(self, series: KeptSeries, version: VersionId) -> bool:
        """Returns whether another series needs a version, as a companion."""
        return self._kept.get(version, 0) > (version in series.kept)

    def spares(self, key: str, version: VersionId) -> bool:
        """Returns whether the object of a deleted file stays. The keeper reports when that may have ended."""
        series = self.series_of(key)
        if series is None or version[0] in series.removed:
            return False
        has_no_proof = not (series.record.is_fixed or series.record.store.safe or series.is_bare)
        if series.is_released:
            return False
        if series.is_loaded and not (has_no_proof or version in series.kept):
            # actor/step_4 stays while critic/step_5 is on its way. A final model does not keep step_4 in sight.
            others = self.series.values() if self.is_kept(version) and not series.is_bare else ()
            saving = [one for one in others if version in one.kept and one.is_saving()]
            if not saving:
                return False
            saving[0].spare(version[0])
        series.spare(version[0])
        return True

    def named(self, name: str) -> KeptSeries | None:
        """Returns a series, or the one that it was joined to."""
        return self.series.get(self.notes.joined.get(name, name))

    def target_of(self, name: str) -> WholeSave | None:
        """Returns the checkpoint of a series that is being uploaded."""
        series = self.named(name)
        return None if series is None else series.record.store.target

    def is_complete(self, name: str, label: str) -> bool:
        """Returns whether a checkpoint of the series *name* is complete."""
        series = self.named(name)
        save = None if series is None else series.history.current.get(label)
        return save is not None and save.is_complete

    @contextlib.contextmanager
    def awaiting(self, path: str) -> Iterator[None]:
        """Notes that a user waits for a path during the block."""
        self.awaited_paths.append(path)
        try:
            yield
        finally:
            self.awaited_paths.remove(path)

    def lacks_lost_rank(self, path: str) -> bool:
        """Returns whether a running job has saved at or below a path without a rank that has lost its node."""
        below = f"{path}/".lstrip("/")
        place = self.locate(below) or self.locate(path)
        for name, series in self.series.items():
            if not ((rank := series.silent_rank) and rank.was_away):
                continue
            is_above = any(home.startswith(below) for home in series.record.homes)
            is_inside = (
                place
                and place.series == name
                and not (place.group and self.is_complete(name, place.label))
            )
            savers = filter(None, (self.writers.get(one.id) for one in rank.savers))
            if (is_above or is_inside) and not all(one.ended_ns for one in savers):
                return True
        return False

    def is_settled(self, path: str) -> bool:
        """Returns whether the keeper has nothing left to do at or below a path."""
        return (
            self.is_open
            and not self.noted
            and not any(
                series.overlaps(path)
                for series in self.series.values()
                if series.needs_review
                or series.lock.locked()
                or series.is_recording
                or series.record.store.target
                or series.record.milestones
            )
        )
