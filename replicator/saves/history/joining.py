"""Joins the directories that are one run: run/actor/ and run/critic/, it100/ and it200/, or restarts. Pure."""

import posixpath
import statistics
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from fs.checkpoints.completeness import covers, role_of
from fs.checkpoints.records import replace
from fs.checkpoints.vocabulary import is_optimizer
from fs.writers.bursts import MIN_PAUSE_NS, TURN_SHARE
from replicator.saves.history.dividing import patience_ns
from replicator.saves.history.events import RunHistory, SaveEvent


@dataclass
class _HomeHabit:
    """How a run saves in one kind of directory. *size*: of its largest part. *pauses_ns*: before each, within a job."""

    count: int = 0
    size: int = 0
    pauses_ns: list[int] = field(default_factory=list)


def join_runs(runs: Sequence[RunHistory]) -> list[RunHistory]:
    """Returns the runs as users know them. The `partners` of each are all its directories."""
    groups: list[list[RunHistory]] = []
    for run in sorted(runs, key=lambda run: (-run.count_saves(), -run.seen_ns)):
        linked = [parts for parts in groups if any(_belongs_to(run, part) for part in parts)]
        if not linked:
            groups.append([run])
            continue
        linked[0].append(run)
        for parts in linked[1:]:
            # it300/ links it200/ to it400/, but a common export/ joins no two runs
            if len(parts[0].saves) < 2:
                groups.remove(parts)
                linked[0] += parts
    wholes: list[RunHistory] = []
    for parts in sorted(groups, key=lambda parts: parts[0].alive[:1]):
        run, read = _joined(parts), {partner for part in parts for partner in part.partners}
        for at, failed in enumerate(wholes):
            if read.intersection(failed.partners) and _is_restart(run, failed):
                wholes[at] = _chained(failed, run)
                break
        else:
            wholes.append(run)
    return wholes


def _is_restart(run: RunHistory, failed: RunHistory) -> bool:
    """Returns whether version_1/ continues version_0/, which has ended with a failure."""
    if run.uid != failed.uid or not (run.saves and failed.failures):
        return False
    active_ns, first = failed.failures[-1].active_ns, run.saves[0]
    has_loaded = any(active_ns < load.born_ns <= first.began_ns for load in failed.loads)
    return has_loaded and not failed.count_saves(active_ns)


def _common(directories: Sequence[str]) -> str:
    return f"{posixpath.commonpath(directories)}/".lstrip("/")


def _chained(failed: RunHistory, restart: RunHistory) -> RunHistory:
    run = failed.after(0)
    run.merge(restart)
    directory = _common([failed.directory, restart.directory])
    return replace(run, directory=directory, partners=failed.partners + restart.partners)


def _belongs_to(run: RunHistory, larger: RunHistory) -> bool:
    """Returns whether one process has saved in both, and not in one after the other, as a sweep does."""
    are_partners = run.directory in larger.partners or larger.directory in run.partners
    if len(run.saves) == 1 and run.directory.startswith(larger.directory):
        # run/500/ has turned out to be a checkpoint of run/
        are_partners |= any(save.ended_ns == run.saves[0].ended_ns for save in larger.saves)
    if run.uid != larger.uid or not are_partners:
        return False
    if len(run.saves) < 2:
        return True
    return any(
        one.count_saves(other.saves[0].began_ns, other.saves[-1].ended_ns)
        for one, other in ((larger, run), (run, larger))
    )


def _joined(parts: list[RunHistory]) -> RunHistory:
    directories = [part.directory for part in parts]
    if len(parts) == 1:
        return replace(parts[0], partners=directories)
    main = [part.directory for part in parts if 2 * part.count_saves() >= parts[0].count_saves()]
    run = RunHistory(_common(main), parts[0].uid)
    saves = [(save, part.directory) for part in parts for save in part.saves if save.count == 1]
    run.saves = _with_sums(_whole_saves(saves), parts)
    for part in parts:
        run.merge(replace(part, saves=[]))
    return replace(run, partners=directories, is_running=any(part.is_running for part in parts))


def _whole_saves(parts: list[tuple[SaveEvent, str]]) -> list[SaveEvent]:
    """Joins the parts that each save has in several directories."""
    parts = sorted(parts, key=lambda pair: pair[0].began_ns)
    habits: dict[str, _HomeHabit] = defaultdict(_HomeHabit)
    ended_ns = 0
    for part, home in parts:
        habit = habits[role_of(home)]
        habit.count += 1
        habit.size = max(habit.size, 0 if part.is_extra else part.size)
        if part.born_ns < ended_ns:
            habit.pauses_ns.append(part.began_ns - ended_ns)
        ended_ns = max(ended_ns, part.ended_ns)
    saves: list[SaveEvent] = []
    homes: list[str] = []  # of the last save
    for part, home in parts:
        if not saves or home in homes or not _continues(saves, homes, part, home, habits):
            saves.append(part)
            homes = []
        elif _is_other_view(saves[-1], homes, part, home):
            saves[-1] = max(saves[-1], part, key=lambda save: (save.size, save.step is not None))
        else:
            saves[-1] = saves[-1].with_part(part)
        homes.append(home)
    return saves


def _is_other_view(save: SaveEvent, homes: list[str], part: SaveEvent, home: str) -> bool:
    """Returns whether both have the same files: in run/it100/, and in run/ since that name is understood."""
    is_inside = part.ended_ns <= save.ended_ns and home.startswith(tuple(homes))
    is_understood = save.step is not None and part.step is None and str(save.step) in home
    return save.began_ns == part.began_ns or (is_inside and is_understood)


def _continues(
    saves: list[SaveEvent],
    homes: list[str],
    part: SaveEvent,
    home: str,
    habits: Mapping[str, _HomeHabit],
) -> bool:
    """Returns whether a part belongs to the last save. *habits*: by the role of a home."""
    last, roles = saves[-1], set(map(role_of, homes))
    if last.step is not None and part.step is not None:
        return last.step == part.step and part.born_ns <= last.ended_ns
    if (pause_ns := part.began_ns - last.ended_ns) <= MIN_PAUSE_NS:
        return True
    if part.born_ns > last.ended_ns or role_of(home) in roles or part.is_extra or last.is_extra:
        return False
    if is_optimizer(home) != any(map(is_optimizer, homes)) and len(homes) == 1:
        return True
    trained_ns = last.began_ns - max([last.born_ns, *(one.ended_ns for one in saves[-2:-1])])
    own, before = habits[role_of(home)], [habits[role_of(one)] for one in homes]
    fewer, more = sorted((own.count, max(habit.count for habit in before)))
    if 2 * fewer < more:
        return False  # export/ comes at times of its own
    # The time before a job's first save includes its start-up, so the usual pause decides.
    is_turn = pause_ns >= TURN_SHARE * statistics.median_high(before[0].pauses_ns or [trained_ns])
    sizes = [own.size], [sum(habit.size for habit in before)]
    if is_turn and more > 1 and covers(*sizes) and covers(*reversed(sizes)):
        return False  # slot_a/ and slot_b/ are written in turns
    return fewer > 1 or pause_ns <= patience_ns(trained_ns)


def _with_sums(saves: list[SaveEvent], parts: list[RunHistory]) -> list[SaveEvent]:
    """Adds the sums of old saves. The first directory gives their number, and the others only bytes and time."""
    joined = RunHistory("", 0, [save for save in parts[0].saves if save.count > 1])
    extras = [save for part in parts[1:] for save in part.saves if save.count > 1]
    extras += [save for save in saves if joined.save_at(save.began_ns) is not None]
    joined.saves += [save for save in saves if joined.save_at(save.began_ns) is None]
    joined.saves.sort(key=lambda save: save.began_ns)
    for extra in extras:
        save = joined.saves[at := max(0, joined.position(extra.began_ns) - 1)]
        busy_ns = (save.busy_ns or 0) + (extra.busy_ns or 0)
        joined.saves[at] = replace(save, size=save.size + extra.size, busy_ns=busy_ns)
    return joined.saves
