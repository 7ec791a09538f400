"""The function for each request that has a role in mount.protocol.commands."""

from collections.abc import Awaitable, Callable
from typing import Any

from mount.node.commands.job import Job
from mount.node.elected import history, imports, keeper, preview, publisher, restore, runs, shards
from mount.node.node import Node
from mount.protocol import requests
from mount.protocol.answers import Answer
from mount.protocol.history import HistoryRequest
from mount.protocol.requests import (
    Request,
)
from mount.protocol.runs import RunsRequest
from mount.protocol.shards import ShardsRequest

# None: ask again
FUNCTIONS: dict[type[Request[Answer]], Callable[[Node, Any, Job], Awaitable[Answer | None]]] = {
    requests.UploadsRequest: publisher.all_uploads,
    requests.StatesRequest: publisher.upload_states,
    requests.ConfirmRequest: publisher.confirm_checkpoints,
    requests.FsyncRequest: publisher.until_durable,
    requests.UnsavedRequest: publisher.unsaved_page,
    requests.PolicyRequest: publisher.explain_policy,
    requests.WaitRequest: publisher.wait_for_uploads,
    requests.PersistRequest: publisher.persist,
    requests.RetainedRequest: restore.list_retained,
    requests.RestoreRequest: restore.restore,
    requests.ImportRequest: imports.import_names,
    requests.CompareRequest: imports.compare,
    requests.FollowRequest: restore.follow,
    HistoryRequest: history.describe_runs,
    RunsRequest: runs.describe_runs,
    ShardsRequest: shards.find_shards,
    requests.AcceptRequest: keeper.accept,
    requests.RecoveredRequest: keeper.recovered,
    requests.LookRequest: keeper.look,
    requests.CheckpointsRequest: keeper.whole_saves,
    requests.PreviewRequest: preview.preview,
    requests.BringBackRequest: keeper.bring_back,
    requests.UndoRequest: keeper.bring_back,
}


async def execute(node: Node, request: Request[Answer], job: Job) -> Answer | None:
    """Runs a request on this node, which is elected."""
    return await FUNCTIONS[type(request)](node, request, job)
