"""Decides when the store has the last whole save of a failed command, while other ranks hang or go on. Pure.

"Nothing is left to upload" may never come true then: a rank that hangs keeps its file open, and one that goes on saves
again.
"""

from collections.abc import Sequence
from posixpath import dirname

from mount.protocol.answers import KeptSaves, UnsavedReport

LATE_NS = 5 * 10**9  # other ranks may end the same save this much later
REST_S, LONG_REST_S = 3.0, 10.0
_BEING_WRITTEN = (
    "it is being written"  # the reason of replicator.writeback.cutting.cut_order.BEING_WRITTEN
)


class LastUpload:
    """Follows the uploads of a cluster after a command has failed at *failed_ns*.

    `is_stuck`: the store has an older save than the RAM. Ranks that hang have overwritten the newer one before its
    upload began, and only the recovery after their end brings it back.
    """

    def __init__(self, failed_ns: int) -> None:
        self._failed_ns = failed_ns
        self._until_ns = failed_ns + LATE_NS
        self.is_stuck = False
        self._running: set[str] = set()
        self._sent: set[str] = set()
        self._busy_s: float | None = None
        self._looked_s = 0.0

    def note_pause(self, now_s: float) -> None:
        """Notes that the store or a node is silent. The time since the last look then ends no wait."""
        paused_s, self._looked_s = now_s - self._looked_s, now_s
        if self._busy_s is not None:
            self._busy_s += paused_s

    def is_done(
        self,
        unsaved: Sequence[UnsavedReport],
        series: Sequence[KeptSaves],
        running: Sequence[str],
        now_s: float,
    ) -> bool:
        """*running*: the keys of the uploads that are under way, or fail."""
        self._looked_s = now_s
        owed = [change for change in unsaved if change.since_ns <= self._until_ns]
        files = [change for change in owed if not change.is_output]
        # error.log has the traceback. The output of a rank that goes on may always have newer bytes.
        lacks_output = any(
            change.state not in ("writing", "held") and change.stored_ns < self._failed_ns
            for change in owed
            if change.is_output
        )
        return self._has_saves(files, series, running, now_s) and not lacks_output

    def _has_saves(
        self,
        owed: Sequence[UnsavedReport],
        series: Sequence[KeptSaves],
        running: Sequence[str],
        now_s: float,
    ) -> bool:
        # model.pt may be saved again before each upload ends. A later save of it in the store is as good.
        later = {saves.stored.key for saves in series if saves.stored.saved_ns > self._until_ns}
        # That save may include optim.pt beside it, but not final.pt, whose first upload has yet to end.
        self._sent |= self._running.difference(running)
        self._running = set(running)
        later |= {key for key in self._sent if dirname(key) in map(dirname, later)}
        owed = [change for change in owed if change.key not in later]
        # model.pt is being replaced, and its whole version is uploaded from a copy without a name
        behind = [
            saves
            for saves in series
            if saves.stored.saved_ns < min(max(saves.whole_ns, saves.uploading_ns), self._until_ns)
        ]
        self.is_stuck = any(saves.stored.saved_ns for saves in behind)
        if not (owed or behind):
            return True
        is_busy = any(saves.uploading_ns for saves in behind) or any(
            _is_queued(change) or change.key in running for change in owed
        )
        if self._busy_s is None or is_busy:
            self._busy_s = now_s
        # The rest waits for a rank that hangs, as `latest` does for step_9/rank_1.pt. Or a rule excludes the series.
        return now_s - self._busy_s >= (LONG_REST_S if behind else REST_S)


def _is_queued(change: UnsavedReport) -> bool:
    return change.state not in ("writing", "held") and change.reason != _BEING_WRITTEN
