"""Keeps a change away from a directory to which another node has the right (names.rights.directory_rights).

Invariants:
- A transaction that changes a name requires that its directory has no key of another node's right.
- Only its holder deletes such a key, unless another node has watched it stay the same for `TERM_S`.
- While a directory has the mark of a recall, no node gets or renews a right to it. The mark ends with a short lease.
- The holder's own changes need no recall. Until it has applied one, it does not trust its cache for these names.
"""

import contextlib
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator

import trio

from fs.types import InodeNumber
from replicator.cluster.etcd import OutOfSpace, Txn, TxnResult, below
from replicator.cluster.names.model.records import View, holder_key, recalled_key
from replicator.cluster.names.requests.log_recalls import POLL_S

TERM_S = 0.25  # a right lasts this long after its holder has sent the last renewal
REST_S = 5  # a directory that several nodes use has no rights for this long
UNSURE_S = 60.0  # etcd may still execute a request for this long after its sender has given up
KEYS_AT_ONCE = 32


class DirectoryRecalls:
    """Sends its requests with *send*, and gets leases from *grant*. *arena*: of this node.

    `own`: the directories in which etcd may have a key of this worker.
    """

    def __init__(
        self,
        send: Callable[[Txn], Awaitable[TxnResult]],
        grant: Callable[[int], Awaitable[int]],
        arena: int = 0,
    ) -> None:
        self._send = send
        self._grant = grant
        self._arena = arena
        self.own: set[InodeNumber] = set()
        self._changing: Counter[bytes] = Counter()
        self._unsure_until_s = -math.inf

    def require_none(self, txn: Txn, directories: Iterable[InodeNumber]) -> None:
        """Lets a transaction fail if another node has the right to one of the directories."""
        for directory in directories:
            start, end = below(holder_key(directory))
            if directory in self.own:
                own = holder_key(directory, self._arena)
                txn.require_absent(start, own).require_absent(own + b"\0", end)
            else:
                txn.require_absent(start, end)

    @contextlib.contextmanager
    def changing(self, view: View) -> Iterator[None]:
        """Surrounds a change of this node, from its request until the cache has its result."""
        keys = list(view.writes)
        self._changing.update(keys)
        try:
            yield
        except BaseException:
            self._unsure_until_s = trio.current_time() + UNSURE_S
            raise
        finally:
            self._changing -= Counter(keys)

    @property
    def is_unsure(self) -> bool:
        """Whether etcd may have a change of this node that its cache will not get."""
        return trio.current_time() < self._unsure_until_s

    def is_changing(self, key: bytes) -> bool:
        return key in self._changing or self.is_unsure

    async def recall(self, directory: InodeNumber) -> None:
        """Returns when the rights of other nodes to a directory have ended. Raises EtcdError."""
        seen_s: dict[tuple[bytes, int], float] = {}  # by key and revision
        own, mark = holder_key(directory, self._arena), recalled_key(directory)
        while True:
            read = Txn().get(*below(holder_key(directory))).get(mark)
            holders, marks = (await self._send(read)).found
            holders = [kv for kv in holders if kv.key != own or directory not in self.own]
            if not holders:
                return
            now_s = trio.current_time()
            if not marks:
                with contextlib.suppress(OutOfSpace):  # a full etcd renews no right either
                    lease = await self._grant(REST_S)
                    await self._send(Txn().require_absent(mark).put(mark, b"", lease))
            ended = [
                kv
                for kv in holders
                if now_s >= seen_s.setdefault((kv.key, kv.revision), now_s) + TERM_S
            ]
            txn = Txn()
            for key, _, revision in ended[:KEYS_AT_ONCE]:
                txn.require_revision(key, revision).delete(key)
            if ended:
                await self._send(txn)
            else:
                await trio.sleep(POLL_S * (1 + math.log(len(holders))))
