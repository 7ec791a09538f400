"""The answer to `ckptfs report`.

Invariant: users see their own runs, and those in directories that they may list.
"""

import stat

from fs.checkpoints.records import replace
from fs.errors import FsError
from fs.storage.object_metadata import name_of_part
from fs.threads import run_in_thread
from mount.node.commands.job import Job
from mount.node.commands.paths import key_of, walk
from mount.node.node import Node
from mount.node.reports.usage import UsageCounter
from mount.protocol.errors import CommandError, NoElectedNode, NoSuchFile
from mount.protocol.history import INCOMPLETE, HistoryAnswer, HistoryRequest
from mount.protocol.permissions import HIDDEN, caller, visible
from replicator.saves.history.archive import read_history
from replicator.saves.history.events import RunHistory
from replicator.saves.history.places import runs_at

ELECTION_S = 5.0
NO_HISTORY = "this mount records no saves; mount with --durable, or in a cluster"
NOT_YOURS = "runs of other users are left out, because you may not list their directories"


async def do_history(node: Node, request: HistoryRequest, job: Job) -> HistoryAnswer:
    """Handles the request of a user, on any node."""
    if node.keeper is None:
        answer = await describe_runs(node, request, job)
    else:
        answer = await node.coordinator.ask(request, ELECTION_S)
    if answer is None:
        raise NoElectedNode("the elected node has the history, and does not answer; try again")
    return job.pass_on(answer)


async def describe_runs(node: Node, request: HistoryRequest, job: Job) -> HistoryAnswer | None:
    """Returns the runs at or below a path. None: ask again."""
    answer, top, user = HistoryAnswer(), f"{key_of(request.path)}/".lstrip("/"), caller.get()
    runs: list[RunHistory] | None = []
    if node.historian is not None:
        if request.job_end is not None and user.is_manager:
            await node.historian.note_job_end(request.job_end)
        runs = await node.historian.current(is_stored=request.is_final and user.is_manager)
        answer.remarks += filter(None, [node.historian.problem])
        if request.closes and user.is_manager and runs is not None:
            await node.historian.leave()  # `ckptfs run` may kill this worker next
    elif node.store is not None:
        stored = await run_in_thread(read_history, node.store, abandon_on_cancel=True)
        runs, answer.is_from_store = list(stored.runs.values()), True
    else:
        answer.remarks.append(NO_HISTORY)
    if runs is None:
        return None
    answer.dropped_ns = max((run.dropped_ns for run in runs), default=0)
    asked = runs_at(runs, top)
    runs = [run for run in asked if await _may_see(node, run)]
    if len(runs) < len(asked):
        answer.remarks.append(NOT_YOURS)
    shown = {run.directory for run in runs}
    answer.runs = [replace(run, partners=sorted(shown.intersection(run.partners))) for run in runs]
    try:
        attr, _ = await walk(node.vfs, request.path)
        if not stat.S_ISDIR(attr.mode):
            raise CommandError("not a directory; name the directory in which the job saves")
    except NoSuchFile:
        if not runs:  # a deleted run keeps its history
            raise
    if not request.is_final:
        counter = UsageCounter(node, top, shown)
        if not await counter.count():
            answer.remarks.append(INCOMPLETE)
        answer.usage = list(counter.rows.values())
    return answer


async def _may_see(node: Node, run: RunHistory) -> bool:
    if caller.get().acts_for(run.uid):
        return True
    try:
        attr, _ = await walk(node.vfs, b"/".join(map(name_of_part, run.directory.split("/"))))
    except CommandError, FsError:
        return False
    if attr.uid == caller.get().uid:
        return False  # anybody can make a directory with the name of a deleted run
    return bool(visible(run.directory, node.core.index, "key") != HIDDEN)
