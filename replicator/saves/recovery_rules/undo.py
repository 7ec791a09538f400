"""Turns the decision to undo a job's last save (replicator.saves.recovery_rules.last_save) into changes of names. Pure.

Invariants:
- A save is undone wholly or not at all: half of it would leave a mixture that loads without an error.
- The job resumes from its newest earlier save that has all its files, or copies of them. Saves after that go too.
- A whole best file or result stays in place, unless it lies in a checkpoint that leaves.
- A file that another process has written or deleted since stays as it is. Nothing is deleted.
"""

import functools
import posixpath
import stat
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from fs.checkpoints.completeness import covers
from fs.checkpoints.kinds import LOG, kind_of
from fs.checkpoints.learning import is_named_like_state
from fs.checkpoints.names import has_temporary, is_staged, without_ranks
from fs.checkpoints.records import Restoration, SavedFile, WholeSave, replace
from fs.checkpoints.vocabulary import is_named_like_marker, is_result, is_tracker
from fs.types import NO_INODE
from fs.writers.bursts import Burst
from fs.writers.writes import NODE_LOST, SECOND_NS, GroupOf, Kind, Write, Writer, role_in_job
from replicator.saves.recovery_rules.comparison import DUE_NS
from replicator.saves.recovery_rules.harm import Ahead, FinalCheck
from replicator.saves.recovery_rules.jobs import WritingJob
from replicator.saves.recovery_rules.last_save import Decision
from replicator.saves.recovery_rules.moments import Moment, NoMoment, numbers_in


class Kept(NamedTuple):
    """A checkpoint that can return, and the files that its job has saved with it outside its series."""

    checkpoint: WholeSave
    companions: Sequence[SavedFile] = ()
    lost_companions: Sequence[str] = ()

    def files(self) -> list[SavedFile]:
        return [*self.companions, *self.checkpoint.files, *self.checkpoint.pointers]


class Scene(NamedTuple):
    """The files around a job. *now*: by key. *below*: all files in each directory that its saves have made,
    and the directories there that show no entries.

    *own*: the checkpoints of the series that makes the plan, the newest first. *others*: those of other series.
    *unrecorded*: files of the last save without an entry. *last_write*: the newest entry of any process for a file.
    *unproven*: kept versions of saves that have not counted as complete. *outputs*: keys that must stay.
    *stored*: the versions that the store has of overwritten files, whether or not a series keeps them.
    """

    now: Mapping[str, SavedFile]
    below: Mapping[str, list[SavedFile]]
    own: Sequence[Kept]
    others: Sequence[Kept]
    unrecorded: Sequence[SavedFile]
    is_lost: Callable[[SavedFile], bool]
    last_write: Callable[[SavedFile], Write | None]
    group_of: GroupOf
    unproven: Sequence[SavedFile] = ()
    outputs: Sequence[str] = ()
    stored: Sequence[SavedFile] = ()


class _Base(NamedTuple):
    """A save to resume from, as the job's record and its series know it."""

    save: Burst | None
    kept: Kept | None


class UndoRefusal(NamedTuple):
    """Why a save is not undone. *is_harmless*: the user need not act. *key*: a file that is in doubt.

    *is_final*: no other plan may undo a part of it either.
    """

    reason: str
    is_harmless: bool = False
    key: str = ""
    is_final: bool = False


class _Impossible(Exception):
    """A file that the job needs has no copy. The message says which."""


def plan_undo(decision: Decision, scene: Scene) -> Restoration | UndoRefusal:
    """Returns the changes that undo a save. New inodes have number 0."""
    job, undone = decision.job, set(decision.writes)
    writes = [write for write in decision.save.writes if write in undone]
    whole = decision.save
    began_ns, is_alone = decision.save.began_ns, len(undone) == 1 < len(decision.save.large)
    decision = decision._replace(save=Burst(writes, whole.large_roles, whole.ended_by, whole.ends))
    # After a torn optim.pt, the job may have begun its next save with model.pt. A second optim.pt is a retry.
    files = (write for write in decision.writes if write.kind is Kind.FILE)
    newest = {file.key: file for file in files if file.is_open or file.key != decision.key}
    for write in decision.save.large:
        if all(_was_taken_over(one, scene) for one in (write, newest.get(write.key, write))):
            return UndoRefusal(f"another process has written {write.key} since", is_harmless=True)
    is_removed = decision.key in whole.files and decision.key not in scene.now
    if is_removed and job.first_end.status != NODE_LOST:
        # A workflow tool removes the output of its failed step, so that the step runs again.
        return UndoRefusal(f"{decision.key} has been removed since", is_harmless=True)
    roles = decision.save.kind or set(decision.save.large_roles)
    earlier = [save for save in job.saves if save.began_ns < began_ns and save.kind & roles]
    if whole.is_committed is False and not (earlier and decision.save.kind):
        committed = [save for save in job.saves if save.ends]
        earlier = [save for save in earlier if save.ends] or committed[-1:] or earlier
    if all(job.is_best(write.key) for write in writes):
        # An older best.pt must not take last.pt back.
        earlier = []
    if decision.is_new_name:
        earlier = [save for save in job.saves[:-1] if save.large][-1:]
    elif earlier and (successor := _successor_of(earlier[-1], decision, scene)):
        # The job has rotated epoch_3/ away on purpose, and resumes from step_5/.
        earlier = [successor]
    if (finished := _finished_part(whole, decision, scene)) is not None:
        earlier = [finished]
    elif whole.ends and len(writes) == 1 and not (writes[0].is_data or decision.is_loss):
        # state.json was torn after the end of a save, which stays.
        rest = [one for one in whole.writes if one not in undone]
        earlier = [Burst(rest, whole.large_roles, whole.ended_by, whole.ends)]
    obstacles = []
    for base in _bases(earlier, decision, scene):
        skipped = earlier
        if base.save:
            skipped = earlier[earlier.index(base.save) + 1 :]
        elif base.kept:
            skipped = [save for save in earlier if save.ended_ns > base.kept.checkpoint.saved_ns]
        if is_alone and any(len(save.large) > 1 for save in skipped):
            # A torn preds.npz must not take last.pt back.
            obstacles.append(f"the earlier version of {decision.key} cannot return")
            continue
        try:
            return _Undo(job, decision, scene, base, skipped).plan()
        except NoMoment as obstacle:
            key = obstacle.key if isinstance(obstacle, Ahead) else ""
            return UndoRefusal(str(obstacle), key=key, is_final=True)
        except _Impossible as obstacle:
            obstacles.append(str(obstacle))
    # A plan by names would leave the files of a driver or a partner ahead.
    small = {one.writer for one in decision.writes} - {one.writer for one in whole.large}
    return UndoRefusal(obstacles[0], is_final=bool(whole.large and small))


def _finished_part(save: Burst, decision: Decision, scene: Scene) -> Burst | None:
    """Returns the numbered checkpoint that stays of *save*, if another one has followed it, and is undone."""
    undone = set(decision.writes)
    added = (one for one in save.writes if one.kind is Kind.FILE and not one.is_by_product)
    numbers = {one: group.numbers for one in added if (group := scene.group_of(one.key))}
    staying = [one for one in numbers if one not in undone and one.role in save.large_roles]
    leaving = {numbers[one] for one in numbers if one in undone}
    if not (staying and leaving) or numbers[staying[-1]] in leaving:
        return None
    if any(one.replaced_ns is not None for one in decision.save.files.values()):
        return None
    return Burst([one for one in numbers if numbers[one] == numbers[staying[-1]]], save.large_roles)


def _successor_of(save: Burst, decision: Decision, scene: Scene) -> Burst | None:
    """Returns the last numbered save of other names, if the job has deleted *save* before the one to undo."""
    job, undone = decision.job, set(decision.writes)
    weights = {file.key for file in save.large if not job.is_best(file.key)}
    writes = (write for writer in job.writers for write in writer.writes if write not in undone)
    deleted = {write.key for write in writes if write.kind is Kind.DELETE} - scene.now.keys()
    if decision.is_loss or weights.isdisjoint(deleted):
        return None
    for other in reversed(job.saves[job.saves.index(save) + 1 :]):
        is_numbered = any(scene.group_of(file.key) for file in other.large)
        if is_numbered and not any(file in undone or file.is_open for file in other.large):
            return other if deleted.isdisjoint(other.files) else None
    return None


def _was_taken_over(write: Write, scene: Scene) -> bool:
    """Returns whether another process, such as the restarted job, has written a file since."""
    now = scene.now.get(write.key)
    if now is None:
        return False
    last = scene.last_write(now)
    if last is not None and last.began_ns > write.began_ns and last.writer != write.writer:
        return True
    return now.mtime_ns > write.began_ns and not write.has_begun(now)


def _bases(earlier: list[Burst], decision: Decision, scene: Scene) -> Iterator[_Base]:
    """Yields the saves that the job could resume from, the newest first."""

    def matches(kept: Kept, save: Burst) -> list[bool]:
        large = {write.key: write for write in save.large}
        return [large[one.key].has_made(one) for one in kept.checkpoint.files if one.key in large]

    def has_weights(kept: Kept) -> bool:
        """Returns False for the series of a small part of the save, such as latest_state.pt."""
        roles = decision.save.large_roles
        return not decision.save.large or any(
            role_in_job(one.key) in roles for one in kept.checkpoint.files
        )

    older = [
        kept for kept in scene.own if has_weights(kept) and not any(matches(kept, decision.save))
    ]
    for save in reversed(earlier):
        # other processes may have saved in between
        between = [
            kept
            for kept in older
            if kept.checkpoint.saved_ns > save.ended_ns and not any(matches(kept, save))
        ]
        yield from (_Base(None, kept) for kept in between)
        yield from (_Base(save, kept) for kept in older if set(matches(kept, save)) == {True})
        yield _Base(save, None)
        older = [kept for kept in older if not any(matches(kept, save))]
    yield from (_Base(None, kept) for kept in older[:1])  # the job would prefer it to older ones
    if not earlier:
        yield _Base(None, None)


class _Undo:
    """The way back to *base*, over the saves *skipped*."""

    def __init__(
        self, job: WritingJob, decision: Decision, scene: Scene, base: _Base, skipped: list[Burst]
    ) -> None:
        self._job, self._decision, self._scene, self._base = job, decision, scene, base
        writes = [*(write for save in skipped for write in save.writes), *decision.writes]
        self._moment = Moment(decision, writes, scene.group_of)
        self._writes = self._moment.undone
        self._is_loss = decision.is_loss or any(
            scene.is_lost(scene.now[key])
            for save in skipped
            for key in save.files
            if key in scene.now
        )
        self._roles = {write.role for save in job.saves for write in save.writes}
        self._roles |= set(map(role_in_job, job.loaded))
        self._versions: dict[str, list[SavedFile]] = {}
        files = (file for kept in (*scene.own, *scene.others) for file in kept.files())
        texts = (one.replaced for writer in job.writers for one in writer.writes if one.replaced)
        for file in (*files, *scene.unproven, *texts, *scene.stored):
            self._versions.setdefault(file.key, []).append(file)
        self._removals = {
            write.source or write.key: write
            for writer in job.writers
            for write in writer.writes
            if write.kind in (Kind.DELETE, Kind.MOVE)
        }
        self._dead_neighbours = [writer for writer in job.neighbours if writer.has_died]
        self._needed = self._find_needed()
        self._needed |= self._at_moment()
        for key, last in self._moment.staying.items():
            versions = (*filter(None, [scene.now.get(key)]), *self._versions.get(key, ()))
            self._needed[key] = next(filter(last.has_made, versions), None)
        for key, first in self._moment.needed.items():
            self._needed[key] = self._replaced_by(first) or self._needed.get(key)
        self._staying = {*scene.outputs, *self._whole_by_products()}
        for key in self._staying:
            self._needed.pop(key, None)
        self._restored: dict[str, SavedFile] = {}
        self._aside: dict[str, SavedFile] = {}

    def plan(self) -> Restoration | UndoRefusal:
        """Raises _Impossible, NoMoment."""
        # The moment itself can be the obstacle, whichever files have a copy.
        self._check(self._scene.now)
        changes: dict[str, list[Write]] = {}
        for write in self._writes:
            if write.kind in (Kind.FILE, Kind.LINK) or (
                write.kind is Kind.MOVE and write.key[-1] != "/"
            ):
                changes.setdefault(write.key, []).append(write)
        for key, writes in changes.items():
            now = self._scene.now.get(key)
            if (
                now is not None
                and key not in self._staying
                and any(write.has_begun(now) for write in writes)
            ):
                self._take_back(now, writes[0])
        for now in self._scene.unrecorded:
            self._take_back_unrecorded(now)
        is_previous = all(
            writes[0].replaced_ns in (None, old.mtime_ns)
            for key, writes in changes.items()
            if (old := self._needed.get(key)) and old.is_data
        )
        others = (self._scene.now.get(key) for key in self._needed.keys() - changes.keys())
        is_previous &= not any(now.is_data and self._scene.is_lost(now) for now in others if now)
        for key in sorted(self._needed.keys() - self._restored.keys()):
            self._complete(key, is_previous=is_previous)
        self._restored |= {file.key: file for file in self._step_files()}
        return self._restoration()

    def _check(self, after: Mapping[str, SavedFile]) -> None:
        scene = self._scene
        FinalCheck(self._moment, scene.now, after, scene.outputs, scene.is_lost).check()

    def _whole_by_products(self) -> list[str]:
        """Returns the best files and results that stay, because they make no broken save look complete or newest."""
        job, scene = self._job, self._scene
        files = {write.key: write for write in self._writes if write.kind is Kind.FILE}
        best = {key for key in files if job.is_best(key)}
        results = {key for key in files if is_result(key) and not is_named_like_state(key)}
        results = {
            key for key in results if role_in_job(key) not in map(role_in_job, job.resumed_from)
        }
        weights = (one for save in job.saves for one in save.large)
        if all(one.is_by_product for one in weights):
            return []  # the job saves nothing else
        made = directories_of(self._writes, scene.group_of)
        leaving = tuple(one for one in made if not job.is_best(one) and "#" in role_in_job(one))

        def is_whole(key: str) -> bool:
            now = scene.now.get(key)
            is_damaged = files[key].is_open or key == self._decision.key
            return not (is_damaged or (now is not None and scene.is_lost(now)))

        # best/model.pt and best/optim.pt stay or go together.
        keys = [*(best if all(map(is_whole, best)) else ()), *filter(is_whole, results)]
        return [key for key in keys if key in scene.now and not key.startswith(leaving)]

    def _step_files(self) -> Iterator[SavedFile]:
        """Yields the old version of each state.json that a process without weights writes with each save."""
        save, scene = self._decision.save, self._scene
        kept = (one.checkpoint for one in (*scene.own, *scene.others))
        trainers = {one.id for one in self._job.neighbours if any(w.is_data for w in one.writes)}
        for checkpoint in kept:
            if not self._returns(checkpoint):
                continue
            margin_ns = max(SECOND_NS, checkpoint.habit.length_ns)
            usual = set(checkpoint.habit.names) - self._restored.keys() - save.files.keys()
            for old in checkpoint.files:
                now = scene.now.get(old.key)
                if now is None or old.key not in usual or is_result(old.key):
                    continue
                last = scene.last_write(now)
                is_near = save.began_ns - margin_ns <= now.mtime_ns <= save.ended_ns + margin_ns
                if is_near and not (last and last.writer in trainers):
                    yield old

    def _returns(self, checkpoint: WholeSave) -> bool:
        """Returns whether the plan restores weights of a checkpoint, and leaves no newer version of the others."""
        weights = [
            one for one in checkpoint.files if one.is_data and one.key not in checkpoint.carried
        ]
        others = [file for file in weights if self._restored.get(file.key) != file]
        return len(others) < len(weights) and all(
            self._scene.now.get(file.key, file).mtime_ns == file.mtime_ns for file in others
        )

    def _find_needed(self) -> dict[str, SavedFile | None]:
        """Returns the version of each file of the base; None if it has no copy."""
        save, kept = self._base
        needed: dict[str, SavedFile | None] = {}
        if kept is not None:
            checkpoint, usual = kept.checkpoint, set(kept.checkpoint.habit.names)
            for file in checkpoint.files:
                # beside fixed names lie the files of users, and of other jobs
                is_own = file.is_data and role_in_job(file.key) in self._roles
                if checkpoint.label or is_own or (save is None and file.key in usual):
                    needed[file.key] = file
            needed |= {
                one.key: one
                for one in (*kept.companions, *checkpoint.pointers)
                if one.key[-1] != "/"
            }
            needed |= dict.fromkeys(kept.lost_companions)
            if save is None and self._has_replaced_unproven():
                # The job has resumed from the final model.pt of the job before it.
                needed |= {one.key: one for one in self._scene.unproven if one.key in needed}
            # A series can take a small file for a part of the save before.
            for write in self._writes:
                version = needed.get(write.key)
                if write.kind is Kind.FILE and version is not None and write.has_made(version):
                    del needed[write.key]
        elif save is None:
            roles = {write.role for write in self._writes}
            keys = self._job.loaded - {write.key for write in self._writes}
            if not self._decision.is_new_name:
                keys = {key for key in keys if role_in_job(key) in roles}
            needed = {key: self._scene.now.get(key) for key in keys}
        if save is None:
            return needed
        keys = {key for key, file in save.files.items() if file not in save.followers}
        return needed | self._files_of(save, keys - needed.keys())

    def _files_of(self, save: Burst, keys: Container[str]) -> dict[str, SavedFile | None]:
        files: dict[str, SavedFile | None] = {}
        for write in save.writes:
            if (key := write.key) in keys and write.kind in (Kind.FILE, Kind.LINK):
                now = self._scene.now.get(key)
                present = [now] if now is not None and not self._scene.is_lost(now) else []
                versions = (*present, *self._versions.get(key, ()))
                # Of a state.json that the save has written twice, only the first version may be kept.
                first = None if write.is_data else files.get(key)
                files[key] = next(filter(write.has_made, versions), first)
        return files

    def _at_moment(self) -> dict[str, SavedFile | None]:
        """Returns what the undone changes have taken from the job's other saves, such as the `latest` of slot_b/."""
        undone, first = set(self._writes), {one.key: one for one in reversed(self._writes)}
        kept = Burst([one for one in self._moment.changes if one not in undone], ())
        files = self._files_of(kept, first.keys() & kept.files.keys())
        deleted = {key for key in files if first[key].kind is Kind.DELETE}
        found = {
            key: files[key] for key in files.keys() - deleted if files[key] and key in self._needed
        }
        # The job can do without an older step_2/, and without a best file.
        roles = set(map(role_in_job, self._needed))
        others = {
            key for key in deleted if not (first[key].role in roles or first[key].is_by_product)
        }
        # state_4.json returns only with model_4.pt. A base and its deltas return together, or not at all.
        weights = deleted & {*others, *self._needed}
        steps = {n for key in weights if kept.files[key].is_data for n in numbers_in(key)}
        others = {key for key in others if numbers_in(key) <= steps}
        return found | {key: files[key] for key in others if all(map(files.get, others))}

    def _has_replaced_unproven(self) -> bool:
        replaced_ns = {write.key: write.replaced_ns for write in reversed(self._writes)}
        weights = (file for file in self._scene.unproven if file.is_data)
        return any(replaced_ns.get(file.key) == file.mtime_ns for file in weights)

    def _is_optional(self, key: str) -> bool:
        """Returns whether a file may stay as the undone save has left it. A pointer gets a new text instead."""
        is_large = role_in_job(key) in self._decision.save.large_roles
        is_pointer = is_tracker(key) and not is_large
        return (
            is_pointer
            or (self._job.is_best(key) and key != self._decision.key)
            or not (is_large or key in self._needed)
        )

    def _replaced_by(self, write: Write) -> SavedFile | None:
        versions = self._versions.get(write.key, ())
        return next((one for one in versions if one.mtime_ns == write.replaced_ns), None)

    def _take_back(self, now: SavedFile, first: Write) -> None:
        """Undoes the changes of one name, of which *first* is the earliest."""
        key = now.key
        old = self._needed[key] if key in self._needed else self._replaced_by(first)
        was_free = first.replaced_ns is None and not self._has_removed(key)
        group = self._scene.group_of(key)
        # the remains of an earlier attempt go, but not a checkpoint that the job has read and converts in place
        is_remains = group is not None and group.name not in self._loaded_checkpoints
        is_rename = first.kind is Kind.MOVE
        if key not in self._needed and not is_rename and (was_free or is_remains):
            # The save created step_5/model.pt.
            self._aside[key] = now
        elif old is not None and not was_free:
            # The save overwrote last.pt, so the old version returns.
            self._restored[key] = old
        elif old is not None and self._is_loss:
            # A user deleted last.pt, and its successor is lost.
            self._restored[key] = old
        elif not (is_rename or self._is_optional(key)):
            raise _Impossible(f"the earlier version of {key} cannot return")

    def _take_back_unrecorded(self, now: SavedFile) -> None:
        if (old := self._needed.get(now.key)) is not None:
            # A rank without a record overwrote rank_3.pt.
            self._restored[now.key] = old
        elif not self._scene.group_of(now.key):
            raise _Impossible(f"the earlier version of {now.key} cannot return")
        elif role_in_job(now.key) in self._roles:
            # It created step_5/rank_3.pt.
            self._aside[now.key] = now

    def _has_removed(self, key: str) -> bool:
        moved = (one for one in _directories_above(key) if one in self._removals)
        return key in self._removals or any(moved)

    def _complete(self, key: str, *, is_previous: bool) -> None:
        """Brings back a file of the base that is lost or deleted. *is_previous*: no save lies between."""
        now, old = self._scene.now.get(key), self._needed[key]
        if now is None and self._was_released(key):
            return
        if now is None:
            # The job deleted step_4/. If a user did, it returns only in place of a lost save.
            is_gone = self._is_loss and self._needed.keys().isdisjoint(self._present_weights)
            must_return = self._has_removed(key) or is_gone
        elif self._scene.is_lost(now):
            must_return = True
        elif self._was_left_open(now, self._dead_neighbours):
            # One command of a script died inside optim.pt, and later the script lost its node.
            must_return = True
        else:
            # optim.pt is of a save that is skipped. An edit by a user stays.
            is_other = old is not None and old.mtime_ns != now.mtime_ns
            must_return = is_other and not is_previous and not self._is_of_outsider(now)
        if must_return and old is not None:
            self._restored[key] = old
        elif must_return and not self._is_optional(key):
            raise _Impossible(f"{key} of the earlier save has no copy")

    def _was_released(self, key: str) -> bool:
        """Returns whether the job has removed a small file, such as a lock, at the end of the base, and no weights."""
        base, removal = self._base.save, self._removals.get(key)
        if base is None or removal is None or is_named_like_state(key) or is_named_like_marker(key):
            return False
        if key in base.ends or any(one.key not in self._scene.now for one in base.large):
            return False
        later = (one.began_ns for one in self._writes if one.kind is not Kind.DELETE)
        ended_ns = max((one.ended_ns for one in base.large), default=0)
        return removal.began_ns - ended_ns < max(DUE_NS, min(later, default=0) - removal.began_ns)

    @functools.cached_property
    def _loaded_checkpoints(self) -> set[str]:
        return {group.name for group in map(self._scene.group_of, self._job.loaded) if group}

    @functools.cached_property
    def _present_weights(self) -> set[str]:
        return {
            key for key in self._needed if key in self._scene.now and self._scene.now[key].is_data
        }

    def _is_of_outsider(self, file: SavedFile) -> bool:
        """Returns whether another process has written a file while the job ran."""
        last, writers = self._scene.last_write(file), self._job.writers
        if last is None or any(last.writer == writer.id for writer in writers):
            return False
        return last.began_ns > min(writer.born_ns for writer in writers)

    def _restoration(self) -> Restoration | UndoRefusal:
        scene, kept = self._scene, self._base.kept
        after = {key: scene.now[key] for key in self._needed if key in scene.now} | self._restored
        own = [file for key, file in after.items() if role_in_job(key) in self._roles]
        weights = [file for file in own if file.is_data or scene.group_of(file.key)]
        # A job must not start again from step 0, unless it has lost its first save, or a marker would outlive that.
        may_leave = self._is_loss and self._base == (None, None) and not self._job.loaded
        may_leave &= self._decision.is_first or not scene.group_of(self._decision.key)
        if not (weights or may_leave):
            raise _Impossible("no earlier save has a copy")
        for key in self._restored.keys() & scene.now.keys():
            now = scene.now[key]
            if now.mtime_ns == self._restored[key].mtime_ns and not scene.is_lost(now):
                del self._restored[key]  # it is back already
        files = tuple(after.values() or self._aside.values())
        locks = self._held_locks(max((file.mtime_ns for file in weights), default=0))
        locks |= self._staged_on_lost_nodes()
        self._aside |= locks
        aside = self._with_directories()
        if not self._restored and all(entry.key in locks for entry in aside):
            return UndoRefusal("the directory shows the earlier save", is_harmless=True)
        leaving = tuple(entry.key for entry in aside if entry.key.endswith("/"))
        rest = {key: one for key, one in scene.now.items() if not key.startswith(leaving)}
        rest = {key: file for key, file in rest.items() if key not in self._aside}
        self._check(rest | self._restored)
        saved_ns = max(file.mtime_ns for file in weights or files)
        back = kept.checkpoint if kept else WholeSave("", saved_ns, files)
        shown = max(weights, key=self._prominence, default=None)
        newer = shown and (self._loaded_slot(shown) or self._newer_save())
        saved = newer or (shown and self._needed.get(shown.key))
        return Restoration(
            replace(back, directories=self._directories(back)),
            tuple((file, NO_INODE) for file in self._restored.values()),
            tuple(aside),
            is_only_lost=self._decision.is_loss,
            reason=self._decision.reason,
            path=(newer or shown).key if shown else "",
            is_of_series=kept is not None,
            path_ns=saved.mtime_ns if saved else 0,
        )

    def _staged_on_lost_nodes(self) -> dict[str, SavedFile]:
        """Returns the optim.tmp that the undone save had open. If it is lost, `ckptfs wait` would never end."""
        lost = [one for one in self._job.writers if one.status == NODE_LOST]
        files = (one for one in self._scene.now.values() if is_staged(one.key))
        return {
            one.key: one
            for one in files
            if one.mtime_ns >= self._moment.at_ns and self._was_left_open(one, lost)
        }

    def _held_locks(self, saved_ns: int) -> dict[str, SavedFile]:
        """Returns the locks that the dead job has set for the undone save, and not for the one of *saved_ns*.

        A flag such as `saving` would discredit the save that returns.
        """
        weights_ns = [one.began_ns for one in self._decision.writes if one.is_data]
        border_ns = (saved_ns + min(weights_ns, default=self._decision.save.ended_ns)) // 2
        locks = (lock for lock in self._job.locks if lock.began_ns > max(saved_ns, border_ns))
        pairs = ((lock, self._scene.now.get(lock.key)) for lock in locks)
        held = (now for lock, now in pairs if now is not None and lock.has_made(now))
        return {file.key: file for file in held if file.key not in self._restored}

    def _prominence(self, file: SavedFile) -> tuple[int | tuple[int, ...], ...]:
        """Ranks the files by which a user may know the save that the job resumes from."""
        is_alike = role_in_job(file.key) == role_in_job(self._decision.key)
        group = self._scene.group_of(file.key)
        is_numbered = group is not None
        return (
            not self._job.is_best(file.key),
            not self._is_of_broken(file.key),
            file.is_data,
            is_numbered,
            is_numbered or file.mtime_ns > self._last_slot_ns,
            group.numbers if group else (),
            is_alike,
            file.size,
        )

    def _is_of_broken(self, key: str) -> bool:
        """Returns whether a file has the number of the save that is undone, as its other ranks' files have."""
        group, broken = map(self._scene.group_of, (key, self._decision.key))
        return bool(group and broken and group.label == broken.label)

    def _loadable(self, save: Burst) -> list[Write]:
        weights = [one for one in save.large if not one.is_by_product]
        is_partial = save.is_committed is None and self._decision.is_new_name
        return [one for one in weights if not (is_partial and self._is_of_broken(one.key))]

    def _newer_save(self) -> SavedFile | None:
        """Returns the weights of epoch_6/ or slot_b/, if that save stays, and follows the step_5/ that returns."""
        (base, kept), undone, now = self._base, set(self._writes), self._scene.now
        since_ns = base.began_ns if base else kept.checkpoint.saved_ns if kept else 0
        sizes = [one.size for one in self._loadable(base)] if base else []
        if base and not sizes:
            base, since_ns = None, 0
        for save in reversed([one for one in self._job.saves if one.began_ns > since_ns]):
            own = self._loadable(save)
            if not own or any(one in undone or one.is_open or one.key not in now for one in own):
                continue
            # An export has neither the ending of a save, nor a number and all its weights.
            is_numbered = any(map(str.isdigit, without_ranks(own[0].key)))
            is_pointed_to = base is not None and any(map(is_tracker, base.ends))
            is_alike = (
                is_numbered and not is_pointed_to and covers((one.size for one in own), sizes)
            )
            if save.is_committed is not False and (
                save.ends or base is None or save.ending & base.ending or is_alike
            ):
                return max((now[one.key] for one in own), key=lambda file: file.size)
        return None

    def _loaded_slot(self, old: SavedFile) -> SavedFile | None:
        """Returns the newer b/model.pt that a job has loaded, if its first save has torn a/model.pt."""
        job, scene = self._job, self._scene
        if len(job.saves) > 1 or scene.group_of(old.key) or job.loaded & self._restored.keys():
            return None
        loaded = filter(None, map(scene.now.get, sorted(job.loaded)))
        newer = (
            one for one in loaded if old.mtime_ns < one.mtime_ns < self._decision.save.began_ns
        )
        slots = (one for one in newer if not (scene.group_of(one.key) or scene.is_lost(one)))
        return next((one for one in slots if covers([one.size], [old.size])), None)

    @functools.cached_property
    def _last_slot_ns(self) -> int:
        """When the base has set `latest` for the last time but one, or 0. Quick saves in two slots look like one."""
        if (save := self._base.save) is None:
            return 0
        trackers = (one for one in save.writes if one.key in save.ending and is_tracker(one.key))
        earlier = (one for one in trackers if one.kind is not Kind.DELETE)
        return max((one.ended_ns for one in earlier if one != save.files[one.key]), default=0)

    def _directories(self, back: WholeSave) -> tuple[SavedFile, ...]:
        """Returns the models for all directories that must return."""
        wanted = {above for key in self._restored for above in _directories_above(key)}
        known = (
            file
            for kept in (*self._scene.others, *self._scene.own)
            for file in (*kept.companions, *kept.checkpoint.directories)
        )
        models = {file.key: file for file in known if file.key in wanted}
        return tuple(
            file
            for _, file in sorted((models | {one.key: one for one in back.directories}).items())
        )

    def _with_directories(self) -> list[SavedFile]:
        """Returns the entries to set aside. A directory moves as one if it has nothing that must stay."""
        scene, entries = self._scene, dict(self._aside)
        in_use = {
            above
            for key in (*self._needed, *self._restored, *self._staying)
            for above in _directories_above(key)
        }
        returning = {file.id for file in self._restored.values()}
        files = (file for save in self._job.saves for file in save.files.values())
        staged = {role_in_job(file.source) for file in files if file.source}
        for key in directories_of(self._writes, scene.group_of) - in_use:
            # A torn step_4/samples.npy takes no finished weights along.
            is_checkpoint = scene.group_of(key) is not None and not is_result(self._decision.key)
            if any(map(self._may_be_unreadable, scene.below.get(key, ()))):
                continue
            if key in scene.now and all(
                file.key in self._aside
                or has_temporary(file.key.removeprefix(key))
                or role_in_job(file.key) in staged
                or (file.id in returning and self._is_passing(key))
                or self._was_left_open(file, self._job.writers)
                or (
                    is_checkpoint
                    and (kind_of(file.key) is LOG or not file.is_data or self._is_like_own(file))
                )
                for file in scene.below.get(key, ())
            ):
                entries[key] = scene.now[key]
        return outermost(entries)

    def _may_be_unreadable(self, entry: SavedFile) -> bool:
        """Returns True for a private directory that the job has not made. A colleague's files do not show in it."""
        if not entry.key.endswith("/") or entry.mode & stat.S_IROTH:
            return False
        writes = (one for writer in self._job.writers for one in writer.writes)
        made = (one.key for one in writes if one.kind in (Kind.DIRECTORY, Kind.MOVE))
        return entry.key not in made

    def _is_passing(self, directory: str) -> bool:
        """Returns whether an earlier save has removed previous/ at its end. The next rename expects that name free."""
        removal, began_ns = self._removals.get(directory), self._writes[0].began_ns
        return removal is not None and removal.began_ns < began_ns - SECOND_NS

    def _was_left_open(self, file: SavedFile, writers: Iterable[Writer]) -> bool:
        last = self._scene.last_write(file)
        return last is not None and last.is_open and any(last.writer == one.id for one in writers)

    def _is_like_own(self, file: SavedFile) -> bool:
        return (
            role_in_job(file.key) in self._roles
            or self._scene.is_lost(file)
            or self._scene.last_write(file) is None
        )


def directories_of(writes: Iterable[Write], group_of: GroupOf) -> set[str]:
    """Returns the directories that changes have made, and those of the checkpoints that they have added to."""
    directories = set()
    for write in writes:
        group = (
            group_of(write.key) if write.kind in (Kind.FILE, Kind.LINK, Kind.DIRECTORY) else None
        )
        if group is not None and group.entry != write.key:
            directories.add(group.entry + "/")
        is_new_name = write.kind is Kind.MOVE and write.key.endswith("/")
        if write.kind is Kind.DIRECTORY or (is_new_name and not group_of(write.key)):
            directories.add(write.key)
    return directories


def outermost(entries: Mapping[str, SavedFile]) -> list[SavedFile]:
    """Returns the entries, given by key, that do not move with a directory among them."""
    return [
        one
        for key, one in sorted(entries.items())
        if entries.keys().isdisjoint(_directories_above(key))
    ]


def _directories_above(key: str) -> Iterator[str]:
    while key := posixpath.dirname(key.rstrip("/")):
        yield key + "/"
