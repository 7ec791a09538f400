"""Divides the changes of a job at the files that end its saves: those of `commit`, or its markers. Pure.

Invariants:
- A declared save is the job's changes since the last such file. No pause and no size splits one, or joins two.
- Names decide before times: step_4/meta.json ends step_4/, also after step_5/ has begun.
- Best files and rotations between two saves follow the first, and other weights there are saves whose end is guessed.
  All these stay if the second is undone.
- After MAX_UNCOMMITTED saves in a row without the file, the declaration no longer describes the job.
"""

import itertools
import math
import posixpath
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from fs.checkpoints.kinds import LOG, Suffix, kind_of
from fs.checkpoints.learning import is_named_like_state, without_part
from fs.checkpoints.names import is_best, is_staged, without_ranks
from fs.checkpoints.saves import BREAK_RATIO
from fs.checkpoints.vocabulary import is_optimizer, is_result, is_tracker
from fs.policy.rules import is_commit
from fs.writers.bursts import Burst, EndedBy, changes_in_saves, removes, saves_of, under_final_names
from fs.writers.markers import marker_of
from fs.writers.writes import SECOND_NS, GroupOf, Kind, Write, WriterId, role_in_job

MAX_UNCOMMITTED = 2
SKEW_NS = 5 * SECOND_NS  # between the clocks of two nodes
_IsEnd = Callable[[str], bool]  # whether a key ends saves


class Commit(NamedTuple):
    """A file that ends a save. *writer*: None if only the names show it, and not the job's record."""

    key: str
    at_ns: int
    size: int
    writer: WriterId | None = None

    @property
    def directory(self) -> str:
        return self.key[: self.key.rfind("/") + 1]


@dataclass(eq=False)
class _Period:
    """The changes that lead to some commits; after the last one, to none. *after*: those that follow its save.

    The sets sum it up while it grows, because each of a thousand ranks may write a commit of its own.
    """

    writes: list[Write] = field(default_factory=list)
    commits: list[Commit] = field(default_factory=list)
    after: list[Write] = field(default_factory=list)
    keys: set[str] = field(default_factory=set)
    roles: set[str] = field(default_factory=set)
    saved: set[tuple[WriterId, str]] = field(default_factory=set)  # its processes, with their roles
    savers: set[WriterId] = field(default_factory=set)
    weights: dict[str, Write] = field(default_factory=dict)  # by key
    kind: set[str] = field(default_factory=set)  # the roles of those
    ends: set[str] = field(default_factory=set)
    committers: set[WriterId | None] = field(default_factory=set)

    def add(self, writes: list[Write], weights: list[Write], commit: Commit | None = None) -> None:
        self.writes += writes
        for write in (one for one in writes if one.kind in (Kind.FILE, Kind.LINK)):
            self.keys.add(write.key)
            self.roles.add(write.role)
            self.saved.add((write.writer, write.role))
            self.savers.add(write.writer)
        self.weights.update((write.key, write) for write in weights)
        self.kind.update(write.role for write in weights)
        if commit is not None:
            self.commits.append(commit)
            self.ends.add(commit.key)
            self.committers.add(commit.writer)


def declared_saves(
    writes: Collection[Write],
    group_of: GroupOf,
    commit: str = "",
    *,
    loaded: Collection[str] = (),
    read: Collection[str] = (),
    found: Collection[Commit] = (),
) -> list[Burst]:
    """Returns the saves of a job, the oldest first; none if neither *commit* nor a marker describes it.

    *loaded*: weights that it has read, or whose entries were dropped. *read*: those that it has resumed from.
    *found*: the files of *commit* that other processes have written.
    """
    changes, large_roles = changes_in_saves(writes, group_of, loaded)

    def divide(ended_by: EndedBy, is_end: _IsEnd, others: Collection[Commit]) -> list[Burst]:
        commits = _commits_in(writes, is_end, others)
        # A meta.json that is open looks like a database, unless the job has written it before.
        torn = (one for one in writes if one.is_open and is_end(one.key))
        own = list(dict.fromkeys((*changes, *torn)))
        divider = _Periods(own, large_roles, ended_by, is_end, group_of, loaded, read)
        return divider.divide(commits) if commits else []

    if commit and (saves := divide(EndedBy.COMMIT, partial(ends_a_save, commit), found)):
        return saves
    marker = marker_of(changes, large_roles, group_of)
    return divide(EndedBy.MARKER, marker.fits, ()) if marker else []


def ends_a_save(commit: str, key: str) -> bool:
    return is_commit(commit, key) and not is_staged(key)


def _commits_in(writes: Iterable[Write], is_end: _IsEnd, found: Collection[Commit]) -> list[Commit]:
    named = (one for one in under_final_names(writes) if is_end(one.key))
    written = [one for one in named if one.kind in (Kind.FILE, Kind.LINK, Kind.MOVE)]
    closed = [one for one in written if not one.is_open]
    flags = closed or [
        one for one in written if not (is_tracker(one.key) or Suffix.TEXT.fits(one.key))
    ]
    if flags and not any(one.size or one.kind is not Kind.FILE for one in flags):
        closed = written  # an empty `done` counts from its creation on
    commits = [Commit(one.key, one.ended_ns, one.size, one.writer) for one in closed]
    # A job that writes a/meta.json is not committed by the meta.json of its sweep.
    roles, last_ns = {one.role for one in written}, {one.key: one.ended_ns for one in closed}
    for commit in found:
        is_own = commit.at_ns <= last_ns.get(commit.key, 0)
        if not is_own and (not roles or role_in_job(commit.key) in roles):
            commits.append(commit)
    # An exception has left meta.json empty.
    filled = {role_in_job(one.key) for one in commits if one.size}
    commits = [one for one in commits if one.size or role_in_job(one.key) not in filled]
    # best/meta.json ends a copy, unless the whole run is named so.
    commits = [one for one in commits if not is_best(one.directory)] or commits
    return sorted(commits, key=lambda commit: commit.at_ns)


class _Periods:
    """Divides *changes* at the keys for which *is_end* holds."""

    def __init__(
        self,
        changes: list[Write],
        large_roles: set[str],
        ended_by: EndedBy,
        is_end: _IsEnd,
        group_of: GroupOf,
        loaded: Collection[str],
        read: Collection[str],
    ) -> None:
        self._ended_by, self._is_end = ended_by, is_end
        self._group_of, self._loaded = group_of, loaded
        self._changes, self._large_roles = changes, large_roles
        self._positions = {write: at for at, write in enumerate(changes)}
        self._versions = Counter(write.key for write in self._changes)
        self._usual: set[str] = set()  # the roles that come before a commit
        self._following: set[str] = set()  # those that have come between two saves: last/model.pt
        self._is_from_start = set(map(role_in_job, read)).issuperset(map(role_in_job, loaded))
        self._periods: list[_Period] = []
        self._by_label: dict[str, _Period] = {}
        self._skipped: list[Write] = []  # of saves whose commit has not come, or is not known

    def divide(self, commits: list[Commit]) -> list[Burst]:
        pending = self._cut_at(commits)
        self._learn_usual_roles()
        if not self._usual:
            return []
        tail = _Period(pending)
        for before, period in itertools.pairwise([_Period(), *self._periods, tail]):
            self._pass_back(period, before)
        tail.writes = [write for write in tail.writes if not self._is_incidental(write)]
        unfinished = self._unfinished(tail)
        periods = [period for period in self._periods if period.writes]
        saves = [*self._guess(self._skipped), *self._saves_between(periods)]
        saves += map(self._save_of, periods)
        return sorted(saves, key=lambda save: save.began_ns) + unfinished

    def _save_of(self, period: _Period) -> Burst:
        writes = sorted((*period.writes, *period.after), key=self._positions.__getitem__)
        return Burst(writes, self._large_roles, self._ended_by, period.ends, set(period.after))

    def _saves_between(self, periods: list[_Period]) -> list[Burst]:
        """Takes the weights that no commit ends out of the periods, such as exports or a frequent last.pt."""
        after = [one for period in periods for one in period.after if not one.is_by_product]
        roles = {write.role for write in after if write.kind is Kind.FILE}
        if roles.isdisjoint(self._large_roles):
            return []
        saves = self._guess(
            [one for one in after if one.kind is not Kind.DELETE or one.role in roles]
        )
        # No such save reaches across a commit: policy_5.pt comes before step_5/, and last/ after it.
        save_of, parts = {write: save for save in saves for write in save.writes}, defaultdict(list)
        for period in periods:
            for write in filter(save_of.__contains__, period.after):
                parts[period, save_of[write]].append(write)
            period.after = [write for write in period.after if write not in save_of]
        saves = [Burst(writes, save.large_roles) for (_, save), writes in parts.items()]
        return [save for save in saves if save.large]

    def _guess(self, writes: list[Write]) -> list[Burst]:
        saves = saves_of(writes, self._group_of, self._loaded) if writes else []
        return [save for save in saves if save.large]

    # kinds of changes

    def _weights(self, writes: Iterable[Write]) -> list[Write]:
        """Returns the weights among some changes, without best.pt and preds.npz if there are others."""
        large = [one for one in writes if one.kind is Kind.FILE and one.role in self._large_roles]
        return [one for one in large if not one.is_by_product] or large

    def _label(self, key: str) -> str:
        return group.label if (group := self._group_of(key)) else ""

    def _is_incidental(self, write: Write) -> bool:
        """Returns whether a small file is a log, a result, or written only once, as config.yaml is."""
        if write.kind is not Kind.FILE or write.role in self._large_roles:
            return False
        if self._group_of(write.key) or self._is_end(write.key):
            return False
        is_single = self._versions[write.key] == 1 and write.replaced_ns is None
        is_output = kind_of(write.key) is LOG or is_result(write.key)
        return is_output or (is_single and not is_named_like_state(write.key))

    # from one commit to the next

    def _cut_at(self, commits: list[Commit]) -> list[Write]:
        """Makes the periods, and returns the changes that follow them."""
        coming, pending = deque(self._changes), list[Write]()
        for commit in commits:
            arrived = []
            while coming and coming[0].began_ns <= commit.at_ns:
                arrived.append(coming.popleft())
            pending += self._without_late_parts(arrived)
            ended = self._changes_before(commit, pending)
            if self._add_period(commit, ended):
                taken = set(ended)
                pending = [write for write in pending if write not in taken]
        # The job has given up step_3/, or still writes it, and has committed step_4/.
        last = self._weights(self._periods[-1].writes) if self._periods else []
        older = {self._label(one.key) for one in pending if last and _is_before(one, last[0])}
        older -= {"", *(self._label(one.key) for one in last)}
        self._skipped += [write for write in pending if self._label(write.key) in older]
        pending = [write for write in pending if self._label(write.key) not in older]
        return pending + self._without_late_parts(list(coming))

    def _changes_before(self, commit: Commit, pending: list[Write]) -> list[Write]:
        """Returns the changes that a commit ends: all but those of other checkpoints like its own."""
        label, series = self._label(commit.key), None
        below = self._weights(one for one in pending if one.key.startswith(commit.directory))
        if not label and (numbered := [one for one in below if self._label(one.key)]):
            # A thread can set `latest` to step_4/ while step_5/ is being written.
            late = (one for one in numbered if one.is_open or one.ended_ns > commit.at_ns)
            busy = {self._label(one.key) for one in late}
            last = max(numbered, key=lambda one: (self._label(one.key) not in busy, one.began_ns))
            group = self._group_of(last.key)
            label, series = (group.label, group.series) if group else ("", None)
        home = role_in_job(commit.directory).partition(" ")[0]

        def is_of_another(write: Write) -> bool:
            if write.kind in (Kind.DELETE, Kind.MOVE):
                return False
            if label and (group := self._group_of(write.key)):
                return group.label != label and series in (None, group.series)
            # v5/model.pt is not ended by v4/meta.json, nor rank1/a.pt by rank0/meta.json.
            return write.role.startswith(home) and not write.key.startswith(commit.directory)

        return [write for write in pending if not is_of_another(write)]

    def _add_period(self, commit: Commit, ended: list[Write]) -> bool:
        """Gives some changes to the save of a commit. Returns False if that ends no save, as eval/meta.json."""
        label = self._label(commit.key)
        below = [one for one in ended if one.key.startswith(commit.directory)]
        weights = self._weights(below)
        last = self._by_label.get(label) if label else next(reversed(self._periods), None)
        if last is not None and self._continues(last, commit, weights):
            last.add(ended, self._weights(ended), commit)
            return True
        if not (weights or (label and any(one.key != commit.key for one in below))):
            return False
        if commit.writer is None and not label:
            # Only the last meta.json of another process is known, so the saves before it are guessed.
            saves = self._guess(ended)
            for at, save in enumerate(saves[:-1], 1):
                if any(save.kind & later.kind for later in saves[at:]):
                    self._skipped += save.writes
            skipped = set(self._skipped)
            ended = [write for write in ended if write not in skipped]
        self._periods.append(period := _Period())
        period.add(ended, self._weights(ended), commit)
        for key in (commit.key, *(write.key for write in weights[-1:])):
            self._by_label[self._label(key)] = period
        return True

    def _continues(self, period: _Period, commit: Commit, weights: list[Write]) -> bool:
        """Returns whether a commit ends the same save as those of a period. *weights*: the new ones below it."""
        if not weights:  # done_1 follows done_0, or the job has written meta.json again
            return any(key.startswith(commit.directory) for key in period.weights)
        if commit.key in period.ends:
            return False
        if self._label(commit.key):
            return True
        first = period.commits[0]
        if commit.writer is not None and commit.writer not in period.committers:
            return first.writer is not None and not self._repeats(weights, period)
        # One process writes rank0/ and rank1/, or actor/ and critic/. 1/ and 2/ are two saves.
        old, new = (without_part(f"run/{one.directory}".rstrip("/")) for one in (first, commit))
        is_part = old == new and role_in_job(first.key) != role_in_job(commit.key)
        return is_part or without_ranks(first.key) == without_ranks(commit.key)

    def _repeats(self, weights: list[Write], period: _Period) -> bool:
        """Returns whether some weights begin a later save than that of a period."""
        label = next((self._label(key) for key in reversed(period.weights)), "")
        return any(
            one.key in period.weights
            or (one.writer, one.role) in period.saved
            or self._label(one.key) not in ("", label)
            for one in weights
        )

    def _without_late_parts(self, writes: list[Write]) -> list[Write]:
        """Gives a committed save the files that have followed its commit: of a slow rank, or by another clock."""
        if not self._periods:
            return writes
        recent, last, rest = self._periods[-3:], self._periods[-1], []
        # slot_b/ lacks no file of slot_a/.
        roles = {role for one in recent[-2:] if one.roles & last.kind for role in one.roles}
        until_ns = self._next_save_ns(_repetitions(writes, last.saved))
        late: list[tuple[_Period, Write]] = []
        for write in writes:
            label = self._label(write.key)
            period = self._by_label.get(label) if label else last
            if period not in recent or write.kind is not Kind.FILE or write.key in period.keys:
                rest.append(write)
            elif label and write.role not in roles:
                period.after.append(write)  # step_4/fid.npz
            elif label or (write.began_ns < until_ns and self._is_of_late_rank(write, roles)):
                period.keys.add(write.key)
                late.append((period, write))
            else:
                rest.append(write)
        for period, write in late:
            period.add([write], self._weights([write]))
        return rest

    def _next_save_ns(self, repeated: Iterable[Write]) -> float:
        """Returns from when on a file counts for the next save, given the changes that repeat the last one."""
        commit_ns = self._periods[-1].commits[-1].at_ns
        for write in self._weights(repeated):
            if not write.is_by_product:
                return write.began_ns - (write.began_ns - commit_ns) / BREAK_RATIO
        return math.inf

    def _is_of_late_rank(self, write: Write, roles: set[str]) -> bool:
        """Returns whether weights under a fixed name belong to the commit before them. *roles*: the usual ones."""
        last, commit = self._periods[-1], self._periods[-1].commits[-1]
        if (write.writer, write.role) in last.saved:
            return False
        if any(write.writer in period.committers for period in self._periods[-2:]):
            return False  # its own commit will tell
        is_remote = commit.writer is not None and commit.writer[0] != write.writer[0]
        is_near = write.writer not in last.savers and write.began_ns < commit.at_ns + SKEW_NS
        is_skewed = is_remote and is_near
        is_below = write.key.startswith(commit.directory) and write.role in self._large_roles
        return is_below and (is_skewed or (commit.writer is not None and write.role in roles))

    # between two saves

    def _learn_usual_roles(self) -> None:
        """Finds the roles that lead to a commit. A job that writes ema.pt after each meta.json began without one."""
        periods = self._periods
        if not periods:
            self._usual.update(map(role_in_job, self._loaded))
            return
        counts = Counter(role for period in periods for role in period.roles)
        regular = {role for role, count in counts.items() if 2 * count > len(periods)}
        regular &= periods[0].roles if self._is_from_start else regular
        for at, period in enumerate(periods):
            writes = period.writes
            if at:
                writes = self._since_training(writes, periods[at - 1].commits[-1].at_ns)
            elif not self._is_from_start:
                writes = self._since_training(writes, writes[0].began_ns)
            weights = self._weights(writes)[-1:]
            self._usual.update(write.role for write in weights)
            is_numbered = any(self._label(write.key) for write in weights)
            if is_numbered and self._ended_by is EndedBy.MARKER:
                writes = self._without_exports(writes, self._label(weights[0].key))
            for write in writes:
                if write.kind not in (Kind.FILE, Kind.LINK) or write.is_by_product:
                    continue
                # An export or a status file may come just before a save by chance.
                is_apart = posixpath.dirname(write.key) != posixpath.dirname(period.commits[0].key)
                is_of_slot = not is_numbered and (is_apart or write.role in self._large_roles)
                if is_of_slot or self._label(write.key) or write.role in regular:
                    self._usual.add(write.role)

    def _without_exports(self, writes: list[Write], label: str) -> list[Write]:
        """Drops a new policy_4.pt that comes well before step_4/. `latest` ends only the checkpoint that it names."""
        until_ns = min(one.began_ns for one in writes if self._label(one.key) == label) - SKEW_NS
        new = (one for one in self._weights(writes) if one.replaced_ns is None and "#" in one.role)
        exports = {one for one in new if one.ended_ns < until_ns and not is_optimizer(one.key)}
        return [write for write in writes if write not in exports]

    def _since_training(self, writes: list[Write], busy_ns: int) -> list[Write]:
        """Returns the changes after the longest pause that comes before the last weights and their checkpoint."""
        last = (self._weights(writes) or writes)[-1]
        label, pauses_ns = self._label(last.key), []
        for write in writes:
            pauses_ns.append(write.began_ns - busy_ns)
            busy_ns = max(busy_ns, write.ended_ns)
            if write is last or (label and write.kind is Kind.FILE and label in write.key):
                break
        return writes[pauses_ns.index(max(pauses_ns)) :]

    def _pass_back(self, period: _Period, before: _Period) -> None:
        """Gives the changes before the first weights of a period to the save *before*, unless they prepare its own."""
        weights = self._weights(period.writes)
        usual = [one for one in weights if one.role in self._usual]
        plain = (one for one in weights if not (one.is_by_product or one.role in self._following))
        first = min(usual or plain, key=lambda one: one.began_ns, default=None)
        homes = {posixpath.dirname(role.partition(" ")[0]) + "/" for role in self._large_roles}
        labels = {self._label(one.key) for one in usual or weights} - {""}
        commit_ns = max((commit.at_ns for commit in before.commits), default=0)
        own: list[Write] = []
        for write in period.writes:
            if first is not None and not _is_before(write, first):
                is_own = True
            elif write.kind in (Kind.DELETE, Kind.MOVE):
                # A rotation makes room for the nearer save.
                is_near = first and first.began_ns - write.began_ns < write.began_ns - commit_ns
                is_own = bool(is_near) or removes(write, before.writes)
            elif write.kind is Kind.DIRECTORY:
                is_own = any(home.startswith(write.role.partition(" ")[0]) for home in homes)
                is_own &= "#" in write.role and not is_best(write.key)
            elif self._is_incidental(write):
                continue
            else:
                is_own = self._label(write.key) in labels or self._is_end(write.key)
                is_own = write.role in self._usual or (is_own and not write.is_by_product)
            (own if is_own else before.after).append(write)
        period.writes = own
        self._following.update(write.role for write in before.after)

    # after the last commit

    def _unfinished(self, tail: _Period) -> list[Burst]:
        """Returns the saves among the changes after the last commit. Other changes go to the save before."""
        last = self._periods[-1] if self._periods else _Period()
        weights = self._weights(tail.writes)
        if not self._has_begun(tail.writes):
            last.after += tail.writes
            return []
        if weights and last.commits and self._lacks_commits(weights):
            # rank0/ has its meta.json, and rank1/ has none.
            self._periods.pop()
            tail.writes += last.writes
            tail.after += last.after
        guessed = self._guess(tail.writes)
        counts = Counter(role for save in guessed for role in save.kind)
        files = Counter(one.role for one in weights)
        before = Counter(one.role for one in self._weights(last.writes))
        if any(
            count > MAX_UNCOMMITTED and files[role] > MAX_UNCOMMITTED * before[role]
            for role, count in counts.items()
        ):
            return guessed
        return [self._save_of(tail)]

    def _has_begun(self, tail: list[Write]) -> bool:
        """Returns whether the changes after the last commit show that a save has begun."""
        for write in tail:
            if write.kind is Kind.DIRECTORY:
                if any(role.startswith(write.role.partition(" ")[0]) for role in self._usual):
                    return True
            elif write.kind in (Kind.DELETE, Kind.MOVE):
                if self._removes_first(write):
                    return True
            elif write.role in self._usual:
                is_state = is_named_like_state(write.key) and not is_tracker(write.key)
                if is_state or write.role in self._large_roles or self._group_of(write.key):
                    return True
            if write.is_open and self._is_end(write.key):
                return True
        return False

    def _removes_first(self, write: Write) -> bool:
        """Returns whether a change removes the last save, and the job has not shown that it saves without that."""
        if not self._periods or not removes(write, self._periods[-1].writes):
            return False
        checkpoints = {frozenset(period.weights) for period in self._periods}
        if len(self._periods) == 1 or (len(checkpoints) == 1 and "#" in write.role):
            # The job may also strip optim.pt from its only save.
            return write.kind is Kind.DELETE and not is_optimizer(write.key)
        pairs = itertools.pairwise(self._periods)
        return any(removes(one, old.writes) for old, new in pairs for one in new.writes)

    def _lacks_commits(self, weights: list[Write]) -> bool:
        """Returns whether the weights after the last commit are a part of its save that needs a commit of its own."""
        *earlier, last = self._periods
        if self._repeats(weights, last):
            return False
        if earlier:
            return len(last.ends) < len(earlier[-1].ends)
        ranks = {without_ranks(one.key) for one in last.writes}
        return any(without_ranks(one.key) in ranks for one in weights)


def _repetitions(writes: list[Write], saved: set[tuple[WriterId, str]]) -> Iterator[Write]:
    """Yields the changes with which a process repeats a role of the last save, or one of its own after a pause."""
    busy_ns, seen = dict[WriterId, int](), set[tuple[WriterId, str]]()
    for write in writes:
        pair, pause_ns = (write.writer, write.role), write.began_ns - busy_ns.get(write.writer, 0)
        if pair in saved or (pair in seen and pause_ns > SKEW_NS):
            yield write
        seen.add(pair)
        busy_ns[write.writer] = write.ended_ns


def _is_before(write: Write, other: Write) -> bool:
    return write.began_ns < other.began_ns
