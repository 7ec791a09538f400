"""The queue in which the locks of all nodes wait, as flock(2) and fcntl(2) see it."""

import contextlib
import errno
import math
from collections.abc import Callable, Collection, Iterator
from typing import Protocol

import msgspec
import trio

from fs.errors import FsError
from fs.types import InodeNumber

MAX_PER_USER = 8192  # locks and waiters on one node
PATIENCE_S = 0.5  # also how long a shared lock lets exclusive waiters go first
POLL_S, IDLE_POLL_S, MAX_POLL_S = 0.004, 0.25, 2.0
DOWNLOAD_AFTER_SIGNAL_S = 5.0
ANSWER_S = 1.0  # for etcd, after a signal: a call that is only slow still succeeds


class Claim(msgspec.Struct, eq=False):
    """A lock, or the wish for one. *request*: the kernel's number. *token*: names it in the queue.

    A claim with a *scope* is the right of a node (fs.posix.lock_rights). It conflicts only with those of other nodes
    in that scope. *is_upgrade*: the node keeps a shared claim while this one waits.
    *pid*, *parent*, *since*: the process that has asked for it, its parent, and the time (fs.posix.fences).
    """

    owner: int
    fh: int
    ino: int
    uid: int
    request: int
    is_exclusive: bool
    token: str
    is_granted: bool = False
    scope: str = ""
    is_upgrade: bool = False
    pid: int = 0
    parent: int = 0
    since: int = 0

    @property
    def number(self) -> InodeNumber:
        return InodeNumber(self.ino)

    def conflicts(self, other: Claim) -> bool:
        return self.is_exclusive or other.is_exclusive


class LockQueue(Protocol):
    """Orders the claims of all nodes. During an outage its questions wait, and can be cancelled."""

    async def run(self, claims: Collection[Claim], on_lost: Callable[[Claim], None]) -> None:
        """Keeps this node's entries equal to *claims*, which changes, until cancelled.

        *on_lost* gets each granted claim that another node may have had since, and ends it.
        """

    async def check(self, claims: Collection[Claim], on_lost: Callable[[Claim], None]) -> None:
        """Finds the lost claims now. Fails during an outage."""

    async def count_ahead(self, claim: Claim, *, may_overtake: bool) -> int:
        """Enters a claim, and returns how many it has to wait for. After 0, this node knows the newest version.

        *may_overtake*: a shared claim joins other shared locks, although exclusive claims wait. Raises FsError;
        EDEADLK for an upgrade behind that of another node.
        """

    async def is_disputed(self, claim: Claim) -> bool:
        """Returns whether a granted claim is in the way of another node, or is lost. Raises FsError.

        Also reads the newest version.
        """

    async def downgrade(self, claim: Claim) -> None:
        """Enters that a granted claim has become shared."""

    async def remove(self, claim: Claim) -> None: ...


class Signals:
    """Tells a call that its process has received a signal, or that it has waited until *deadline_s*."""

    def __init__(self, deadline_s: float = math.inf) -> None:
        self._at_s = deadline_s
        self._scope = trio.CancelScope()
        self._after_s = 0.0
        self.is_refused = False  # the kernel has got EINTR for the call already

    def deliver(self) -> None:
        self._at_s = min(self._at_s, trio.current_time())
        self._scope.deadline = self._at_s + self._after_s

    @contextlib.contextmanager
    def interruptible(self, after_s: float = 0.0) -> Iterator[None]:
        """Ends the block with FsError EINTR, *after_s* after a signal."""
        self._after_s = after_s
        with trio.CancelScope(deadline=self._at_s + after_s) as self._scope:
            yield
        if self._scope.cancelled_caught:
            raise FsError(errno.EINTR)


def poll_delay_s(ahead: int, unchanged_s: float) -> float:
    """Returns when to ask the queue again. The first waiter of a queue that moves asks most often."""
    return min(MAX_POLL_S, max(1, ahead) * min(IDLE_POLL_S, max(POLL_S, unchanged_s / 10)))
