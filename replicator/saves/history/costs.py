"""Computes what the saves and failures of a run have cost. Pure. The fields are the keys of `ckptfs report --json`.

Invariants:
- A figure that was not measured is None.
- A save that is torn or undone does not count. Its time is lost work.
- A best.pt between the saves adds to the totals, and to nothing else.
- Lost time is training: it has neither the time of saves, nor any time in which no job ran.
"""

import itertools
import statistics
from collections.abc import Iterable, Sequence

import msgspec

from fs.checkpoints.records import replace
from replicator.saves.history.dividing import patience_ns
from replicator.saves.history.events import FailureEvent, LoadEvent, Period, RunHistory, SaveEvent
from replicator.saves.history.interval import (
    MIN_FAILURES,
    MIN_INTERVAL_S,
    MIN_MTBF_S,
    MIN_SAVE_S,
    best_interval_s,
    waste,
)

RECENT_SAVES = 20  # they show how the job saves today
EXIT_S = 60.0  # a job that ends in a save, or because of one, has ended by then
EXIT_SHARE = 0.1  # of its interval, if that is less
CUT_SHARE = 0.9  # of the usual size; a smaller save may be cut off
UNDONE = "the job left a save that a recovery has undone"


class Spread(msgspec.Struct):
    median: float
    max: float


class SaveCosts(msgspec.Struct):
    """*replicated_s*, *durable_s*: from the end of a save. *interval_s*: the training between two recent saves.

    *left_out*: the saves that are undone or may be incomplete.
    """

    count: int
    total_bytes: int
    total_s: float
    share: float
    size_bytes: Spread | None
    length_s: Spread | None
    replicated_s: Spread | None
    durable_s: Spread | None
    interval_s: float | None
    left_out: int


class FailureCosts(msgspec.Struct):
    """*lost_since_ns*: the start of the lost work. *reload_s*: until the next job had loaded a save.

    *lost_steps*: estimated from the pace of the job. *is_counted*: towards the rate of failures.
    *is_exact*: if not, *at_ns* is the last sign of life or, with *is_late*, the time when the death was noticed.
    """

    at_ns: int
    cause: str
    is_exact: bool
    is_late: bool
    is_counted: bool
    lost_since_ns: int
    lost_s: float
    lost_steps: int | None
    resumed_step: int | None
    reload_s: float | None
    node: str | None
    resumed_from: str | None


class Resume(msgspec.Struct):
    """A job had loaded a save at *at_ns*. *source*: "ram", "disk", "node" or "store"."""

    at_ns: int
    step: int | None
    source: str | None


class IntervalAdvice(msgspec.Struct):
    """*waste*, *waste_today*, *gain*: shares of the time. *limited_by*: "replicated", "durable", "minimum" or ""."""

    mtbf_s: float
    is_mtbf_given: bool
    save_s: float
    interval_s: float
    interval_steps: int | None
    limited_by: str
    waste: float
    waste_today: float | None
    gain: float | None


class RunCosts(msgspec.Struct):
    """*running_s*: the length of *alive*. *events*: the saves. *last_uploads_s*: each job's wait at its end."""

    running_s: float
    is_running: bool
    saves: SaveCosts
    failures: list[FailureCosts]
    advice: IntervalAdvice | None
    alive: list[Period]
    events: list[SaveEvent]
    resumes: list[Resume]
    last_uploads_s: list[float]

    @property
    def lost_s(self) -> float:
        return sum(failure.lost_s for failure in self.failures)


def costs_of(run: RunHistory, since_ns: int = 0, mtbf_s: float | None = None) -> RunCosts:
    """Returns the costs since a time. *mtbf_s* replaces the mean time between the failures that were seen."""
    run = replace(run, failures=[_before_restart(run, one) for one in _with_recoveries(run)])
    extras = [save for save in run.saves if save.is_extra and not save.is_broken]
    if usual := [save for save in run.saves if not save.is_extra]:
        run = replace(run, saves=usual)
    else:
        extras = []
    broken = _broken_saves(run)
    run = replace(run, saves=[save for save in run.saves if save not in broken])
    ends = [
        (one, _failure_costs(run, one, broken, since_ns))
        for one in run.failures
        if one.at_ns >= since_ns
    ]
    failures = [cost for end, cost in ends if cost.is_counted or not end.is_doubtful]
    alive = run.after(since_ns).alive
    running_s = sum(ended_ns - began_ns for began_ns, ended_ns in alive) / 1e9
    saves = [_part_after(save, since_ns) for save in run.saves if save.ended_ns >= since_ns]
    recent = replace(run, saves=run.saves[-RECENT_SAVES:])
    # the keeper needs a pause, or the next save, to know that a first save is complete
    timed = saves[1:] if len(saves) == len(run.saves) > 1 else saves
    events = saves + [_part_after(save, since_ns) for save in extras if save.ended_ns >= since_ns]
    events.sort(key=lambda save: save.began_ns)
    total_s = sum(save.busy_ns or 0 for save in events) / 1e9
    costs = SaveCosts(
        count=sum(save.count for save in events),
        total_bytes=sum(save.size for save in events),
        total_s=total_s,
        share=min(1.0, total_s / running_s) if running_s else 0.0,
        size_bytes=_spread((save.size / save.count for save in saves), unit=1),
        length_s=_lengths(saves),
        replicated_s=_delays(timed, "replicated"),
        durable_s=_delays(timed, "durable"),
        interval_s=_interval_s(replace(run, saves=saves[-RECENT_SAVES:])) or _interval_s(recent),
        left_out=sum(save.ended_ns >= since_ns for save in broken),
    )
    counted = sum(failure.is_counted for failure in failures)
    seen_s = running_s / counted if MIN_FAILURES <= counted <= running_s / MIN_MTBF_S else None
    advice = _advise(recent, costs, mtbf_s or seen_s, is_given=mtbf_s is not None)
    loads = (load for load in run.loads if load.ended_ns >= since_ns)
    resumes = [Resume(load.ended_ns, load.step, _source_of(load)) for load in loads]
    uploads_s = [(end - start) / 1e9 for start, end in run.last_uploads if end >= since_ns]
    return RunCosts(
        running_s, run.is_running, costs, failures, advice, alive, events, resumes, uploads_s
    )


# saves


def _spread(values: Iterable[float], unit: float = 1e9) -> Spread | None:
    scaled = [max(0, value) / unit for value in values]
    return Spread(statistics.median(scaled), max(scaled)) if scaled else None


def _lengths(saves: Sequence[SaveEvent]) -> Spread | None:
    return _spread(save.busy_ns / save.count for save in saves if save.busy_ns is not None)


def _delays(saves: Sequence[SaveEvent], tier: str) -> Spread | None:
    times = ((save, getattr(save, f"{tier}_ns")) for save in saves if save.count == 1)
    return _spread(at_ns - save.ended_ns for save, at_ns in times if at_ns)


def _part_after(save: SaveEvent, since_ns: int) -> SaveEvent:
    """Returns the share of a sum of saves that lies after a time."""
    if save.count == 1 or save.began_ns >= since_ns:
        return save
    count = 1 + (save.count - 1) * (save.ended_ns - since_ns) // (save.ended_ns - save.began_ns)
    size, busy_ns = (total * count // save.count for total in (save.size, save.busy_ns or 0))
    return replace(save, began_ns=since_ns, count=count, size=size, busy_ns=busy_ns)


def _broken_saves(run: RunHistory) -> set[SaveEvent]:
    """Returns the saves that are known to be broken, and those that the death of their job has probably cut off."""
    broken = {save for save in run.saves if save.is_broken and not _has_served(run, save)}
    for failure in run.failures:
        at = run.position(failure.active_ns) - 1
        if at < 0 or (last := run.saves[at]).count > 1 or _has_served(run, last):
            continue
        before = [save for save in run.saves[:at] if save not in broken][-2:]
        others = before or [save for save in run.saves[at + 1 :] if save not in broken][:2]
        load, lived_ns = _load_after(run, failure), failure.at_ns - last.ended_ns
        if not others:
            # Nothing shows which files the only save should have, and a cut would still wait for more.
            is_sudden = failure.is_exact and not (failure.is_doubtful or failure.is_terminated)
            is_early = lived_ns < patience_ns(last.began_ns - last.born_ns)
            is_broken = last.is_open_ended and is_sudden and is_early
        elif not _is_smaller(last, others):
            is_broken = False
        elif not before:
            is_broken = True  # the next job has started anew, and saves more
        elif load is not None:
            is_broken = load.saved_ns < last.began_ns
        else:
            # a job that has trained on had finished its last.pt, and only had no new best.pt
            limit_s = EXIT_S
            if not failure.is_of_node:
                limit_s = min(limit_s, (last.ended_ns - before[-1].ended_ns) / 2e9)
            rest_ns = max(0, (before[-1].busy_ns or 0) // before[-1].count - (last.busy_ns or 0))
            is_broken = not failure.is_doubtful and (lived_ns - rest_ns) / 1e9 < limit_s
        if is_broken:
            broken.add(last)
    return broken


def _has_served(run: RunHistory, save: SaveEvent) -> bool:
    """Returns whether a job has loaded a save, and has then made its own."""
    for load in run.loads:
        if save.began_ns <= load.saved_ns <= save.ended_ns:
            following = run.saves[run.position(load.ended_ns) :][:1]
            if any(one.born_ns <= load.ended_ns for one in following):
                return True
    return False


def _is_smaller(save: SaveEvent, others: list[SaveEvent]) -> bool:
    return all(
        save.files < other.files or save.size < CUT_SHARE * other.size / other.count
        for other in others
    )


def _neighbours(run: RunHistory) -> list[tuple[SaveEvent, SaveEvent]]:
    """Returns the pairs of saves with only training between them. Two jobs may save in one directory in turns."""
    breaks_ns = [*(end for _, end in run.alive), *(one.at_ns for one in run.failures)]
    by_job = itertools.pairwise(sorted(run.saves, key=lambda save: save.born_ns))
    pairs = [(old, new) for old, new in by_job if old.born_ns == new.born_ns]
    return [
        (old, new)
        for old, new in pairs or itertools.pairwise(run.saves)  # each save may have its own process
        if old.count == new.count == 1
        and not any(old.ended_ns <= at_ns < new.began_ns for at_ns in breaks_ns)
    ]


def _interval_s(run: RunHistory) -> float | None:
    pauses = _spread(new.began_ns - old.ended_ns for old, new in _neighbours(run))
    return pauses.median if pauses else None


def _steps_per_s(run: RunHistory) -> float | None:
    rates = [
        (new.step - old.step) * 1e9 / (new.began_ns - old.ended_ns)
        for old, new in _neighbours(run)
        if old.step is not None
        and new.step is not None
        and new.step > old.step
        and new.began_ns > old.ended_ns
    ]
    return statistics.median(rates) if rates else None


# failures


def _with_recoveries(run: RunHistory) -> list[FailureEvent]:
    """Returns the failures. A recovery proves one, also if the job's exit status is 0 or unknown."""
    failures = list(run.failures)
    for saved_ns, at_ns in run.undone:
        own = [one for one in failures if one.at_ns >= saved_ns and one.born_ns <= at_ns]
        if own:
            failures[failures.index(own[-1])] = replace(own[-1], is_doubtful=False)
            continue
        lives = [period for period in run.alive if period[0] <= at_ns and period[1] >= saved_ns]
        born_ns, ended_ns = lives[-1] if lives else (at_ns, at_ns)
        ended_ns = min(ended_ns, at_ns)
        failures.append(FailureEvent(ended_ns, ended_ns, born_ns, UNDONE, is_exact=False))
    return sorted(failures, key=lambda failure: failure.at_ns)


def _source_of(load: LoadEvent | None) -> str | None:
    return load.source.name.lower() if load and load.source else None


def _next_save(run: RunHistory, failure: FailureEvent) -> SaveEvent | None:
    """Returns the first save of the next job."""
    return next((save for save in run.saves if save.born_ns > failure.active_ns), None)


def _load_after(run: RunHistory, failure: FailureEvent) -> LoadEvent | None:
    save = _next_save(run, failure)
    load = next((load for load in run.loads if load.born_ns > failure.active_ns), None)
    return None if load is None or (save and save.began_ns < load.born_ns) else load


def _before_restart(run: RunHistory, failure: FailureEvent) -> FailureEvent:
    """Corrects the time of a node's death if the next job has started before the cluster noticed it."""
    restart = _load_after(run, failure) or _next_save(run, failure)
    if restart is None or not failure.is_of_node:
        return failure
    return replace(failure, at_ns=min(failure.at_ns, restart.born_ns))


def _training_s(run: RunHistory, since_ns: int, until_ns: int) -> float:
    alive_ns = sum(max(0, min(end, until_ns) - max(start, since_ns)) for start, end in run.alive)
    saves = run.saves[run.position(since_ns) : run.position(until_ns)]
    return max(0, alive_ns - sum(save.busy_ns or 0 for save in saves)) / 1e9


def _failure_costs(
    run: RunHistory, failure: FailureEvent, broken: set[SaveEvent], report_since_ns: int
) -> FailureCosts:
    load, at_ns, cause = _load_after(run, failure), failure.at_ns, failure.cause
    before = run.saves[: run.position(at_ns)]
    recent = replace(run, saves=before[-RECENT_SAVES:])
    survivors = [save for save in run.saves[len(before) :] if save.born_ns <= failure.active_ns]
    since_ns, is_counted = _lost_since_ns(run, failure, load), not failure.is_cancelled
    exit_s = min(EXIT_S, EXIT_SHARE * (_interval_s(recent) or (at_ns - failure.born_ns) / 1e9))
    may_be_planned = failure.is_terminated or failure.is_doubtful
    if sum(save.count for save in survivors) > 1:
        # An export has crashed beside the job.
        cause, is_counted, since_ns, load = f"{cause}, but the job went on", False, at_ns, None
    elif may_be_planned and _training_s(run, since_ns, at_ns) < exit_s:
        # The job saves when it is preempted, so no interval would have lost less.
        cause, is_counted = f"{cause}, just after a save", False
    elif failure.is_doubtful and load is None:
        # No job repeats its work, so it may have finished.
        is_counted = False
    if failure.dead_node:
        cause += f"; node {failure.dead_node} died at about that time"
    since_ns = max(since_ns, report_since_ns)
    return FailureCosts(
        at_ns=at_ns,
        cause=cause,
        is_exact=failure.is_exact and not failure.is_of_node,
        is_late=failure.is_exact and failure.is_of_node,
        is_counted=is_counted,
        lost_since_ns=since_ns,
        lost_s=_training_s(run, since_ns, at_ns),
        lost_steps=_lost_steps(run, recent, broken, since_ns, at_ns),
        resumed_step=None if load is None else load.step,
        reload_s=None if load is None else max(0, load.ended_ns - at_ns) / 1e9,
        node=failure.dead_node or failure.node or None,
        resumed_from=_source_of(load),
    )


def _lost_steps(
    run: RunHistory, recent: RunHistory, broken: set[SaveEvent], since_ns: int, at_ns: int
) -> int | None:
    """Estimates the steps in a period. A job that starts up or hangs makes none, so its saves limit them."""
    paced = recent if _steps_per_s(recent) else run
    if (pace := _steps_per_s(paced)) is None:
        return None
    stride = max(
        new.step - old.step for old, new in _neighbours(paced) if new.step and old.step is not None
    )
    lengths, steps = _lengths(paced.saves), 0.0
    lost = [
        _part_after(save, since_ns)
        for save in (*run.saves, *broken)
        if since_ns < save.ended_ns and save.began_ns < at_ns
    ]
    for save in sorted(lost, key=lambda save: save.began_ns):
        steps += min(stride, pace * _training_s(run, since_ns, save.began_ns - 1))
        steps += stride * (save.count - 1)
        since_ns = save.ended_ns
        if save in broken and lengths:  # the job may have spent the usual time in it
            since_ns = max(since_ns, save.began_ns + int(lengths.median * 1e9))
    return round(steps + min(stride, pace * _training_s(run, since_ns, at_ns)))


def _lost_since_ns(run: RunHistory, failure: FailureEvent, load: LoadEvent | None) -> int:
    """Returns the end of the save that the next job has loaded, or else of the last one that it does not repeat."""
    at_ns = failure.at_ns
    before = run.saves[: run.position(at_ns)]
    if load is None:
        if (first := _next_save(run, failure)) is not None and first.step is not None:
            # a job that saves step_10 again has not continued from step_30
            before = [save for save in before if save.step is None or save.step < first.step]
        since_ns = before[-1].ended_ns if before else failure.born_ns
    elif (at := run.save_at(load.saved_ns)) is not None and run.saves[at].count == 1:
        since_ns = run.saves[at].ended_ns
    else:
        # a copy or a store can change an mtime
        same = [save for save in before if load.step is not None and save.step == load.step]
        since_ns = same[-1].ended_ns if same else load.saved_ns
    # an earlier failure has lost the work before it, and a job trains only after its load
    starts_ns = [one.at_ns for one in run.failures if one.active_ns < failure.born_ns]
    starts_ns += [
        one.ended_ns
        for one in run.loads
        if one.born_ns <= failure.active_ns
        and one.saved_ns <= since_ns
        and not run.count_saves(failure.born_ns, one.born_ns)  # that of an export
    ]
    return min(at_ns, max([since_ns, *starts_ns]))


# advice


def _advise(
    recent: RunHistory, costs: SaveCosts, mtbf_s: float | None, *, is_given: bool
) -> IntervalAdvice | None:
    lengths = _lengths(recent.saves)
    if not mtbf_s or lengths is None:
        return None
    save_s, limited_by = lengths.median, ""
    interval_s = best_interval_s(save_s, mtbf_s)
    # a save protects against the loss of its node only when it has a copy
    tier = "replicated" if costs.replicated_s or _delays(recent.saves, "replicated") else "durable"
    delays = filter(None, (getattr(costs, f"{tier}_s"), _delays(recent.saves[1:], tier)))
    if (delay_s := max((delay.median for delay in delays), default=0.0)) > interval_s:
        interval_s, limited_by = delay_s, tier
    if interval_s < MIN_INTERVAL_S:
        interval_s, limited_by = MIN_INTERVAL_S, "minimum"
    pace, least = _steps_per_s(recent), waste(interval_s, save_s, mtbf_s)
    today = None
    if costs.interval_s is not None:
        # of saves that come faster than their copies, only some protect, but all take time
        copied_s = max(costs.interval_s, delay_s)
        saves = max(1.0, delay_s / max(costs.interval_s, MIN_SAVE_S))
        today = waste(copied_s, saves * save_s, mtbf_s)
    return IntervalAdvice(
        mtbf_s=mtbf_s,
        is_mtbf_given=is_given,
        save_s=save_s,
        interval_s=interval_s,
        interval_steps=None if pace is None else int(interval_s * pace) + 1,
        limited_by=limited_by,
        waste=least,
        waste_today=today,
        gain=None if today is None else max(0.0, today - least),
    )
