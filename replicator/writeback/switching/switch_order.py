"""Orders the uploads and the renames of a switch, so that a job can go on from any point between them. Pure.

Invariants:
- Synced outputs come first, because the job may have synced a part of them before any other change. But one for which
  an fsync still waits follows the changes before it.
- No change passes a synced file that was closed before it, except another shard of the same save. Nor does one pass
  the new name of a stored file, except another such name.
  Above `MAX_WAITS`, files of one role may, and then all.
- The rename of a file passes no earlier change. A directory passes those that are not synced: they may be its markers.
- Pointers and deletions come last. Inside a step, the order is that of the plan (replicator.writeback.planning.plan).
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence

from fs.checkpoints.completeness import role_of
from fs.checkpoints.names import without_ranks
from fs.checkpoints.pointers import is_index
from fs.metadata.usage import FileUse
from fs.storage.base import Move
from fs.storage.nested_stores import prefixes_above
from fs.writers.writes import Writer
from replicator.writeback.planning.differences import Difference
from replicator.writeback.planning.plan import (
    PathSet,
    Plan,
    database_key,
    is_private_directory,
    sort_in_pages,
)
from replicator.writeback.switching.moves import JobRenames, MoveGroup

MAX_WAITS = 32  # for synced files. Each takes the time of a request.

SwitchStep = Plan | list[Move]
_Event = Difference | MoveGroup


def order_steps(
    plan: Plan,
    groups: Sequence[MoveGroup],
    job: JobRenames,
    *,
    backups: Collection[str],
    open_keys: Collection[str] = (),
    saves: Mapping[str, str] = {},
    renamed: Collection[str] = (),
    syncing: Collection[str] = (),
) -> list[SwitchStep]:
    """Divides a plan into steps. *backups*: see replicator.writeback.switching.moves. *saves*: see `shards_of`.

    *renamed*: the uploads whose files the store has under other names. *syncing*: those for which an fsync waits.
    """
    moved_ns = {key: group.at_ns for group in groups for key in _keys_of(group)}
    renamed_ns = sorted(one.at_ns for one in groups if not _keys_of(one)[0].endswith("/"))

    def free_ns(key: str) -> int:
        """Returns the time of the last rename that a key must wait for, or 0."""
        return max(moved_ns.get(top, 0) for top in (key, *prefixes_above(key))) if moved_ns else 0

    def time_of(event: _Event) -> tuple[int, int, int]:
        """Calls in one tick of the clock have the same time. Weights are then taken for the earliest."""
        if isinstance(event, MoveGroup):
            return event.at_ns, 1, 0
        assert event.new is not None
        at_ns = event.new.attr.ctime_ns
        if after_ns := free_ns(event.key):
            return max(at_ns, after_ns), 2, event.number
        if is_private_directory(event.new.attr.mode):
            return 0, 0, event.number
        if event.key in backups:
            return min([at_ns, *renamed_ns[:1]]), -1, event.number
        if event.key in syncing:
            return at_ns, 3 if event.is_data else 4, event.number
        at_ns = min(at_ns, event.since_ns) if event.is_stepwise else at_ns
        return at_ns, 0 if event.is_data else 2, event.number

    first, late = _without_gaps(plan, job)
    keys = {found.key for found in plan.uploads}
    grown, edited, sidecars, timed, last = (list[Difference]() for _ in range(5))
    for found in plan.uploads:
        assert found.new is not None
        is_open_directory = found.key[-1] == "/" and not is_private_directory(found.new.attr.mode)
        if found.key in late:
            continue
        if found.new_names or is_open_directory:
            last.append(found)
        elif database_key(found.key) in keys:
            sidecars.append(found)
        elif found.key in syncing or free_ns(found.key):
            timed.append(found)
        elif found.is_stepwise and not _is_written_once(found, open_keys):
            (grown if found.old is None or found.size > found.old.size else edited).append(found)
        else:
            timed.append(found)
    hiding = {top for found in (*grown, *edited) for top in prefixes_above(found.key)}
    private = [found for found in timed if found.key in hiding]
    events: list[_Event] = [*groups, *(one for one in timed if one.key not in hiding)]
    events = sort_in_pages(events, time_of)
    # Which of two outputs tells the progress of the other is unknown. That one is usually the smaller.
    outputs = [*sorted(grown, key=_larger_first), *sorted(edited, key=_larger_first)]
    waves: list[Sequence[_Event]] = [private]
    waves += ([one] for one in outputs) if len(outputs) <= MAX_WAITS else (grown, edited)
    output_keys = {found.key for found in outputs}
    early = [found for found in sidecars if database_key(found.key) in output_keys]
    waves += early, *_in_waves(events, saves, renamed, syncing)
    waves[-1] = [*waves[-1], *last]
    waves.append([found for found in sidecars if found not in early])
    waves.append([found for found in plan.uploads if found.key in late])
    return _as_steps(plan._replace(first=first), waves, free_ns)


def shards_of(uploads: Sequence[Difference], writers: Mapping[str, Writer]) -> dict[str, str]:
    """Returns the synced files that have no order among themselves, each with a name for its save.

    *writers*: the process that has written each file, if it is known.
    """
    synced = {one.key: one for one in uploads if one.is_synced and not one.is_output}
    saves: dict[str, str] = {}
    by_name = defaultdict[str, list[Difference]](list)
    for key, found in synced.items():
        if key in writers and found.is_data:
            by_name[without_ranks(key)].append(found)
    for name, files in by_name.items():
        # Each rank has written its model_rank3.pt. But one process has written shard_0.npy, and then shard_1.npy.
        ranks = {writers[one.key].id: writers[one.key].born_ns for one in files}
        first_ns = min(one.new.attr.ctime_ns for one in files if one.new)
        if len(ranks) == len(files) and max(ranks.values()) < first_ns:
            saves |= {one.key: name for one in files}
    for index in uploads:
        # .metadata names __0_0.distcp and __0_1.distcp, and appears after both.
        if is_index(index.key):
            saves |= {key: index.key for key in index.new_names if key in synced}
    return saves


def _is_written_once(found: Difference, open_keys: Collection[str]) -> bool:
    """Returns whether a file is new, and was closed after one go. Changes before it cannot rely on it."""
    usage = found.new.usage if found.new else FileUse.NONE
    goes_on = usage & (FileUse.OUTPUT | FileUse.CONTINUED) or found.key in open_keys
    return found.old is None and not goes_on


def _larger_first(found: Difference) -> int:
    return -found.size


def _keys_of(group: MoveGroup) -> list[str]:
    if group.vacated is not None:
        return [group.vacated.key]
    return [key for move in group.moves for key in (move.source, move.key)]


def _without_gaps(plan: Plan, job: JobRenames) -> tuple[list[Difference], set[str]]:
    """Returns the first deletions that are needed, and the keys that must follow the pointers instead.

    A job that replaces its pointer by a rename starts from nothing if that is missing.
    """
    first, late = [], set[str]()
    for pointer in plan.first:
        if not (pointer.new and pointer.old_names and job.is_replaced(pointer.key)):
            first.append(pointer)
            continue
        old, new = PathSet(pointer.old_names), PathSet(pointer.new_names)
        named = [one for one in plan.uploads if one is not pointer and old.overlaps_file(one.key)]
        if not any(new.overlaps(found.key) for found in named):
            late.update(found.key for found in named)  # it has named slot_a/, and names slot_b/ now
        elif sum(not found.is_output for found in named) > 1:
            first.append(pointer)
    return first, late


def _in_waves(
    events: list[_Event],
    saves: Mapping[str, str],
    renamed: Collection[str],
    syncing: Collection[str],
) -> list[Sequence[_Event]]:
    """Divides events into lists of one group and lists of uploads. The last is one of uploads."""

    def is_alike(synced: Difference, later: Difference) -> bool:
        return role_of(synced.key) == role_of(later.key)

    def is_of_same_save(synced: Difference, later: Difference) -> bool:
        if not synced.is_synced:
            return later.key in renamed
        return synced.key in saves and saves[synced.key] == saves.get(later.key)

    for may_pass in (is_of_same_save, is_alike, None):
        waves: list[Sequence[_Event]] = []
        waiting: list[Difference] = []
        synced, waits = None, 0  # the last synced or renamed file among `waiting`
        for event in events:
            if isinstance(event, MoveGroup):
                if synced or not (event.moves and event.moves[0].is_directory):
                    waves.append(waiting)
                    waiting, synced = [], None
                waves.append([event])
                continue
            is_awaited = event.key in syncing and waiting and waiting[-1].key not in syncing
            if may_pass and (is_awaited or (synced and not may_pass(synced, event))):
                waves.append(waiting)
                waiting, synced, waits = [], None, waits + 1
            waiting.append(event)
            synced = event if event.is_synced or event.key in renamed else synced
        if waits <= MAX_WAITS:
            break
    return [*waves, waiting]


def _as_steps(
    plan: Plan, waves: list[Sequence[_Event]], free_ns: Callable[[str], int]
) -> list[SwitchStep]:
    position = {found.key: number for number, found in enumerate(plan.uploads)}
    steps: list[SwitchStep] = []
    first, now_ns = plan.first, 0
    for wave in filter(None, waves):
        group, previous = wave[0], steps[-1] if steps else None
        if not isinstance(group, MoveGroup):
            uploads = [found for found in wave if isinstance(found, Difference)]
            due = [found for found in first if free_ns(found.key) <= now_ns]
            first = [found for found in first if free_ns(found.key) > now_ns]
            steps.append(Plan(due, sort_in_pages(uploads, lambda one: position[one.key]), [], {}))
            continue
        now_ns = group.at_ns
        if group.vacated is not None:
            steps.append(Plan([group.vacated], [], [], {}))
        elif isinstance(previous, list):
            previous += group.moves
        else:
            steps.append(list(group.moves))
    if steps and isinstance(steps[-1], Plan) and not first:
        return [*steps[:-1], steps[-1]._replace(last=plan.last)]
    return [*steps, Plan(first, [], plan.last, {})]
