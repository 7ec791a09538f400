"""The one set of rules that all nodes of a cluster apply. etcd has it, and each node's database a copy.

Invariants:
- The first node sets the rules, and `ckptfs config reload` replaces them. A mount replaces them only if all live nodes
  were started with its rules. It never removes all rules, and never undoes a reload.
- Without etcd, a node applies the rules that it saw last. It writes them back if etcd has lost them.
- Paths are relative to the mount, so nodes may have different mountpoints.
"""

import hashlib
import logging
import time
from collections.abc import Callable, Collection
from typing import Annotated

import msgspec

from fs.metadata.database import Index
from fs.policy.rules import Policy, Rule
from replicator.cluster.etcd import Etcd, Kv, Txn, Unavailable, below, follow
from replicator.cluster.schema import NODES, RULES_KEY, BadRecord, NodeRecord, decode, node_key

log = logging.getLogger("ckptfs.cluster")

RECORD_NOTE, AGREED_NOTE = "cluster_rules", "cluster_rules_agreed"
MAX_OUTDATED = 32
ATTEMPTS = 10
LISTED = 3  # rules or nodes in a warning


class RulesRecord(msgspec.Struct, frozen=True):
    """The rules of a cluster, and the node that set them.

    *serial*: higher in a later record. *outdated*: fingerprints of rules that a reload has replaced.
    """

    rules: list[Rule]
    node: str
    serial: Annotated[int, msgspec.Meta(ge=0)]
    outdated: list[str] = []

    def encode(self) -> bytes:
        """Leaves out defaults, so that a release with fewer rule keys can read the record."""
        rules = [rule.given() for rule in self.rules]
        return msgspec.json.encode(msgspec.structs.asdict(self) | {"rules": rules})


def fingerprint(rules: list[Rule]) -> str:
    """Returns a short text that identifies a set of rules."""
    data = msgspec.json.encode([rule.given() for rule in rules], order="sorted")
    return hashlib.sha256(data).hexdigest()[:16]


def after_start(
    current: RulesRecord | None, own: list[Rule], node: str, others: Collection[str], now_ns: int
) -> RulesRecord:
    """Returns the record that applies after a node has started with the rules *own*.

    *others*: the fingerprints of the other live nodes.
    """
    if current is None:
        # the serial is low: if etcd has lost a record, a node that remembers it wins
        return RulesRecord(own, node, int(bool(own)))
    mine = fingerprint(own)
    if not own or own == current.rules or mine in current.outdated or set(others) - {mine}:
        return current
    return RulesRecord(own, node, max(now_ns, current.serial + 1), current.outdated)


def after_reload(
    current: RulesRecord | None, rules: list[Rule], node: str, now_ns: int
) -> RulesRecord:
    """Returns the record that applies after a user has loaded *rules*."""
    if current is None:
        return RulesRecord(rules, node, now_ns)
    if rules == current.rules:
        return current
    outdated = dict.fromkeys([*current.outdated, fingerprint(current.rules)])
    outdated.pop(fingerprint(rules), None)
    return RulesRecord(rules, node, max(now_ns, current.serial + 1), list(outdated)[-MAX_OUTDATED:])


class ClusterRules:
    """Keeps `policy` equal to the rules of the cluster. *own*: the rules in the settings of this *node*."""

    def __init__(self, index: Index, node: str, own: list[Rule]) -> None:
        self._index = index
        self._node = node
        self._own = own
        self._on_change: Callable[[], None] | None = None  # while `run` runs
        self._problem = ""
        self.own_fingerprint = fingerprint(own)
        self.record = self._decode(index.note(RECORD_NOTE))
        self.policy = Policy(own if self.record is None else self.record.rules)

    async def join(self, etcd: Etcd) -> None:
        """Reads or sets the rules for a new mount. Raises EtcdError."""
        with self._index.transaction():
            self._index.set_note(AGREED_NOTE, b"")
        await self._offer(etcd, may_replace=True)

    async def refresh(self, etcd: Etcd) -> None:
        """Reads the rules, and writes them if etcd lacks them. Raises EtcdError."""
        await self._update(etcd, lambda current: current)
        if self.record is None:
            await self._offer(etcd, may_replace=False)

    async def reload(self, etcd: Etcd, rules: list[Rule]) -> bool:
        """Makes all nodes apply *rules*. Returns whether the cluster had other ones. Raises EtcdError."""
        return await self._update(
            etcd,
            lambda current: after_reload(current, rules, self._node, time.time_ns()),
            replaces_invalid=True,
        )

    async def answer(self, etcd: Etcd, new_rules: list[Rule] | None) -> dict[str, object]:
        """Executes the control command `rules`. *new_rules*: None changes nothing. Raises EtcdError."""
        changed = False
        if new_rules is not None:
            changed = await self.reload(etcd, new_rules)
        rules = [numbered.rule for numbered in self.policy.rules]
        node = self._node if self.record is None else self.record.node
        return {"rules": rules, "node": node, "changed": changed, "are_own": rules == self._own}

    async def run(self, etcd: Etcd, on_change: Callable[[], None]) -> None:
        """Follows changes until cancelled. *on_change* is called when `policy` changes."""
        self._on_change = on_change

        async def on_event(kvs: list[Kv], snapshot_revision: int) -> None:
            await self.refresh(etcd)

        await follow(etcd, RULES_KEY, on_event)

    async def _offer(self, etcd: Etcd, *, may_replace: bool) -> None:
        kvs, _ = await etcd.get_range(*below(NODES))
        others = {_fingerprint_in(kv) for kv in kvs if kv.key != node_key(self._node)}

        def choose(current: RulesRecord | None) -> RulesRecord | None:
            if current is not None and not may_replace:
                return current
            return after_start(current, self._own, self._node, others, time.time_ns())

        await self._update(etcd, choose)

    async def _update(
        self,
        etcd: Etcd,
        choose: Callable[[RulesRecord | None], RulesRecord | None],
        *,
        replaces_invalid: bool = False,
    ) -> bool:
        """Stores and applies the record that *choose* makes of the newest known one. Returns whether it wrote."""
        for _ in range(ATTEMPTS):
            kv, _ = await etcd.get(RULES_KEY)
            stored = self._decode(kv.value)
            if self._problem and not replaces_invalid:
                return False
            known = (record for record in (stored, self.record) if record is not None)
            wanted = choose(max(known, key=lambda record: record.serial, default=None))
            if wanted is None:
                return False
            txn = Txn().require_revision(RULES_KEY, kv.revision).put(RULES_KEY, wanted.encode())
            if wanted == stored or (await etcd.txn(txn)).succeeded:
                self._problem = ""
                self._apply(wanted)
                return wanted != stored
        raise Unavailable("other nodes are changing the rules of the cluster; try again")

    def _decode(self, value: bytes | None) -> RulesRecord | None:
        was_logged, self._problem = bool(self._problem), ""
        try:
            return None if value is None else msgspec.json.decode(value, type=RulesRecord)
        except (ValueError, msgspec.DecodeError, RecursionError) as error:
            self._problem = (
                f"cannot read the rules of the cluster ({error}), so this node keeps its previous ones: upgrade it, "
                "or replace them with `ckptfs config reload --rules`"
            )
            if not was_logged:
                log.error("%s", self._problem)
            return None

    def _apply(self, record: RulesRecord) -> None:
        if self.record is not None and record.serial < self.record.serial:
            return  # another task has read a later one meanwhile
        with self._index.transaction():
            self._index.set_note(RECORD_NOTE, record.encode())
            if record.rules == self._own:
                self._index.set_note(AGREED_NOTE, self.own_fingerprint.encode())
        self.record = record
        if self.policy.replace(record.rules) and self._on_change is not None:
            log.info("applying the rules from node %s: %s", record.node, _summary(record.rules))
            self._on_change()

    def warnings(self, *, with_paths: bool = True, inherits: bool = False) -> list[str]:
        """Says which rules apply if they are not this node's.

        *inherits*: this node takes its settings from the cluster, so it needs no rules of its own.
        """
        record = self.record
        warnings = [self._problem] if self._problem else []
        if record is None:
            return warnings
        had_agreed = self._index.note(AGREED_NOTE) == self.own_fingerprint.encode()
        follows_reload = had_agreed and self.own_fingerprint in record.outdated
        if record.rules != self._own and not follows_reload and (self._own or not inherits):
            summary = f": {_summary(record.rules)}" if with_paths else ""
            warnings.append(
                f"the rules of this node differ from those of the cluster, which apply (set by node {record.node}"
                f"{summary}); `ckptfs config show` lists them, `ckptfs config reload --rules` replaces them with this "
                "node's"
            )
        return warnings


def _fingerprint_in(kv: Kv) -> str:
    try:
        return decode(NodeRecord, kv.key, kv.value or b"").rules
    except BadRecord:
        return ""


def _summary(rules: list[Rule]) -> str:
    return _some([f"{rule.path!r} {rule.text()}" for rule in rules]) or "no rules"


def _some(texts: list[str]) -> str:
    more = [f"and {len(texts) - LISTED} more"] if len(texts) > LISTED else []
    return "; ".join(texts[:LISTED] + more)
