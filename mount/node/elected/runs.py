"""Lists all runs, for `ckptfs status`, `top` and the metrics. A run is a directory with series of checkpoints.

Invariants:
- A run is as safe as its least safe series. Its best and its final model count only if it has no other.
- A run shows its names only to a caller who may list them.
- No directory is searched in the store. The keeper knows the runs in use, and the manifests name the others.
"""

import contextlib
import posixpath
import stat
from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

import trio

from fs.checkpoints.exports import is_final_model
from fs.checkpoints.names import recognise
from fs.checkpoints.records import SavedFile, VersionId, WholeSave
from fs.errors import CkptfsError, FsError
from fs.metadata.bucket_catalog import BucketCatalog
from fs.metadata.paths import directory_of, paths_above
from fs.policy.series import UploadAction
from fs.storage.object_metadata import name_of_part
from fs.threads import for_each, in_slices, run_in_thread
from fs.types import BLOCK_BYTES, ROOT_INO, Attr
from fs.writers.writes import GroupOf
from mount.node.commands.job import Job
from mount.node.commands.paths import PAGE_ENTRIES, walk
from mount.node.elected.keeper import kept_saves
from mount.node.node import Node
from mount.protocol.answers import KeptSave
from mount.protocol.permissions import HIDDEN, caller, visible
from mount.protocol.runs import NamedSave, RunReport, RunsAnswer, RunsRequest
from mount.system.run_dir import user_name
from replicator.saves.batches import is_true_of_all
from replicator.saves.book import KeptSeries
from replicator.saves.history.places import directories_up, home_of, is_best_copy
from replicator.writeback.durability import DURABLE
from replicator.writeback.manifests.idle_series import AT_ONCE
from replicator.writeback.planning.differences import PathCounts

STEP_S = 3.0  # for each step that may wait for the store
ELECTION_S = 1.0
MAX_RUNS = 2000
MAX_COUNTED = 100_000  # entries whose RAM is added up; one run may take half of those that are left
NO_KEEPER = "cannot list the runs now, because the elected node or etcd does not answer"
BEHIND = "ckptfs has not judged the last saves yet, so runs may have newer ones; ask again"
UNCONFIRMED = "the store has not answered in time, so runs that only it knows may be missing or outdated; ask again"


class _Series(NamedTuple):
    """The row of one series. *keys*: a file of each save in that row. *files*: those of the newest."""

    report: RunReport
    keys: list[str]
    files: list[SavedFile]


async def do_runs(node: Node, request: RunsRequest, job: Job) -> RunsAnswer:
    """Handles the request of a user, on any node."""
    if node.keeper is None:
        return await describe_runs(node, request, job)
    with trio.move_on_after(ELECTION_S + 5 * STEP_S):
        if (
            not node.coordinator.problem
            and (answer := await node.coordinator.ask(request, ELECTION_S)) is not None
        ):
            return answer
    return RunsAnswer(remarks=[NO_KEEPER])


async def describe_runs(node: Node, request: RunsRequest, job: Job) -> RunsAnswer:
    answer = await all_runs(node, confirms=request.confirms)
    shown = [report for report in answer.runs if report.run != HIDDEN]
    if hidden := len(answer.runs) - len(shown):
        answer.remarks.append(f"runs in directories that you may not list: {hidden}")
    if more := len(shown[MAX_RUNS:]):
        answer.remarks.append(f"further runs, which are at least as safe: {more}")
    return RunsAnswer(shown[:MAX_RUNS], answer.remarks)


async def all_runs(node: Node, *, confirms: bool) -> RunsAnswer:
    """Returns all runs, on the node of the keeper. Those that the caller may not see are named HIDDEN."""
    answer, by_run = RunsAnswer(), defaultdict[str, list[_Series]](list)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_add_active, node, by_run, answer.remarks)
        nursery.start_soon(lambda: _add_idle(node, by_run, answer.remarks, confirms=confirms))
    rows = {run: _least_safe(node, run, series) async for run, series in in_slices(by_run.items())}
    listable = set(rows) if caller.get().is_manager else await _listable(node, rows)
    pending, memory = await _pending_bytes(node, rows), await _memory_bytes(node, rows)
    uids = {row.report.uid for row in rows.values()}
    users = await run_in_thread(_user_names, uids, abandon_on_cancel=True)
    for run, (report, _, _) in rows.items():
        report.run = (run.rstrip("/") or ".") if run in listable else HIDDEN
        report.user, report.memory_bytes = users[report.uid], memory.get(run)
        report.pending_bytes = pending.get(run, 0)
        answer.runs.append(report)
    answer.runs.sort(key=RunReport.safety)
    return answer


def _user_names(uids: set[int]) -> dict[int, str]:
    return {uid: user_name(uid).removeprefix("#") for uid in uids}


# saves


async def _add_active(node: Node, by_run: dict[str, list[_Series]], remarks: list[str]) -> None:
    if (keeper := node.keeper) is None:
        return
    with trio.move_on_after(STEP_S) as reviews:
        await keeper.until_reviewed("")
    if reviews.cancelled_caught or not keeper.book.has_followed:
        remarks.append(BEHIND)
    if node.cluster is not None:  # or each series would wait for a silent node
        await node.cluster.roll_call.call(dict.fromkeys(node.cluster.names.membership.arenas))

    async def add(series: KeptSeries) -> None:
        if row := await _active_row(node, series):
            by_run[home_of(row.keys[0], keeper.book.group_of)].append(row)

    await for_each(keeper.book.series.values(), add, AT_ONCE)


async def _active_row(node: Node, series: KeptSeries) -> _Series | None:
    history, record = series.history, series.record
    saves = [save for save in history.saves if save.written]
    named = [save for save in saves if history.current.get(save.label) is save]
    has_home = any(not home or node.core.paths.find(home) for home in record.homes)
    if series.is_released or not (saves and has_home):
        return None
    # A broken save shows only if there is no other. A whole one may have lost its names to its successor.
    usable = [
        save
        for save in saves
        if (save in named or not named or record.is_fixed)
        and (save.is_complete or save in named)
        and not (save.listing.writing or save.flaw or save.verdict.is_unfinished)
    ]
    save = (usable or named or saves)[-1]
    files = save.data() or list(save.written.values())
    lacks_files = save in named and (history.deletion_in(save) or history.missing_names(save))
    is_proven = save.is_complete and not (save.doubt or lacks_files)
    whole = WholeSave(save.label, save.saved_ns, tuple(files), habit=save.habit)
    keys, in_ram, in_store = [whole.largest().key], record.ram.safe, record.store.safe
    kept = await kept_saves(node, series, saves, is_brief=True)

    in_ram, in_store = _if_shown(in_ram, kept.replicated), _if_shown(in_store, kept.stored)
    if (
        node.uploads
        and record.store.safe is not None
        and not await _has_objects(node, record.store.safe)
    ):
        # The store has lost a part of that checkpoint. The keeper has no record of the one before.
        others = [
            one for one in history.candidates() if not (kept.paths and one == save.checkpoint)
        ]
        older = [one for one in others if one.saved_ns < record.store.safe.saved_ns]
        in_store = await _first_intact(node, older, with_replicas=False)
        if node.cluster is not None:
            in_ram = in_ram or await _first_intact(node, others, with_replicas=True)

    def describe(tier: WholeSave | None) -> tuple[NamedSave | None, bool]:
        """Returns the save of a tier, and whether it is the newest."""
        if tier is None:
            return None, False
        if save in usable and tier.label == save.label and {*files} <= {*tier.files}:
            return _named(whole, is_proven=is_proven), True
        if save.label and tier.label != save.label and tier.saved_ns > save.saved_ns:
            return None, False  # a user has deleted it
        keys.append(tier.largest().key)
        return _named(tier, is_proven=not tier.doubt), False

    safe, is_safe = describe(in_ram)
    stored, is_stored = describe(in_store)
    if stored and (is_stored or not safe or (safe.saved_ns < stored.saved_ns and not is_safe)):
        safe, is_safe = stored, is_stored
    newest = _named(whole, is_proven=is_proven)
    report = RunReport("", whole.largest().uid, newest, safe, stored, is_safe, is_stored)
    return _Series(report, keys, list(save.written.values()))


def _if_shown(save: WholeSave | None, shown: KeptSave) -> WholeSave | None:
    is_shown = save and shown.key and shown.saved_ns == save.saved_ns and not shown.is_partial
    return save if is_shown else None


async def _has_objects(node: Node, save: WholeSave) -> bool:
    """Returns whether no object of a save is known to be missing. An earlier keeper may have found that."""
    uploads, carried = node.require_uploads(), set(save.carried)
    objects_of, lacks = uploads.publisher.safe.objects_of, uploads.object_check.lacks
    needed = [file for file in save.files if file.has_bytes and file.key not in carried]
    return await is_true_of_all(lambda file: not all(map(lacks, objects_of(file))), needed)


async def _first_intact(
    node: Node, saves: list[WholeSave], *, with_replicas: bool
) -> WholeSave | None:
    """Returns the first save of which each file is in the store, or *with_replicas* on two nodes that answer."""
    cluster = (
        node.cluster
        if with_replicas and node.cluster and not node.cluster.roll_call.silent
        else None
    )

    def is_kept(file: SavedFile) -> bool:
        attr = node.core.index.attr_by_number(file.ino)
        if attr is None or not file.has_bytes:
            return attr is not None
        is_stored = node.copies.upload_state(attr)[0] == DURABLE and not node.copies.is_missing(
            attr
        )
        return is_stored or (cluster is not None and cluster.replicas.site.has_all_copies(file))

    for save in saves:
        if cluster is not None:
            with trio.move_on_after(STEP_S), contextlib.suppress(CkptfsError):
                await cluster.replicas.site.look_up(save.files)
        if await is_true_of_all(is_kept, save.files):
            return save
    return None


async def _add_idle(
    node: Node, by_run: dict[str, list[_Series]], remarks: list[str], *, confirms: bool
) -> None:
    if (table := node.idle_series) is None or (store := node.core.resources.store) is None:
        return
    is_current, active = False, list(node.keeper.book.series) if node.keeper else []
    # Otherwise each command would leave more threads behind that wait for a silent store.
    if store.silent_for_s() < STEP_S:
        with trio.move_on_after(STEP_S), contextlib.suppress(CkptfsError):
            await table.look(active, confirms=confirms)
            is_current = True
    remarks += [] if is_current else [UNCONFIRMED]
    async for _, save, is_whole in in_slices(table.without(active)):
        if save is not None and not _is_removed(node, save.largest().key):
            largest, newest = save.largest(), _named(save, is_proven=is_whole and not save.doubt)
            stored = newest if is_whole else None
            report = RunReport("", largest.uid, newest, stored, stored, is_whole, is_whole)
            row = _Series(report, [largest.key], list(save.files))
            by_run[home_of(largest.key, _group_of(node))].append(row)


def _is_removed(node: Node, key: str) -> bool:
    """Returns whether the mount knows without the store that a key has no file."""
    parent, shared = ROOT_INO, node.vfs.shared
    for name in map(name_of_part, key.split("/")):
        if (attr := node.core.index.child(parent, name)) is None:
            if isinstance(node.bucket, BucketCatalog):
                return node.bucket.denies(parent, name)
            return shared is not None and not shared.is_unlisted(parent)
        parent = attr.ino
    return False


def _group_of(node: Node) -> GroupOf:
    return recognise if node.keeper is None else node.keeper.book.group_of


def _named(save: WholeSave, *, is_proven: bool) -> NamedSave:
    return NamedSave(save.label or posixpath.basename(save.largest().key), save.saved_ns, is_proven)


def _least_safe(node: Node, run: str, rows: list[_Series]) -> _Series:
    """Chooses the series that stands for a run."""

    def sizes(row: _Series) -> dict[str, int]:
        return {file.key.removeprefix(run): file.size for file in row.files}

    group_of = _group_of(node)
    rows = [row for row in rows if not is_best_copy(row.keys[0], group_of)] or rows
    if numbered := [row for row in rows if group_of(row.keys[0])]:
        last = max(numbered, key=lambda row: row.report.newest.saved_ns)
        rows = [
            row for row in rows if row in numbered or not is_final_model(sizes(last), sizes(row))
        ]
    return min(rows, key=lambda row: row.report.safety())


async def _listable(node: Node, rows: dict[str, _Series]) -> set[str]:
    """Returns the runs whose saves the caller could find by listing directories."""
    runs, core, group_of = set(), node.core, _group_of(node)

    async def check(run: str) -> None:
        entries = [group.entry if (group := group_of(key)) else key for key in rows[run].keys]
        with contextlib.suppress(CkptfsError, FsError):
            for directory in set(map(directory_of, entries)):
                attrs = map(core.paths.find, filter(None, paths_above(directory)))
                if any(attr is None or attr.is_provisional for attr in attrs):
                    # Only the store knows its mode.
                    await walk(node.vfs, b"/".join(map(name_of_part, directory.split("/"))))
            if HIDDEN not in visible(entries, core.index, "key"):
                runs.add(run)

    with trio.move_on_after(STEP_S):
        await for_each(rows, check, AT_ONCE)
    return runs


# bytes


async def _pending_bytes(node: Node, runs: Iterable[str]) -> dict[str, int]:
    """Returns the bytes below each run that are still to be uploaded, without those that rules exclude."""
    if node.uploads is None:
        return {}
    differences, skipped = node.uploads.differences, PathCounts()
    with trio.move_on_after(STEP_S):
        await differences.update()
    async for key, decision in in_slices(list(differences.decisions.items())):
        if decision.action is UploadAction.SKIP and (change := differences.at(key)):
            skipped.add(key, change.size)
    return {run: max(0, differences.size_bytes(run) - skipped.at_or_below(run)) for run in runs}


async def _memory_bytes(node: Node, runs: Iterable[str]) -> dict[str, int]:
    """Returns the RAM of the files below runs, as far as the limits allow. Deleted files count while they are kept."""
    core, cluster, left = node.core, node.cluster, MAX_COUNTED
    counted, sizes = set[VersionId](), dict[str, int]()
    for run in runs:
        top = core.paths.find(run) if run else core.index.attr(ROOT_INO)
        waiting, size_bytes, limit = [(top.ino, 0)] if top else [], 0, left // 2
        while waiting and left > limit:
            ino, cookie = waiting.pop()
            rows = node.vfs.catalog.scan(ino, cookie, PAGE_ENTRIES)
            left -= len(rows)
            waiting += [(ino, rows[-1].cookie)] if len(rows) == PAGE_ENTRIES else []
            async for attr in in_slices(row.attr for row in rows):
                if stat.S_ISDIR(attr.mode):
                    waiting.append((attr.ino, 0))
                elif stat.S_ISREG(attr.mode):
                    counted.add(core.index.version_id(attr.ino, attr.version))
                    size_bytes += _memory_of(node, attr) // attr.nlink
        sizes |= {} if waiting else {run: size_bytes}
    for series in list(node.keeper.book.series.values()) if node.keeper else ():
        async for file in in_slices(series.record.files()):
            if file.id not in counted:
                counted.add(file.id)
                others = cluster.replicas.site.copies_of(file.id) if cluster else ()
                copies = len(others) + (file.id in core.own_files.held)
                for run in sizes.keys() & directories_up(directory_of(file.key)):
                    sizes[run] += file.size * copies
    return sizes


def _memory_of(node: Node, attr: Attr) -> int:
    if node.cluster is not None:
        record, live = (
            node.cluster.replicas.locations.record(attr.ino),
            node.cluster.names.membership.arenas,
        )
        return attr.size * (1 if record is None else len(live.keys() & record.holders))
    if node.core.open_files.has_writers(attr.ino):
        attr = node.core.open_files.observe(attr)
    return 0 if node.vfs.arena.is_on_disk(attr.ino) else attr.blocks * BLOCK_BYTES
