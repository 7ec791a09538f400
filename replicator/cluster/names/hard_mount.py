"""Lets the calls of a job wait for etcd, where those of another mount continue offline.

Invariants:
- Silence of etcd never makes such a node answer from its cache. A call that stops waiting gets EIO.
- The same request is sent again, so a change keeps its slot, and is applied once
  (replicator.cluster.names.transactions).
"""

from collections.abc import Awaitable, Callable

import trio

from replicator.cluster.etcd import NoAnswer

# Gets the seconds for which a call has waited, and returns whether it waits on. None: the node goes offline.
MayWait = Callable[[float], bool] | None


async def until_answered[*Arguments, T](
    may_wait: MayWait, request: Callable[[*Arguments], Awaitable[T]], *arguments: *Arguments
) -> T:
    """Repeats a request to etcd for as long as *may_wait* allows. Raises EtcdError."""
    began_s = trio.current_time()
    while True:
        try:
            return await request(*arguments)
        except NoAnswer:
            if may_wait is None or not may_wait(trio.current_time() - began_s):
                raise
