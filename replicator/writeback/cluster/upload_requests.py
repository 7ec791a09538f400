"""Keeps in etcd which files users want uploaded now (`ckptfs persist`), so that the next publishing node uploads them.

Invariant: a request is in etcd before the command returns, and until the object store has the file. Only the publishing
node writes these keys.
"""

import contextlib
import itertools

import trio

from fs.types import InodeNumber
from replicator.cluster.etcd import Etcd, EtcdError, Txn, Unavailable, below
from replicator.cluster.schema import FORCED, WRITER_KEY, forced_key
from replicator.writeback.publisher import Publisher

KEYS_PER_TXN = 100  # etcd accepts 128 operations in a transaction
POLL_S = 0.5


class UploadRequests:
    """The requests to *publisher*. *me*: the value of the key `writer` while this node publishes."""

    def __init__(self, etcd: Etcd, me: bytes, publisher: Publisher) -> None:
        self._etcd = etcd
        self._me = me
        self._publisher = publisher
        self._node_ids = publisher.transfer.index.node_ids
        self._recorded: set[str] = set()  # object keys
        self._writing = trio.Lock()

    async def resume(self) -> None:
        """Takes over the requests that the previous publishing node has not completed. Raises EtcdError."""
        kvs, _ = await self._etcd.get_range(*below(FORCED))
        found = {
            kv.key[len(FORCED) :].decode(errors="surrogatepass"): InodeNumber(int(kv.value or b"0"))
            for kv in kvs
        }
        self._recorded = set(found)
        differences = self._publisher.differences
        await differences.update()
        inos = map(self._node_ids.node, found.values())
        renamed = {each.key for ino in inos for each in differences.of(ino)}
        await self._publisher.force([*renamed.union(found)])

    async def run(self) -> None:
        while True:
            with contextlib.suppress(EtcdError):
                await self.record()
            await trio.sleep(POLL_S)

    async def record(self) -> None:
        """Writes new requests to etcd, and deletes completed ones. Raises EtcdError."""
        differences = self._publisher.differences
        async with self._writing:
            changed = iter(differences.forced ^ self._recorded)
            while keys := set(itertools.islice(changed, KEYS_PER_TXN)):
                txn = Txn().require_value(WRITER_KEY, self._me)
                recorded = set()
                for key in keys:
                    found = differences.at(key)
                    if found is not None and found.forced and found.new is not None:
                        ino = self._node_ids.ino(found.new.attr.ino)
                        txn.put(forced_key(key), b"%d" % int(ino))
                        recorded.add(key)
                    else:
                        txn.delete(forced_key(key))
                if not (await self._etcd.txn(txn)).succeeded:
                    raise Unavailable("another node has been elected; try again")
                self._recorded = self._recorded - keys | recorded
