"""Decides when the store has the last whole save of a failed command, while other ranks hang or go on. Pure.

"Nothing is left to upload" may never come true then: a rank that hangs keeps its file open, and one that goes on saves
again.
"""

from __future__ import annotations

from collections.abc import Sequence

from fs.checkpoints.names import is_log
from mount.protocol.answers import KeptSaves, UnsavedReport

LATE_NS = 5 * 10**9  # other ranks may end the same save this much later
REST_S, LONG_REST_S = 3.0, 10.0
_BEING_WRITTEN = "it is being written"  # the reason of fs.upload.round.BEING_WRITTEN


class LastUpload:
    """Follows the uploads of a cluster after a command has failed at *failed_ns*."""

    def __init__(self, failed_ns: int) -> None:
        self._until_ns = failed_ns + LATE_NS
        self._busy_s: float | None = None

    def is_done(
        self,
        unsaved: Sequence[UnsavedReport],
        series: Sequence[KeptSaves],
        running: Sequence[str],
        now_s: float,
    ) -> bool:
        """*running*: the keys of the uploads that are under way, or fail."""
        # train.log of a rank that goes on always has new lines
        owed = [
            change
            for change in unsaved
            if change.since_ns <= self._until_ns and not is_log(change.key)
        ]
        # model.pt is being replaced, and its whole version is uploaded from a copy without a name
        is_behind = any(
            saves.stored.saved_ns < min(saves.replicated.saved_ns, self._until_ns)
            for saves in series
        )
        is_sending = not all(map(is_log, running))
        is_overtaken = any(saves.stored.saved_ns > self._until_ns for saves in series)
        if not is_behind and (is_overtaken or not (owed or is_sending)):
            return True
        if self._busy_s is None or is_sending or any(map(_is_queued, owed)):
            self._busy_s = now_s
        # The rest waits for a rank that hangs, as `latest` does for step_9/rank_1.pt. Or a rule excludes the series.
        return now_s - self._busy_s >= (LONG_REST_S if is_behind else REST_S)


def _is_queued(change: UnsavedReport) -> bool:
    return change.state not in ("writing", "held") and change.reason != _BEING_WRITTEN
