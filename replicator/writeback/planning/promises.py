"""Records in the object store which rules have retained checkpoints, so that a mount without them deletes none.

Invariants:
- No object is deleted before the record is read, and has the rules of this mount.
- A checkpoint that was uploaded while a rule retained it stays until another rule with `retain` says otherwise.
- For `every 10th`, the store has the count of a series before any checkpoint that it includes is deleted.
"""

from collections.abc import Callable
from functools import partial

import msgspec
import trio

from fs.metadata.object_table import StoredObject
from fs.policy.grouping import Grouping
from fs.policy.rules import InvalidRule, NumberedRule, Policy, RetainMode, Rule
from fs.storage.base import MANIFESTS, StoreError
from fs.storage.manifests import (
    RETENTION_KEY,
    RetainingRules,
    RetentionRecord,
    read_record,
    write_record,
)
from fs.threads import run_in_thread
from replicator.writeback.context import TransferContext

MILESTONES_KEY = f"{MANIFESTS}milestones.json"  # a `_Count` for each series
RECENT_SAVES = 100  # a new mount may not have listed them yet
POLL_S, RETRY_S = 0.2, 2.0
_NOT_READ = "the retention rules in the store are not read yet"


class _Count(msgspec.Struct):
    """The number of *saves* of a series so far. *numbers*: the positions of those that the store may have or get."""

    saves: int = 0
    numbers: dict[str, int] = {}


class Promises:
    """The rules that have applied in a store before those of *grouping*."""

    def __init__(self, grouping: Grouping) -> None:
        self._grouping = grouping
        self._past: list[tuple[Policy, int]] = []
        self._generation: int | None = None
        self._problem = _NOT_READ
        self._counts: dict[str, _Count] | None = None
        self._early: dict[str, dict[str, None]] = {}  # by series: saves before the counts were read
        self._changes = self._written = 0  # of the counts

    @property
    def problem(self) -> str:
        """Why nothing can be deleted now, or ""."""
        is_current = self._generation == self._grouping.policy.generation
        return "" if is_current and self._changes == self._written else self._problem

    @property
    def may_exist(self) -> bool:
        return bool(self._past or self.problem or self._grouping.policy.retains)

    def rules_of(self, found: StoredObject) -> list[NumberedRule]:
        """Returns the earlier rules with `retain` that have applied to an object."""
        rules = (policy.rule_for(found.key) for policy, ns in self._past if found.at_ns <= ns)
        return [rule for rule in rules if rule.retain.mode is not RetainMode.MIRROR]

    def is_milestone(
        self, series: str, name: str, list_stored: Callable[[], list[str]], nth: int
    ) -> bool:
        """Returns whether a checkpoint is an *nth* one of its series. False until the counts have been read.

        *list_stored* returns the series' checkpoints in the store, from the oldest. They may be older than the rule.
        """
        if self._counts is None:
            self._early.setdefault(series, {})[name] = None
            return False
        count = self._counts.get(series, _Count())
        if name not in count.numbers:
            stored = dict.fromkeys([*list_stored(), *self._early.pop(series, ()), name])
            new = [one for one in stored if one not in count.numbers]
            numbers = {
                one: number
                for one, number in count.numbers.items()
                if number % nth == 0 or number > count.saves - RECENT_SAVES or one in stored
            }
            numbers |= {one: number for number, one in enumerate(new, count.saves + 1)}
            count = self._counts[series] = _Count(count.saves + len(new), numbers)
            self._changes += 1
        return count.numbers[name] % nth == 0

    async def run(self, transfer: TransferContext, on_change: Callable[[], None]) -> None:
        """Updates the record at the start and after each change of the rules, until cancelled."""
        self._generation, self._counts, self._written = None, None, self._changes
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
        if self._changes != self._written:
            changes, counts = self._changes, dict(self._counts or {})
            await run_in_thread(write_record, store, MILESTONES_KEY, counts)
            self._written = changes
        elif self._counts is None and any(one.retain.nth for one in policy.rules):
            read = partial(read_record, store, MILESTONES_KEY, dict[str, _Count])
            self._counts = await run_in_thread(read, abandon_on_cancel=True) or {}
        self._generation, self._problem = generation, _NOT_READ


def _policy_of(period: RetainingRules) -> Policy:
    return Policy([Rule(path, group=group, retain=retain) for path, group, retain in period.rules])
