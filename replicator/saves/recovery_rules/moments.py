"""Chooses the moment to which a job goes back: just before its first undone change. Pure.

The functions here raise NoMoment if the record does not show where the broken save began. Nothing moves then, so the
job finds a torn file, or gets EIO. replicator.saves.recovery_rules.harm checks the result of their choice.

Invariant: all that the job has overwritten since the moment goes back.
"""

import itertools
import posixpath
import re
from collections import Counter, defaultdict
from collections.abc import Iterable

from fs.checkpoints.kinds import LOG, WEIGHTS, kind_of
from fs.checkpoints.learning import is_named_like_data, is_named_like_state
from fs.checkpoints.vocabulary import any_word, is_named_like_marker, is_tracker
from fs.writers.bursts import Burst, under_final_names
from fs.writers.writes import SECOND_NS, GroupOf, Kind, Write, role_in_job
from replicator.saves.recovery_rules.comparison import DUE_NS, is_named_like_output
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
        self.decision, self._job, self.group_of = decision, decision.job, group_of
        raw = {write for writer in self._job.writers for write in writer.writes}
        self.changes = under_final_names(raw)
        self._chatty: set[str] = set()
        self.needed: dict[str, Write] = {}
        self.staying: dict[str, Write] = {}
        self.undone = list(writes)
        # A torn best.pt returns alone, whatever has followed it.
        self.is_alone = all(map(self.is_by_product, writes))
        if not self.is_alone:
            self._leave_outputs()
            self._place_small_files()
            if not self.undone:
                raise NoMoment("its changes may belong to the save before")
            self._add_later_changes()

    @property
    def at_ns(self) -> int:
        own = [write for write in self.undone if not self.is_by_product(write)]
        return min(write.began_ns for write in own or self.undone)

    def is_by_product(self, write: Write) -> bool:
        return self._job.is_best(write.key) or (write.is_by_product and not self.is_state(write))

    def is_state(self, write: Write) -> bool:
        """Returns whether the name of a file, or a load, shows that the job resumes from it."""
        read = map(role_in_job, self._job.resumed_from)
        return is_named_like_state(write.key) or write.role in read

    def is_weights(self, write: Write) -> bool:
        is_large = write.kind is Kind.FILE and write.role in self.decision.save.large_roles
        return is_large and not self.is_by_product(write)

    # the choice of the moment

    def _leave_outputs(self) -> None:
        """Takes frames_5.h5 out of the save that has followed it."""
        decision, group_of = self.decision, self.group_of
        deleted = {write.role for write in self.changes if write.kind is Kind.DELETE}
        files = [write for write in self.undone if write.kind is Kind.FILE]

        def is_of_save(write: Write) -> bool:
            is_broken = write.is_open or write.role == role_in_job(decision.key)
            if is_broken or write.replaced_ns is not None or write.role in deleted:
                return True
            if group_of(write.key):
                return not is_named_like_data(write.key)
            return self.is_state(write) or is_named_like_marker(write.key)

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
            if write.key.startswith(tuple(homes)) or self.is_by_product(write):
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
            is_own = write.role in self.decision.save.kind or bool(save.ending)
            is_output = write.replaced_ns is None and is_named_like_output(write.key)
            is_saved = write.role == role_in_job(self.decision.key) or not is_output
            return self.is_weights(write) and is_saved and (is_own or counts[write.role] > 1)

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
            if write.kind is Kind.FILE and write.role not in self.decision.save.large_roles:
                versions[write.key].append(write)
        first_ns = min((one.began_ns for one in filter(self.is_weights, undone)), default=0)
        has_weights = bool(first_ns)
        first_ns = first_ns or max(one.active_ns for one in self._job.writers) + 1
        spans = [*sorted(span for span in spans if span[0] < first_ns), (first_ns, first_ns)]
        reads_ns = (read.ended_ns for writer in self._job.writers for read in writer.reads)
        saved_ns = (one.ended_ns for one in self.changes if self.is_weights(one))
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
            is_known = is_tracker(key) and any(self.group_of(one.key) for one in undone)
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
            if is_declared or self.group_of(key) or self.is_by_product(last[0]):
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
                alike = alike[:-1] or alike
            early = sum(one.began_ns < spans[0][0] for one in own)
            is_whole_story = len(spans) > 1 and own[0].replaced_ns is None
            count = _count_opening(alike, early if is_whole_story else None)
            is_late = last[0].began_ns - low_ns > SECOND_NS and declared.issuperset(own)
            if is_late and count is not None and count < early == len(last):
                count = None  # only the pauses speak against the declaration
            if count is not None:
                self._divide(last, len(last) - count)
            elif len(last) == CHATTY or not (len(spans) > 1 or self.is_state(last[0])):
                self._chatty.add(key)  # or the config.yaml of a job that has just started
            else:
                raise NoMoment(f"{key} may belong to that save, or to the one before")

    def _may_hold_step(self, key: str) -> bool:
        """Returns True for step.json. A job that declares its saves may only report in progress.json."""
        name, is_declared = posixpath.basename(key), self.decision.save.is_committed is not None
        is_progress = _PROGRESS.search(name) and not (is_declared or kind_of(key) is LOG)
        return bool(is_progress or is_named_like_state(key) or _STEP.search(name))

    def _is_overtaken(self, write: Write) -> bool:
        """Returns whether a thread has set CURRENT to v4/ while its process was writing v5/."""
        torn = (one for one in self.undone if one.is_open and self.is_weights(one))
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
        for write in self.since(self.at_ns, self.undone):
            is_log = write.key in self._chatty and kind_of(write.key) is LOG
            if write in undone or write.replaced_ns is None or is_log:
                continue
            self.undone.append(write)
            if write.key not in keys:
                self.needed.setdefault(write.key, write)
        self.undone.sort(key=lambda write: write.began_ns)

    def since(self, at_ns: int, undone: list[Write]) -> list[Write]:
        """Returns the files that were begun after a time. A thread may finish an earlier save meanwhile."""
        begun = (one for one in self._job.saves if one.began_ns < at_ns)
        earlier = (one for one in begun if one.large and set(undone).isdisjoint(one.large))
        finishing: set[Write] = set()
        for save in earlier:
            # state_epoch_5.json finishes no step_4.pt.
            steps = set[str]().union(*(numbers_in(one.key) for one in save.large))
            for write in save.own:
                is_part = self.group_of(write.key) or self.is_state(write)
                numbers = numbers_in(write.key) if is_part and steps else set()
                finishing |= set() if numbers and numbers.isdisjoint(steps) else {write}
        finishing.update(self.staying.values())
        return [
            write
            for write in self.changes
            if write.kind in (Kind.FILE, Kind.LINK) and write.began_ns > at_ns
            if write not in finishing and not self.is_by_product(write)
        ]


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
