"""Step 2 of a round: finds the differences that must wait, and orders the rest (replicator.writeback.planning.plan)."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from fs.metadata.paths import paths_above
from fs.policy.series import UploadAction, UploadDecision
from fs.threads import in_slices, run_in_thread
from replicator.writeback.context import TransferContext
from replicator.writeback.planning.differences import Difference, Differences
from replicator.writeback.planning.followers import Followers
from replicator.writeback.planning.plan import PathSet, Plan, make_plan
from replicator.writeback.planning.scheduler import Schedule

_DIRECTORY_MAY_FOLLOW = UploadDecision(
    UploadAction.HOLD, "its new owner needs no copy if its directory gets that owner too"
)


@dataclass
class Planner:
    """Plans the rounds of all units. *waits_for_directory*: see replicator.writeback.transfer.inheritance."""

    transfer: TransferContext
    schedule: Schedule
    differences: Differences
    waits_for_directory: Callable[[Difference, int], bool]

    async def plan(
        self, changes: Mapping[str, Difference], held: Mapping[str, UploadDecision]
    ) -> Plan:
        return await run_in_thread(make_plan, changes, held, self.transfer.sizes.single_put_bytes)

    async def hold_followers(self, plan: Plan) -> dict[str, UploadDecision]:
        """Returns the small files of a plan that wait for weights which it lacks."""
        return await Followers(self.transfer, self.schedule, plan.uploads).find()

    async def hold_by_rules(
        self, unit: str, changes: Mapping[str, Difference]
    ) -> dict[str, UploadDecision]:
        """Returns which differences must wait, and why."""
        held = self._held_by_pointers(unit, changes)
        now_ns = self.transfer.now_ns()
        for pointer in [found for found in changes.values() if found.new_names]:
            self.schedule.take_named(pointer, now_ns)
        async for found in in_slices(changes.values()):
            decision = self.schedule.decide(found, now_ns)
            if found.new is not None and (reason := self.transfer.caller.refusal(found.key)):
                held[found.key] = UploadDecision(UploadAction.HOLD, reason)
            elif decision.action is not UploadAction.UPLOAD:
                held[found.key] = decision
            elif self.waits_for_directory(found, now_ns) and self._may_wait(found.key):
                held[found.key] = _DIRECTORY_MAY_FOLLOW
        return held

    def _may_wait(self, key: str) -> bool:
        """Returns whether no user and no drain waits for a change. A cut also forces the keeper's targets."""
        is_awaited = any(path in self.schedule.awaited for path in paths_above(key))
        return not (key in self.differences.forced or is_awaited or self.schedule.draining)

    def _held_by_pointers(
        self, unit: str, changes: Mapping[str, Difference]
    ) -> dict[str, UploadDecision]:
        """Returns the differences that wait because of pointers from one unit into another.

        A pointer waits until older changes of the files that it names are uploaded. If a pointer has changed, the
        objects that its old version names stay until the object store has the new version.
        """
        held: dict[str, UploadDecision] = {}
        for pointer in list(self.differences.pointers.values()):
            if pointer.unit == unit:
                cause = self._find_older(pointer, pointer.new_names)
                if cause is not None and pointer.key in changes:
                    decision = self.differences.decisions.get(cause.key)
                    action = UploadAction.HOLD if decision is None else decision.action
                    text = f"it names {cause.key}, which is not uploaded"
                    held[pointer.key] = UploadDecision(action, text)
            elif any(self.differences.unit_of(each) == unit for each in pointer.old_names):
                names = PathSet(set(pointer.old_names) - set(pointer.new_names))
                reason = f"stays until {pointer.key}, which names it, is replaced"
                for key, found in changes.items():
                    if found.old is not None and names.overlaps_file(key):
                        held[key] = UploadDecision(UploadAction.HOLD, reason)
        return held

    def _find_older(self, pointer: Difference, names: tuple[str, ...]) -> Difference | None:
        """Returns a change of something that a pointer names in another unit, if it is older than the pointer."""
        if pointer.new is None:
            return None
        at_ns = pointer.new.attr.ctime_ns  # `since_ns` may be the time of an earlier version
        for named in names:
            unit = self.differences.unit_of(named + "/")
            changes = self.differences.units.get(unit)
            if not changes or unit == pointer.unit:
                continue
            below = PathSet([named])
            for found in changes.values():
                if found.since_ns <= at_ns and below.overlaps_file(found.key):
                    return found
        return None
