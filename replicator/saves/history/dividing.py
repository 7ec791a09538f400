"""Divides the changes in one run among its jobs, and those of a job into its saves. Pure.

Invariants:
- A save ends as in a recovery: with its `commit` or marker, or else when its job repeats itself, and not at a pause.
- Until a job has repeated itself, its save goes on for as long as a cut would wait for it (fs.checkpoints.rhythm).
- The time between the files of two jobs is in no save.
"""

import itertools
import re
import statistics
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping

from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.checkpoints.names import without_ranks
from fs.checkpoints.rhythm import Rhythm
from fs.checkpoints.vocabulary import is_optimizer
from fs.writers.bursts import (
    MIN_PAUSE_NS,
    TURN_SHARE,
    Burst,
    are_equal,
    between_pauses,
    count_saves,
    saves_of,
    under_final_names,
)
from fs.writers.declared import declared_saves
from fs.writers.writes import SECOND_NS, GroupOf, Kind, Write, Writer, WriterId, role_in_job
from replicator.saves.history.places import directories_up, is_best_copy
from replicator.saves.recovery_rules.jobs import HELPER_NS

SETTLE_NS = 60 * SECOND_NS
_NUMBER = re.compile(r"\d+")

Writers = Mapping[WriterId, Writer]


def patience_ns(trained_ns: int) -> int:
    """Returns for how long a cut waits for further files of a first save, which has followed this much work."""
    rhythm = Rhythm(-trained_ns / 1e9, SETTLE_NS / 1e9)
    rhythm.note_weights("", "", 0.0)
    return int(rhythm.first_until_s() * 1e9)


# jobs


def by_job(writes: Iterable[Write], writers: Writers, group_of: GroupOf) -> list[list[Write]]:
    """Groups the changes of the processes that have something in common. Its cost is linear in their number."""
    by_writer = defaultdict(list)
    for write in writes:
        by_writer[write.writer].append(write)
    moved = {write.source for own in by_writer.values() for write in own if write.source}
    bonds = {
        one: set(_bonds(writers[one], own, moved, group_of))
        for one, own in by_writer.items()
        if not _is_evaluator(writers[one], own, group_of)
    }
    holders = defaultdict(list)
    for writer_id, own_bonds in bonds.items():
        for bond in own_bonds:
            holders[bond].append(writer_id)
    jobs = []
    while bonds:
        members = [next(iter(bonds))]
        job: list[Write] = []
        for member in members:
            job += by_writer.pop(member, ())
            for bond in bonds.pop(member, ()):
                members += holders.pop(bond, ())
        jobs.append(sorted(job, key=lambda write: (write.began_ns, write.writer)))
    return jobs


def _bonds(
    writer: Writer, writes: list[Write], moved: set[str], group_of: GroupOf
) -> Iterator[Hashable]:
    """Yields the processes, roles and checkpoints that tie a process to its job. *moved*: names before a rename."""
    roles = {write.role for write in (*writes, *under_final_names(writes)) if write.is_data}
    yield from (writer.id, *roles)
    if writer.parent and _is_helper(writer, group_of):
        yield writer.parent
    groups = (group_of(write.key) for write in writes if write.kind is not Kind.DELETE)
    yield from (group.name for group in groups if group)
    # Rank 0 renames the directory that all ranks have filled.
    for write in writes if moved else ():
        yield from moved.intersection(directories_up(write.source or write.key))


def _is_evaluator(writer: Writer, writes: list[Write], group_of: GroupOf) -> bool:
    """Returns whether a process only adds files such as features.pt to checkpoints that it has read."""
    weights = [write for write in under_final_names(writes) if write.is_data]
    roles = {write.role for write in weights}
    if not weights or any(role_in_job(read.key) in roles for read in writer.reads):
        return False
    loaded = (
        group_of(key) for key in writer.loaded if writer.reads and role_in_job(key) not in roles
    )
    newest = {group.series: group.numbers for group in loaded if group}
    groups = (group_of(write.key) for write in weights)
    return all(group and group.numbers <= newest.get(group.series, ()) for group in groups)


def _is_helper(writer: Writer, group_of: GroupOf) -> bool:
    """Returns whether a process may exist for one save only: `cp`, or the fork of a trainer."""
    is_prompt = all(write.began_ns - writer.born_ns <= HELPER_NS for write in writer.writes[:1])
    return is_prompt and count_saves(writer.writes, group_of) < 2


# saves


def saves_in(
    writes: list[Write], writers: Writers, group_of: GroupOf, commit: str, *, has_first: bool
) -> list[Burst]:
    """Returns the saves of a job, the oldest first. *has_first*: *writes* reach back to its start."""
    saves = declared_saves(writes, group_of, commit)
    saves = saves or _guessed_saves(writes, writers, group_of, has_first=has_first)
    return [part for save in saves for part in _apart_from_best(save, group_of) if part.large]


def _guessed_saves(
    writes: list[Write], writers: Writers, group_of: GroupOf, *, has_first: bool
) -> list[Burst]:
    bursts = [burst for burst in saves_of(writes, group_of) if burst.large]
    if has_first and bursts:
        bursts = _with_first_save(bursts, writes, writers)
    saves: list[Burst] = []
    for burst in _in_slots(bursts, group_of):
        if saves and _need_each_other(saves[-1], burst):
            saves[-1] = _joined([saves[-1], burst])
        else:
            saves.append(burst)
    return [part for save in saves for part in _apart_from_strangers(save, writers, group_of)]


def _joined(bursts: list[Burst]) -> Burst:
    roles = {role for burst in bursts for role in burst.large_roles}
    writes = (write for burst in bursts for write in burst.writes)
    return Burst(sorted(writes, key=lambda write: write.began_ns), roles)


def _need_each_other(first: Burst, second: Burst) -> bool:
    """Returns whether one has only the optimizer, and the other has none."""
    shares = {
        sum(is_optimizer(write.key) for write in burst.large) / len(burst.large)
        for burst in (first, second)
    }
    return shares == {0, 1}


def _with_first_save(bursts: list[Burst], writes: list[Write], writers: Writers) -> list[Burst]:
    """Joins gen.pt and a later disc.pt, unless further saves show which files belong together."""
    known = {role for burst in bursts for role in burst.kind}
    # Without an earlier save, a file that is still open is in no burst.
    begun = [
        Burst([write], {write.role})
        for write in under_final_names(writes)
        if write.is_open and kind_of(write.key) is WEIGHTS and write.role not in known
        if write.began_ns > bursts[-1].began_ns
    ]
    first, *rest = *bursts, *begun
    wait_ns = patience_ns(first.began_ns - writers[first.large[0].writer].born_ns)
    while rest and first.kind.isdisjoint(rest[0].kind):
        if rest[0].began_ns - first.ended_ns > wait_ns and not _need_each_other(first, rest[0]):
            break
        first = _joined([first, rest.pop(0)])
    rest = [burst for burst in rest if burst not in begun]
    is_unrefuted = not rest or (len(rest) == 1 and rest[0].kind & bursts[0].kind)
    return [first, *rest] if is_unrefuted else bursts


def _in_slots(bursts: list[Burst], group_of: GroupOf) -> list[Burst]:
    """Splits a.pt from an equal b.pt that follows after the usual pause. A recovery needs a long one for that."""
    if len(bursts) < 2 or any(group_of(write.key) for burst in bursts for write in burst.large):
        return bursts
    pauses_ns = (new.began_ns - old.ended_ns for old, new in itertools.pairwise(bursts))
    turn_ns = max(MIN_PAUSE_NS, TURN_SHARE * statistics.median_high(pauses_ns))
    slots: list[Burst] = []
    for burst in bursts:
        parts = (Burst(part, burst.large_roles) for part in between_pauses(burst.writes, turn_ns))
        own = [part for part in parts if part.large]
        slots += own if len(own) > 1 else [burst]
    slots.sort(key=lambda slot: slot.began_ns)
    weights = (
        [write for write in slot.large if not is_best_copy(write.key, group_of)]
        for slot in slots[:-1]  # the last one may be unfinished
    )
    are_slots = all(are_equal(old, new) for old, new in itertools.pairwise(filter(None, weights)))
    return slots if are_slots else bursts


def _apart_from_strangers(burst: Burst, writers: Writers, group_of: GroupOf) -> list[Burst]:
    """Splits a burst before late weights that repeat nothing, but are of another step or a later job."""
    parts: list[list[Write]] = [[]]
    names: set[str] = set()
    roles: set[str] = set()
    before: set[int] = set()  # the numbers in the last name
    ended_ns, large = 0, set(burst.large)
    for write in burst.writes:
        if write in large:
            name = group.name if (group := group_of(write.key)) else without_ranks(write.key)
            numbers = set(map(int, _NUMBER.findall(name)))
            pause_ns = write.began_ns - ended_ns if names else 0
            is_new_process = writers[write.writer].born_ns >= ended_ns
            if write.role in roles:
                # The next job writes snap2.pt after snap1.pt. A slow rank has started earlier.
                is_next = is_new_process and name not in names
            else:
                # delta_2.pt follows base_1.pt, or epoch_1.pt follows step_900.pt.
                is_next = bool(numbers - before and before - numbers)
            if (is_next and pause_ns > MIN_PAUSE_NS) or (is_new_process and pause_ns > SETTLE_NS):
                parts.append([])
            names.add(name)
            roles.add(write.role)
            before, ended_ns = numbers, max(ended_ns, write.ended_ns)
        parts[-1].append(write)
    return [Burst(part, burst.large_roles) for part in parts]


def _apart_from_best(burst: Burst, group_of: GroupOf) -> list[Burst]:
    """Splits off a best.pt that follows a save after other work, such as a validation."""
    best = [write for write in burst.writes if is_best_copy(write.key, group_of)]
    own = [write for write in burst.large if not is_best_copy(write.key, group_of)]
    if not best or not own or best[0].began_ns <= max(one.ended_ns for one in own) + SECOND_NS:
        return [burst]
    rest = [write for write in burst.writes if not is_best_copy(write.key, group_of)]
    return [Burst(rest, burst.large_roles), Burst(best, burst.large_roles)]
