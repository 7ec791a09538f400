"""Moves the deleted files of a round to the trash, before its switch deletes or replaces their objects.

Invariants:
- A round waits only for a few small copies, and for those whose keys it needs. All others are made in the background,
  and their deletions wait.
- Later changes can pass such a deletion. So it is recorded as an intent first, which the next owner of the store
  finishes after the loss of all nodes (fs.storage.intents).
"""

import contextlib
import itertools
import logging
import secrets
from dataclasses import dataclass
from functools import partial

import trio

from fs.policy.series import UploadAction, UploadDecision
from fs.storage.base import StoreError, as_directory, is_silence
from fs.storage.intents import INTENTS, Intent, NameChange
from fs.storage.manifests import write_record
from fs.storage.retry import KeyRefused
from fs.storage.trash import TrashEntry
from fs.threads import for_each, in_slices, run_in_thread
from replicator.writeback.context import Events, TransferContext
from replicator.writeback.planning.differences import Difference, Differences
from replicator.writeback.planning.plan import Plan
from replicator.writeback.transfer.remains import Remains
from replicator.writeback.transfer.trash import REQUESTS, Trash, original_of

log = logging.getLogger("ckptfs.upload")

FEW_FILES, FEW_BYTES = 64, 64 << 20
INTENT_CHANGES = 20_000
YIELD_S = 0.2  # a copy in the background waits this long for uploads
MOVING = UploadDecision(UploadAction.HOLD, "it is being moved to the trash")


@dataclass
class Trashing:
    """Serves the rounds of *differences*."""

    transfer: TransferContext
    differences: Differences
    trash: Trash
    remains: Remains
    events: Events

    async def take(self, plan: Plan) -> dict[str, UploadDecision]:
        """Lets the trash take what a plan would destroy. Returns the changes that must wait for their copies."""
        trash, refusal = self.trash, self.transfer.caller.refusal
        steps = in_slices((*plan.first, *plan.uploads, *plan.last))
        wanted = {one.key: one.old async for one in steps if one.old and trash.wants(one.old)}
        if rows := [row for key, row in wanted.items() if not refusal(key)]:
            try:
                await self._begin(plan, await trash.record(rows))
            except KeyRefused as error:
                return dict.fromkeys(wanted, UploadDecision(UploadAction.HOLD, str(error)))
        return {
            key: UploadDecision(UploadAction.HOLD, refusal(key)) if refusal(key) else MOVING
            async for key, row in in_slices(wanted.items())
            if trash.wants(row)
        }

    async def _begin(self, plan: Plan, entries: list[TrashEntry]) -> None:
        trash = self.trash
        is_small = (
            as_directory(self.transfer.store) or sum(one.size for one in entries) <= FEW_BYTES
        )
        is_quick = is_small and len(entries) <= FEW_FILES
        # Otherwise the cut has an intent of its own, or there is nothing between its two ends.
        if not is_quick or (len(entries) > 1 and not plan.uploads):
            await self._intend(plan.uploads, entries)
        needed = {one.key for one in (*plan.first, *plan.uploads)}
        saved = {one.group for one in plan.uploads}
        needed |= {one.key for one in plan.last if one.group in saved}
        urgent = [one for one in entries if is_quick or one.is_pointer or one.key in needed]
        if later := set(entries).difference(urgent, trash.copying):
            trash.copying |= later
            self.events.start_task(partial(self._copy_later, sorted(later, key=original_of)))
        await for_each(urgent, self._copy, REQUESTS)

    async def _copy(self, entry: TrashEntry) -> None:
        with contextlib.suppress(KeyRefused):  # a later round tries again
            await self.trash.copy(entry)

    async def _copy_later(self, entries: list[TrashEntry]) -> None:
        limiter = self.transfer.caller.limiter

        async def copy(entry: TrashEntry) -> None:
            if limiter.borrowed_tokens >= limiter.total_tokens:
                await trio.sleep(YIELD_S)
            await self._copy(entry)

        try:
            await for_each(entries, copy, REQUESTS)
        finally:
            self.trash.copying.difference_update(entries)
            self.events.reconsider()

    async def _intend(self, uploads: list[Difference], entries: list[TrashEntry]) -> None:
        """Records the deletions that rely on none of the uploads. `gzip` deletes a file after it has written one."""
        first_ns: dict[int, int] = {}  # by user
        async for found in in_slices(uploads):
            if found.new and found.size and not found.is_output:
                uid = found.new.attr.uid
                first_ns[uid] = min(found.since_ns, first_ns.get(uid, found.since_ns))
        due = [
            entry
            async for entry in in_slices(entries)
            if entry not in self.trash.intended
            and entry.deleted_ns <= first_ns.get(entry.uid, entry.deleted_ns)
        ]
        due.sort(key=original_of, reverse=True)  # a directory leaves after its files
        for page in itertools.batched(due, INTENT_CHANGES, strict=False):
            key = f"{INTENTS}{secrets.token_hex(16)}.json"
            changes = tuple(NameChange(one.key, one.etag, spare=one.copy) for one in page)
            self.remains.running.add(key)
            self.trash.intended.update(page)
            try:
                write = partial(self._write, key, Intent(3, (), changes, is_whole=True))
                await self.transfer.caller.call(key, "writing", write)
            finally:
                self.events.start_task(partial(self._end_intent, key, page))

    def _write(self, key: str, intent: Intent | None) -> None:
        try:
            write_record(self.transfer.store, key, intent, 0o600)
        except StoreError as error:
            self.remains.has_intents = True
            if intent and is_silence(error):
                raise
            log.info("cannot update the intent of a deletion: %s", error)

    async def _end_intent(self, key: str, entries: tuple[TrashEntry, ...]) -> None:
        try:
            async for entry in in_slices(entries):
                while self._is_leaving(entry):
                    await self.events.next_progress()
            await run_in_thread(self._write, key, None)
        finally:
            self.remains.running.discard(key)
            self.trash.intended.difference_update(entries)
        self.events.report_progress()

    def _is_leaving(self, entry: TrashEntry) -> bool:
        row, differences = self.transfer.objects.get(entry.key), self.differences
        if row is None or original_of(row) != original_of(entry):
            return False
        found, decision = differences.at(entry.key), differences.decisions.get(entry.key)
        is_skipped = decision is not None and decision.action is UploadAction.SKIP
        return not differences.is_examined(row.ino) or bool(found and not (found.new or is_skipped))
