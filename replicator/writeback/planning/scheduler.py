"""Decides, according to the rules, which differences are uploaded now.

Invariants:
- A checkpoint is uploaded as a whole or not at all, the newest one first. A delta goes with its chain
  (fs.checkpoints.succession).
- The next checkpoint waits for the keeper's target (replicator.saves), also if the job has deleted that.
- Files that a user asks for are uploaded whatever the rules say. So are milestones and the last save of a job,
  except under `never`.
"""

import stat
from collections.abc import Mapping

from fs.cache.eviction_policy import EvictionClass
from fs.cache.open_files import OpenFiles
from fs.checkpoints.aside import is_aside
from fs.checkpoints.kinds import LOG, NOTE_BYTES, POINTER, kind_of
from fs.checkpoints.names import has_temporary, is_staged
from fs.metadata.database import Index
from fs.metadata.logs import upload_interval_ns
from fs.metadata.object_table import ObjectTable
from fs.metadata.paths import ObjectKeys, paths_above
from fs.metadata.usage import FileUse
from fs.policy.grouping import Grouping
from fs.policy.pointer_files import PointerFiles
from fs.policy.rules import NumberedRule, PersistMode, Policy
from fs.policy.series import QUEUED, UPLOAD, UploadAction, UploadDecision
from fs.policy.series_table import SeriesTable
from fs.posix.outputs import FLUSH_S
from fs.posix.overrides import Overrides
from fs.types import Attr
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.writeback.planning.differences import Difference, Differences
from replicator.writeback.planning.finished_jobs import has_finished
from replicator.writeback.planning.plan import RENAMED

REMOVAL_NS = 10**9  # a checkpoint that has lost a file since then is probably being removed
UNKNOWN_REMOVAL_NS = 5 * 10**9  # until then, a numbered directory may follow its deleted file
APPEND_INTERVAL_NS = 20 * 10**9  # users follow a log in the store
MAX_BACKLOG = 2
TEMPORARY_NS = 600 * 10**9  # how long a file with a temporary name waits for its final one
BEING_REMOVED = UploadDecision(UploadAction.HOLD, "its checkpoint is being removed")
TORN = UploadDecision(UploadAction.SKIP, "its save is incomplete, and was undone")
KEPT = UploadDecision(UploadAction.HOLD, "it is retained, or part of the last safe checkpoint")


class Schedule:
    """Applies the rules of *policy* to the differences between *index* and *objects*.

    *draining*: nothing is delayed. *has_memory_pressure*: memory is short, and only durable files can be evicted.
    *is_directory*: the store is one, and takes only the new bytes of a log.
    """

    def __init__(
        self,
        index: Index,
        open_files: OpenFiles,
        objects: ObjectTable,
        paths: ObjectKeys,
        policy: Policy,
        settle_s: float = 60.0,
        *,
        is_directory: bool = False,
    ) -> None:
        grouping = Grouping(objects, paths, policy)
        pointers = PointerFiles(index, paths, open_files.arena, grouping)
        self.book = SeriesBook(grouping, settle_s)
        self.differences = Differences(index, objects, paths, self.book, pointers)
        self._is_directory = is_directory
        self.policy = policy
        self.draining = False
        self.awaited = self.book.awaited_paths
        self.has_memory_pressure = False
        self.has_room_left = False  # the pressure is only a forecast
        self.overrides = Overrides(index)
        self._index = index
        self._objects = objects
        self._paths = paths
        self.place = grouping.place
        self._series = SeriesTable(index)
        self._rules: dict[str, str] = {}  # by series: a key, whose rule applies
        self.uncut: set[str] = set()  # units whose rounds wait for a cut
        self.uploading: set[str] = set()  # checkpoints in a running round
        # checkpoints that wait for a newer one, each with a key of its series
        self._passed: dict[str, str] = {}
        self._blocked: set[str] = set()  # chosen, but a pointer or a writer prevents their upload

    # checkpoints

    def review(self, now_ns: int) -> None:
        """Chooses the checkpoints that are due."""
        saved, self.differences.saved = self.differences.saved, []
        if not saved and not self._rules:
            return
        with self._index.transaction():
            # a newly elected node finds the waiting saves in any order
            for key in sorted(saved, key=self._changed_ns):
                self._note_saved(key, now_ns)
            for name in list(self._rules):
                self._review_series(name, now_ns)

    def _changed_ns(self, key: str) -> int:
        change = self.differences.at(key)
        return change.new.attr.ctime_ns if change and change.new else 0

    def _note_saved(self, key: str, now_ns: int) -> None:
        """Adds the checkpoint of a saved file to its series."""
        numbered, group = self.place(key)
        found = self.differences.at(key)
        if group is None or numbered.persist.mode is PersistMode.NEVER:
            return
        self._rules[group.series] = key
        series = self._series.get(group.series)
        if not series.groups or series.groups[-1].name != group.name:
            series.record_save(numbered, group.name, now_ns)
            self._series.save(group.series)
        is_milestone = self.differences.retention.is_milestone(key)
        if is_milestone or (found and (found.forced or self._has_stored_copy(found))):
            self.choose(key, now_ns)  # it is uploaded in any case, at least in part

    def _has_stored_copy(self, found: Difference) -> bool:
        """Returns whether the object store has the contents under another key."""
        new = found.new
        return new is not None and self._objects.is_durable(new.attr.ino, new.attr.version)

    def choose(self, key: str, now_ns: int) -> None:
        """Chooses the checkpoint that a key belongs to. Call it inside a transaction, and `review` afterwards."""
        _, group = self.place(key)
        if group is not None and self._series.get(group.series).choose(group.name, now_ns):
            self._rules[group.series] = key
            self._series.save(group.series)

    def choose_backlog(self, unit: str, now_ns: int) -> set[KeptSeries]:
        """Decides which of the checkpoints that wait only for their turn go with the next cut of a unit.

        Returns the series whose target is passed over. Their next review chooses the newer one.
        """
        unit_of, outdated = self.differences.unit_of, set()
        self._passed = {name: key for name, key in self._passed.items() if unit_of(key) != unit}
        for name, key in () if self.has_memory_pressure else self._rules.items():
            is_always = self.policy.rule_for(key).persist.mode is PersistMode.ALWAYS
            if not is_always or unit_of(key) != unit:
                continue
            series, kept = self._series.get(name), self.book.named(name)
            waiting = [seen.name for seen in series.groups if self._is_busy(seen.name)]
            taken, passed = self._divide_backlog(unit, waiting, kept)
            self._passed |= dict.fromkeys(passed, key)
            if [checkpoint for checkpoint in taken if series.choose(checkpoint, now_ns)]:
                with self._index.transaction():
                    self._series.save(name)
            target = self.book.target_of(name)
            if kept and target and target.label in map(_label_of, passed):
                outdated.add(kept)
        return outdated

    def _divide_backlog(
        self, unit: str, waiting: list[str], kept: KeptSeries | None
    ) -> tuple[list[str], list[str]]:
        """Returns the checkpoints that a cut takes, and those that it passes over even if they are chosen."""
        if len(waiting) < 2 or self._has_note_after(unit, waiting):
            return waiting, []  # progress.json may count all that were synced before it
        chain, replaced = set[str](), set[str]()
        if kept is not None:
            complete = {label for label, save in kept.history.current.items() if save.is_complete}
            chain = kept.succession.chain(complete)
            if not (self.awaited or self.differences.retention.is_used):  # a user wants each one
                replaced = kept.succession.replaced(complete) - self._begun_in_store(kept)
        passed = [name for name in waiting if _label_of(name) in replaced]
        successors = waiting[waiting.index(passed[-1]) + 1 :] if passed else []
        if not (successors and self._is_uploadable(successors[0])):
            passed = []  # the store has their successor, or cannot get it
        rest = [name for name in waiting if name not in passed]
        if len(rest) <= MAX_BACKLOG:
            return rest, passed
        # With all of a long backlog, each cut would take longer than the one before. `review` chooses the newest.
        return [name for name in rest if _label_of(name) in chain], []

    def _begun_in_store(self, kept: KeptSeries) -> set[str]:
        saves = kept.history.current.values()
        return {one.label for one in saves if any(map(self._objects.get, one.listing.files))}

    def take_named(self, pointer: Difference, now_ns: int) -> None:
        """Lets the checkpoints that a pointer names go with it after all, as step_8 does with `best`."""
        for path in pointer.new_names if self._passed else ():
            for key in path, path + "/":
                group = self.place(key)[1]
                if group and group.name != pointer.checkpoint and group.name in self._passed:
                    del self._passed[group.name]
                    with self._index.transaction():
                        self.choose(key, now_ns)

    def _has_note_after(self, unit: str, checkpoints: list[str]) -> bool:
        changes, names = self.differences.units.get(unit, {}), set(checkpoints)
        synced = filter(None, map(changes.get, self.differences.synced))
        return any(found.checkpoint in names for found in synced) and any(
            found.is_synced or (found.size < NOTE_BYTES and kind_of(key) is not LOG)
            for key, found in changes.items()
            if found.has_new_contents and not (found.checkpoint or found.new_names)
            if not (key.endswith("/") or kind_of(key, may_point=True) is POINTER)
        )

    def _review_series(self, name: str, now_ns: int) -> None:
        """Chooses a checkpoint of one series if an upload is due."""
        series = self._series.get(name)
        numbered = self.policy.rule_for(self._rules[name])
        target = self.book.target_of(name)
        chosen = {seen.name for seen in series.groups if seen.chosen}

        def is_busy(checkpoint: str) -> bool:
            is_target = target is not None and _label_of(checkpoint) == target.label
            return self._is_uploadable(checkpoint) or (is_target and checkpoint in chosen)

        changed = series.forget_deleted(self._is_busy)
        changed |= series.review(
            numbered,
            now_ns,
            retry_now=self.draining or self._has_finished(self._rules[name], now_ns),
            is_busy=is_busy,
            is_whole=lambda checkpoint: self.book.is_complete(name, _label_of(checkpoint)),
        )
        if self.has_memory_pressure and not any(
            seen.chosen and self._is_uploadable(seen.name) for seen in series.groups
        ):
            # a checkpoint leaves memory only if it is uploaded as a whole
            waiting = (seen.name for seen in series.groups if not seen.chosen)
            oldest = next(waiting, None)
            changed |= oldest is not None and series.choose(oldest, now_ns)
        if changed:
            self._series.save(name)
        if not any(self._is_busy(seen.name) for seen in series.groups):
            del self._rules[name]  # until the next checkpoint is saved

    def _has_finished(self, key: str, now_ns: int) -> bool:
        """Returns whether a rule that waits for a time or a count has seen the last save of a job."""
        numbered, group = self.place(key)
        if numbered.persist.mode not in (PersistMode.INTERVAL, PersistMode.NTH):
            return False
        kept = self.book.named(group.series) if group else self.book.series_of(key)
        has_no_deadline = numbered.persist.mode is PersistMode.NTH
        return has_finished(
            self.book,
            kept,
            self._changed_ns(key),
            now_ns,
            may_guess=has_no_deadline,
            has_lost_writer=self._has_lost_writer,
        )

    def _has_lost_writer(self, key: str) -> bool:
        found = self.differences.at(key)
        return bool(found and found.new and self.differences.has_lost_writer(found.new.attr))

    def forget(self, name: str) -> None:
        """Forgets which checkpoints of a removed series were chosen."""
        if name not in self._rules:
            with self._index.transaction():
                self._series.forget(name)

    def _is_busy(self, name: str) -> bool:
        return self.differences.saving[name] > 0 or name in self.uploading

    def _is_uploadable(self, name: str) -> bool:
        return self._is_busy(name) and name not in self._blocked

    def note_plan(self, staying: Mapping[str, Difference | None]) -> None:
        """Records which checkpoints are not uploaded although it is their turn. Others do not wait for them.

        *staying*: a file that stays, for each checkpoint, or None.
        """
        self._blocked = set(filter(self._is_busy, self._blocked))
        for name, found in staying.items():
            self._blocked.discard(name)
            if found is not None and self._is_chosen(found):
                self._blocked.add(name)

    def _is_chosen(self, found: Difference) -> bool:
        _, group = self.place(found.key)
        seen = None if group is None else self._series.get(group.series).find(group.name)
        return seen is not None and seen.chosen

    # decisions

    def decide(self, found: Difference, now_ns: int) -> UploadDecision:
        """Decides whether a difference is uploaded now."""
        _, group = self.place(found.key)
        if now_ns - self.differences.removed_at_ns.get(found.group, 0) < REMOVAL_NS and (
            group is not None and not found.forced and self._paths.find(group.entry) is not None
        ):
            return BEING_REMOVED
        return self.decide_by_rules(found, now_ns)

    def decide_by_rules(self, found: Difference, now_ns: int) -> UploadDecision:
        """Like `decide`, also if its checkpoint has just lost a file. zarr deletes temporary ones while it saves."""
        numbered, group = self.place(found.key)
        if found.new is None:
            return self._decide_deletion(found, now_ns)
        override = self.overrides.of(found.new.attr.ino)
        if found.forced or override == "always":
            return UPLOAD
        if override == "never":
            return UploadDecision(UploadAction.SKIP, "user.ckptfs.persist says never")
        if numbered.persist.mode is PersistMode.NEVER:
            return UploadDecision(UploadAction.SKIP, f"{numbered.label()}: not uploaded")
        if not found.has_new_contents or self._has_stored_copy(found):
            return UPLOAD
        if self._is_torn(found.key, found.new.attr):
            return TORN
        if group is None:
            return self._decide_file(found, numbered, now_ns)
        if found.checkpoint != group.name:
            return UPLOAD  # it was saved before its name was recognised
        series = self._series.get(group.series)
        if group.series not in self._rules or (
            numbered.persist.mode is PersistMode.ALWAYS and series.find(group.name) is None
        ):
            self.differences.saved.append(found.key)  # the rules have changed
        if group.name in self._passed:
            return QUEUED
        return series.decide(numbered, group.name, now_ns)

    def _is_torn(self, key: str, attr: Attr) -> bool:
        """Returns whether a job leaves out weights that were set aside. Their upload would delay its restart."""
        if not (self.differences.is_one_unit and is_aside(key)) or self.has_memory_pressure:
            return False
        is_awaited = any(path in self.awaited for path in paths_above(key))
        return not is_awaited and self._index.version_id(attr.ino, attr.version) in self.book.torn

    def is_excluded(self, key: str, ino: int) -> bool:
        """Returns whether a file is never uploaded."""
        override = self.overrides.of(ino)
        is_never = self.policy.rule_for(key).persist.mode is PersistMode.NEVER
        return override == "never" or (is_never and override is None)

    def _decide_deletion(self, found: Difference, now_ns: int) -> UploadDecision:
        retention = self.differences.retention
        if problem := retention.promises.problem:
            return UploadDecision(UploadAction.HOLD, problem)
        if found.old is not None and not found.forced and retention.keeps(found.old):
            self.differences.recheck(found.old.ino)
            return KEPT
        is_recent = now_ns - found.since_ns < UNKNOWN_REMOVAL_NS and not found.forced
        if is_recent and found.old is not None and retention.may_keep_soon(found.old):
            return UploadDecision(UploadAction.HOLD, "it is retained if its directory is removed")
        return RENAMED if self._is_last_object(found) else UPLOAD

    def _is_last_object(self, found: Difference) -> bool:
        """Returns whether a file was changed and moved, and has no other object. The keeper protects checkpoints."""
        old = found.old
        if old is None or found.forced or found.checkpoint or found.old_names or not old.size:
            return False
        if is_staged(found.key):
            return False
        attr, keys = self._index.current_attr(old.ino), self._paths.current_keys(old.ino)
        if attr is None or attr.version == old.version or any(map(self._objects.get, keys)):
            return False
        path, *above = map(self._paths.find, filter(None, paths_above(found.key)))
        if path is not None or any(each and not stat.S_ISDIR(each.mode) for each in above):
            return False  # it is in the way of another file
        return any(
            self.place(key)[1] is None
            and not (is_aside(key) or is_staged(key) or self.is_excluded(key, attr.ino))
            for key in keys
        )

    def _decide_file(
        self, found: Difference, numbered: NumberedRule, now_ns: int
    ) -> UploadDecision:
        """Decides about a file that belongs to no checkpoint."""
        if found.old is not None and (kind_of(found.key) is LOG or has_new_lines(found)):
            return self._decide_log(found, numbered, now_ns - found.old.at_ns)
        waited_ns = now_ns - found.since_ns
        is_due = numbered.max_age_ns and waited_ns >= numbered.max_age_ns
        if not numbered.by_group or self.draining or self.has_memory_pressure or is_due:
            return UPLOAD
        if has_temporary(found.key) and waited_ns < TEMPORARY_NS:
            return UploadDecision(UploadAction.HOLD, "it has a temporary name")
        is_interval = numbered.persist.mode is PersistMode.INTERVAL and not found.key.endswith("/")
        if not is_interval or found.old is None:
            return UPLOAD
        left_ns = found.old.at_ns + numbered.persist.every_ns - now_ns
        if left_ns <= 0 or self._has_finished(found.key, now_ns):
            return UPLOAD
        return UploadDecision(
            UploadAction.HOLD,
            f"{numbered.label()}: the next upload is due in {left_ns / 1e9:.0f} s",
        )

    def _decide_log(self, found: Difference, numbered: NumberedRule, age_ns: int) -> UploadDecision:
        """Decides about a log whose object is *age_ns* old."""
        is_awaited = any(path in self.awaited for path in paths_above(found.key))
        rule_ns = numbered.persist.every_ns if numbered.persist.mode is PersistMode.INTERVAL else 0
        interval_ns = upload_interval_ns(found.size, rule_ns)
        if has_new_lines(found) and age_ns >= 0:
            # Each close makes a version. A log that stays open gets one only this often.
            interval_ns = max(interval_ns, int(FLUSH_S * 1e9))
        if self._is_directory:
            interval_ns = min(interval_ns, APPEND_INTERVAL_NS)
        left_ns = min(interval_ns, numbered.max_age_ns or interval_ns) - max(0, age_ns)
        if left_ns <= 0 or is_awaited or self.draining or self.has_memory_pressure:
            return UPLOAD
        text = f"it is a log: the next upload is due in {left_ns / 1e9:.0f} s"
        return UploadDecision(UploadAction.HOLD, text)

    # memory

    def eviction_class(self, ino: int) -> EvictionClass:
        """Returns the eviction class that the rules give a durable file."""
        if not self.policy.rules:
            return EvictionClass.PLAIN
        return max(map(self._eviction_class_of, self._paths.keys(ino)), default=EvictionClass.PLAIN)

    def _eviction_class_of(self, key: str) -> EvictionClass:
        numbered, group = self.place(key)
        if numbered.rule.pin:
            return EvictionClass.PINNED
        if group is None or not numbered.rule.keep:
            return EvictionClass.PLAIN
        newer = self._series.get(group.series).after(group.name)
        return EvictionClass.KEPT if len(newer) < numbered.rule.keep else EvictionClass.OUTSIDE

    def uploads_synced(self, ino: int) -> bool:
        """Returns whether fsync(2) may start the upload of a file. A rule that skips or delays it wins."""
        for key in self._paths.keys(ino):
            numbered, group = self.place(key)
            is_delayed = numbered.persist.mode is PersistMode.INTERVAL or (
                numbered.by_group and group is not None
            )
            if numbered.rule.fsync == "durable" or not (is_delayed or self.is_excluded(key, ino)):
                return True
        return False

    def waits_for_durable(self, ino: int) -> bool:
        """Returns whether fsync(2) of a file waits until it is durable."""
        return any(
            self.policy.rule_for(key).rule.fsync == "durable" for key in self._paths.keys(ino)
        )


def has_new_lines(found: Difference) -> bool:
    """Returns whether a stored log has grown, whatever its name, and no other change can rely on that."""
    old, new = found.old, found.new
    if old is None or new is None or not (found.is_output and 0 < old.size < found.size):
        return False
    if found.is_synced or found.checkpoint or found.new_names or found.old_names:
        return False
    return kind_of(found.key) is LOG or FileUse.REOPENED in new.usage


def _label_of(checkpoint: str) -> str:
    return checkpoint.rpartition("/")[2]
