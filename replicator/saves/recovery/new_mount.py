"""Plans for the parts of one save (replicator.saves.evidence.parts) on a new mount of the object store.

Invariant: afterwards all parts are of one save, or nothing moves.
"""

from fs.checkpoints.records import Restoration, replace
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.evidence.parts import apart_from, is_committed_above
from replicator.saves.recovery.recovering import Recoverer
from replicator.saves.recovery_rules.undo import UndoRefusal


async def plan_together(
    book: SeriesBook, recoverer: Recoverer, parts: list[KeptSeries]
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
    whole_ns = max(part.record.whole_ns for part in parts)
    newer = [part for part in saved_ns if saved_ns[part] > max(whole_ns, part.record.accepted_ns)]
    older = apart_from(saved_ns, max(saved_ns.values()))
    committed = [part for part in newer if is_committed_above(book, part.history.current.get(""))]
    if not older or len(committed) == len(saved_ns):
        return plans
    reason = f"the store lacks the part of that save in {older[0].record.homes[0]}"
    if committed:
        # run/meta.json is in no manifest, so it could not go back with G/.
        return _refuse(parts, committed[0], reason)
    for part in older:
        save = part.history.current.get("")
        if save and saved_ns[part] != save.saved_ns and 0 < save.last_ns <= whole_ns:
            # Only the commit above G/ and D/ is missing, and the manifest of G/ has gone on.
            return _refuse(parts, part, "the store lacks the end of that save")
    for part in newer:
        async with part.lock:
            plan = recoverer.plan_return(part)
        if isinstance(plan, UndoRefusal) or plan.back.saved_ns > whole_ns:
            # The store has step 5 of actor/, step 3 of critic/, and no step of both.
            return _refuse(parts, part, reason)
        # actor/ of step 5 was uploaded, and critic/ was not.
        plans[part] = replace(plan, reason=reason, is_only_lost=False)
    return plans


def _refuse(
    parts: list[KeptSeries], warned: KeptSeries, reason: str
) -> dict[KeptSeries, Restoration | UndoRefusal]:
    reason += ", and no complete save can be restored: check the files before you resume"
    return {part: UndoRefusal(reason, is_harmless=part is not warned) for part in parts}
