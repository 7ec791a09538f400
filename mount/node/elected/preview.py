"""The keeper's part of `ckptfs whatif RUN`."""

import posixpath

from fs.writers.bursts import EndedBy
from mount.node.commands.job import Job
from mount.node.commands.paths import key_of
from mount.node.node import Node
from mount.protocol.answers import MAX_LISTED, FailureOutcome, JobPreview, JobProcess, PreviewAnswer
from mount.protocol.permissions import caller
from mount.protocol.requests import ALL_NODES, PreviewRequest
from replicator.saves.keeper import Keeper
from replicator.saves.recovery.preview import Forecast
from replicator.saves.recovery_rules.comparison import Precedent
from replicator.saves.recovery_rules.jobs import WritingJob

MAX_LOSSES = 4  # nodes of a job whose loss is tried, unless the user names some


async def preview(node: Node, request: PreviewRequest, job: Job) -> PreviewAnswer:
    """Describes the caller's jobs below a path, and what a failure would change."""
    keeper, key, user = node.keeper, key_of(request.path), caller.get()
    assert keeper is not None  # the coordinator has checked that it runs
    await keeper.until_reviewed(key)
    nodes = {} if node.cluster is None else node.cluster.names.membership.arenas
    jobs = await keeper.previewer.jobs_below(key, None if user.is_manager else user.uid)
    return PreviewAnswer([await _describe(keeper, one, nodes, request.nodes) for one in jobs])


async def _describe(
    keeper: Keeper, job: WritingJob, nodes: dict[int, str], lose: list[str]
) -> JobPreview:
    previewer = keeper.previewer
    series = previewer.series_of(job)
    case = await previewer.compare(series[0], job)
    is_partial = case.missing or case.save.is_committed is False
    model = case.precedents[-1] if is_partial and case.precedents else Precedent.of(case.save)
    keys = list(model.sizes) or [case.save.writes[0].key]
    outcomes = []
    if job.awaited and not lose:
        outcomes.append(_outcome(keys[0], [], await previewer.forecast(job, ())))
    own = sorted({nodes[one.id[0]] for one in job.writers if one.id[0] in nodes})
    for names in [lose] if lose else [[name] for name in own[:MAX_LOSSES]] or [[ALL_NODES]]:
        lost = {arena for arena, name in nodes.items() if name in names}
        if lost and lost != nodes.keys():
            outcomes.append(_outcome(keys[0], names, await previewer.forecast(job, lost)))
        else:
            outcomes.append(_outcome(keys[0], names, await previewer.forecast_new_mount(case)))
    processes = [
        JobProcess(one.pid, one.name, nodes.get(one.id[0], ""), is_running=not one.ended_ns)
        for one in job.writers[:MAX_LISTED]
    ]
    is_committed = any(save.ended_by is EndedBy.COMMIT for save in case.job.saves[-2:])
    last_file = case.facts.commit if is_committed else posixpath.basename(case.marker)
    return JobPreview(
        processes,
        len(job.writers),
        keys[:MAX_LISTED],
        len(keys),
        last_file,
        case.facts.commit,
        outcomes,
    )


def _outcome(key: str, nodes: list[str], forecast: Forecast) -> FailureOutcome:
    evidence, reason, is_undone, is_warning, report = forecast
    outcome = FailureOutcome(key, nodes, evidence.value, reason, is_undone, is_warning)
    if report is not None:
        outcome.path, outcome.paths = report.path, list(report.paths)
        outcome.saved_ns = report.saved_ns
    return outcome
