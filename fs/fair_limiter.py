"""Shares the slots for requests among runs, so that a save never queues behind the copy of a data set.

Invariants:
- The run that has used the least slot time lately goes first. Old use counts less and less, so no run starves.
  The time of a save counts only a quarter.
- A run does not wait for slots that runs with more use hold: their requests can take minutes. For that, up to twice
  the number of slots may be in use, and those runs get none until the total is normal again.
- Requests also share the link. So a run *gives way* while one with far less use is busy: it keeps a single slot, and
  its parts pause.
- Within one run, slots are given in the order of the requests. A single run sees a plain limiter.
"""

from collections import Counter, deque
from contextvars import ContextVar
from dataclasses import dataclass
from typing import NamedTuple

import trio

HALF_LIFE_S = 60.0
FORGOTTEN_S = 0.001  # of use
SAVE_WEIGHT = 0.25
BUSY_S = 0.2  # no run gives way to a single short request
MAX_PAUSE_S = 5.0  # Amazon S3 closes a connection that is idle for 20 s


class Run(NamedTuple):
    """The unit whose files a task uploads. None: the task serves all units."""

    name: str | None = None
    is_saving: bool = False


current_run = ContextVar("run", default=Run())  # noqa: B039 (it is immutable)


@dataclass(eq=False)
class _SlotUse:
    used_s: float = 0.0
    weight: float = 1.0
    held: int = 0
    busy_s: float = 0.0  # since when it holds slots
    idle_s: float = -BUSY_S  # when it last gave one back


class FairLimiter:
    """Works like trio.CapacityLimiter, also for threads. *beside*: a limiter whose requests share the link."""

    def __init__(self, total_tokens: int, beside: FairLimiter | None = None) -> None:
        self.total_tokens = total_tokens
        self._ledger: _Ledger = beside._ledger if beside else _Ledger()
        self._holders: dict[object, str | None] = {}
        self._held = Counter[str | None]()
        self._waiting: dict[str | None, deque[tuple[object, trio.Event]]] = {}

    @property
    def borrowed_tokens(self) -> int:
        return len(self._holders)

    @property
    def is_shared(self) -> bool:
        """Whether several runs hold slots. Threads may ask."""
        return self._ledger.busy_runs > 1

    def try_acquire(self, borrower: object) -> bool:
        """Takes a slot if the current run need not wait for it."""
        name, is_saving = current_run.get()
        self._ledger.count()
        self._ledger.of(name).weight = SAVE_WEIGHT if is_saving else 1.0
        if is_free := not self._waiting.get(name) and self._has_room(name):
            self._give(name, borrower)
        return is_free

    async def acquire_on_behalf_of(self, borrower: object) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()
        if self.try_acquire(borrower):
            await trio.lowlevel.cancel_shielded_checkpoint()
            return
        waiting = self._waiting.setdefault(current_run.get().name, deque())
        waiting.append(request := (borrower, trio.Event()))
        try:
            await request[1].wait()
        except BaseException:
            if request[1].is_set():
                self.release_on_behalf_of(borrower)
            else:
                waiting.remove(request)
            raise

    def release_on_behalf_of(self, borrower: object) -> None:
        self._ledger.count()
        self._held -= Counter([name := self._holders.pop(borrower)])
        self._ledger.note_slots(name, -1)
        for name in sorted(self._waiting, key=lambda name: self._ledger.of(name).used_s):
            waiting = self._waiting[name]
            while waiting and self._has_room(name):
                borrower, has_slot = waiting.popleft()
                self._give(name, borrower)
                has_slot.set()
            if not waiting:
                del self._waiting[name]

    async def __aenter__(self) -> None:
        await self.acquire_on_behalf_of(trio.lowlevel.current_task())

    async def __aexit__(self, *error: object) -> None:
        self.release_on_behalf_of(trio.lowlevel.current_task())

    async def give_way(self) -> None:
        """Pauses a request of the current run while it has to give way, but not for long."""
        with trio.move_on_after(MAX_PAUSE_S):
            while self._ledger.must_give_way(current_run.get().name):
                await trio.sleep(BUSY_S / 2)
                self._ledger.count()

    def _has_room(self, name: str | None) -> bool:
        use_of = self._ledger.of
        used_s = use_of(name).used_s
        ahead = sum(held for other, held in self._held.items() if use_of(other).used_s <= used_s)
        if ahead >= self.total_tokens or len(self._holders) >= 2 * self.total_tokens:
            return False
        return not (self._held[name] and self._ledger.must_give_way(name))

    def _give(self, name: str | None, borrower: object) -> None:
        self._held[name] += 1
        self._holders[borrower] = name
        self._ledger.note_slots(name, 1)


class _Ledger:
    """The recent slot time of each run."""

    def __init__(self) -> None:
        self.busy_runs = 0
        self._uses: dict[str | None, _SlotUse] = {}
        self._now_s = 0.0

    def of(self, name: str | None) -> _SlotUse:
        return self._uses.get(name) or self._uses.setdefault(name, _SlotUse())

    def count(self) -> None:
        now_s = trio.current_time()
        passed_s, self._now_s = max(0.0, now_s - self._now_s), now_s
        kept = 0.5 ** (passed_s / HALF_LIFE_S)
        for name, use in list(self._uses.items()):
            use.used_s = use.used_s * kept + use.held * use.weight * passed_s
            if use.used_s < FORGOTTEN_S and not use.held:
                del self._uses[name]

    def note_slots(self, name: str | None, change: int) -> None:
        use = self.of(name)
        if change < 0:
            use.idle_s = self._now_s
        elif not use.held and self._now_s > use.idle_s + BUSY_S:
            use.busy_s = self._now_s
        self.busy_runs += bool(use.held + change) - bool(use.held)
        use.held += change

    def must_give_way(self, name: str | None) -> bool:
        used_s = self.of(name).used_s
        return any(
            use.held and 2 * use.used_s < used_s and self._now_s > use.busy_s + BUSY_S
            for other, use in self._uses.items()
            if other is not None
        )


type Limiter = FairLimiter | trio.CapacityLimiter
