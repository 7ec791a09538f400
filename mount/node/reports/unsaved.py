"""Reports the changes that the object store lacks, as far as this node knows them."""

from collections.abc import Callable

import msgspec
import trio

from fs.checkpoints.kinds import BESIDE_SAVES, kind_of
from fs.metadata.object_table import StoredObject
from fs.metadata.usage import usage_of
from fs.storage.base import StoreError
from fs.threads import in_slices
from mount.node.node import Node
from mount.node.reports.status import upload_status
from mount.protocol.answers import (
    MAX_LISTED,
    RemainingFiles,
    StoreProgress,
    UnsavedAnswer,
    UnsavedReport,
    WaitAnswer,
)
from mount.protocol.permissions import caller, hide_names
from replicator.writeback.durability import SKIPPED, Unsaved

EXAMINED_CHANGES = 256  # further ones are only counted, unless a rule skips some
POLL_S = 1.0
CONFIRM_S = 10.0  # the store gets this long to answer, even if the client's timeout is shorter


class Unconfirmed(StoreError):
    """The object store does not confirm that it still has files; *answer* lists them.

    *unknown*: the errors by object key; {} without an answer.
    """

    def __init__(self, unknown: dict[str, StoreError]) -> None:
        text = "the store does not confirm that it has the file"
        found = {key: str(error) for key, error in unknown.items()} or {"": "no answer"}
        unsaved = [
            UnsavedReport(key, 0, 0, "unconfirmed", f"{text}: {error}")
            for key, error in found.items()
        ]
        self.answer = WaitAnswer(unsaved[:MAX_LISTED], len(unsaved), timed_out=True)
        super().__init__(unsaved[0].reason)


def store_progress(node: Node, writing: str = "", key: str = "") -> StoreProgress:
    """Returns the progress of the uploads at or below *key*. *writing*: an open file that the command waits for."""
    return msgspec.convert({**upload_status(node, key), "writing": writing}, StoreProgress)


def report_change(node: Node, unsaved: Unsaved) -> UnsavedReport:
    """Describes a change, and says why it waits."""
    reason = unsaved.reason
    if not reason and (troubles := node.require_uploads().durability.troubles()):
        reason = "queued behind another upload, which fails"
        if caller.get().is_manager:  # others may not see the name of that file
            reason = f"queued behind {troubles[0].key}: {troubles[0].reason}"
    if not reason and node.cluster is not None:
        reason = node.cluster.health.why_waiting()
    report = UnsavedReport(*unsaved[:4], reason or "queued behind other uploads")
    core = node.core
    if (attr := core.paths.find(unsaved.key)) is not None:
        report.is_output = kind_of(unsaved.key, use=usage_of(core.index, attr.ino)) in BESIDE_SAVES
        stored = core.objects.get(unsaved.key)
        if stored is not None and 0 < stored.mtime_ns < attr.mtime_ns:
            report.stored_ns = stored.mtime_ns
    return report


def open_file_reports(node: Node, key: str) -> list[UnsavedReport]:
    """Returns the files at or below a key that are open for writing on this node."""
    durability = node.require_uploads().durability
    return [report_change(node, unsaved) for unsaved in durability.unsaved_written(key)]


def open_only_here(node: Node, key: str) -> list[UnsavedReport]:
    """Like `open_file_reports`, unless the publishing node knows these files. Hides names."""
    reports = [] if node.coordinator.is_publisher else open_file_reports(node, key)
    return hide_names(UnsavedAnswer(reports), node.core.index).unsaved


async def summarize_unsaved[Remaining: RemainingFiles](
    node: Node, key: str, kind_of_answer: type[Remaining]
) -> Remaining:
    """Counts the unsaved and the skipped files at or below a key, and lists the first of each."""
    durability = node.require_uploads().durability
    differences = durability.differences
    await differences.update()
    writing = list(durability.unsaved_written(key))
    is_partial = differences.count(key) > EXAMINED_CHANGES and not differences.count_skipped(key)
    total = differences.count(key) + sum(not differences.is_pending(file.key) for file in writing)
    limit = EXAMINED_CHANGES if is_partial else differences.count(key)
    changes = writing + [change for _, change in await durability.unsaved_page(key, 0, limit)]
    listed: list[UnsavedReport] = []
    unsaved: set[str] = set()  # a file can have several changes
    skipped: set[str] = set()
    async for change in in_slices(changes):
        alike = skipped if change.state == SKIPPED else unsaved
        if change.key not in alike and len(alike) < MAX_LISTED:
            listed.append(report_change(node, change))
        alike.add(change.key)
    unsaved_count = total - len(skipped) if is_partial else len(unsaved)
    return kind_of_answer(listed, unsaved_count, len(skipped))


async def missing_objects(
    node: Node, objects: Callable[[], list[StoredObject]], deadline_s: float
) -> set[str]:
    """Returns the keys of those *objects* that the store lacks. Their files go, or are uploaded again.

    Raises Unconfirmed if the store does not answer.
    """
    while True:
        checked = None
        with trio.move_on_at(max(deadline_s, trio.current_time() + CONFIRM_S)):
            checked = await node.require_uploads().confirm(objects())
        if checked is not None and not checked.unknown:
            return checked.missing
        if trio.current_time() >= deadline_s:
            raise Unconfirmed({} if checked is None else checked.unknown)
        await trio.sleep(POLL_S)
