"""Holds back a small file until the store has the weights that its writer closed before it in the same save.

A job writes 4/model.pt, then the empty 4/done, and resumes from the highest directory with that marker. ckptfs knows
neither name, but the record of writers shows that they belong together.

Invariants:
- Pointers and the files of named checkpoints have their own order (replicator.writeback.planning.plan). A file that a
  user asks for, or that has no record, never waits.
- Nothing waits for a file that is never uploaded.
- Nor does a synced file wait that grows, or lies in a directory apart from the weights: later changes may rely on it.
- If a rule only delays or skips the weights, results such as scores.json do not wait. Markers and state files do.
"""

from fs.checkpoints.kinds import LOG, SMALL_BYTES, UNSURE, kind_of
from fs.policy.series import UploadAction, UploadDecision
from fs.threads import in_slices
from fs.types import InodeNumber
from fs.writers.bursts import saves_of
from fs.writers.writes import Write, WriterId
from replicator.writeback.context import TransferContext
from replicator.writeback.planning.differences import Difference
from replicator.writeback.planning.scheduler import Schedule


class Followers:
    """Examines the *uploads* of one plan."""

    def __init__(
        self, transfer: TransferContext, schedule: Schedule, uploads: list[Difference]
    ) -> None:
        self._transfer = transfer
        self._schedule = schedule
        self._node_ids = transfer.index.node_ids
        self._uploads = uploads
        self._planned = {upload.key for upload in uploads}

    async def find(self) -> dict[str, UploadDecision]:
        """Returns the uploads that have to wait, and why."""
        held: dict[str, UploadDecision] = {}
        by_writer: dict[WriterId, dict[InodeNumber, Difference]] = {}
        async for upload in in_slices(filter(_may_follow, self._uploads)):
            assert upload.new is not None
            write = self._schedule.book.writers.last_write(self._node_ids.ino(upload.new.attr.ino))
            if write is None:
                continue
            if write.writer not in by_writer:
                by_writer[write.writer] = self._awaited_weights(write.writer)
            weights = by_writer[write.writer].get(write.ino)
            if weights is not None and (decision := self._decide(upload, weights)):
                held[upload.key] = decision
        return held

    def _awaited_weights(self, writer_id: WriterId) -> dict[InodeNumber, Difference]:
        """Returns, for small files of a process, earlier weights of their save that this plan does not upload."""
        book = self._schedule.book
        writer = book.writers.get(writer_id)
        if writer is None or not any(
            write.is_data and self._left_out(write) for write in writer.writes
        ):
            return {}
        awaited: dict[InodeNumber, Difference] = {}
        for save in saves_of(writer.writes, book.group_of, writer.loaded):
            weights, large = None, set(save.large)
            for write in sorted(save.files.values(), key=lambda write: write.ended_ns):
                if write in large:
                    weights = weights or self._left_out(write)
                elif weights is not None:
                    awaited[write.ino] = weights
                else:
                    awaited.pop(write.ino, None)  # a later save has rewritten the file
        return awaited

    def _left_out(self, write: Write) -> Difference | None:
        """Returns the pending upload of a written file, unless it is in the plan."""
        node = self._node_ids.node(write.ino)
        for pending in self._schedule.differences.of(node):
            is_of_file = pending.new is not None and pending.new.attr.ino == node
            is_missing = (
                is_of_file and pending.has_new_contents and pending.key not in self._planned
            )
            if is_missing and not self._schedule.is_excluded(pending.key, node):
                return pending
        return None

    def _decide(self, upload: Difference, weights: Difference) -> UploadDecision | None:
        is_apart = not weights.key.startswith(upload.key[: upload.key.rfind("/") + 1])
        if upload.is_synced and upload.size and (is_apart or upload.is_output):
            return None
        reason = f"it was saved after {weights.key}, which is not uploaded"
        action = self._schedule.decide(weights, self._transfer.now_ns()).action
        if action is UploadAction.UPLOAD:
            return UploadDecision(UploadAction.HOLD, reason)
        may_steer_a_resume = not upload.size or kind_of(upload.key) not in (LOG, UNSURE)
        return UploadDecision(action, reason) if may_steer_a_resume else None


def _may_follow(upload: Difference) -> bool:
    has_own_order = upload.checkpoint or upload.new_names or upload.old_names or upload.forced
    return upload.has_new_contents and upload.size <= SMALL_BYTES and not has_own_order
