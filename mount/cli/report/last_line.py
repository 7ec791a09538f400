"""The line of the report with which `ckptfs run` ends."""

import shlex

from fs.errors import CkptfsError
from mount.cli.report import words
from mount.config.settings import Settings
from mount.console.output import count_text
from mount.protocol.calls import ask_worker, path_of
from mount.protocol.history import HistoryRequest
from mount.system.run_dir import RunDir
from replicator.saves.history.costs import costs_of
from replicator.saves.history.events import JobEnd, busiest_run
from replicator.saves.history.joining import join_runs

PATIENCE_S = 5.0


def last_line(mount: RunDir, settings: Settings, end: JobEnd) -> str:
    """Stores the history, and sums up the run in which a job has saved most; "" if there is none."""
    try:
        answer = ask_worker(
            mount, HistoryRequest(is_final=True, closes=True, job_end=end), patience_s=PATIENCE_S
        )
    except CkptfsError, OSError:
        return ""  # the result of the job does not depend on it
    runs = [run for run in join_runs(answer.runs) if run.seen_ns >= end.began_ns]
    if (run := busiest_run(runs, end.began_ns)) is None:
        return ""
    costs = costs_of(run)
    line = f"so far, {words.saves_text(costs)}"
    if costs.saves.left_out:
        line += f"; {words.left_out_text(costs)}"
    line += f"; {words.failures_text(costs)}"
    if costs.failures and (node := costs.failures[-1].node):
        line += f" ({'the last ' * (len(costs.failures) > 1)}on node {node})"
    if costs.resumes and costs.resumes[-1].at_ns >= end.began_ns:
        line += f"; this job {words.resume_text(costs.resumes[-1])}"
    if end.last_upload:
        began_ns, ended_ns = end.last_upload
        line += f"; the last upload took {words.seconds_text((ended_ns - began_ns) / 1e9)}"
    if costs.advice is not None and (costs.advice.gain or 0) >= words.SMALL_GAIN:
        line += f"; at this rate, save about every {words.seconds_text(costs.advice.interval_s)}"
    if len(runs) > 1:
        others = count_text(len(runs) - 1, "other run")
        line += f"; this is about {path_of(run.directory) or '.'}, and leaves out {others}"
    if directory := settings.store_directory:
        line += f" (see `ckptfs report {shlex.quote(str(directory))}`)"
    elif settings.durable:
        line += f" (see `{command_for_bucket(settings.durable)}`)"
    return line


def command_for_bucket(url: str) -> str:
    return f"ckptfs run --read-only --durable {shlex.quote(url)} -- ckptfs report"
