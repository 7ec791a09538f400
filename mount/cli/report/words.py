"""The sentences and cells that the text and the page of a report share."""

import time

from mount.cli.report.figures import CostReport, ReportedRun, SpaceRow
from mount.console.output import count_text, duration_text, size_text
from replicator.saves.history.costs import FailureCosts, Resume, RunCosts
from replicator.saves.history.interval import MIN_FAILURES, MIN_MTBF_S

BACKGROUND = (
    "A save lasts from its first change to its last, with its pauses. "
    "A background save may not stall training, and then costs less."
)
UNKNOWN = "an unknown amount"
SOURCES = {
    "ram": "its own RAM",
    "disk": "its local disk",
    "node": "another node",
    "store": "the store",
}
SMALL_GAIN = 0.001
ROUGH_FAILURES = 10  # the rate of fewer can be wrong by half


def seconds_text(seconds: float) -> str:
    """Like `duration_text`, but with fractions of short times."""
    if seconds >= 59.95:
        return duration_text(seconds)
    return f"{seconds:.{3 if 0 < seconds < 0.1 else 2 if 0 < seconds < 1 else 1}f}s"


def share_text(share: float) -> str:
    return f"{share:.2%}" if 0 < share < 0.01 else f"{share:.1%}"


def time_text(at_ns: int, layout: str = "%Y-%m-%d %H:%M:%S") -> str:
    return time.strftime(layout, time.localtime(at_ns / 1e9))


def empty_text(report: CostReport) -> str:
    since = f" since {time_text(report.since_ns)}" if report.since_ns else ""
    return f"No saves are recorded in {report.path}{since}."


def period_text(run: ReportedRun) -> str:
    costs = run.costs
    verb = "has been running" if costs.is_running else "ran"
    since = time_text(costs.alive[0][0], "%Y-%m-%d %H:%M %Z")
    return f"user {run.user}; {verb} for {seconds_text(costs.running_s)} since {since}"


def lost_share(costs: RunCosts) -> float:
    return min(1.0, costs.lost_s / costs.running_s) if costs.running_s else 0.0


def saves_text(costs: RunCosts) -> str:
    saves = costs.saves
    return (
        f"{count_text(saves.count, 'save')} took {seconds_text(saves.total_s)}, "
        f"{share_text(saves.share)} of the run's time"
    )


def left_out_text(costs: RunCosts) -> str:
    return f"{count_text(costs.saves.left_out, 'save', 'is')} not counted (undone, or perhaps incomplete)"


def last_uploads_text(costs: RunCosts) -> str:
    """Returns a sentence on the waits at the ends of jobs; "" if none is recorded."""
    if not (waits_s := costs.last_uploads_s):
        return ""
    total = seconds_text(sum(waits_s)) + " in all" * (len(waits_s) > 1)
    return f"After training, {count_text(len(waits_s), 'job')} waited {total} for the last upload."


def cause_text(failure: FailureCosts) -> str:
    if failure.node is None or f"node {failure.node} died" in failure.cause:
        return failure.cause
    return f"on node {failure.node}, {failure.cause}"


def _loaded_text(step: int | None, source: str | None) -> str:
    save = "a save" if step is None else f"step {step}"
    return f"loaded {save} from {SOURCES[source]}" if source else f"loaded {save}"


def resume_text(resume: Resume) -> str:
    return _loaded_text(resume.step, resume.source)


def other_resumes(costs: RunCosts) -> list[Resume]:
    """Returns the resumes that have followed no failure, as in a chain of jobs."""
    shown = [
        next((one for one in costs.resumes if one.at_ns >= failure.at_ns), None)
        for failure in costs.failures
        if failure.reload_s is not None
    ]
    return [resume for resume in costs.resumes if resume not in shown]


def failures_text(costs: RunCosts) -> str:
    if not costs.failures:
        return "no failures"
    return f"{count_text(len(costs.failures), 'failure')} lost {_lost_text(costs.failures)}"


def _lost_text(failures: list[FailureCosts]) -> str:
    lost_s = sum(failure.lost_s for failure in failures)
    bounds = {"up to " if one.is_late else "at least " for one in failures if not one.is_exact}
    if bounds == {"at least "} and lost_s < 1:
        return UNKNOWN
    return ("about " if len(bounds) > 1 else "".join(bounds)) + seconds_text(lost_s)


def total_text(report: CostReport) -> str:
    """Sums up several runs."""
    costs = [run.costs for run in report.runs]
    saves = count_text(sum(one.saves.count for one in costs), "save")
    failures = count_text(sum(len(one.failures) for one in costs), "failure")
    return (
        f"{len(costs)} runs ran for {seconds_text(sum(one.running_s for one in costs))} in all. "
        f"{saves} took {seconds_text(sum(one.saves.total_s for one in costs))}, "
        f"and {failures} lost {seconds_text(sum(one.lost_s for one in costs))}."
    )


def save_rows(costs: RunCosts) -> list[tuple[str, str, str]]:
    """Returns the median and the maximum of each measure of a save."""
    saves, rows = costs.saves, []
    if size := saves.size_bytes:
        rows.append(("size", size_text(int(size.median)), size_text(int(size.max))))
    for name, spread in (
        ("duration", saves.length_s),
        ("then until replicated", saves.replicated_s),
        ("then until durable", saves.durable_s),
    ):
        cells = (seconds_text(spread.median), seconds_text(spread.max)) if spread else ("-", "-")
        rows.append((name, *cells))
    if saves.interval_s is not None:
        rows.append(("training between saves", seconds_text(saves.interval_s), ""))
    return rows


def loss_text(failure: FailureCosts) -> str:
    text, steps = _lost_text([failure]), failure.lost_steps
    return f"{text} (about {count_text(steps, 'step')})" if steps and text != UNKNOWN else text


def reload_text(failure: FailureCosts) -> str:
    if failure.reload_s is None:
        return "no load is recorded since"
    loaded = _loaded_text(failure.resumed_step, failure.resumed_from)
    bound = "after" if failure.is_exact else "after at least" if failure.is_late else "within"
    return f"{loaded} {bound} {seconds_text(failure.reload_s)}"


def advice_sentences(costs: RunCosts) -> list[str]:
    """Returns the advice, the main sentence first."""
    advice, counted = costs.advice, sum(failure.is_counted for failure in costs.failures)
    if costs.saves.length_s is None:
        return ["No save was measured yet."]
    if advice is None:
        return [
            f"Too few failures for a rate: {counted} counted, {MIN_FAILURES} needed."
            if counted < MIN_FAILURES
            else f"Failures less than {MIN_MTBF_S / 60:.0f} minutes apart give no rate: they look like tests or a bug.",
            "Give this job's mean time between failures, such as `--mtbf 8h`.",
            "It is about that of one node, divided by the nodes of the job.",
        ]
    steps = f" ({count_text(advice.interval_steps, 'step')})" if advice.interval_steps else ""
    sentences = [f"Save after every {seconds_text(advice.interval_s)} of training{steps}."]
    if advice.limited_by == "minimum":
        sentences.append(
            "No advice is shorter, because a save also takes time that ckptfs cannot see."
        )
    elif advice.limited_by:
        sentences.append(f"A save needs that long until it is {advice.limited_by}.")
    elif not (costs.saves.replicated_s or costs.saves.durable_s):
        sentences.append("No copy of a save was timed yet; wait at least as long as one takes.")
    then = f"Saves and the expected losses would take {share_text(advice.waste)} of the time"
    if advice.gain is None or advice.waste_today is None:
        sentences.append(f"{then}.")
    elif advice.waste_today < advice.waste - SMALL_GAIN:
        sentences.append(f"{then}; without that time, today's interval is better.")
    elif advice.gain < SMALL_GAIN:
        sentences.append(f"{then}; today's interval is about as good.")
    else:
        today, gain = share_text(advice.waste_today), duration_text(advice.gain * 86_400)
        sentences.append(f"{then}, not {today} as at today's interval: a gain of {gain} a day.")
    source = "from --mtbf" if advice.is_mtbf_given else f"the mean of the {counted} seen"
    if not advice.is_mtbf_given and counted < ROUGH_FAILURES:
        source += ", so only a rough figure"
    return [*sentences, f"This assumes a failure every {seconds_text(advice.mtbf_s)} ({source})."]


def space_cells(report: CostReport, rows: list[SpaceRow]) -> list[tuple[str, str, str]]:
    def memory(row: SpaceRow) -> str:
        return size_text(row.memory_bytes) if report.knows_memory else "unknown"

    return [(row.name, memory(row), size_text(row.store_bytes)) for row in rows]
