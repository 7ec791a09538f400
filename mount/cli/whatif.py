"""The questions and the words of `ckptfs whatif`."""

import itertools
import os
from collections.abc import Iterator
from typing import Any

import msgspec

from fs.checkpoints.aside import is_aside
from fs.errors import CkptfsError
from mount.cli.status import TITLE, agent_report, find_run
from mount.console.output import (
    JOB_RAM,
    age_text,
    count_text,
    print_json,
    say,
    say_some,
    say_warnings,
    say_wrapped,
    size_text,
    terminal_columns,
    wrapped,
)
from mount.protocol.answers import FailureOutcome, JobPreview, WhatifAnswer
from mount.protocol.calls import ask_worker, path_of
from mount.protocol.errors import CommandError
from mount.protocol.requests import (
    ALL_NODES,
    PreviewRequest,
    StatusRequest,
    UnsavedRequest,
    WhatifRequest,
)
from mount.system.run_dir import RunDir

NAMED, LOST_LISTED = 6, 1000


def answer_whatif(path: str, lose: list[str], *, as_json: bool) -> int:
    """Prints the answer, and returns the number of files that would be lost. Raises CkptfsError."""
    run, relative = find_run(path)
    run, below = run.require_live(path), os.fsencode(relative)
    members, is_job = (agent_report(run) or {}).get("members", []), run.is_of_job()
    lost = _lost_files(run, below, lose) if lose else None
    # the next start of a job finds the files in RAM only through a member of etcd
    is_cold = is_job and bool(lose and members) and not _live_members(members, lose)
    if is_cold:
        lost = _lost_files(run, below, [ALL_NODES])
    jobs: list[JobPreview] = []
    try:
        if relative or not lose:
            jobs = ask_worker(run, PreviewRequest(below, [ALL_NODES] if is_cold else lose)).jobs
        if is_job and jobs and not lose:
            _add_loss_of_all(jobs, ask_worker(run, PreviewRequest(below, [ALL_NODES])).jobs)
    except CommandError as error:
        if not lose:
            raise
        say_warnings([f"{path}: cannot tell what its job would resume from: {error}"])
    if as_json:
        answer = {"jobs": msgspec.to_builtins(jobs), "is_job": is_job}
        if lost is not None:
            answer |= msgspec.structs.asdict(lost) | {"loses_quorum": loses_quorum(members, lose)}
        print_json(answer)
    else:
        _print_jobs(path, jobs, [] if lose else members, is_job=is_job)
        if lost is not None:
            _print_lost(lost, lose, members, is_job=is_job)
        elif not jobs:
            say_wrapped(
                f"{path}: no process of yours is known to have saved here, so a kill would change nothing"
            )
        if is_job and (jobs or lose) and not is_cold and ALL_NODES not in lose:
            say_wrapped(JOB_RAM)
    return lost.files if lost else 0


def _add_loss_of_all(jobs: list[JobPreview], without_all: list[JobPreview]) -> None:
    for job, other in itertools.product(jobs, without_all):
        pids = {(one.node, one.pid) for one in job.processes}
        is_same = any((one.node, one.pid) in pids for one in other.processes)
        if is_same and all(outcome.nodes != [ALL_NODES] for outcome in job.outcomes):
            job.outcomes += other.outcomes


def _lost_files(run: RunDir, below: bytes, lose: list[str]) -> WhatifAnswer:
    if (
        lose == [ALL_NODES]
        and (status := ask_worker(run, StatusRequest()).status)["cluster"] is None
    ):
        if not status["durable"]:
            raise CkptfsError(
                "this mount has no store, so every file would be lost; mount with --durable URL"
            )
        lost = _not_uploaded(run, below)
    else:
        lost = ask_worker(run, WhatifRequest(lose, below))
    lost.paths = list(map(path_of, lost.paths))
    return lost


def _not_uploaded(run: RunDir, below: bytes) -> WhatifAnswer:
    """Returns the files that a single mount would lose with its machine."""
    page = ask_worker(run, UnsavedRequest(below))
    changes = page.unsaved
    while page.next_cookie:
        page = ask_worker(run, UnsavedRequest(below, page.next_cookie))
        changes += page.unsaved
    files = [
        one
        for one in changes
        if (one.size_bytes or one.state == "writing") and not is_aside(one.key)
    ]
    keys = sorted(file.key for file in files)[:LOST_LISTED]
    return WhatifAnswer(len(files), sum(file.size_bytes for file in files), keys)


def loses_quorum(members: list[dict[str, Any]], lose: list[str]) -> bool | None:
    """Returns whether etcd has no majority of its *members* without some nodes; None if it runs elsewhere."""
    return 2 * _live_members(members, lose) <= len(members) if members else None


def _live_members(members: list[dict[str, Any]], lose: list[str]) -> int:
    if ALL_NODES in lose and not any(member["node"] == ALL_NODES for member in members):
        return 0
    return sum(1 for member in members if member["alive"] and member["node"] not in lose)


def _print_lost(
    lost: WhatifAnswer, lose: list[str], members: list[dict[str, Any]], *, is_job: bool
) -> None:
    without = f"without {','.join(lose)}"
    if loses_quorum(members, lose):
        names = ", ".join(member["node"] for member in members)
        remedy = "a new cluster would start from the store"
        if is_job and _live_members(members, lose):
            remedy = "no recovery runs until `ckptfs run` starts again"
        elif not is_job and ALL_NODES not in lose:
            remedy = (
                "no recovery runs until they return, the cluster heals, or `ckptfs recover-quorum`"
            )
        say_wrapped(f"{without}: etcd (on {names}) would lose its quorum; {remedy}", "yellow")
    if not lost.files:
        say(f"{without}: no file would be lost")
        return
    say(f"{without}: {count_text(lost.files, 'file')} ({size_text(lost.bytes)}) would be lost:")
    say_some(lost.paths, lost.files, err=False, limit=len(lost.paths))


def _print_jobs(
    path: str, jobs: list[JobPreview], members: list[dict[str, Any]], *, is_job: bool
) -> None:
    for job in jobs:
        is_running = any(process.is_running for process in job.processes)
        say_wrapped(f"{path}: {'a running job' if is_running else 'the last job has ended'}")
        for title, fact in job_facts(job, members, is_job=is_job):
            for line in wrapped(f"{title:<{TITLE - 1}} {fact}", terminal_columns(), indent=TITLE):
                say(line)


def job_facts(
    job: JobPreview, members: list[dict[str, Any]], *, is_job: bool
) -> Iterator[tuple[str, str]]:
    """Yields the lines about a job, each a title and a text. *members*: those of etcd."""
    processes = [
        f"{one.pid} ({one.name})" + (f" on {one.node}" if one.node else "") for one in job.processes
    ]
    yield "processes", _some(processes, job.process_count)
    yield "files of a save", _some(list(map(path_of, job.paths)), job.file_count)
    if job.last_file:
        source = "declared with `commit`" if job.last_file == job.commit else "a known marker"
        yield "a save ends with", f"{job.last_file} ({source})"
    elif job.commit:
        yield (
            "a save ends with",
            f"no known file: `commit` names {job.commit}, which the job does not write",
        )
    else:
        yield "a save ends with", "no known file, so ckptfs must guess; declare one with `commit`"
    for outcome in job.outcomes:
        title = f"without {','.join(outcome.nodes)}" if outcome.nodes else "if killed now"
        text = _outcome_text(outcome)
        if is_job and outcome.nodes == [ALL_NODES]:
            title = "allocation ends"
        elif outcome.nodes and loses_quorum(members, outcome.nodes):
            text += "; etcd would lose its quorum"
        yield title, text


def _outcome_text(outcome: FailureOutcome) -> str:
    why = outcome.reason if outcome.evidence == "none" else f"{outcome.evidence}: {outcome.reason}"
    effects = []
    if outcome.is_undone:
        names = _some(list(map(path_of, outcome.paths)), len(outcome.paths))
        effects.append(f"{names or 'the last save'} would be undone")
    if outcome.path:
        age = age_text(outcome.saved_ns)
        effects.append(
            f"the job would resume from the save of {age} ago, with {path_of(outcome.path)}"
        )
    if not effects:
        effects.append(
            "the job may fail to resume, or load parts of two saves"
            if outcome.is_warning
            else "nothing would change"
        )
    return f"{', and '.join(effects)} ({why})"


def _some(names: list[str], count: int) -> str:
    return ", ".join(names[:NAMED]) + (f" and {count - NAMED} more" if count > NAMED else "")
