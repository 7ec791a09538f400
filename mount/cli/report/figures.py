"""The figures of a report, from which its text, its JSON and its page are made."""

from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import msgspec

from mount.console.output import age_text, count_text
from mount.protocol.history import HistoryAnswer, Usage
from mount.system.run_dir import user_name
from replicator.saves.history.costs import RunCosts, costs_of
from replicator.saves.history.events import MAX_RUNS
from replicator.saves.history.joining import join_runs


class ReportedRun(NamedTuple):
    path: str
    user: str
    costs: RunCosts


class SpaceRow(NamedTuple):
    """The space of a run, or of a user."""

    name: str
    memory_bytes: int
    store_bytes: int


class CostReport(NamedTuple):
    """*since_ns*: 0 for the whole history. *runs*: the last active one first."""

    path: str
    since_ns: int
    runs: list[ReportedRun]
    by_run: list[SpaceRow]
    by_user: list[SpaceRow]
    remarks: list[str]
    knows_memory: bool  # a directory without a mount does not tell it


def make_report(
    answer: HistoryAnswer,
    path: str,
    path_of: Callable[[str], str],
    since_ns: int = 0,
    mtbf_s: float | None = None,
) -> CostReport:
    """Computes the report about *path*. *path_of* turns the key of a directory into the user's path."""
    joined = sorted(join_runs(answer.runs), key=lambda run: -run.seen_ns)
    runs = [
        ReportedRun(path_of(run.directory), user_name(run.uid), costs_of(run, since_ns, mtbf_s))
        for run in joined
        if run.alive and run.seen_ns >= since_ns
    ]
    wholes = {part: run.directory for run in joined for part in run.partners}
    by_run, by_user = defaultdict(list), defaultdict(list)
    for usage in answer.usage:
        by_run[path_of(wholes.get(usage.directory, usage.directory))].append(usage)
        by_user[user_name(usage.uid)].append(usage)
    remarks = list(answer.remarks)
    if earlier := sum(0 < run.seen_ns < since_ns for run in joined):
        remarks.append(f"--since leaves out {count_text(earlier, 'run')} that ended earlier")
    if answer.dropped_ns > since_ns:
        remarks.append(
            f"runs may be left out: the history holds {MAX_RUNS} directories, "
            f"and has forgotten others that were in use until {age_text(answer.dropped_ns)} ago"
        )
    if answer.is_from_store and (running := [run for run in joined if run.is_running]):
        remarks.append(
            f"the store last heard of a running job {age_text(running[0].seen_ns)} ago; "
            "if it has died since, the next job records that"
        )
    space = _sums(by_run), _sums(by_user)
    return CostReport(path, since_ns, runs, *space, remarks, not answer.is_from_store)


def _sums(groups: Mapping[str, list[Usage]]) -> list[SpaceRow]:
    rows = (
        SpaceRow(name, sum(one.memory_bytes for one in uses), sum(one.store_bytes for one in uses))
        for name, uses in groups.items()
    )
    return sorted(rows, key=lambda row: (-row.memory_bytes, -row.store_bytes, row.name))


def as_json(report: CostReport) -> dict[str, Any]:
    """Returns the document of --json."""
    return {
        "path": report.path,
        "since_ns": report.since_ns or None,
        "runs": list(map(_run_as_json, report.runs)),
        "space_by_run": [row._asdict() for row in report.by_run],
        "space_by_user": [row._asdict() for row in report.by_user],
        "warnings": report.remarks,
    }


def _run_as_json(run: ReportedRun) -> dict[str, Any]:
    fields = msgspec.structs.asdict(run.costs)
    timeline = {
        "running": [{"began_ns": began, "ended_ns": ended} for began, ended in fields.pop("alive")],
        "saves": [
            {
                "began_ns": save.began_ns,
                "ended_ns": save.ended_ns,
                "count": save.count,
                "size_bytes": save.size,
                "step": save.step,
                "replicated_ns": save.replicated_ns or None,
                "durable_ns": save.durable_ns or None,
            }
            for save in fields.pop("events")
        ],
    }
    lost = {"lost_s": run.costs.lost_s}
    return {"path": run.path, "user": run.user, **fields, **lost, "timeline": timeline}
