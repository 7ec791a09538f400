"""Handlers of the commands about the last safe checkpoint: its facts, and rollback."""

import contextlib
import os
import time
from typing import Any

import msgspec
import trio

from fs.checkpoints.aside import ROLLBACK, folder_name
from fs.checkpoints.save import UNSEEN
from fs.types import Op
from mount.node.commands.job import Job
from mount.node.commands.owners import require_own, require_writable_place
from mount.node.commands.paths import key_of, walk
from mount.node.elected.restore import ASIDE_MODE, reserved_directory
from mount.node.keeping import MARK_S
from mount.node.node import Node
from mount.protocol.answers import (
    Answer,
    AsideAnswer,
    BringBackAnswer,
    CheckpointsAnswer,
    DoubtedFile,
    PreviewAnswer,
)
from mount.protocol.commands import ANSWER_S, BRING_BACK_S
from mount.protocol.errors import CommandError, NoElectedNode, Unsupported
from mount.protocol.permissions import HIDDEN, caller, visible
from mount.protocol.requests import (
    AsideRequest,
    BringBackRequest,
    CheckpointsRequest,
    PreviewRequest,
    Request,
    UndoRequest,
)

POLL_S = 0.1
JUDGED_S = 2.0
PROOF_S = 3.0


async def do_checkpoints(node: Node, request: CheckpointsRequest, job: Job) -> CheckpointsAnswer:
    """Waits for a pending recovery. Returns the facts about checkpoints that their names do not show."""
    if request.weights:
        return CheckpointsAnswer(unproven=await _unproven(node, request))
    keeping = node.keeping
    await keeping.until_recovered(request.path, request.timeout_s)
    path, index = key_of(request.path), node.core.index
    with trio.move_on_after(MARK_S if request.timeout_s != 0 else 0):
        while await keeping.open_elsewhere(path):  # noqa: ASYNC110 (it may be closed already)
            await trio.sleep(POLL_S)
    writers, judged = await keeping.writers(), None
    with trio.move_on_after(JUDGED_S), contextlib.suppress(CommandError):
        judged = await node.coordinator.ask(request)
    found: dict[str, list[Any]] = {
        "writing": [
            each.key for each in writers if not path or f"{each.key}/".startswith(f"{path}/")
        ],
        "rotated": keeping.notes.rotated,
        "rewritten": keeping.notes.rewritten,
        "whole": judged.whole if judged else [],
        "added": judged.added if judged else [],
        "committed": judged.committed if judged else [],
        "uncommitted": judged.uncommitted if judged else [],
        "lacking_rank": judged.lacking_rank if judged else [],
    }
    editors = await keeping.editors() if found["writing"] else []
    loaders = {(each.key, each.arena) for each in editors if each.is_loaded}
    changing = {each.key for each in writers if (each.key, each.arena) not in loaders}
    found["loaded"] = [key for key in found["writing"] if key not in changing]
    if not caller.get().is_manager:
        found = {
            name: [key for key in keys if visible(key, index, "key") != HIDDEN]
            for name, keys in found.items()
        }
    found["kept"] = judged.kept if judged else []  # their names are hidden like all fields "key"
    found["doubts"] = judged.doubts if judged else []
    rules = [(each.rule.path, each.rule.group) for each in node.core.resources.policy.rules]
    found["rules"] = rules if any(group for _, group in rules) else []
    commits = [(each.rule.path, each.rule.commit) for each in node.core.resources.policy.rules]
    found["commits"] = commits if any(commit for _, commit in commits) else []
    is_offline = node.cluster is not None and node.cluster.names.lacks_etcd
    is_silent = node.keeper is not None and judged is None
    return CheckpointsAnswer(**found, is_offline=is_offline, is_keeper_silent=is_silent)


async def _unproven(node: Node, request: CheckpointsRequest) -> list[DoubtedFile]:
    if not caller.get().is_manager:
        shown = [key for key in request.weights if visible(key, node.core.index, "key") != HIDDEN]
        request = msgspec.structs.replace(request, weights=shown)
    if node.keeper is None:
        # Without a store, all its files were written here.
        unseen = request.weights if node.core.only_reads_store else ()
        return [DoubtedFile(key, UNSEEN) for key in unseen]
    with trio.move_on_after(PROOF_S), contextlib.suppress(CommandError):
        if (answer := await node.coordinator.ask(request)) is not None:
            return answer.unproven
    return [
        DoubtedFile(key, "the store or the elected node has not answered")
        for key in request.weights
    ]


async def do_bring_back(
    node: Node, request: BringBackRequest | UndoRequest, job: Job
) -> BringBackAnswer:
    """Brings back the last whole save of the series of a path, or undoes that."""
    return job.pass_on(await _ask_keeper(node, request, BRING_BACK_S))


async def do_preview(node: Node, request: PreviewRequest, job: Job) -> PreviewAnswer:
    """Says what a recovery would do to the jobs below a path."""
    await walk(node.vfs, request.path)
    return job.pass_on(await _ask_keeper(node, request, ANSWER_S))


async def _ask_keeper[AnswerT: Answer](
    node: Node, request: Request[AnswerT], timeout_s: float
) -> AnswerT:
    if node.keeper is None:
        raise Unsupported("this mount keeps no earlier saves; mount with --durable or --cluster")
    answer = await node.keeping.ask(request, timeout_s)
    if answer is None:
        raise NoElectedNode("the node that keeps the checkpoints does not answer; try again")
    return answer


async def do_aside(node: Node, request: AsideRequest, job: Job) -> AsideAnswer:
    """Creates a directory for the owner of a checkpoint. Other users must not gain a place to write."""
    checkpoint, _ = await walk(node.vfs, request.path)
    require_own(checkpoint.uid)
    require_writable_place(node.vfs.index, key_of(request.path))
    top, folder = await reserved_directory(node.vfs), folder_name(time.time_ns(), ROLLBACK)
    name = os.fsencode(folder.split("/")[1])
    await node.vfs.mkdir(top.ino, name, ASIDE_MODE, Op(caller.get().uid, checkpoint.gid))
    return AsideAnswer(folder)
