"""Chooses the checkpoint that a tier (the RAM of other nodes, or the object store) gets next. Pure.

Invariants:
- A target is finished, even if the job deletes it. It is given up only if it can no longer be copied.
- While the job writes pointers, a checkpoint whose pointer is unknown does not replace one with a pointer.
- An older checkpoint replaces the safe one only if the job has nothing newer: a user has deleted the newest.
"""

from collections.abc import Awaitable, Callable, Sequence

from fs.checkpoints.records import TierRecord, WholeSave


async def choose_target(
    tier: TierRecord,
    candidates: Sequence[WholeSave],
    *,
    can_copy: Callable[[WholeSave], Awaitable[bool]],
    is_due: Callable[[WholeSave], Awaitable[bool]],
    has_newer: bool,
) -> TierRecord:
    """Returns *tier* with its next target. *candidates*: the complete checkpoints, the newest first.

    *has_newer*: whether the safe checkpoint, or a later save, has any names.
    """
    safe, target = tier.safe, tier.target
    if safe is not None and safe.pointers and candidates and candidates[0].pointers:
        candidates = [each for each in candidates if each.pointers]
    if target is not None:
        grown = (each for each in candidates if each.continues(target))
        for checkpoint in (*grown, target):
            if await can_copy(checkpoint):
                return TierRecord(safe, checkpoint)
    for checkpoint in candidates:
        is_older = (
            safe is not None
            and safe.label != checkpoint.label
            and checkpoint.saved_ns < safe.saved_ns
        )
        if checkpoint == safe or (is_older and has_newer):
            break
        if await is_due(checkpoint) and await can_copy(checkpoint):
            return TierRecord(safe, checkpoint)
    return TierRecord(safe)
