"""The handler of each command that users can send (mount.protocol.commands)."""

from collections.abc import Awaitable, Callable
from typing import Any

from mount.control.handlers import (
    access_log,
    checkpoints,
    cluster,
    cold_start,
    drain,
    files,
    job_end,
    queries,
    uploads,
    verify,
    wait,
)
from mount.node.commands.job import Job
from mount.node.elected.history import do_history
from mount.node.elected.runs import do_runs
from mount.node.elected.shards import do_shards
from mount.node.node import Node
from mount.protocol import requests
from mount.protocol.answers import Answer
from mount.protocol.history import HistoryRequest
from mount.protocol.requests import (
    Request,
)
from mount.protocol.runs import RunsRequest
from mount.protocol.shards import ShardsRequest

HANDLERS: dict[type[Request[Answer]], Callable[[Node, Any, Job], Awaitable[Answer]]] = {
    requests.StatusRequest: queries.do_status,
    requests.TopRequest: queries.do_top,
    HistoryRequest: do_history,
    RunsRequest: do_runs,
    ShardsRequest: do_shards,
    requests.ConfirmRequest: queries.do_confirm,
    requests.LsRequest: queries.do_ls,
    requests.AccessRequest: access_log.do_access,
    requests.NodesRequest: cluster.do_nodes,
    requests.WhatifRequest: cluster.do_whatif,
    requests.PreviewRequest: checkpoints.do_preview,
    requests.RulesRequest: cluster.do_rules,
    requests.WaitRequest: wait.do_wait,
    requests.DrainRequest: drain.do_drain,
    requests.ColdStartRequest: cold_start.do_cold_start,
    requests.JobEndRequest: job_end.do_job_end,
    requests.VerifyRequest: verify.do_verify,
    requests.EvictRequest: files.do_evict,
    requests.PrefetchRequest: files.do_prefetch,
    requests.ScrubRequest: files.do_scrub,
    requests.PeekRequest: files.do_peek,
    requests.UnsavedRequest: uploads.do_unsaved,
    requests.PolicyRequest: uploads.ask_publisher,
    requests.PersistRequest: uploads.ask_publisher,
    requests.RetainedRequest: uploads.ask_publisher,
    requests.RestoreRequest: uploads.ask_publisher,
    requests.CheckpointsRequest: checkpoints.do_checkpoints,
    requests.BringBackRequest: checkpoints.do_bring_back,
    requests.UndoRequest: checkpoints.do_bring_back,
    requests.AsideRequest: checkpoints.do_aside,
}
