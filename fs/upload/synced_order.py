"""Says which changes of a cut wait behind a file that the store cannot get. Pure.

Invariants:
- No later change of its owner passes a synced file, except new lines of a log that is not synced: they may say why.
- Any other file holds up only what belongs to it. Later deletions wait too: without ckptfs,
  `gzip` would have failed and left the original.
"""

from __future__ import annotations

from collections.abc import Iterable

from fs.checkpoints.names import is_log, recognise
from fs.checkpoints.records import may_hold_weights
from fs.policy.series import UploadAction, UploadDecision
from fs.storage.base import SPARE
from fs.upload.differences import Difference


def must_precede(found: Difference) -> bool:
    """Returns whether later changes may rely on a file. A checkpoint is ordered by its pointers."""
    goes_on = found.is_output or (found.is_stepwise and recognise(found.key) is None)
    return found.is_synced and found.size > 0 and (goes_on or not found.checkpoint)


def is_plain_log(found: Difference) -> bool:
    """Returns whether a change only adds lines that users follow, and that no program has synced."""
    return found.has_new_contents and is_log(found.key) and not found.is_synced


def is_side_file(found: Difference) -> bool:
    """Returns whether a cut without this file is no mixture of two saves."""
    if found.checkpoint or found.is_synced or found.new_names or found.key.endswith("/"):
        return False
    is_report = not may_hold_weights(found.key, 1 << 40) and not found.key.endswith(".json")
    return found.has_new_contents and (found.old is None or found.is_output or is_report)


def held_behind(missing: Difference, changes: Iterable[Difference]) -> dict[str, UploadDecision]:
    """Returns the changes that wait for a synced file."""
    assert missing.new is not None
    reason = f"it may rely on {missing.key}, which was synced before it and is not uploaded"
    decision, held = UploadDecision(UploadAction.HOLD, reason), {}
    since_ns = missing.since_ns
    for found in sorted(changes, key=_changed_ns, reverse=True):
        owner = found.new.attr if found.new else found.old
        if _changed_ns(found) < since_ns:
            break
        if owner is None or owner.uid != missing.new.attr.uid or found.key.startswith(SPARE):
            continue
        is_above = found.key.endswith("/") and missing.key.startswith(found.key)
        if not (is_plain_log(found) or is_above):
            held[found.key] = decision
            if must_precede(found):  # earlier changes may rely on its earlier bytes
                since_ns = min(since_ns, found.since_ns)
    return held


def _changed_ns(found: Difference) -> int:
    times_ns = (found.new.attr.ctime_ns, found.new.attr.mtime_ns) if found.new else (0,)
    return max(found.since_ns, *times_ns)


def deletions_behind(
    unfit: Difference, deletions: Iterable[Difference]
) -> dict[str, UploadDecision]:
    """Returns the deletions that wait for a file that the store does not take."""
    reason = f"it was deleted after {unfit.key} was written, which the store does not take"
    return {
        found.key: UploadDecision(UploadAction.HOLD, reason)
        for found in deletions
        if found.since_ns >= unfit.since_ns
        and not (found.checkpoint or found.key.startswith(SPARE))
    }
