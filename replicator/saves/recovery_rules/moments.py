"""Keeps the invariant of all recoveries: the files look as if the whole job had died a little earlier. Pure.

The *moment* of a recovery lies just before its first undone change. The functions here raise NoMoment if the files
cannot show that moment. Nothing moves then, so the job finds a torn file, or gets EIO.

Invariants:
- All that the job has overwritten since the moment goes back.
- A finished result neither moves, nor stays beside an earlier state. Only by-products stay wherever they came: best
  files, the results of a validation, and logs.
- A deleted file returns only if its deletion has made room for the broken save.
"""

import itertools
import posixpath
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping

from fs.checkpoints.kinds import LOG, WEIGHTS, kind_of
from fs.checkpoints.learning import is_named_like_data, is_named_like_state
from fs.checkpoints.names import has_temporary
from fs.checkpoints.records import SavedFile
from fs.checkpoints.vocabulary import any_word, is_named_like_marker, is_tracker
from fs.writers.bursts import Burst, under_final_names
from fs.writers.writes import SECOND_NS, GroupOf, Kind, Write, role_in_job
from replicator.saves.recovery_rules.comparison import DUE_NS, is_named_like_output
from replicator.saves.recovery_rules.jobs import WritingJob
from replicator.saves.recovery_rules.last_save import Decision

CHATTY = 3  # a file with this many versions between two saves has a pace of its own
_NUMBER = re.compile(r"\d+")
_STEP = any_word("step|epoch|iter|iteration|resume")
_PROGRESS = any_word("progress")


class NoMoment(Exception):
    """No moment of the job can return without harm. The message says why."""


class Moment:
    """The last moment before the changes *writes* of a decision. Raises NoMoment.

    *undone*: all changes that go back. *needed*: the first of these for each name whose earlier version must return.
    *staying*: the last change of each small file that only looked like a part of the broken save.
    """

    def __init__(self, decision: Decision, writes: list[Write], group_of: GroupOf) -> None:
        self._decision, self._job, self._group_of = decision, decision.job, group_of
        raw = {write for writer in self._job.writers for write in writer.writes}
        self.changes = under_final_names(raw)
        self._chatty: set[str] = set()
        self.needed: dict[str, Write] = {}
        self.staying: dict[str, Write] = {}
        self.undone = list(writes)
        # A torn best.pt returns alone, whatever has followed it.
        self._is_alone = all(map(self._is_by_product, writes))
        if not self._is_alone:
            self._leave_outputs()
            self._place_small_files()
            if not self.undone:
                raise NoMoment("its changes may belong to the save before")
            self._add_later_changes()
            self._refuse_deleted_successor()
            self._refuse_removal()
            self._refuse_exports()
            if decision.save.is_committed is None and not decision.is_loss:
                self._refuse_rewritten()
                self._refuse_other_slot()

    @property
    def at_ns(self) -> int:
        own = [write for write in self.undone if not self._is_by_product(write)]
        return min(write.began_ns for write in own or self.undone)

    def _is_by_product(self, write: Write) -> bool:
        return self._job.is_best(write.key) or (write.is_by_product and not self._is_state(write))

    def _is_state(self, write: Write) -> bool:
        """Returns whether the name of a file, or a load, shows that the job resumes from it."""
        read = map(role_in_job, self._job.resumed_from)
        return is_named_like_state(write.key) or write.role in read

    def _is_weights(self, write: Write) -> bool:
        is_large = write.kind is Kind.FILE and write.role in self._decision.save.large_roles
        return is_large and not self._is_by_product(write)

    # the choice of the moment

    def _leave_outputs(self) -> None:
        """Takes frames_5.h5 out of the save that has followed it."""
        decision, group_of = self._decision, self._group_of
        deleted = {write.role for write in self.changes if write.kind is Kind.DELETE}
        files = [write for write in self.undone if write.kind is Kind.FILE]

        def is_of_save(write: Write) -> bool:
            is_broken = write.is_open or write.role == role_in_job(decision.key)
            if is_broken or write.replaced_ns is not None or write.role in deleted:
                return True
            if group_of(write.key):
                return not is_named_like_data(write.key)
            return self._is_state(write) or is_named_like_marker(write.key)

        parts = list(filter(is_of_save, files))
        weights = (one for save in self._job.saves for one in save.large)
        if decision.is_first or not (parts or any(map(is_of_save, weights))):
            return
        # v5/a.bin goes with v5/model.pt, and foo_5.ubj with bar_5.ubj.
        made = {one.key for one in self.undone if one.kind is Kind.DIRECTORY}
        homes = {group.entry + "/" for one in parts if (group := group_of(one.key))}
        homes |= {home for home in made if any(one.key.startswith(home) for one in parts)}
        alike = {_likeness(one.key) for one in parts}
        for write in (one for one in files if one not in parts):
            if write.key.startswith(tuple(homes)) or self._is_by_product(write):
                continue
            is_output = (
                is_named_like_output(write.key) or kind_of(write.key, write.size) is not WEIGHTS
            )
            if not is_output and _likeness(write.key) in alike:
                continue
            if not is_output:
                # Not even a declaration tells w_5.bin from a result that the job writes before each save.
                raise NoMoment(f"{write.key} may be a finished result, or a part of that save")
            self.undone.remove(write)

    def _place_small_files(self) -> None:
        """Finds out whether each version of state.json has ended the save before, or has begun the broken one."""
        undone, saves = set(self.undone), self._job.saves
        counts = Counter(role for save in saves for role in save.kind)

        def is_usual(write: Write, save: Burst) -> bool:
            """Returns False for an export, and for the outputs beside the saves."""
            is_own = write.role in self._decision.save.kind or bool(save.ending)
            is_output = write.replaced_ns is None and is_named_like_output(write.key)
            is_saved = write.role == role_in_job(self._decision.key) or not is_output
            return self._is_weights(write) and is_saved and (is_own or counts[write.role] > 1)

        earlier = (
            [one for one in save.large if is_usual(one, save) and one not in undone]
            for save in saves
        )
        spans = [
            (min(one.began_ns for one in weights), max(one.ended_ns for one in weights))
            for weights in filter(None, earlier)
        ]
        versions = defaultdict(list)
        for write in self.changes:
            if write.kind is Kind.FILE and write.role not in self._decision.save.large_roles:
                versions[write.key].append(write)
        first_ns = min((one.began_ns for one in filter(self._is_weights, undone)), default=0)
        has_weights = bool(first_ns)
        first_ns = first_ns or max(one.active_ns for one in self._job.writers) + 1
        spans = [*sorted(span for span in spans if span[0] < first_ns), (first_ns, first_ns)]
        reads_ns = (read.ended_ns for writer in self._job.writers for read in writer.reads)
        saved_ns = (one.ended_ns for one in self.changes if self._is_weights(one))
        earlier_ns = (at_ns for at_ns in (*reads_ns, *saved_ns) if at_ns < first_ns)
        start_ns = max(earlier_ns, default=self._job.first_end.born_ns)
        pauses = [(old[1], new[0]) for old, new in itertools.pairwise(spans)]
        pauses = pauses or [(start_ns, first_ns)]
        declared = {one for save in saves if save.is_committed is not None for one in save.writes}
        committed = {one for save in saves if save.ends for one in save.own} - undone
        deleted_ns = {one.key: one.began_ns for one in self.changes if one.kind is Kind.DELETE}
        savers = {one.writer for save in saves for one in save.large}
        for key, own in versions.items():
            between = [[one for one in own if low <= one.began_ns < high] for low, high in pauses]
            if any(map(_has_own_pace, pauses, between, strict=True)):
                self._chatty.add(key)
                if between[-1] and self._may_hold_step(key) and own[-1].writer in savers:
                    raise NoMoment(f"{key} changes between saves, and would be ahead")
            last = between[-1]
            is_known = is_tracker(key) and any(self._group_of(one.key) for one in undone)
            if not (last or is_known) and any(between[-2:]) and self._is_overtaken(own[-1]):
                raise NoMoment(f"{key} may have ended the save before, and would be undone too")
            if key in self._chatty or not last or last[-1].replaced_ns is None or last[-1].is_open:
                continue
            if last[-1] in committed or any(key in save.ends for save in saves):
                continue  # it is a part of a whole save, or the save that returns has its own meta.json
            low_ns = pauses[-1][0]
            # Without weights, the death has cut the last pause short.
            pause_ns = max(high - low for low, high in pauses[-1 if has_weights else -2 :])
            may_be_end = last[0].began_ns - low_ns < max(2 * DUE_NS, pause_ns / 3)
            is_declared = declared.issuperset(last) and not may_be_end
            if is_declared or self._group_of(key) or self._is_by_product(last[0]):
                continue
            if deleted_ns.get(key, 0) > last[-1].began_ns:
                continue  # it is of a finished trial
            if is_known:
                continue  # the keeper reads the text of `latest`
            alike = [
                pair for pair in zip(pauses, between, strict=True) if len(pair[1]) == len(last)
            ]
            if len(alike) == 1 and len(pauses) > 2 and undone.isdisjoint(last):
                continue  # it does not come with the saves
            if not has_weights:
                if len(alike) == 1 and may_be_end:
                    raise NoMoment(f"{key} may have ended the save before")
                alike = alike[:-1] or alike
            early = sum(one.began_ns < spans[0][0] for one in own)
            is_whole_story = len(spans) > 1 and own[0].replaced_ns is None
            count = _count_opening(alike, early if is_whole_story else None)
            is_late = last[0].began_ns - low_ns > SECOND_NS and declared.issuperset(own)
            if is_late and count is not None and count < early == len(last):
                count = None  # only the pauses speak against the declaration
            if count is not None:
                self._divide(last, len(last) - count)
            elif len(last) == CHATTY or not (len(spans) > 1 or self._is_state(last[0])):
                self._chatty.add(key)  # or the config.yaml of a job that has just started
            else:
                raise NoMoment(f"{key} may belong to that save, or to the one before")

    def _may_hold_step(self, key: str) -> bool:
        """Returns True for step.json. A job that declares its saves may only report in progress.json."""
        name, is_declared = posixpath.basename(key), self._decision.save.is_committed is not None
        is_progress = _PROGRESS.search(name) and not (is_declared or kind_of(key) is LOG)
        return bool(is_progress or is_named_like_state(key) or _STEP.search(name))

    def _is_overtaken(self, write: Write) -> bool:
        """Returns whether a thread has set CURRENT to v4/ while its process was writing v5/."""
        torn = (one for one in self.undone if one.is_open and self._is_weights(one))
        return any(one.writer == write.writer and one.began_ns < write.began_ns for one in torn)

    def _divide(self, versions: list[Write], first: int) -> None:
        """Undoes the versions of a small file from the position *first* on."""
        staying, key = versions[:first], versions[0].key
        self.undone = [*versions[first:], *(one for one in self.undone if one not in versions)]
        if versions[first:]:
            self.needed[key] = versions[first]
        if staying:
            self.staying[key] = staying[-1]

    # what follows from it

    def _add_later_changes(self) -> None:
        """Undoes what the job has overwritten since the moment, in whichever directory."""
        undone = set(self.undone)
        keys = {one.key for one in undone}
        for write in self._since(self.at_ns):
            is_log = write.key in self._chatty and kind_of(write.key) is LOG
            if write in undone or write.replaced_ns is None or is_log:
                continue
            self.undone.append(write)
            if write.key not in keys:
                self.needed.setdefault(write.key, write)
        self.undone.sort(key=lambda write: write.began_ns)

    def _refuse_deleted_successor(self) -> None:
        """Keeps the model.pt before from returning, if the job has written the next one and has then deleted it."""
        newest = {one.role: one for one in filter(self._is_weights, self.undone)}
        for write in (one for one in self.undone if one.kind is Kind.DELETE):
            last = newest.get(write.role)
            if last and last.key == write.key and last.began_ns < write.began_ns:
                raise NoMoment(f"the job has deleted its newest {write.key}")

    def _refuse_removal(self) -> None:
        """Keeps files deleted if no save has followed.

        Only half of a deletion is undone, and only if the save before has begun with the same deletions.
        """
        undone, job = set(self.undone), self._job
        writes, at_ns = (one for writer in job.writers for one in writer.writes), self.at_ns
        later = [one for one in writes if one.kind is not Kind.DELETE and one.began_ns >= at_ns]
        if not all(map(self._is_outside_saves, later)):
            return
        before = (one for save in job.saves for one in save.own if one not in undone)
        usual = {one.role for one in before if one.kind is Kind.DELETE}
        deleted = {one.key for one in self.undone if one.kind is Kind.DELETE}
        saved = [[one.key for one in save.large if not one.is_by_product] for save in job.saves]
        hit = [keys for keys in saved if not deleted.isdisjoint(keys)]
        weights = hit[-1] if hit else job.resumed_from if deleted & job.loaded else None
        is_half = weights is None or not deleted.issuperset(weights)
        for write in self.undone:
            # A job that deletes step_3/ first also deletes epoch_4/ first.
            is_usual = write.role in usual or (usual and self._group_of(write.key))
            may_return = is_half and not later and (is_usual or self._decision.deletes_first)
            if write.kind is Kind.DELETE and not may_return:
                raise NoMoment(f"{write.key} was deleted, and no save has followed")

    def _is_outside_saves(self, write: Write) -> bool:
        """Returns True for result_0.json, if no save has had such a file. A log can come at any time."""
        if write.kind is not Kind.FILE or write in self.undone or kind_of(write.key) is LOG:
            return False
        if has_temporary(write.key) or self._group_of(write.key) or self._is_state(write):
            return False
        saved = (one for save in self._job.saves for one in save.own)
        return write.role not in {
            role_in_job(key) for one in saved for key in (one.key, one.source)
        }

    def _refuse_exports(self) -> None:
        """Keeps a finished final.pt from going back with a save that it lies in."""
        job, decision, undone = self._job, self._decision, set(self.undone)
        earlier = (one for save in job.saves for one in save.large if one not in undone)
        known = {*(one.role for one in earlier), *map(role_in_job, job.loaded)}
        if role_in_job(decision.key) not in known:
            return
        for write in filter(self._is_weights, self.undone):
            if not (write.is_open or write.role in known or self._group_of(write.key)):
                raise NoMoment(f"the job has finished {write.key} since")

    def _refuse_rewritten(self) -> None:
        """Keeps a finished step_4/ from leaving, if the job has gone on to a rotation, and then writes it again."""
        created: dict[str, Write] = {}  # by step
        finished: dict[str, Write] = {}
        for write in self.undone:
            step = "".join(_NUMBER.findall(write.key)[:1])
            if write.kind is Kind.DELETE or self._is_by_product(write):
                finished |= created
            elif step and write.kind is Kind.FILE and write.replaced_ns is None:
                created[step] = write
            elif write.kind is Kind.FILE and step in finished:
                raise NoMoment(f"the job had finished {finished[step].key} before")

    def _refuse_other_slot(self) -> None:
        """Keeps slot_b/ from going back with slot_a/, if the job has set `latest` between them."""
        homes, ended, names = set[str](), set[str](), set[str]()
        if len({write.writer for write in self.undone}) > 1:
            return  # actor/ and critic/ each have their `latest`
        for write in self.undone:
            home, name = posixpath.split(write.key)
            if not self._is_weights(write):
                ended |= homes if is_tracker(write.key) and not write.is_open else set()
            elif ended and home not in ended and name in names:
                raise NoMoment(f"the job had finished {min(ended)} before")
            elif not write.is_open:
                homes.add(home)
                names.add(name)

    def _since(self, at_ns: int) -> list[Write]:
        """Returns the files that were begun after a time. A thread may finish an earlier save meanwhile."""
        undone = set(self.undone)
        begun = (one for one in self._job.saves if one.began_ns < at_ns)
        earlier = (one for one in begun if one.large and undone.isdisjoint(one.large))
        finishing = {write for save in earlier for write in save.own}
        finishing.update(self.staying.values())
        return [
            write
            for write in self.changes
            if write.kind in (Kind.FILE, Kind.LINK) and write.began_ns > at_ns
            if write not in finishing and not self._is_by_product(write)
        ]

    def check(
        self,
        now: Mapping[str, SavedFile],
        staying: Mapping[str, SavedFile],
        returning: Collection[SavedFile],
        is_lost: Callable[[SavedFile], bool],
    ) -> None:
        """Examines a plan. *staying*: those of the files *now* that it leaves as they are, without outputs."""

        def stays(write: Write) -> bool:
            file = staying.get(write.key)
            return bool(file and write.has_made(file) and not (write.is_open or is_lost(file)))

        times_ns = (self._deleted_ns(one, one.mtime_ns, self.undone) for one in returning)
        at_ns = min([self.at_ns, *filter(None, times_ns)])
        if self._is_alone:
            # A torn preds.npz brings back no deleted save, since the files of the next one stay.
            for write in self.changes:
                is_back = write.key not in now and any(one.key == write.key for one in returning)
                if is_back and write.is_data and not self._is_by_product(write):
                    raise NoMoment(f"{write.key} would return beside later files")
            return
        files = [one for one in self.changes if one.kind is Kind.FILE]
        # Whatever has chosen a version: the job must not have replaced it before the moment.
        versions_ns, undone = {one.key: one.mtime_ns for one in returning}, set(self.undone)
        for write in (one for one in files if one not in undone and one.replaced_ns):
            if versions_ns.get(write.key, at_ns) < write.began_ns < at_ns:
                raise NoMoment(f"{write.key} would go back further than the other files")
        counts = Counter(one.role for one in files)
        for write in filter(stays, self._since(at_ns)):
            # `done` may tell the next job that the lost file is final. Nothing can depend on a torn one.
            is_end = self._decision.is_loss and (not write.size or is_named_like_marker(write.key))
            # table_5.json is one of the job's results. A single crash.txt or a log is none.
            kind = kind_of(write.key, write.size)
            is_result = kind is WEIGHTS or (kind is not LOG and counts[write.role] > 1)
            if write.replaced_ns is None and (is_end or is_result):
                raise NoMoment(f"the job has finished {write.key} since")

        def has_broken_weights(writes: Iterable[Write]) -> bool:
            return any(
                one.is_open or is_lost(now[one.key])
                for one in writes
                if one.is_data and one.key in now
            )

        for ended_ns, writes in self._decision.unproven:
            # If both have broken weights, each recovery undoes its own, or leaves an error.
            if ended_ns < at_ns or all(map(has_broken_weights, (writes, self.undone))):
                continue
            for write in (one for one in writes if one.kind is Kind.FILE and one.key in staying):
                if write.has_made(staying[write.key]):
                    raise Ahead(write.key)

    def check_skipped(self, save: Burst) -> None:
        """Examines the last save before the broken one, if a plan goes back further."""
        for write in save.large:
            self._deleted_ns(write, write.ended_ns, self._decision.writes)

    def _deleted_ns(self, file: SavedFile | Write, saved_ns: int, undone: Iterable[Write]) -> int:
        """Returns when the weights of a returning save were deleted, if that has begun the broken one; else 0."""
        job = self._job
        writes = [write for one in (*job.writers, *job.neighbours) for write in one.writes]
        removals = (one for one in writes if one.kind is Kind.DELETE and one.began_ns >= saved_ns)
        deletion = next(
            (one for one in removals if one.ino == file.ino or one.key == file.key), None
        )
        if deletion is None or not file.is_data or (job.is_best(file.key) and not self._is_alone):
            return 0
        added = [one for one in undone if one.kind in (Kind.FILE, Kind.DIRECTORY)]
        added = [one for one in added if one.began_ns > saved_ns or one.is_open]
        # A state.json before the deletion does not show that the next save had begun.
        added = [
            one
            for one in added
            if one.is_data or one.kind is Kind.DIRECTORY or one.began_ns > deletion.began_ns
        ]
        later = (one for one in writes if one.is_data and one.began_ns > deletion.began_ns)
        own = (one for one in (*added, *later) if self._is_alone or not self._is_by_product(one))
        times_ns = [one.began_ns for one in own]
        gap_ns = min(times_ns, default=job.first_end.ended_ns) - deletion.began_ns
        if gap_ns <= 0:
            return 0  # the job has rotated it after its successor
        versions_ns = (
            one.ended_ns for one in self.changes if one.ino == deletion.ino and one.is_data
        )
        saved_ns = max([saved_ns, *(ns for ns in versions_ns if ns <= deletion.began_ns)])
        age_ns, old = deletion.began_ns - saved_ns, self._group_of(file.key)
        new = [one for write in added if (one := self._group_of(write.key))]
        steps = [one.numbers for one in new if old and one.series == old.series]
        if old and steps:
            # A sweep deletes step_900.pt of one trial, and the next begins with step_100.pt.
            is_successor = max(steps) > old.numbers
        elif self._decision.deletes_first or _deletes_first(job.saves, deletion):
            # The next fold trains for a while before it writes the same name.
            is_successor = gap_ns < max(DUE_NS, age_ns / 10 * bool(times_ns))
        else:
            is_soon = bool(times_ns) and gap_ns < min(DUE_NS, age_ns / 3)
            is_successor = is_soon and _is_own(job, deletion, added)
        is_successor = is_successor and not self._has_finished(saved_ns, deletion)
        if not (is_successor and gap_ns <= max(age_ns, SECOND_NS)):
            raise NoMoment(
                f"{file.key} was deleted before that save, and may be meant to stay away"
            )
        return deletion.began_ns

    def _has_finished(self, saved_ns: int, deletion: Write) -> bool:
        """Returns whether the job has written a result for a deleted save: final.pt before, or fold_1.pt next."""
        files = (one for one in self.changes if one.kind is Kind.FILE and one.is_data)
        weights = [one for one in files if not one.is_by_product]
        counts = Counter(one.role for one in weights)
        deleted = {one.role for one in self.changes if one.kind is Kind.DELETE}
        following = [one for one in weights if one.began_ns > deletion.began_ns][:1]
        before = (one for one in weights if saved_ns + DUE_NS < one.began_ns < deletion.began_ns)
        return any(
            not (self._group_of(one.key) or self._is_state(one) or one.role in deleted)
            for one in (*(one for one in before if counts[one.role] == 1), *following)
            if one.replaced_ns is None
        )


class Ahead(NoMoment):
    """Another process may belong to the job, and its finished file *key* would be of a later step."""

    def __init__(self, key: str) -> None:
        super().__init__(f"another process has written {key} in step with it, and has ended too")
        self.key = key


def numbers_in(key: str) -> set[str]:
    return set(_NUMBER.findall(key))


def _likeness(key: str) -> tuple[str, ...]:
    """Returns what foo_5.ubj and bar_5.ubj have in common."""
    directory, name = posixpath.split(key)
    return directory, posixpath.splitext(name)[1], *_NUMBER.findall(name)[:1]


def _has_own_pace(pause: tuple[int, int], versions: list[Write]) -> bool:
    """Returns whether many versions of a file fill the pause between two saves, and do not come with one of them."""
    low_ns, high_ns = pause
    gaps = itertools.pairwise([low_ns, *(one.began_ns for one in versions), high_ns])
    return len(versions) > CHATTY and 2 * max(new - old for old, new in gaps) < high_ns - low_ns


def _count_opening(
    pauses: Iterable[tuple[tuple[int, int], list[Write]]], early: int | None
) -> int | None:
    """Returns how many versions of a file in a pause between two saves belong to the second; None in doubt.

    *early*: its number of versions before the first save of the run, if the record reaches back to that.
    """
    rows = [[low, *(one.began_ns for one in writes), high] for (low, high), writes in pauses]
    gaps_ns = [
        sum(row[at + 1] - row[at] for row in rows) / len(rows) for at in range(len(rows[0]) - 1)
    ]
    # The job trains in the longest gap.
    second_ns, longest_ns = sorted(gaps_ns)[-2:]
    count = len(gaps_ns) - 1 - gaps_ns.index(longest_ns)
    is_clear, total = longest_ns >= 2 * second_ns, len(gaps_ns) - 1
    at_once = sum(1 for _ in itertools.takewhile(lambda ns: ns <= SECOND_NS, gaps_ns[:-1]))
    # A job may also write state.json once at its start.
    if early == count or (is_clear and early in (None, count + 1)):
        return count
    if at_once:
        # The job also writes state.json at its start, or between its saves.
        return (
            total - at_once
            if total == at_once or not is_clear or count == total - at_once
            else None
        )
    if early == 0 and total == 1 and gaps_ns[-1] > SECOND_NS:
        return 0  # a long validation comes between the weights and state.json
    return total if early == total > 1 and not is_clear else None


def _deletes_first(saves: list[Burst], deletion: Write) -> bool:
    """Returns whether the save before has begun with a deletion of weights too."""
    before = [one for one in saves if one.large and one.large[0].began_ns < deletion.began_ns]
    if not before:
        return False
    save = ([one for one in before if one.ends] or before)[-1]  # and not its copy in last/
    removals = (one for one in save.writes if one.kind is Kind.DELETE and not one.is_by_product)
    own = (one for one in removals if one.role in {deletion.role, *save.large_roles})
    at_ns = max((one.began_ns for one in own if one.began_ns < save.large[0].began_ns), default=0)
    added = (one for one in save.writes if one.kind is not Kind.DELETE and one.began_ns >= at_ns)
    # The trial before has deleted its checkpoint too, but has then trained.
    gap_ns = min(one.began_ns for one in added) - at_ns
    return gap_ns < max(DUE_NS, (deletion.began_ns - save.ended_ns) / 10)


def _is_own(job: WritingJob, deletion: Write, added: list[Write]) -> bool:
    """Returns whether the saving process has deleted a file of its own, which it does not usually overwrite."""
    writes = (write for writer in job.writers for write in writer.writes)
    earlier = [one for one in writes if one.began_ns < deletion.began_ns]
    if any(one.key == deletion.key and one.replaced_ns is not None for one in earlier):
        return False
    roles = {*map(role_in_job, job.loaded), *(one.role for one in earlier)}
    return deletion.role in roles and (not added or deletion.writer in {w.writer for w in added})
