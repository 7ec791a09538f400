"""Chooses the node that hashes and uploads a file, and passes the work on if that node fails.

Invariants:
- The writer of a version is asked first. So uploads are spread over the links as the save was.
- Another node continues if a node dies, is refused by the store, or fails repeatedly for `PATIENCE_S` without
  progress. SlowDown is no reason for that.
- Problems of the other node appear as those of this node's own requests, for `status` and `wait`.
"""

import time
from collections.abc import Callable, Iterator

import msgspec
import trio

from fs.storage.base import UploadMissing
from fs.storage.pace import is_slow_down
from fs.storage.retry import StoreCaller, UploadProblem
from replicator.cluster.transport.messages import FileOrder
from replicator.writeback.cluster.file_orders import FileOrders, PlacedOrder
from replicator.writeback.cluster.order_messages import OrderReport, Outcome

PATIENCE_S = 5.0
MIN_FAILURES = 2  # on a slow link, the retry of one failed part takes longer than that


class Delegation:
    """Gets one *order* executed, for a file of *size_bytes*.

    *nodes* yields the nodes that have the version, the best first. "" is this node.
    *on_missing* is called with a node that has no intact copy.
    """

    def __init__(
        self,
        orders: FileOrders,
        caller: StoreCaller,
        order: FileOrder,
        size_bytes: int,
        nodes: Callable[[], Iterator[str]],
        on_missing: Callable[[str], None],
        on_progress: Callable[[int], None],
    ) -> None:
        self._orders = orders
        self._caller = caller
        self._order = order
        self._size_bytes = size_bytes
        self._nodes = nodes
        self._on_missing = on_missing
        self._on_progress = on_progress
        self._problem: UploadProblem | None = None

    async def run(self) -> OrderReport | None:
        """Returns the last report: DONE, or REFUSED for all other nodes.

        None: the next copy is on this node, or there is none. Raises UploadMissing.
        """
        tried: list[str] = []
        refusals: dict[str, OrderReport] = {}

        def choose() -> str:
            candidates = (node for node in self._nodes() if node not in refusals)
            return min(candidates, key=tried.count, default="") if tried else next(candidates, "")

        try:
            while node := choose():
                with self._orders.place(node, self._order, self._size_bytes) as placed:
                    await self._supervise(node, placed)
                report = placed.report
                if report.outcome is Outcome.DONE:
                    return report
                if report.outcome is Outcome.REFUSED:  # only this node's credentials may be wrong
                    refusals[node] = report
                if report.outcome is Outcome.NO_UPLOAD:
                    raise UploadMissing(report.problem)
                if report.outcome is Outcome.NO_COPY:
                    self._on_missing(node)
                tried = [*tried, node] if node not in tried else [node]
                self._order = msgspec.structs.replace(self._order, may_have_parts=True)
            return next(iter(refusals.values()), None)
        finally:
            self._end_problem()

    async def _supervise(self, node: str, placed: PlacedOrder) -> None:
        """Returns when the order has ended, or another node should continue."""
        healthy_s, sent_bytes, retries = trio.current_time(), 0, 0
        healthy_retries = 0
        while True:
            await placed.polled.next.wait()
            report = placed.report
            failures, retries = max(0, report.retries - retries), report.retries
            self._caller.retries += failures
            if report.outcome is not Outcome.RUNNING:
                return
            reason = placed.silence or (report.problem and f"node {node}: {report.problem}")
            has_advanced, sent_bytes = report.sent_bytes > sent_bytes, report.sent_bytes
            if has_advanced:
                self._on_progress(sent_bytes)
                self._end_problem()
            if has_advanced or not reason or is_slow_down(reason):
                healthy_s, healthy_retries = trio.current_time(), retries
            if reason:
                self._show_problem(reason, failures)
                nodes = set(self._nodes())
                is_stalled = trio.current_time() > healthy_s + PATIENCE_S
                is_failing = bool(placed.silence) or retries >= healthy_retries + MIN_FAILURES
                if node not in nodes or (is_stalled and is_failing and len(nodes) > 1):
                    return

    def _show_problem(self, reason: str, failures: int) -> None:
        before = self._problem or UploadProblem(self._order.key, reason, time.time_ns(), 0, False)
        self._problem = before._replace(reason=reason, attempts=max(1, before.attempts + failures))
        self._caller.report("uploading", self._problem)

    def _end_problem(self) -> None:
        self._caller.withdraw(self._order.key, self._problem)
        self._problem = None
