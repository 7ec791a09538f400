"""The reads and changes of names that the calls of programs make. They wait for etcd, and raise FsError."""

import errno
from collections.abc import Callable, Iterable

from fs.errors import FsError
from fs.types import Op
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.cache.listings import Listings
from replicator.cluster.names.model.records import View
from replicator.cluster.names.requests.transactions import NO_OP, Transactions

MAX_REMEMBERED = 100_000


class EtcdAccess:
    """A node's access to the names in etcd. *why_replaced* returns why this node's outage will not end, or ""."""

    def __init__(
        self, transactions: Transactions, inodes: Inodes, why_replaced: Callable[[], str]
    ) -> None:
        self._transactions = transactions
        self._inodes = inodes
        self._why_replaced = why_replaced
        self.listings = Listings(inodes)
        self.ask, self.look = transactions.hard_mount.ask, transactions.hard_mount.look
        self.unless_offline = transactions.hard_mount.unless_offline

    @property
    def is_offline(self) -> bool:
        return self._transactions.hard_mount.is_offline

    async def read(self, keys: Iterable[bytes]) -> None:
        """Reads keys into the cache, and all names of a directory whose head is a key."""
        wanted = list(keys)
        found = await self.look(lambda: self._transactions.read(wanted, lists=True))
        await self.listings.learn(found)

    async def change[T](self, decide: Callable[[View], T], op: Op = NO_OP) -> T:
        """Executes a change in etcd."""
        if self.is_offline and (problem := self._why_replaced()):
            raise FsError(errno.EIO, problem)
        return await self.ask(self._transactions.change, self._inodes, decide, op)
