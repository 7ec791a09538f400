"""Joins the directories that are one run: run/actor/ and run/critic/, it100/ and it200/, or restarts. Pure."""

from __future__ import annotations

import posixpath
from collections.abc import Sequence

from fs.checkpoints.records import replace
from fs.history.events import RunHistory, SaveEvent

NEAR_NS = 200 * 10**6  # parts of one save follow each other within this time, or their own length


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
    if run.uid != larger.uid or not are_partners:
        return False
    if len(run.saves) < 2:
        return True
    return larger.count_saves(run.saves[0].began_ns, run.saves[-1].ended_ns) > 0


def _joined(parts: list[RunHistory]) -> RunHistory:
    directories = [part.directory for part in parts]
    if len(parts) == 1:
        return replace(parts[0], partners=directories)
    main = [part.directory for part in parts if 2 * part.count_saves() >= parts[0].count_saves()]
    run = RunHistory(_common(main), parts[0].uid)
    saves = [(save, part.directory) for part in parts for save in part.saves if save.count == 1]
    homes: set[str] = set()  # of the last save
    for save, home in sorted(saves, key=lambda pair: pair[0].began_ns):
        if run.saves and home not in homes and _continues(run.saves[-1], save):
            run.saves[-1] = _together(run.saves[-1], save)
            homes.add(home)
        else:
            run.saves.append(save)
            homes = {home}
    run.saves = _with_sums(run.saves, parts)
    for part in parts:
        run.merge(replace(part, saves=[]))
    return replace(run, partners=directories, is_running=any(part.is_running for part in parts))


def _continues(first: SaveEvent, second: SaveEvent) -> bool:
    if first.step is not None and second.step is not None:
        return first.step == second.step and second.born_ns <= first.ended_ns
    return second.began_ns - first.ended_ns <= max(NEAR_NS, first.busy_ns or 0)


def _together(first: SaveEvent, second: SaveEvent) -> SaveEvent:
    if first.began_ns == second.began_ns:  # the same files, before their names were understood
        return max(first, second, key=lambda save: (save.size, save.step is not None))
    ended_ns, busy_ns = max(first.ended_ns, second.ended_ns), None
    if first.busy_ns is not None and second.busy_ns is not None:
        busy_ns = min(first.busy_ns + second.busy_ns + NEAR_NS, ended_ns - first.began_ns)
    return SaveEvent(
        first.began_ns,
        ended_ns,
        busy_ns,
        first.size + second.size,
        first.files + second.files,
        min(first.born_ns, second.born_ns),
        second.step if first.step is None else first.step,
        _later(first.replicated_ns, second.replicated_ns),
        _later(first.durable_ns, second.durable_ns),
    )


def _later(first_ns: int, second_ns: int) -> int:
    return max(first_ns, second_ns) if first_ns and second_ns else 0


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
