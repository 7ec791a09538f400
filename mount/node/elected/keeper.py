"""The keeper's answers about the last safe checkpoint."""

from __future__ import annotations

from functools import partial

import trio

from fs.checkpoints.recovery import OUTLIVED_NS
from fs.keeper.book import KeptSeries
from fs.keeper.keeper import Keeper, is_at_rest
from mount.node.job import Job
from mount.node.node import Node
from mount.node.owners import require_own_recovery, require_reachable
from mount.node.paths import key_of
from mount.protocol.answers import (
    AcceptAnswer,
    Answer,
    BringBackAnswer,
    CheckpointsAnswer,
    LookAnswer,
)
from mount.protocol.permissions import caller
from mount.protocol.requests import (
    AcceptRequest,
    BringBackRequest,
    CheckpointsRequest,
    LookRequest,
    RecoveredRequest,
    UndoRequest,
)

HELD_S = 2.0
ENDING_S = 0.2  # the end of a writer that has just died arrives within this time


def _keeper(node: Node) -> Keeper:
    assert node.keeper is not None  # the coordinator has checked that it runs
    return node.keeper


async def accept(node: Node, request: AcceptRequest, job: Job) -> AcceptAnswer:
    """Notes that a user has finished saving."""
    keeper = _keeper(node)
    key, user = key_of(request.path), caller.get()
    is_news = await keeper.accept(key, None if user.is_manager else user.uid)
    with trio.move_on_after(HELD_S):
        await keeper.until_held(key)
    return AcceptAnswer(int(is_news))


async def recovered(node: Node, request: RecoveredRequest, job: Job) -> Answer | None:
    """Confirms that no recovery is pending. None: ask again."""
    keeper, key = _keeper(node), key_of(request.path)
    await keeper.until_reviewed(key)
    found = {series for series in keeper.book.series.values() if series.overlaps(key)}
    whole = await keeper.find_whole(found) if request.grace_s else set()
    suspects = set() if node.cluster is None else node.cluster.replicas.site.losses.without_lease()
    if await _is_pending(keeper, found, whole, suspects):
        return None
    for series in whole:
        series.grace_until_s = trio.current_time() + request.grace_s
    return Answer()


async def look(node: Node, request: LookRequest, job: Job) -> LookAnswer:
    """Says whether a job finds a whole save in a directory."""
    keeper, directory = _keeper(node), f"{key_of(request.path)}/".lstrip("/")
    found = await keeper.seen_in(directory)
    if any(series.awaits_store for series in found):
        return LookAnswer(is_pending=True, is_certain=True)
    await keeper.until_current(found)
    if not all(is_at_rest(series, keeper.names.now_ns()) for series in found):
        await trio.sleep(ENDING_S)
        await keeper.until_current(found := await keeper.seen_in(directory))
    if not found:
        return LookAnswer()
    whole = await keeper.find_whole(found)
    is_pending = await _is_pending(keeper, found, whole, set())
    # a recovery also waits for the last rank of a job, which may hang for ever
    since_ns = keeper.names.now_ns() - OUTLIVED_NS
    deaths = (each for series in found - whole for each in series.deaths)
    return LookAnswer(
        is_pending=is_pending or any(each.at_ns > since_ns for each in deaths),
        has_recovered=any(
            trio.current_time() - each.recovered_s < OUTLIVED_NS / 1e9 for each in found
        ),
    )


async def _is_pending(
    keeper: Keeper, found: set[KeptSeries], whole: set[KeptSeries], suspects: set[int]
) -> bool:
    """Returns whether a series that is not *whole* may need a recovery. Hastens the loss of all dead writers."""
    keeper.site.suspect(keeper.writers_of(found))
    if await keeper.site.find_silent(keeper.writers_of(found - whole) | suspects):
        return True
    return not keeper.has_followed


async def whole_saves(node: Node, request: CheckpointsRequest, job: Job) -> CheckpointsAnswer:
    """Lists the recent saves that are complete, and like their predecessors."""
    keeper = _keeper(node)
    key = key_of(request.path)
    await keeper.until_reviewed(key)
    series = keeper.book.series.values()
    histories = (each.history for each in series if each.overlaps(key))
    saves = [save for history in histories for save in history.as_usual() if save.label]
    return CheckpointsAnswer(
        whole=[entry.key.rstrip("/") for save in saves for entry in save.listing.entries[:1]],
        added=[key for save in saves for key in save.additions()],
    )


async def bring_back(
    node: Node, request: BringBackRequest | UndoRequest, job: Job
) -> BringBackAnswer:
    """Brings back the last whole save of the series of a path, or undoes that."""
    keeper, key = _keeper(node), key_of(request.path)
    require_reachable(node.core.index, key)
    check = partial(require_own_recovery, node.core.index, keeper.names)
    change = keeper.undo if isinstance(request, UndoRequest) else keeper.bring_back
    return BringBackAnswer(await change(key, is_dry_run=request.is_dry_run, check=check))
