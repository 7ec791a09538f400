"""The right of a node to grant locks on a file: a shared or an exclusive claim in the queue of all nodes.

Invariants:
- A right is never less than the locks on this node need. It stays shared while it waits to become exclusive.
- A right that is more than they need ends when another node asks for it, or after `KEEP_S`.
- A claim that is not granted keeps its place for `RETRY_S`, so a program that tries again and again gets its turn.
"""

import contextlib
import enum
import errno
import math
import uuid
from collections.abc import Callable
from dataclasses import dataclass

import trio

from fs.errors import FsError
from fs.posix.lock_queue import ANSWER_S, PATIENCE_S, Claim, LockQueue, poll_delay_s
from fs.types import InodeNumber

ASK_S, VALID_S = (
    0.1,
    0.25,
)  # between two questions whether others wait, and how long an answer counts
KEEP_S, RETRY_S = 5.0, 0.3
MAX_KEPT = 16  # rights that no lock needs
REFUSE_S = 1.0  # by then, a node has given up a right that it does not need


class Need(enum.IntEnum):
    NOTHING = 0
    READ = 1
    WRITE = 2


class Rights:
    """The rights of this node. *claims*: theirs in *queue*. *spare*: those that may have more than they need."""

    def __init__(self, queue: LockQueue) -> None:
        self.queue = queue
        self.claims: dict[Claim, Right] = {}
        self.spare: dict[Right, None] = {}
        self._added = trio.Event()

    def watch(self, right: Right) -> None:
        self.spare[right] = None
        self._added.set()

    async def run(self) -> None:
        """Gives up spare rights until cancelled."""
        while True:
            if not self.spare:
                self._added = trio.Event()
                await self._added.wait()
            await trio.sleep(ASK_S)
            rights, self.spare = sorted(self.spare, key=lambda right: -right.used_s), {}
            async with trio.open_nursery() as nursery:
                for rank, right in enumerate(rights):
                    nursery.start_soon(right.review, rank < MAX_KEPT)


@dataclass
class _Wish:
    """A claim that waits. *due_s*: when to ask for it again."""

    claim: Claim
    since_s: float
    due_s: float


class Right:
    """The right to one file. *need* returns what the locks on this node need."""

    def __init__(
        self, rights: Rights, number: InodeNumber, scope: str, need: Callable[[], Need]
    ) -> None:
        self.granted: dict[Need, Claim] = {}
        self.used_s = -math.inf
        self._wishes: dict[Need, _Wish] = {}
        self._rights = rights
        self._queue = rights.queue
        self._number = number
        self._scope = scope
        self._need = need
        self._asking = trio.Lock()
        self._confirmed_s = -math.inf
        self._wanted_since_s = math.inf  # by another node

    def adopt(self, claim: Claim) -> None:
        """Takes over a granted claim."""
        claim.is_granted = True
        self.granted[Need.WRITE if claim.is_exclusive else Need.READ] = claim
        self._rights.claims[claim] = self
        self._rights.watch(self)

    def covers(self, need: Need) -> bool:
        return max(self.granted, default=Need.NOTHING) >= need

    def depends_on(self, claim: Claim) -> bool:
        """Returns whether the locks on this node need more than the other granted claims give."""
        others = (kind for kind, granted in self.granted.items() if granted is not claim)
        return self._need() > max(others, default=Need.NOTHING)

    def forget(self, claim: Claim) -> None:
        """Forgets a claim that is lost."""
        self.granted = {kind: kept for kind, kept in self.granted.items() if kept is not claim}
        del self._rights.claims[claim]

    @property
    def is_undisputed(self) -> bool:
        """Whether no other node wanted the right a moment ago."""
        is_recent = trio.current_time() < self._confirmed_s + VALID_S
        return is_recent and self._wanted_since_s == math.inf

    def note_use(self) -> None:
        self.used_s = trio.current_time()
        if self.granted or self._asking.locked():
            self._rights.watch(self)

    async def ask(
        self,
        need: Need,
        *,
        patience_s: float,
        is_newcomer: bool = False,
        must_confirm: bool = False,
    ) -> float:
        """Tries to get the right. Returns 0 if the node has it, and else the seconds until the next try.

        *is_newcomer*: the caller has no lock, so it can let other nodes go first. *must_confirm*: find out the newest
        version even if the node has the right. Raises FsError: EAGAIN after *patience_s*, EDEADLK, ENOLCK.
        """
        async with self._asking:
            self.note_use()
            if must_confirm or not self.is_undisputed:
                await self._yield_if_wanted()
            if self.covers(need):
                is_polite = (
                    is_newcomer and 0 <= trio.current_time() - self._wanted_since_s < PATIENCE_S
                )
                return ASK_S if is_polite else 0
            if need == Need.READ and Need.WRITE in self._wishes:
                # SQLite unlocks after a refused write lock, and begins again with a read lock
                await self._poll(Need.WRITE, patience_s=math.inf)
            return 0 if self.covers(need) else await self._poll(need, patience_s)

    async def _poll(self, need: Need, patience_s: float) -> float:
        now_s = trio.current_time()
        if (wish := self._wishes.get(need)) is None:
            token = uuid.uuid4().hex[:16]
            claim = Claim(
                0, 0, int(self._number), 0, 0, need == Need.WRITE, token, scope=self._scope
            )
            wish = self._wishes[need] = _Wish(claim, now_s, now_s)
            self._rights.claims[claim] = self
        waited_s = now_s - wish.since_s
        if now_s < wish.due_s and waited_s < patience_s:
            return wish.due_s - now_s  # another caller has just asked
        wish.claim.is_upgrade, ahead = bool(self.granted), 1
        try:
            ahead = await self._queue.count_ahead(wish.claim, may_overtake=waited_s >= PATIENCE_S)
        except FsError as error:
            if error.errno == errno.EDEADLK and patience_s < math.inf:
                raise FsError(errno.EAGAIN) from None
            if error.errno != errno.EDEADLK or waited_s >= REFUSE_S:
                raise
        finally:
            delay_s = poll_delay_s(ahead, waited_s)
            wish.due_s = trio.current_time() + delay_s
        if ahead and waited_s >= patience_s:
            wish.due_s = trio.current_time()
            raise FsError(errno.EAGAIN)
        if ahead:
            return delay_s
        self.adopt(self._wishes.pop(need).claim)
        self._confirmed_s, self._wanted_since_s = now_s, math.inf
        return 0

    async def offer(self) -> None:
        """Gives up the spare part of the right if another node wants it. Leaves that to `review` if etcd is silent."""
        if not self.is_undisputed:
            with trio.move_on_after(ANSWER_S), contextlib.suppress(FsError):
                async with self._asking:
                    await self._yield_if_wanted()

    async def give_up(self, *, is_needed: bool = True) -> None:
        """Gives up the spare part of the right, and the claims that wait. All of it is spare unless it *is_needed*."""
        async with self._asking:
            await self._drop_wishes(math.inf)
            await self._shrink(is_needed=is_needed)

    async def review(self, may_keep: bool) -> None:
        if self._asking.locked():  # a caller can wait for long, and the other rights must not
            self._rights.watch(self)
            return
        async with self._asking:
            await self._drop_wishes(trio.current_time() - RETRY_S)
            if not may_keep or trio.current_time() > self.used_s + KEEP_S:
                await self._shrink()
            elif self._is_spare():
                try:
                    await self._yield_if_wanted()
                except FsError:  # the index has no room for the file's record
                    await self._shrink()
            if self._wishes or self._is_spare():
                self._rights.watch(self)

    def _is_spare(self) -> bool:
        return max(self.granted, default=Need.NOTHING) > self._need()

    async def _yield_if_wanted(self) -> None:
        if not self.granted:
            return
        now_s = trio.current_time()
        is_wanted = await self._queue.is_disputed(self.granted[max(self.granted)])
        self._confirmed_s = now_s
        self._wanted_since_s = min(self._wanted_since_s, now_s) if is_wanted else math.inf
        if is_wanted:
            await self._shrink()

    async def _shrink(self, *, is_needed: bool = True) -> None:
        need = self._need() if is_needed else Need.NOTHING
        spare = [self.granted.pop(kind) for kind in sorted(self.granted) if kind > need]
        with trio.CancelScope(shield=True):  # nothing else would remove the rest
            if spare and not self.covers(need):
                claim = spare.pop()
                claim.is_exclusive = False
                self.granted[Need.READ] = claim
                await self._queue.downgrade(claim)
            for claim in spare:
                await self._remove(claim)

    async def _drop_wishes(self, due_before_s: float) -> None:
        for need, wish in list(self._wishes.items()):
            if wish.due_s < due_before_s:
                await self._remove(self._wishes.pop(need).claim)

    async def _remove(self, claim: Claim) -> None:
        self._rights.claims.pop(claim, None)  # it may be lost
        await self._queue.remove(claim)
