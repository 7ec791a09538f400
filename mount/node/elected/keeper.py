"""The keeper's answers about the last safe checkpoint."""

import itertools
from collections.abc import Callable, Iterator
from functools import partial

import trio

from fs.checkpoints.names import is_best, without_ranks
from fs.checkpoints.pointers import is_index
from fs.checkpoints.records import SavedFile, WholeSave
from fs.checkpoints.save import Save
from fs.metadata.paths import directory_of
from fs.threads import in_slices
from mount.node.commands.job import Job
from mount.node.commands.owners import require_own_recovery, require_reachable
from mount.node.commands.paths import key_of
from mount.node.node import Node
from mount.protocol.answers import (
    MAX_LISTED,
    AcceptAnswer,
    Answer,
    BringBackAnswer,
    CheckpointsAnswer,
    DoubtedFile,
    KeptSave,
    KeptSaves,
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
from replicator.saves.batches import is_true_of_all
from replicator.saves.book import KeptSeries
from replicator.saves.evidence.parts import older_part
from replicator.saves.keeper import Keeper, is_at_rest

HELD_S = 2.0
HOLDERS_S = 0.5  # a silent holder must not delay the other facts beyond the patience of the caller
RECENT_NS = 60 * 10**9  # of a death or a recovery
TIMED_SAVES, SAMPLED_FILES = 3, 4
REVIEWED_S = 3.0  # a review without a recovery may wait for the store, or for room in etcd
FILES_PER_PROBE = 64  # a look at the copies of so many files costs as much as a question to a node
PROMPT_S = 0.05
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
    series = keeper.book.series.values()
    return AcceptAnswer(
        int(is_news),
        any(each.has_too_many_files() and each.overlaps(key) for each in series),
        await keeper.undeleted() if user.is_manager and not key else [],
    )


async def recovered(node: Node, request: RecoveredRequest, job: Job) -> Answer | None:
    """Confirms that no recovery is pending. None: ask again."""
    keeper, key = _keeper(node), key_of(request.path)
    await keeper.until_reviewed(key)
    found = {series for series in keeper.book.series.values() if series.overlaps(key)}
    for series in found:
        series.note_look()
    await keeper.until_current(found)
    whole = await keeper.find_whole(found) if request.grace_s else set()
    suspects = set() if node.cluster is None else node.cluster.replicas.site.losses.without_lease()
    if await _is_pending(node, found, whole, suspects):
        return None
    for series in whole:
        series.note_resuming(request.grace_s)
    return Answer()


async def look(node: Node, request: LookRequest, job: Job) -> LookAnswer:
    """Says whether a job finds a whole save in a directory."""
    keeper, directory = _keeper(node), f"{key_of(request.path)}/".lstrip("/")
    found = await keeper.seen_in(directory)
    for series in found:
        series.note_look()
    if found & keeper.awaiting_store or not keeper.book.has_followed:
        return LookAnswer(is_pending=True)
    with trio.move_on_after(REVIEWED_S) as reviews:
        await keeper.until_current(found)
    suspects = await keeper.writers_without_series(directory)
    if suspects or not all(is_at_rest(series, keeper.names.now_ns()) for series in found):
        await trio.sleep(ENDING_S)
        suspects = await keeper.writers_without_series(directory)
        found = await keeper.seen_in(directory)
        with trio.move_on_at(reviews.deadline) as reviews:
            await keeper.until_current(found)
    if reviews.cancelled_caught and any(series.needs_recovery for series in found):
        return LookAnswer(is_pending=True)
    if not (found or suspects):
        return LookAnswer()
    is_unharmed = not suspects and await _have_live_writers(keeper, found)
    whole = found if is_unharmed else await keeper.find_whole(found)
    keeper.site.suspect(suspects)
    is_pending = await _is_pending(node, found, whole, suspects)
    # a recovery also waits for the last rank of a job, which may hang for ever
    since_ns = keeper.names.now_ns() - RECENT_NS
    deaths = (
        each
        for series in found
        for each in series.deaths
        if (not series.awaits_parent if each.writer else series not in whole)
    )
    return LookAnswer(
        is_pending=is_pending or any(each.at_ns > since_ns for each in deaths),
        has_recovered=any(
            trio.current_time() - each.recovered_s < RECENT_NS / 1e9 for each in found
        ),
    )


async def _have_live_writers(keeper: Keeper, found: set[KeptSeries]) -> bool:
    """Returns True if no writer of some series has died, and that is cheaper to show than the copies of all files."""
    writers = keeper.writers_of(found)
    if sum(len(series.inos) for series in found) > FILES_PER_PROBE * max(1, len(writers)):
        with trio.move_on_after(PROMPT_S):
            silent = await keeper.site.find_silent(writers)
            return not (silent or any(series.deaths for series in found))
    return False


async def _is_pending(
    node: Node, found: set[KeptSeries], whole: set[KeptSeries], suspects: set[int]
) -> bool:
    """Returns whether a series that is not *whole* may need a recovery. Hastens the loss of all dead writers."""
    keeper, cluster = _keeper(node), node.cluster
    keeper.site.suspect(keeper.writers_of(found))
    silent = await keeper.site.find_silent(keeper.writers_of(found - whole) | suspects)
    living = set() if cluster is None else cluster.replicas.site.losses.behind_firewall()
    return bool(silent - living) or not keeper.book.has_followed


async def whole_saves(node: Node, request: CheckpointsRequest, job: Job) -> CheckpointsAnswer:
    """Lists the recent saves that are complete, and like their predecessors."""
    keeper = _keeper(node)
    key = key_of(request.path)
    await keeper.until_reviewed(key)
    if request.weights:
        doubts = await keeper.proofs.doubts(request.weights)
        return CheckpointsAnswer(unproven=list(itertools.starmap(DoubtedFile, doubts.items())))
    series = [each for each in keeper.book.series.values() if each.overlaps(key)]
    saves = [save for each in series for save in each.history.as_usual() if save.label]
    answer = CheckpointsAnswer(
        whole=[entry.key.rstrip("/") for save in saves for entry in save.listing.entries[:1]],
        added=[key for save in saves for key in save.additions()],
    )
    for save in (save for each in series for save in each.history.current.values() if save.label):
        entries = [entry.key.rstrip("/") for entry in save.listing.entries[:1]]
        answer.committed += entries if save.is_committed and save in saves else []
        has_rule = keeper.book.grouping.policy.commit_for(save.written)
        answer.uncommitted += entries if save.verdict.lacks_end and has_rule else []
        answer.lacking_rank += entries if save.verdict.is_of_rank else []
    for each in series if request.with_tiers else ():
        if written := [save for save in each.history.saves if save.written]:
            answer.kept.append(await kept_saves(node, each, written))
    if request.with_tiers:
        broken = itertools.starmap(DoubtedFile, keeper.refusals.doubts(series))
        below = (one for one in broken if not key or one.key.startswith(key + "/"))
        answer.doubts = list(itertools.islice(below, MAX_LISTED))
    return answer


async def kept_saves(
    node: Node, series: KeptSeries, saves: list[Save], *, is_brief: bool = False
) -> KeptSaves:
    """Returns the saves of a series that are safe now. *saves*: all that have files.

    *is_brief*: without a comparison with all that their writers have done, which takes long.
    """

    def is_uploaded(file: SavedFile) -> bool:
        ino, uploads = node.core.index.node_ids.node(file.ino), node.uploads
        return uploads is not None and not uploads.schedule.is_excluded(file.key, ino)

    def describe(kept: WholeSave | None, is_wanted: Callable[[SavedFile], bool]) -> KeptSave:
        if kept is None or not kept.files or any(map(is_wanted, _late_files(saves, kept))):
            return KeptSave()
        is_partial = bool(unwritten) and kept.saved_ns == last.saved_ns
        return KeptSave(_shown_key(node, kept.largest().key), kept.saved_ns, is_partial)

    record, last = series.record, saves[-1]
    unwritten = (await _unwritten(node, series, last, is_brief=is_brief))[:MAX_LISTED]
    lengths_ns = (save.length_ns for save in saves if save.is_complete)
    lengths_s = [length / 1e9 for length in lengths_ns if length is not None][-TIMED_SAVES:]
    files = last.data() or last.written.values()
    newest = max(files, key=lambda file: file.size)
    replicated = KeptSave()
    with trio.move_on_after(HOLDERS_S):
        if await _is_on_two_nodes(node, record.ram.safe):
            replicated = describe(record.ram.safe, lambda file: True)
    is_there = await _is_still_stored(node, record.store.safe)
    stored = describe(record.store.safe, is_uploaded) if is_there else KeptSave()
    whole, uploading = record.ram.target or record.ram.safe, record.store.target
    times_ns = whole.saved_ns if whole else 0, uploading.saved_ns if uploading else 0
    return KeptSaves(newest.key, replicated, stored, lengths_s, unwritten, *times_ns)


def _shown_key(node: Node, key: str) -> str:
    """Returns step_3 for a file in it, if that directory is deleted. Other users get no names below such a one."""
    keeper = _keeper(node)
    group = None if caller.get().is_manager else keeper.book.group_of(key)
    is_deleted = group is not None and keeper.names.find(group.entry + "/") is None
    return group.entry if group and is_deleted else key


async def _is_still_stored(node: Node, save: WholeSave | None) -> bool:
    """Returns False if a check, also one of an earlier keeper, has shown that the store lacks a part of a save."""
    uploads, damaged = node.uploads, {one.largest for one in _keeper(node).book.damaged.values()}
    if save is not None and save.files and save.largest().key in _keeper(node).book.half_copied:
        return False
    if save is None or uploads is None:
        return True
    carried = {key for key in save.carried if not is_index(key)}

    def is_stored(file: SavedFile) -> bool:
        objects = uploads.publisher.safe.objects_of(file)
        is_needed = file.has_bytes and file.key not in carried
        is_missing = is_needed and all(map(uploads.object_check.lacks, objects))
        return not is_missing and file.id not in damaged

    return await is_true_of_all(is_stored, save.files)


def _late_files(saves: list[Save], kept: WholeSave) -> Iterator[SavedFile]:
    """Yields the weights that a save has added to *kept*, which then holds only its early ranks."""
    then, carried = {file.id for file in kept.files}, set(kept.carried)
    for save in saves:
        files = [file for file in save.data() if not is_best(file.key)]
        is_same = any(file.id in then and file.key not in carried for file in files)
        if is_same and save.label == kept.label:
            others = {*save.results(), *save.additions()}
            yield from (file for file in files if file.id not in then and file.key not in others)


async def _unwritten(node: Node, series: KeptSeries, save: Save, *, is_brief: bool) -> list[str]:
    """Returns the files that the last save lacks: optimizer.pt if only model.pt is new, or critic/ after actor/."""
    keeper, files = _keeper(node), save.data()[:SAMPLED_FILES]
    if (verdict := save.verdict).is_unfinished:
        return [
            verdict.key if verdict.is_of_rank else directory_of(min(save.written)) + verdict.key
        ]
    late = series.late_part
    if late is None or without_ranks(late.record.name) != without_ranks(series.record.name):
        late = older_part(keeper.book, series)
    if late is not None:
        return [key for whole in late.history.since_complete()[:1] for key in whole.written]
    if save.is_committed:
        return []
    if series.history.current.get("") is save:
        names = series.history.missing_names(save, needs_habit=save.is_complete)
        if missing := [key for key in names if not is_best(key)]:
            return missing
    for writer in () if is_brief else keeper.book.writers.authors(files):
        case = (
            None if writer.has_ended_well else await keeper.previewer.compare_alone(series, writer)
        )
        # A first save under fixed names often has extra files, so it is no model while the job runs.
        if case is None or len(case.job.saves) < (2 if save.label or writer.has_died else 3):
            continue
        if case.missing and any(
            write.has_made(file) for write in case.save.large for file in files
        ):
            return case.missing
    return []


async def _is_on_two_nodes(node: Node, save: WholeSave | None) -> bool:
    """Returns whether a save that was safe in memory still is. With one node, or no replicas, one copy was enough."""
    if save is None or (cluster := node.cluster) is None:
        return False
    if sum(not each.leaving for each in cluster.names.membership.members.values()) < 2:
        return False
    replicas, holders = cluster.replicas, set[str]()
    async for file in in_slices(save.files):
        is_wanted = replicas.rules.replicas_of_path(file.key) > 0
        if file.has_bytes and not (is_wanted and replicas.site.is_replicated(file)):
            return False
        holders.update(copy.node for copy in replicas.site.copies_of(file.id))
    arenas = [arena for arena, name in cluster.names.membership.arenas.items() if name in holders]
    await cluster.roll_call.call(dict.fromkeys(arenas))
    return cluster.roll_call.silent.isdisjoint(arenas)


async def bring_back(
    node: Node, request: BringBackRequest | UndoRequest, job: Job
) -> BringBackAnswer:
    """Brings back the last whole save of the series of a path, or undoes that."""
    keeper, key = _keeper(node), key_of(request.path)
    require_reachable(node.core.index, key)
    check = partial(require_own_recovery, node.core.index, keeper.names)
    change = keeper.undo if isinstance(request, UndoRequest) else keeper.bring_back
    return BringBackAnswer(await change(key, is_dry_run=request.is_dry_run, check=check))
