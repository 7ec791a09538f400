"""Plans for the parts of one save (fs.keeper.parts) on a new mount of the object store.

Invariant: afterwards all parts are of one save, or nothing moves.
"""

from __future__ import annotations

from fs.checkpoints.records import Restoration, replace
from fs.checkpoints.undo import UndoRefusal
from fs.keeper.book import KeptSeries
from fs.keeper.parts import same_save_ns
from fs.keeper.recovering import Recoverer


async def plan_together(
    recoverer: Recoverer, parts: list[KeptSeries]
) -> dict[KeptSeries, Restoration | UndoRefusal]:
    """Returns the changes for each part, or why it has none. Takes their locks. Raises CkptfsError, FsError."""
    plans: dict[KeptSeries, Restoration | UndoRefusal] = {}
    saved_ns: dict[KeptSeries, int] = {}  # of the save that each would show after its own plan
    for series in parts:
        async with series.lock:
            plans[series] = plan = await recoverer.plan_new_mount(series)
            save = series.history.current.get("")
            if isinstance(plan, Restoration):
                saved_ns[series] = plan.back.saved_ns
            elif save is not None and save.written:
                saved_ns[series] = save.saved_ns
    if len(saved_ns) < 2:
        return plans
    oldest, margin_ns = min(saved_ns, key=saved_ns.__getitem__), same_save_ns(parts)
    reason = f"the object store lacks the part of that save in {oldest.record.homes[0]}"
    newer = [series for series in saved_ns if saved_ns[series] - saved_ns[oldest] > margin_ns]
    is_whole = not any(isinstance(plan, Restoration) for plan in plans.values())
    if is_whole and all(saved_ns[series] <= series.record.accepted_ns for series in newer):
        # All are of one save, or the job has ended with actor/ alone, and a user has waited for that.
        return plans
    for series in newer:
        async with series.lock:
            plan = recoverer.plan_return(series)
        if isinstance(plan, UndoRefusal) or abs(plan.back.saved_ns - saved_ns[oldest]) > margin_ns:
            # The store has step 5 of actor/, step 3 of critic/, and no step of both.
            refusal = UndoRefusal(
                f"{reason}, and no whole save can return: check the files before you resume"
            )
            return {part: refusal._replace(is_harmless=part is not series) for part in parts}
        # actor/ of step 5 was uploaded, and critic/ was not.
        plans[series] = replace(plan, reason=reason, is_only_lost=False)
    return plans
