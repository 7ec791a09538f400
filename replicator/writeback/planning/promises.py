"""Records in the object store which rules have retained checkpoints, so that a mount without them deletes none.

Invariants:
- No object is deleted before the record is read, and has the rules of this mount.
- A checkpoint that was uploaded while a rule retained it stays until another rule with `retain` says otherwise.
"""

from collections.abc import Callable

import msgspec
import trio

from fs.metadata.object_table import StoredObject
from fs.policy.grouping import Grouping
from fs.policy.rules import InvalidRule, NumberedRule, Policy, RetainMode, Rule
from fs.storage.base import StoreError
from fs.storage.manifests import (
    RETENTION_KEY,
    RetainingRules,
    RetentionRecord,
    read_record,
    write_record,
)
from fs.threads import run_in_thread
from replicator.writeback.context import TransferContext

POLL_S, RETRY_S = 0.2, 2.0
_NOT_READ = "the retention rules in the store are not read yet"


class Promises:
    """The rules that have applied in a store before those of *grouping*."""

    def __init__(self, grouping: Grouping) -> None:
        self._grouping = grouping
        self._past: list[tuple[Policy, int]] = []
        self._generation: int | None = None
        self._problem = _NOT_READ

    @property
    def problem(self) -> str:
        """Why nothing can be deleted now, or ""."""
        return "" if self._generation == self._grouping.policy.generation else self._problem

    @property
    def may_exist(self) -> bool:
        return bool(self._past or self.problem or self._grouping.policy.retains)

    def rules_of(self, found: StoredObject) -> list[NumberedRule]:
        """Returns the earlier rules with `retain` that have applied to an object."""
        rules = (policy.rule_for(found.key) for policy, ns in self._past if found.at_ns <= ns)
        return [rule for rule in rules if rule.retain.mode is not RetainMode.MIRROR]

    async def run(self, transfer: TransferContext, on_change: Callable[[], None]) -> None:
        """Updates the record at the start and after each change of the rules, until cancelled."""
        self._generation = None
        while True:
            if self.problem and transfer.may_commit():
                try:
                    await self._update(transfer)
                    on_change()
                except (StoreError, InvalidRule) as error:
                    self._problem = f"{_NOT_READ}: {error}"
                    await trio.sleep(RETRY_S)
            await trio.sleep(POLL_S)

    async def _update(self, transfer: TransferContext) -> None:
        policy, store = self._grouping.policy, transfer.store
        generation, retains = policy.generation, policy.retains
        rules = tuple((each.rule.path, each.rule.group, each.rule.retain) for each in policy.rules)
        record = await run_in_thread(
            read_record, store, RETENTION_KEY, RetentionRecord, abandon_on_cancel=True
        )
        before = () if record is None else record.periods
        past = [
            msgspec.structs.replace(each, until_ns=each.until_ns or transfer.now_ns())
            for each in before
            if each.rules != rules
        ]
        periods = (*past, RetainingRules(rules)) if retains else tuple(past)
        self._past = [(_policy_of(each), each.until_ns) for each in past]
        if periods != before:
            await run_in_thread(write_record, store, RETENTION_KEY, RetentionRecord(1, periods))
        self._generation, self._problem = generation, _NOT_READ


def _policy_of(period: RetainingRules) -> Policy:
    return Policy([Rule(path, group=group, retain=retain) for path, group, retain in period.rules])
