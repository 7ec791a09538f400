"""Restores the names that etcd has lost, after it came back empty or from a backup.

Each node remembers the latest revision that it has seen. If etcd answers with an older one, or has lost the node's
witness (witness.py), no node trusts its answers until one of them has restored the lost keys from its
own tables. That is the node that follows all names. If it is unreachable, another one takes its place after a while,
and restores the names that it knows.

Invariants:
- After a lost connection, no answer of etcd is trusted before etcd has been checked for lost data.
- A name that etcd has lost is never taken for a deleted one. A name that was created after the loss is never taken for
  an old one.
- A name of the restored etcd is deleted again only on proof: a node has a row which says so, or it has followed all
  names, has no row, and the name is older than its witness. In doubt the name stays.
- The record `_era` has a random name, which changes when names are restored. A node that knows another name trusts
  etcd only after it has restored the names that only this node has seen.
- A cluster that heals itself continues with a whole copy of the database, and records where that copy *forks* from the
  old history. Each node then adds only what was written after the fork, unless etcd has a later change of it.
"""

import logging
import uuid
from typing import Protocol

import trio
from msgspec.structs import replace

from fs.errors import FsError
from replicator.cluster.etcd import Etcd, EtcdError, Kv, Txn, Unavailable, WentBack, below
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.lost_by_etcd.witness import Witness
from replicator.cluster.schema import FORKS, HISTORY_KEY, HistoryRecord, decode, encode

log = logging.getLogger("ckptfs.cluster")

WAIT_S = 15.0  # for the node that follows all names, before another one restores them
REMOUNTED_WAIT_S = 5.0  # instead, on a node that followed all names before it was mounted again
RESTORE_TIMEOUT_S = 120.0  # a node that restores names for longer is considered dead
POLL_S = 0.5
WITNESS_S = 1.0


class RestoredNode(Protocol):
    """Restores what a node has in etcd besides names."""

    async def restore_cluster(self, etcd: Etcd) -> None:
        """Creates the cluster's own records again, before the names."""

    def on_restored(self) -> None:
        """Is called after the names are restored."""


class Restorer:
    """Restores the names that this node knows."""

    def __init__(self, metadata: ClusterMetadata, node: RestoredNode) -> None:
        self._etcd = metadata.etcd
        self._metadata = metadata
        self._index = metadata.index
        self._cache = metadata.cache
        self._node = node
        self._since_s: float | None = None
        self._begun = ""  # the history that this worker last tried to restore
        self._witness = Witness(metadata.index, metadata.me.name)
        self._witnessed: tuple[str, int, int] | None = None
        self._is_checking = False

    async def run(self) -> None:
        """Keeps the witness newer than the names that this node knows, until cancelled."""
        while True:
            await trio.sleep(WITNESS_S)
            await self.renew_witness()

    async def renew_witness(self) -> None:
        """Rewrites the witness if this node has learned something since, and etcd is reachable."""
        history, knows_names = self._cache.history(), self._metadata.knows_names
        if history is None or self._is_checking or self._metadata.catalog.is_offline:
            return
        state = history, self._cache.updates, self._metadata.followed_revision
        if state == self._witnessed:
            return
        try:
            if await self._witness.renew(
                self._etcd,
                history,
                knows_names=knows_names,
                followed=lambda: self._metadata.followed_revision,
            ):
                self._witnessed = state
            elif not self._is_checking:
                self._etcd.distrust()
        except (EtcdError, FsError) as error:
            log.debug("cannot write this node's witness, will retry: %s", error)

    async def is_intact(self) -> bool:
        """Returns whether etcd has lost nothing, as far as this node knows, and trusts it then. Raises EtcdError."""
        return await self._compare(self._etcd.untrusted()) is None

    async def _compare(self, client: Etcd) -> tuple[HistoryRecord, Kv] | None:
        """Returns etcd's history if data may be lost. If not, trusts etcd and returns None."""
        seen = max(self._cache.seen_revision(), self._etcd.seen_revision)
        has_changes = await self._metadata.transactions.has_last_change(client)
        has_witness = await self._witness.is_intact(client, self._cache.history())
        # last, because another generation of etcd may have given the answers above
        kv, revision = await client.get(HISTORY_KEY)
        history = HistoryRecord("")
        if kv.value is not None:
            history = decode(HistoryRecord, kv.key, kv.value)
        is_same = (
            history.done and self._cache.history() in (None, history.name) and revision >= seen
        )
        if not is_same or not has_changes or not has_witness or self._etcd.went_back:
            return history, kv
        self._cache.set_history(history.name)
        self._etcd.trust()
        return None

    async def check(self) -> None:
        """Restores lost data if necessary, and returns when etcd can be trusted. Raises EtcdError."""
        seen = max(self._cache.seen_revision(), self._etcd.seen_revision)
        self._etcd.seen_revision = seen
        client = self._etcd.untrusted()
        self._is_checking = True
        try:
            found = await self._compare(client)
            if found is None:
                return
            history, kv = found
            self._metadata.hard_mount.go_offline(WentBack())
            known = self._cache.history()
            if history.name in ("", known, *self._witness.note.earlier):
                wait_s = REMOUNTED_WAIT_S if self._witness.note.knew_names else WAIT_S
                await self._wait_for_turn(0.0 if self._metadata.knows_names else wait_s)
                await self._restore_all(
                    client, HistoryRecord(uuid.uuid4().hex[:12], known or "", seen), kv
                )
            elif not history.done:
                is_own = history.name == self._begun  # an outage has interrupted this worker
                await self._wait_for_turn(0.0 if is_own else RESTORE_TIMEOUT_S)
                await self._restore_all(client, replace(history, seen=seen), kv)
            elif known and (fork := (await client.get(FORKS + known.encode()))[0].value):
                if self._cache.seen_revision() > int(fork):
                    await self._restore(client, after=int(fork), is_fork=True)
                self._accept(history.name)
            else:
                # the node that has restored etcd may have known less than this one
                if history.before == known and await self._knows_more(client, history):
                    await self._restore(client, after=history.seen)
                    await self._etcd.txn(
                        Txn().put(HISTORY_KEY, encode(replace(history, seen=seen)))
                    )
                self._accept(history.name)
        except BaseException:
            self._etcd.seen_revision = max(seen, self._etcd.seen_revision)
            raise
        finally:
            self._is_checking = False
        # A later generation may have begun since the comparison.
        if not await self.is_intact():
            self._etcd.distrust()
            raise Unavailable("etcd was restored again")

    async def _knows_more(self, client: Etcd, history: HistoryRecord) -> bool:
        """Returns whether this node has read lost keys that are newer than the restored ones."""
        if self._cache.seen_revision() <= history.seen:
            return False
        # a node that had lost nothing has continued, and its higher revisions are from after the restore
        has_continued = self._witness.revision(history.before) > history.seen
        return not (has_continued and await self._witness.is_intact(client, history.before))

    async def _wait_for_turn(self, seconds: float) -> None:
        """Raises Unavailable during the first *seconds*, so that another node can restore the data."""
        now_s = trio.current_time()
        if self._since_s is None:
            log.error("etcd has reverted to an earlier state")
            self._since_s = now_s
        if now_s < self._since_s + seconds:
            await trio.sleep(POLL_S)
            raise Unavailable("etcd has lost data; waiting for another node to restore it")

    def _accept(self, name: str) -> None:
        """Trusts etcd again, although its revisions are lower than before."""
        self._etcd.seen_revision = 0
        self._etcd.trust()
        self._metadata.transactions.forget_revisions()
        with self._index.transaction():
            self._cache.forget_revisions()
            self._cache.set_history(name)
        self._since_s = None
        self._etcd.end_watches()
        self._metadata.read_names_again()
        self._node.on_restored()

    async def _restore_all(self, client: Etcd, history: HistoryRecord, found: Kv) -> None:
        self._begun = history.name
        await self._node.restore_cluster(client)
        txn = Txn().require_revision(HISTORY_KEY, found.revision)
        txn.put(HISTORY_KEY, encode(replace(history, done=False)))
        if not (await client.txn(txn)).succeeded:
            raise Unavailable("another node is restoring etcd's lost data")
        await self._restore(client, after=-1)
        await self._etcd.txn(Txn().put(HISTORY_KEY, encode(replace(history, done=True))))
        self._accept(history.name)

    async def _restore(self, client: Etcd, after: int, *, is_fork: bool = False) -> None:
        """Restores the keys that this node has read after revision *after* and that etcd lacks or has differently."""
        in_etcd: dict[bytes, bytes] = {}
        seen: set[bytes] = set()
        # once others have restored etcd, jobs may use the names that have returned
        upto = await self._witness.seen_upto(client, self._cache.history()) if after < 0 else 0
        for kind in (b"name/", b"where/"):
            found, _ = await client.get_range(*below(kind))
            in_etcd |= {kv.key: kv.value or b"" for kv in found}
            seen |= {kv.key for kv in found if kind == b"name/" and kv.revision <= upto}
        with self._index.transaction():
            count = self._cache.compare(in_etcd, after, seen, is_fork=is_fork)
        log.warning("restoring %d keys that etcd has lost", count)
        self._etcd.seen_revision = 0
        self._etcd.trust()
        await self._metadata.settle()
