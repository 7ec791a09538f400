"""Says which changes of a cut wait behind a file that the store cannot get. Pure.

Invariants:
- No later change of its owner passes a synced file, except new lines of a log that is not synced: they may say why.
- A refused *side file*, such as a plot, holds up only what belongs to it. Later deletions wait too: without ckptfs,
  `gzip` would have failed and left the original.
"""

import math
from collections.abc import Collection, Container, Iterable

from fs.checkpoints.completeness import role_of
from fs.checkpoints.kinds import LOG, WEIGHTS, Suffix, kind_of
from fs.checkpoints.names import is_staged
from fs.policy.series import UploadAction, UploadDecision
from fs.storage.base import SPARE
from replicator.writeback.planning.differences import Difference


def must_precede(found: Difference) -> bool:
    """Returns whether later changes may rely on a file. A checkpoint is ordered by its pointers."""
    goes_on = found.is_output or found.is_stepwise
    return found.is_synced and found.size > 0 and (goes_on or not found.checkpoint)


def is_plain_log(found: Difference) -> bool:
    """Returns whether a change only adds lines that users follow, and that no program has synced."""
    return found.has_new_contents and kind_of(found.key) is LOG and not found.is_synced


def side_files(changes: Collection[Difference]) -> set[str]:
    """Returns the keys without which a cut goes on if the store refuses them."""
    written = [one for one in changes if one.has_new_contents and not one.key.endswith("/")]
    saved = {
        role_of(one.key) for one in written if kind_of(one.key) is WEIGHTS and not one.is_output
    }
    keys = set()
    for found in written:
        if (
            found.checkpoint
            or found.new_names
            or (found.is_stepwise and (found.old or found.is_output))
        ):
            continue
        is_report = Suffix.FOR_PEOPLE.fits(found.key) or Suffix.VIDEO.fits(found.key)
        if not (found.old is None or found.is_output or is_report):
            continue  # the store would have files of two saves
        # A synced export holds up no checkpoint, but batch_7.npy holds up progress.json.
        is_beside_save = len(saved) > (role_of(found.key) in saved)
        if not found.is_synced or is_beside_save or is_report:
            keys.add(found.key)
    return keys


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


def needed_checkpoints(
    changes: Collection[Difference], changing: Container[str], held: Container[str]
) -> set[str]:
    """Returns the *changing* checkpoints with a synced file that another change would pass."""
    passing = [
        found
        for found in changes
        if not (found.group in changing or found.key in held or is_plain_log(found))
        if not (found.key.endswith("/") or found.key.startswith(SPARE))
        if found.new is not None or not found.checkpoint
    ]
    if not passing:  # a log passes a save, but not a file that is synced step by step
        stepwise = {one.group for one in changes if one.is_stepwise and not one.is_recorded}
        return (
            set(filter(changing.__contains__, stepwise))
            if any(map(is_plain_log, changes))
            else set()
        )
    # Stores through a mapping change no time.
    last_ns = max(math.inf if one.is_stepwise else _changed_ns(one) for one in passing)
    # Any earlier change counts: a synced file may have taken the place of another one since.
    begun = {one.group for one in changes if one.since_ns <= last_ns or one.is_stepwise}
    return begun & {one.group for one in changes if one.is_synced and one.group in changing}


def last_reliance_ns(changes: Iterable[Difference]) -> int:
    """Returns the time of the last synced change that is no part of a save, and so may rely on one."""
    others = (
        one
        for one in filter(must_precede, changes)
        if one.is_output or not (kind_of(one.key) is WEIGHTS or is_staged(one.key))
    )
    return max(map(_changed_ns, others), default=-1)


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
