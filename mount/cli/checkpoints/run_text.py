"""The words of `ckptfs status RUN`.

Invariant: they include "safe" and "nothing" only if no file of the run is at risk, no save is unfinished, and the
save that the job will load is known to be complete.
"""

import os
import re
import shlex
from collections.abc import Iterator

from mount.cli.checkpoints.run_status import RunSave, RunStatus, SavesAtRisk
from mount.console.output import JOB_RAM, age_text, count_text, duration_text, size_text
from mount.system.run_dir import RunDir

NO_FILE = "none of its files"


def headline(status: RunStatus) -> tuple[str, str]:
    """Returns the answer in one sentence, and its colour."""
    if not status.exists:
        return "no such directory or file", "yellow"
    if status.bad_pointer:
        return f"the job may not resume, {status.bad_pointer}", "yellow"
    if status.is_private:
        return "cannot tell, the files of the newest save cannot be listed", ""
    if status.newest is None:
        if status.is_file:
            return "at risk, the file is not complete", "yellow"
        if status.survives_node is None:
            return "cannot tell yet" if status.is_keeper_silent else "no complete save", ""
        unfinished = "the newest save is not complete; " if status.problems else ""
        return f"{unfinished}an earlier save is kept", ""
    subject = "the newest complete save" if status.problems else "the newest save"
    subject = "the file" if status.is_file else subject
    one, every = status.risk_node, status.risk_all_nodes
    if every is not None and every.is_newest_safe:
        if (rest := _risk_text(status, every)) not in ("nothing", NO_FILE):
            return f"{subject} is in the store; at risk: {rest}", ""
        if status.unproven:
            return (
                "the store has the newest save, but ckptfs cannot tell whether it is complete",
                "",
            )
        return f"safe, {subject} is in the store", "green"
    if one is not None and one.is_newest_safe:
        limit = "the end of the allocation" if status.is_job else "of all"
        return f"{subject} survives the loss of a node, but not {limit}", ""
    if one is not None and one.paths:
        return f"at risk, {one.paths[0]} is on one node only", "yellow"
    place = "no node that answers" if status.copies == 0 else "one node only"
    return f"at risk, {subject} is on {place}", "yellow"


def facts(status: RunStatus) -> Iterator[tuple[str, str]]:
    """Yields the lines of the summary, each a title and a text."""
    if status.is_private:
        yield "newest save", _save_text(status.newest)
        return
    if status.newest is not None:
        title = "file" if status.is_file else "newest save"
        yield title, f"{_save_text(status.newest)}, {size_text(status.size_bytes)}"
    if status.is_file or not (status.newest or status.survives_node):
        return
    yield "survives a node", _save_text(status.survives_node)
    yield (
        "in the store",
        _save_text(status.in_store) if status.has_store else "there is no store",
    )
    if status.newest is not None:
        one, every = (
            _risk_text(status, each) for each in (status.risk_node, status.risk_all_nodes)
        )
        if one == every:
            cause = "its node is lost" + " or the allocation ends" * status.is_job
            yield "at risk", one if one in ("nothing", NO_FILE) else f"{one}, if {cause}"
        elif status.is_job:
            yield "at risk", f"{every} if the allocation ends now, {one} if only a node is lost"
        else:
            yield "at risk", f"{one} if a node is lost, {every} if all are"
    if status.save_s:
        lengths = (f"{each:.1f}s" if each < 60 else duration_text(each) for each in status.save_s)
        yield "saves took", ", ".join(lengths)


def advice(status: RunStatus, run: RunDir, path: str, *, uploads_fail: bool) -> Iterator[str]:
    """Yields what is wrong with the run at *path*, and what to do."""
    yield from status.problems
    if status.newest is not None and status.unproven:
        yield f"{status.newest.name} is not known to be complete: {status.unproven}"
    if status.is_keeper_silent:
        yield "ckptfs has not judged the last saves yet, and a recovery may be pending: ask again"
    risk = status.risk_all_nodes
    if status.newest is None or status.is_private:
        return
    if status.is_job and status.has_store and not (risk and risk.is_newest_safe):
        yield JOB_RAM
    if risk is not None and (risk.is_newest_safe or risk.paths):
        if risk.paths or not status.is_known:
            yield f"to see what is not uploaded, and why: ckptfs unsaved {shlex.quote(path)}"
        return
    path = shlex.quote(os.path.normpath(run.local_path(status.newest.path)))
    if not status.has_store:
        yield "to keep saves when memory is lost, mount with --durable URL"
    elif not status.upload:
        yield f"another program has replaced its files in the store; to keep this save, copy {path}"
    elif uploads_fail and status.upload != "skipped":
        yield f"uploads fail; for the cause: ckptfs status {shlex.quote(run.mountpoint())}"
    elif status.upload in ("held", "skipped"):
        cause = (
            "a rule, another upload or a failover delays"
            if status.upload == "held"
            else "a rule prevents"
        )
        yield f"{cause} the upload; to upload now: ckptfs persist {path}"
    else:
        yield f"the upload is not finished; to wait for it: ckptfs wait {path}"


def _save_text(save: RunSave | None) -> str:
    return "none" if save is None else f"{save.title}, {age_text(save.saved_ns)} ago"


def _risk_text(status: RunStatus, risk: SavesAtRisk | None) -> str:
    if risk is None:
        return "every save"
    if risk.paths:
        more = f" and {count_text(risk.files - 1, 'more file')}" if risk.files > 1 else ""
        return risk.paths[0] + more
    if risk.is_newest_safe and len(status.problems) > bool(status.bad_pointer):
        return "the unfinished save"
    if risk.is_newest_safe:
        if not status.is_known:
            return "files that could not be examined"
        is_stored = status.in_store is status.newest  # "nothing" would then read as "safe"
        return NO_FILE if status.bad_pointer or (status.unproven and is_stored) else "nothing"
    if not risk.steps or status.newest is None:
        return f"{duration_text(risk.for_s)} of training" if risk.for_s >= 1 else "the newest save"
    unit = "epoch" if re.search(r"epoch\D?\d+\D*$", status.newest.name, re.IGNORECASE) else "step"
    return f"{count_text(risk.steps, unit)} ({duration_text(risk.for_s)})"
