"""Sends the elected node's orders to the nodes that upload, and polls for their reports.

Invariants:
- One poll covers all orders of a node. Between polls, waiting takes no thread. A poll of a silent node keeps its thread
  until its time limit, but soon leaves its turn to the others.
- New orders are sent at once. Otherwise polls become rarer with the age of the newest order, and with the number of
  nodes: about `POLLS_PER_S` for all of them. Short work is polled sooner.
- An order is withdrawn when its last caller leaves.
"""

import contextlib
import itertools
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial

import msgspec
import trio

from fs.storage.base import StoreError
from fs.storage.retry import StoreCaller
from fs.threads import Signal, run_in_thread
from replicator.cluster.transport.lateness import LATE_S
from replicator.cluster.transport.messages import MAX_COMMAND_BYTES, MAX_ORDERS, FileOrder, Poll
from replicator.cluster.transport.peer_client import CALL_S, PeerClient
from replicator.writeback.cluster.begun_uploads import StartTask
from replicator.writeback.cluster.file_uploader import EXPIRY_S
from replicator.writeback.cluster.order_messages import OrderReport, Outcome, PollAnswer

POLLS_AT_ONCE = 16
MAX_THREADS = 256  # with those that wait for silent nodes
POLLS_PER_S = 100
NODE_BYTES_S = 10**9  # a guess of the time before which a poll finds no result
MIN_PAUSE_S = 0.05  # with many nodes
PAUSE_PER_ORDER_S, MAX_BUSY_PAUSE_S = 0.01, 0.1
MAX_PAUSE_S = 1.0  # with few nodes
DELAY_SHARE = 0.02  # of the time that an order has taken, by which its result may be late
ORDER_BYTES = MAX_COMMAND_BYTES - 9 * MAX_ORDERS - 512  # in one poll, beside the ids and the sender


@dataclass(eq=False)
class PlacedOrder:
    """An order with its last report. *silence*: why the last poll has failed, or "". *polled* follows each poll."""

    order: FileOrder
    size_bytes: int
    report: OrderReport = field(default_factory=OrderReport)
    silence: str = ""
    polled: Signal = field(default_factory=Signal)
    is_received: bool = False
    callers: int = 0


@dataclass
class _Uploader:
    """The unfinished orders of one node by id, the oldest first. *next_retry*: that of the last poll."""

    next_retry: trio.Event
    orders: dict[int, PlacedOrder] = field(default_factory=dict)
    ordered_s: float = 0.0
    has_news: trio.Event = field(default_factory=trio.Event)


class FileOrders:
    """The orders of the node *me*. It shares the pace and the retries of *caller* with the other nodes."""

    def __init__(
        self, me: str, peers: PeerClient, caller: StoreCaller, start_task: StartTask
    ) -> None:
        self._me = me
        self._peers = peers
        self._caller = caller
        self._start_task = start_task
        self._uploaders: dict[str, _Uploader] = {}
        self._turns = trio.CapacityLimiter(POLLS_AT_ONCE)
        self._threads = trio.CapacityLimiter(MAX_THREADS)

    @contextlib.contextmanager
    def place(self, node: str, order: FileOrder, size_bytes: int) -> Iterator[PlacedOrder]:
        """Lets a node work on an order for a file of *size_bytes* until the block ends."""
        if node not in self._uploaders:
            self._uploaders[node] = _Uploader(self._caller.next_retry)
            self._start_task(partial(self._follow, node))
        uploader = self._uploaders[node]
        placed = uploader.orders.setdefault(order.id, PlacedOrder(order, size_bytes))
        placed.callers += 1
        uploader.ordered_s = trio.current_time()
        uploader.has_news.set()
        try:
            yield placed
        finally:
            placed.callers -= 1
            if not placed.callers and uploader.orders.get(order.id) is placed:
                del uploader.orders[order.id]
                uploader.has_news.set()

    async def _follow(self, node: str) -> None:
        """Polls a node while it has orders."""
        uploader = self._uploaders[node]
        while uploader.orders or uploader.has_news.is_set():
            with trio.move_on_after(self._pause_s(uploader)):
                await uploader.has_news.wait()
            # the turn ends before the nursery; orders that arrive before it join this poll
            async with trio.open_nursery() as nursery, self._turns:
                nursery.start_soon(self._poll, node, uploader, answered := trio.Event())
                with trio.move_on_after(LATE_S):
                    await answered.wait()
        del self._uploaders[node]

    def _pause_s(self, uploader: _Uploader) -> float:
        """Returns the time until the next poll of a node."""
        age_s = trio.current_time() - uploader.ordered_s
        least_bytes = min((placed.size_bytes for placed in uploader.orders.values()), default=0)
        work_s = max(MIN_PAUSE_S, age_s, least_bytes / NODE_BYTES_S)
        turn_s = min(len(self._uploaders) / POLLS_PER_S, EXPIRY_S / 3)
        # a node with further orders stays busy while one result waits
        busy_s = min(len(uploader.orders) * PAUSE_PER_ORDER_S, MAX_BUSY_PAUSE_S)
        return max(busy_s, min(turn_s, work_s), min(DELAY_SHARE * age_s, MAX_PAUSE_S))

    async def _poll(self, node: str, uploader: _Uploader, answered: trio.Event) -> None:
        uploader.has_news = trio.Event()
        wanted = dict(itertools.islice(uploader.orders.items(), MAX_ORDERS))
        retries_now, uploader.next_retry = uploader.next_retry.is_set(), self._caller.next_retry
        pace = self._caller.pace
        poll = Poll(self._me, list(wanted), _take_new(wanted), pace.halvings, retries_now)
        ask = partial(self._peers.ask, node, poll, PollAnswer, CALL_S)
        try:
            answer = await run_in_thread(ask, abandon_on_cancel=True, limiter=self._threads)
            silence = ""
        except StoreError as error:
            answer, silence = PollAnswer({}), str(error)
        answered.set()
        pace.slow_to(answer.halvings)
        for order_id, placed in wanted.items():
            placed.silence, placed.is_received = silence, order_id in answer.reports
            placed.report = answer.reports.get(order_id, placed.report)
            has_ended = placed.report.outcome is not Outcome.RUNNING
            if has_ended and uploader.orders.get(order_id) is placed:
                del uploader.orders[order_id]
            placed.polled.send()


def _take_new(wanted: dict[int, PlacedOrder]) -> list[FileOrder]:
    """Returns the orders that their node may not know, as far as they fit into a poll."""
    new, room_bytes = [], ORDER_BYTES
    for placed in wanted.values():
        if not placed.is_received:
            room_bytes -= len(msgspec.msgpack.encode(placed.order))
            if room_bytes < 0:
                break
            new.append(placed.order)
            placed.order = msgspec.structs.replace(placed.order, may_have_parts=True)
    return new
