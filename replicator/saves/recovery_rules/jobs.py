"""Finds the processes that form one job: they write a run at the same time, and die together. Pure.

Invariants:
- Processes that write the same file, or of which one evaluates the other's, are no ranks of one job.
- A process that saves on after a death is another job. So is one that ends well, unless its names say "rank",
  or one `commit` ends the saves of both.
- Workers that share one counter (text_3.bin, text_4.bin) are no ranks, unless one `commit` ends their saves.
"""

import bisect
import enum
import functools
import itertools
import math
import posixpath
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from fs.checkpoints.names import is_best, jobs_in, without_ranks
from fs.checkpoints.records import replace
from fs.checkpoints.vocabulary import is_result
from fs.metadata.paths import paths_above
from fs.policy.rules import is_commit
from fs.writers.bursts import (
    MIN_PAUSE_NS,
    Burst,
    count_saves,
    lock_roles,
    saves_of,
    under_final_names,
)
from fs.writers.declared import Commit, declared_saves
from fs.writers.writes import (
    NODE_LOST,
    SECOND_NS,
    GroupOf,
    Kind,
    Write,
    Writer,
    WriterId,
    role_in_job,
)

HELPER_NS = 10 * SECOND_NS  # a child that first works for longer is a job of its own
COMPARED_WRITES = 64
_EXPORTS = (".onnx", ".gguf")
_NUMBER = re.compile(r"\d+")
_LONE_NUMBER = re.compile(r"(?<![a-z\d])\d+", re.IGNORECASE)  # in optim_1.pt, not in resnet18.pt


class WritingJob(NamedTuple):
    """*awaited*: its processes that run, and may still finish the last save.

    *helpers*: children that have written a file for a save. Their changes count as those of their parents.
    *neighbours*: the other processes of its user in directories like its own.
    """

    writers: list[Writer]
    saves: list[Burst]
    awaited: list[Writer]
    helpers: list[Writer]
    neighbours: Sequence[Writer] = ()

    @property
    def first_end(self) -> Writer:
        """The process that has died first, or else has ended first."""
        return min(
            self.writers,
            key=lambda one: (
                not one.has_died,
                not one.is_status_unknown,
                not one.ended_ns,
                one.ended_ns,
            ),
        )

    @property
    def awaits_parent(self) -> bool:
        """Whether a fork has died, and its parent may start the next one."""
        running = {writer.id for writer in self.awaited}
        children = (one for one in (*self.writers, *self.helpers) if one.parent in running)
        return any(child.has_died and state_of_child(child) for child in children)

    @property
    def loaded(self) -> set[str]:
        return {key for writer in self.writers for key in writer.loaded}

    @property
    def resumed_from(self) -> set[str]:
        """The weights that it has read before its first save. `loaded` also has those of its old saves."""
        return {read.key for writer in self.writers for read in writer.reads}

    @property
    def last_weights(self) -> list[Write]:
        """The weights that it has begun in or after its last save, also those that are in no save."""
        since_ns = self.saves[-1].began_ns if self.saves else 0
        writes = under_final_names({write for one in self.writers for write in one.writes})
        return [write for write in writes if write.is_data and write.began_ns >= since_ns]

    @property
    def locks(self) -> list[Write]:
        """Each time that one of its dead processes has set a lock or a flag (fs.writers.locks)."""
        roles = lock_roles({write for one in self.writers for write in one.writes})
        dead = (write for one in self.writers if one.has_died for write in one.writes)
        return [
            one
            for one in dead
            if one.role in roles and not (one.is_data or one.kind is Kind.DELETE)
        ]

    def is_best(self, key: str) -> bool:
        """Returns whether a file is a copy of the best save. A whole run may be named best_lr/ too."""
        if is_best(key):
            return True
        homes = [f"{path}/" for path in paths_above(posixpath.dirname(key)) if is_best(path)]
        weights = (file.key for save in self.saves if homes for file in save.large)
        return any(not other.startswith(home) for other in weights for home in homes)


class _Bond(enum.IntEnum):
    """The evidence that two processes are ranks of one job."""

    NONE = 0
    TIMES = 1  # actor.pt and critic.pt, always at the same moment
    NUMBERS = 2  # optim_0.pt and optim_1.pt
    RANKS = 3  # rank_0.pt and rank_1.pt, or step_5/0.pt and step_5/1.pt


def job_of(
    first: Writer,
    writers: Mapping[WriterId, Writer],
    group_of: GroupOf,
    commit: str = "",
) -> WritingJob:
    """Returns the job of the process *first* among all *writers*. *commit*: the setting of its rule."""
    helpers = defaultdict(list)
    for child in writers.values():
        parent = writers.get(child.parent) if child.parent else None
        if parent is not None and _is_helper(child, parent, group_of):
            helpers[parent.id].append(child)
    for parent_id, children in helpers.items():
        if _is_pool(children, group_of) or _is_launcher(writers[parent_id], children):
            children.clear()
    families = {one.id: _with_helpers(one, helpers.get(one.id, [])) for one in writers.values()}
    committed = defaultdict(list)
    for write in (write for writer in writers.values() for write in writer.writes):
        if commit and is_commit(commit, write.key):
            committed[posixpath.dirname(write.key)].append(write)
    found = [_Trace(families.pop(first.id), group_of, committed)]
    bonds = {first.id: _Bond.RANKS}
    others = [_Trace(writer, group_of, committed) for writer in families.values() if writer.writes]
    for member in found:
        for other in others:
            bond = _bond(member, other)
            if bond and not _has_gone_on(other, bond, first):
                found.append(other)
                bonds[other.writer.id] = bond
        others = [other for other in others if other.writer.id not in bonds]
    members = [trace.writer for trace in found]
    awaited = [member for member in members if not member.ended_ns]
    if any(member.status == NODE_LOST for member in members):
        # without that node, the other ranks may hang for long
        awaited = [one for one in awaited if bonds[one.id] is _Bond.TIMES or _is_writing(one)]
    helping = [child for member in members for child in helpers.get(member.id, ())]
    awaited += [child for child in helping if not child.ended_ns and _is_writing(child)]
    members += _coordinators(found, writers)
    own = {writer.id for writer in (*members, *helping)}
    neighbours = [writer for writer in writers.values() if writer.id not in own]
    return with_saves(WritingJob(members, [], awaited, helping, neighbours), group_of, commit)


def with_saves(
    job: WritingJob, group_of: GroupOf, commit: str, found: Collection[Commit] = ()
) -> WritingJob:
    """Returns a job with its declared saves, or else with guessed ones. *found*: the commits of other processes."""
    changes = (write for writer in job.writers for write in writer.writes)
    writes = {(write.kind, write.key, write.began_ns): write for write in changes}.values()
    loaded, read = job.loaded, job.resumed_from
    saves = declared_saves(writes, group_of, commit, loaded=loaded, read=read, found=found)
    return job._replace(saves=saves or saves_of(writes, group_of, loaded))


def _is_pool(children: list[Writer], group_of: GroupOf) -> bool:
    """Returns whether children work side by side through numbered files, which are no save of their parent."""
    traces = (_Trace(child, group_of, {}) for child in children)
    pairs = itertools.pairwise(trace for trace in traces if trace.weights)
    return any(
        max(one.writer.born_ns, other.writer.born_ns) < min(one.until_ns, other.until_ns)
        and _share_a_counter(one, other)
        for one, other in pairs
    )


def _is_launcher(parent: Writer, children: list[Writer]) -> bool:
    """Returns whether several children have resumed and died, as ranks do. A script runs one command at a time."""
    resumed = [child for child in children if child.loaded and child.has_died]
    return len(resumed) > 1 and not any(write.is_data for write in parent.writes)


def _is_writing(writer: Writer) -> bool:
    return any(write.is_open and write.is_data for write in writer.writes[-1:])


def _coordinators(members: list[_Trace], writers: Mapping[WriterId, Writer]) -> list[Writer]:
    """Returns the parents that leave the weights to their children, with their changes in the run, such as `latest`."""
    own = {member.writer.id for member in members}
    ids = {member.writer.parent for member in members} - own
    runs = tuple({run for member in members for run in member.runs})
    # what a script removes after a death is no part of a save
    killed = [member.writer.ended_ns for member in members if member.writer.status > 0]
    until_ns = min(killed, default=math.inf)
    coordinators = []
    for parent in (writer for writer in writers.values() if writer.id in ids):
        writes = tuple(
            write
            for write in parent.writes
            if write.key.startswith(runs)
            and (write.began_ns < until_ns or write.kind is not Kind.DELETE)
        )
        # the driver of a sweep reads w0/model.pt of another child: that is a result, and no precedent
        siblings = (
            one for one in writers.values() if one.parent == parent.id and one.id not in own
        )
        results = {write.key for sibling in siblings for write in sibling.writes}
        loaded = tuple(key for key in parent.loaded if key not in results)
        if (loaded or writes) and not any(write.is_data for write in parent.writes):
            # a script can fail after its job has ended well
            coordinators.append(
                replace(parent, status=0, is_status_unknown=False, loaded=loaded, writes=writes)
            )
    return coordinators


def _with_helpers(parent: Writer, helpers: list[Writer]) -> Writer:
    adopted = (replace(write, writer=parent.id) for child in helpers for write in child.writes)
    writes = tuple(sorted((*parent.writes, *adopted), key=lambda one: one.began_ns))
    if any(write.is_data for write in parent.writes):
        # What a child has read for a validation is no load of its trainer.
        return replace(parent, writes=writes)
    # a command that has died with its shell may have resumed by itself
    loaded = (key for child in helpers if child.has_died for key in child.loaded)
    return replace(parent, writes=writes, loaded=(*parent.loaded, *loaded))


def state_of_child(child: Writer) -> list[Write]:
    """Returns the fixed names that a process overwrites as soon as it is born, without copies and by-products."""
    first = next((write for write in child.writes if write.is_data), None)
    if child.loaded or first is None or first.began_ns - child.born_ns > HELPER_NS:
        return []
    weights = (write for write in under_final_names(child.writes) if write.is_data)
    files = (one for one in weights if one.replaced_ns and not one.key.endswith(_EXPORTS))
    return [file for file in files if not (is_best(file.key) or is_result(file.key))]


def is_fork(child: Writer, parent: Writer, group_of: GroupOf) -> bool:
    """Returns whether a child overwrites a file of its parent's last save, so that it cannot go back alone."""
    return bool(state_of_child(child)) and _is_helper(child, parent, group_of)


def _is_helper(child: Writer, parent: Writer, group_of: GroupOf) -> bool:
    if not child.writes or child.writes[0].began_ns - child.born_ns > HELPER_NS:
        return False
    if weights := [write for write in parent.writes if write.is_data]:
        # an evaluator begins later, or reads the weights and then writes other names
        since_ns, until_ns = child.born_ns - SECOND_NS, child.active_ns + SECOND_NS
        is_near = any(one.ended_ns >= since_ns and one.began_ns <= until_ns for one in weights)
        is_slow = child.loaded and child.writes[0].began_ns - child.born_ns > SECOND_NS
        if any(write.is_data for write in child.writes) and (is_slow or not is_near):
            return False
    elif not parent.has_died:
        return False  # a shell, whose commands have nothing in common
    elif child.status > 0 and (
        parent.status == NODE_LOST or parent.ended_ns - child.ended_ns > HELPER_NS
    ):
        return False  # the shell has outlived its death
    elif child.loaded and child.writes[-1].began_ns - child.born_ns > HELPER_NS:
        return False  # a trainer that has written its arguments at its start
    return count_saves(child.writes, group_of) < 2


class _Trace:
    """The weights that a process has written. *committed*: the changes of all files of a `commit`, by directory."""

    def __init__(
        self, writer: Writer, group_of: GroupOf, committed: Mapping[str, list[Write]]
    ) -> None:
        self._committed = committed
        self.writer = writer
        self.group_of = group_of
        self.until_ns = (
            writer.active_ns if writer.status == NODE_LOST else writer.ended_ns or math.inf
        )

    @functools.cached_property
    def weights(self) -> list[Write]:
        files = [write for write in self.writer.writes if write.kind is Kind.FILE]
        data = [write for write in files if write.is_data]
        return data or [write for write in files if self.group_of(write.key)]

    @functools.cached_property
    def keys(self) -> set[str]:
        return {write.key for write in self.weights}

    @functools.cached_property
    def names(self) -> dict[tuple[str, str], _Bond]:
        """The place and the name of each file, as another rank would have them too."""
        return dict(map(self._name_of, self.weights))

    @functools.cached_property
    def places(self) -> set[str]:
        return {place for place, _ in self.names}

    @functools.cached_property
    def repeats(self) -> bool:
        """Whether it writes names that it has written or loaded before. An export does not."""
        roles = {write.role for write in self.weights}
        return len(roles) < len(self.weights) or not roles.isdisjoint(
            map(role_in_job, self.writer.loaded)
        )

    @functools.cached_property
    def commits(self) -> set[str]:
        """The directories of the files that end its saves."""
        directories, committed = set(), self._committed.keys()
        for path in self.keys if self._committed and self.repeats else ():
            while path and path not in committed:
                path = posixpath.dirname(path)
            directories.add(path)
        return {path for path in directories & committed if self._keeps_step(self._committed[path])}

    def _keeps_step(self, commits: list[Write]) -> bool:
        """Returns whether it saves once for each commit. The other jobs of a sweep have a pace of their own."""
        if self.own_commits:
            return True
        own = (one for one in commits if one.writer == commits[0].writer)
        times_ns = sorted(one.began_ns for one in own if one.kind is not Kind.DELETE)
        saves: defaultdict[int, list[str]] = defaultdict(list)
        early = 0  # numbered saves that follow a commit, and do not lead to one
        for write in self.weights:
            at = bisect.bisect(times_ns, write.began_ns - SECOND_NS)  # the clocks of nodes differ
            ended_ns = self.until_ns if write.is_open else write.ended_ns
            if at < len(times_ns) and ended_ns > times_ns[at] + SECOND_NS:
                return False
            at = bisect.bisect(times_ns, write.began_ns)
            if at and at not in saves and self.group_of(write.key):
                next_ns = times_ns[at] if at < len(times_ns) else ended_ns
                early += next_ns - write.began_ns > max(
                    HELPER_NS, 3 * (write.began_ns - times_ns[at - 1])
                )
            saves[at].append(write.key)
        # It has neither skipped most commits, nor mostly saved twice for one.
        periods, regular = range(min(saves), max(len(times_ns), max(saves) + 1)), 0
        for keys in filter(None, map(saves.get, periods)):
            series = {group.name: group.series for group in map(self.group_of, keys) if group}
            regular += len(set(keys)) == len(keys) and len({*series.values()}) == len(series)
        return 3 * (regular - early) >= 2 * len(periods)

    @functools.cached_property
    def own_commits(self) -> set[str]:
        keys = {write.key for writes in self._committed.values() for write in writes}
        return {write.role for write in self.writer.writes if write.key in keys}

    @functools.cached_property
    def takes_numbers(self) -> bool:
        """Whether each of its files has a new name, and several differ only in numbers."""
        roles = {write.role for write in self.weights}
        is_new = len(roles) < len(self.keys) == len(self.weights)
        is_new &= roles.isdisjoint(role_in_job(read.key) for read in self.writer.reads)
        return is_new and all(
            write.replaced_ns is None
            for write in self.writer.writes
            if write.is_data or write.source
        )

    @property
    def runs(self) -> set[str]:
        """The directories that hold its checkpoints."""
        groups = {key: self.group_of(key) for key in self.keys}
        paths = (
            group.directory if group else posixpath.dirname(key) for key, group in groups.items()
        )
        return {f"{path}/".lstrip("/") for path in paths}

    def _name_of(self, write: Write) -> tuple[tuple[str, str], _Bond]:
        group = self.group_of(write.key)
        if group is not None and group.entry != write.key:
            return (without_ranks(group.entry), write.role), _Bond.RANKS
        directory, name = posixpath.split(key := without_ranks(write.key))
        name = " ".join((_LONE_NUMBER.sub("#", name), *jobs_in(name)))
        return (directory, name), _Bond.NUMBERS if key == write.key else _Bond.RANKS


def _bond(one: _Trace, other: _Trace) -> _Bond:
    if not (_saves_beside(one, other) and _saves_beside(other, one)):
        return _Bond.NONE
    if one.own_commits and other.own_commits and one.own_commits.isdisjoint(other.own_commits):
        return _Bond.NONE  # done_vit and done_cnn end the saves of two jobs
    has_same_commit = not one.commits.isdisjoint(other.commits)
    if not (has_same_commit or one.places & other.places) or one.keys & other.keys:
        return _Bond.NONE
    if has_same_commit and not (_evaluates(one, other) or _evaluates(other, one)):
        return _Bond.RANKS
    if _share_a_counter(one, other):
        return _Bond.NONE
    if shared := one.names.keys() & other.names.keys():
        return max(one.names[name] for name in shared)
    if _evaluates(one, other) or _evaluates(other, one) or not (one.repeats and other.repeats):
        return _Bond.NONE
    is_in_step = _is_in_step(one.weights, other.weights) or _is_in_step(other.weights, one.weights)
    return _Bond.TIMES if is_in_step else _Bond.NONE


def _saves_beside(one: _Trace, other: _Trace) -> bool:
    """Returns whether a process has written weights since the other has started."""
    return any(write.ended_ns >= other.writer.born_ns for write in one.weights[-1:])


def _share_a_counter(one: _Trace, other: _Trace) -> bool:
    """Returns whether one has written model_0.pkl and model_3.pkl, and the other model_1.pkl.

    Ranks have two numbers, a step and a rank, or write the same names again.
    """
    role = one.weights[-1].role
    own, theirs = (
        [write for write in trace.weights if write.role == role] for trace in (one, other)
    )
    is_rank = without_ranks(own[-1].key) != own[-1].key
    if is_rank or not theirs or not (one.takes_numbers or other.takes_numbers):
        return False
    if (group := one.group_of(own[-1].key)) and group.label in theirs[-1].key:
        return False  # step_5/0.pt, step_5/1.pt and step_5/2.pt are shards of one save
    rows = (_NUMBER.findall(write.key) for write in (*own, *theirs))
    return sum(len(set(column)) > 1 for column in zip(*rows, strict=False)) == 1


def _evaluates(reader: _Trace, trainer: _Trace) -> bool:
    """Returns whether a process has read a file that the other has created, and may write what follows from it."""
    created = {write.key for write in trainer.weights if write.replaced_ns is None}
    return not created.isdisjoint(reader.writer.loaded) and not _leads(reader, trainer)


def _leads(reader: _Trace, other: _Trace) -> bool:
    """Returns whether a process begins actor.pt before the critic.pt of the same save can be read."""
    read = set(map(role_in_job, reader.writer.loaded))
    theirs = [write for write in other.weights if write.role in read][:COMPARED_WRITES]
    own = reader.weights[:COMPARED_WRITES]
    if not own or own[0].began_ns >= theirs[0].ended_ns:
        return False
    is_led = [_meets(one, (w for w in own if w.began_ns < one.ended_ns)) for one in theirs]
    return 2 * sum(is_led) > len(is_led)


def _is_in_step(writes: list[Write], others: list[Write]) -> bool:
    """Returns whether most of the last writes of a process came together with one of another."""
    recent = writes[-COMPARED_WRITES:]
    return 2 * sum(_meets(write, others[-COMPARED_WRITES:]) for write in recent) > len(recent)


def _meets(write: Write, others: Iterable[Write]) -> bool:
    margin_ns = max(2 * MIN_PAUSE_NS, write.ended_ns - write.began_ns)
    since_ns, until_ns = write.began_ns - margin_ns, write.ended_ns + margin_ns
    return any(other.ended_ns >= since_ns and other.began_ns <= until_ns for other in others)


def _has_gone_on(other: _Trace, bond: _Bond, first: Writer) -> bool:
    """Returns whether one of two processes has not died with the other. A slow rank still writes its part."""
    writer = other.writer
    have_ended = writer.ended_ns and first.ended_ns
    if have_ended and writer.has_died != first.has_died and bond is not _Bond.RANKS:
        return True
    dead, survivor = sorted((writer, first), key=lambda one: one.ended_ns or math.inf)
    later = [
        write
        for write in survivor.writes
        if write.began_ns > dead.ended_ns + SECOND_NS and not write.is_open
    ]
    if not dead.ended_ns or not later:
        return False
    saves = [save for save in saves_of(later, other.group_of) if save.large]
    return len(saves) > (bond is not _Bond.TIMES)
