"""Lets requests wait while this node has no etcd, as on a hard mount of NFS.

The node is *offline* from a failed request until it has checked etcd for lost data, is a member again, and has
restored what etcd lacks (replicator.cluster.names.cluster_metadata). Only the task that does so can use etcd meanwhile.

Invariants:
- An offline node answers nothing from its cache, and changes nothing. A call that stops waiting gets EIO.
- The same request is sent again, so a change keeps its slot, and is applied once
  (replicator.cluster.names.requests.transactions).
- An answer that arrives while the node is offline does not count: etcd may not be restored yet.
- Only a timeout that the user has set fails a lookup or a listing: programs take its error for a missing file.
"""

import contextlib
import errno
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar

import trio

from fs.errors import FsError
from replicator.cluster.etcd import EtcdError, NoAnswer, OutOfSpace, Unavailable
from replicator.cluster.schema import BadRecord

log = logging.getLogger("ckptfs.cluster")

CHECK_S = 1.0  # how often a request asks whether it may wait on
# Gets the seconds for which a request has waited, and returns whether it waits on.
MayWait = Callable[[float], bool]
is_reconnecting: ContextVar[bool] = ContextVar("is_reconnecting", default=False)


class HardMount:
    """The state of a node's access to etcd. *is_full*: etcd has refused a change for lack of space.

    *may_be_superseded*: see replicator.cluster.membership.
    """

    def __init__(
        self,
        may_wait: MayWait,
        lookup_timeout_s: float,
        may_be_superseded: Callable[[], bool],
        *,
        is_offline: bool,
    ) -> None:
        self._may_be_superseded = may_be_superseded
        self.may_wait = may_wait
        self._lookup_timeout_s = lookup_timeout_s
        self.is_offline, self.is_full = is_offline, False
        self.failed = trio.Event()  # the node must connect again
        self._online = trio.Event()
        self._skipping: set[trio.CancelScope] = set()

    def go_offline(self, error: Exception) -> None:
        """Notes that a request has failed. A full etcd still answers reads, so the node stays online."""
        self.failed.set()
        if isinstance(error, OutOfSpace):
            self.is_full = True
        elif not self.is_offline:
            log.error("etcd is unreachable; calls wait until it is back: %s", error)
            self.is_offline, self._online = True, trio.Event()
            for scope in self._skipping:
                scope.cancel()

    def go_online(self) -> None:
        """Lets all requests continue."""
        self.is_offline, self.failed = False, trio.Event()
        self._online.set()

    @contextlib.contextmanager
    def reconnecting(self) -> Iterator[None]:
        """Lets the requests of this task pass during an outage, and fail instead of waiting."""
        token = is_reconnecting.set(True)
        try:
            yield
        finally:
            is_reconnecting.reset(token)

    async def unless_offline(self, request: Callable[[], Awaitable[object]]) -> None:
        """Runs a request that can be left out, and cancels it if the node goes offline."""
        if not self.is_offline:
            with trio.CancelScope() as scope:
                self._skipping.add(scope)
                try:
                    await request()
                finally:
                    self._skipping.remove(scope)

    def _must_wait(self) -> bool:
        if not self.is_offline and self._may_be_superseded():
            self.go_offline(NoAnswer("this node was silent for long, and must ask the store first"))
        return self.is_offline

    async def until_online(self, since_s: float) -> None:
        """Raises NoAnswer if a request that has begun at *since_s* may wait no longer."""
        while self._must_wait():
            if not self.may_wait(trio.current_time() - since_s):
                raise NoAnswer("etcd does not answer")
            with trio.move_on_after(CHECK_S):
                await self._online.wait()

    async def until_answered[*Arguments, T](
        self, request: Callable[[*Arguments], Awaitable[T]], *arguments: *Arguments
    ) -> T:
        """Repeats one request to etcd until it has an answer that counts. Raises EtcdError."""
        while True:
            answer = await self._repeat(request, *arguments)
            if is_reconnecting.get() or not self._must_wait():
                return answer

    async def ask[*Arguments, T](
        self, request: Callable[[*Arguments], Awaitable[T]], *arguments: *Arguments
    ) -> T:
        """Runs the part of a call that needs etcd. Raises FsError ENOSPC, EIO; EtcdError."""
        try:
            return await self._repeat(request, *arguments)
        except OutOfSpace as error:
            raise FsError(errno.ENOSPC, str(error)) from None
        except Unavailable as error:
            log.warning("%s; a call gets EIO", error)
            raise FsError(errno.EIO, str(error)) from None

    async def look[*Arguments, T](
        self, request: Callable[[*Arguments], Awaitable[T]], *arguments: *Arguments
    ) -> T:
        """Like `ask` for a lookup or a listing, which begins again after any error of etcd.

        For example, etcd is compacted between two pages of a listing, or is too full for the recall of a log.
        """
        until_s, is_logged = trio.current_time() + self._lookup_timeout_s, False
        while True:
            try:
                return await self._repeat(request, *arguments)
            except BadRecord:
                raise
            except EtcdError as error:
                if is_reconnecting.get() or trio.current_time() >= until_s:
                    log.warning("%s; a call gets EIO", error)
                    raise FsError(errno.EIO, str(error)) from None
                if not is_logged:
                    log.warning("%s; a lookup waits", error)
                    is_logged = True
            await trio.sleep(CHECK_S)

    async def _repeat[*Arguments, T](
        self, request: Callable[[*Arguments], Awaitable[T]], *arguments: *Arguments
    ) -> T:
        if is_reconnecting.get():
            return await request(*arguments)
        since_s = trio.current_time()
        while True:
            await self.until_online(since_s)
            try:
                return await request(*arguments)
            except Unavailable as error:
                self.go_offline(error)
                if isinstance(error, OutOfSpace):
                    raise
