"""Uploads the parts of whole files for the elected node, on a node that has them. Any node copies parts.

Invariants:
- The elected node completes each multipart upload, so this node makes no file visible.
- Only parts of the ordered contents reach the store (fs.storage.body). So the parts that it lists are not sent again.
- A poll is answered without waiting for the store. An order ends when no poll has named it for `EXPIRY_S`.
- While this node is elected, it sends nothing for its predecessor.
  With SSE-KMS, a part that is sent again gets another ETag.
- One file at a time gets most requests, and each other file gets one. So files end one after the other, and the next
  order arrives before the link is idle. A file's turn ends when its last part has begun, so no answer holds it.
"""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol, cast

import msgspec
import trio

from fs.fair_limiter import FairLimiter, Run, current_run
from fs.storage.base import (
    CopyingStore,
    ObjectChanged,
    ObjectMissing,
    ObjectStore,
    StoreError,
    StoreRefused,
    UploadMissing,
)
from fs.storage.checksums import Digests
from fs.storage.object_metadata import digests_as_metadata
from fs.storage.pace import is_slow_down
from fs.storage.piece_tables import table_key
from fs.storage.retry import Backoff, StoreCaller
from fs.threads import for_each, run_in_thread
from fs.types import InodeNumber
from replicator.cluster.transport.lateness import LATE_S
from replicator.cluster.transport.messages import (
    MAX_CHUNK_BYTES,
    MAX_ORDERS,
    MAX_PARTS,
    MAX_TEXT,
    CopySource,
    Description,
    FileOrder,
    Poll,
    RefusalKind,
    Refused,
)
from replicator.writeback.cluster.begun_uploads import BegunUploads, StartTask
from replicator.writeback.cluster.order_messages import (
    BegunUpload,
    OrderReport,
    Outcome,
    PollAnswer,
)
from replicator.writeback.multipart_table import MultipartTable
from replicator.writeback.transfer.multipart import whole_parts

log = logging.getLogger("ckptfs.upload")

EXPIRY_S, ELECTED_POLL_S = 30.0, 1.0
HASH_WAIT_S = 0.005  # enough for checksums that are known already, which saves a poll


class LocalVersions(Protocol):
    """The versions that this node has (replicator.replicas.peer_server). Their methods raise Refused."""

    @property
    def wait_for_save(self) -> Callable[[], Awaitable[None]]: ...

    async def checksums(self, number: InodeNumber, version: int) -> Digests: ...

    async def upload_part(self, order: FileOrder, number: int) -> str:
        """Returns the ETag. Also raises UploadMissing."""


@dataclass(eq=False)
class _Job:
    """An order in progress. *sender*: the node that has named it last."""

    order: FileOrder
    sender: str
    scope: trio.CancelScope
    report: OrderReport = field(default_factory=OrderReport)
    ended: trio.Event = field(default_factory=trio.Event)
    is_reported: bool = False


class FileUploader:
    """Executes orders with the *versions* of this node. *start_task* runs a task for as long as the worker does."""

    def __init__(
        self,
        versions: LocalVersions,
        store: ObjectStore,
        caller: StoreCaller,
        start_task: StartTask,
        is_elected: Callable[[], bool],
        table: MultipartTable,
    ) -> None:
        self._begun = BegunUploads(store, caller, table, start_task)
        self._is_elected = is_elected
        self._versions = versions
        self._store = store
        self._caller = caller
        self._start_task = start_task
        self._jobs: dict[int, _Job] = {}
        self._turn = FairLimiter(1)
        self._copying = trio.CapacityLimiter(caller.limiter.total_tokens)  # it takes no bandwidth

    # polls

    async def answer(self, poll: Poll) -> PollAnswer:
        """Starts and ends orders, and returns their reports."""
        self._caller.pace.slow_to(poll.halvings)
        if poll.retries_now:
            self._caller.retry_now()
        for order_id, job in list(self._jobs.items()):
            if order_id in poll.wanted:
                job.sender, job.scope.deadline = poll.sender, trio.current_time() + EXPIRY_S
            elif job.sender == poll.sender:
                self._end(job)
        started = [self._start(order, poll.sender) for order in poll.new]
        if all(not job.order.upload_id and not job.ended.is_set() for job in self._jobs.values()):
            # during a save nothing advances, and the next poll would follow at once
            with trio.move_on_after(LATE_S / 2):
                await self._versions.wait_for_save()
        with trio.move_on_after(HASH_WAIT_S):
            for job in filter(None, started):
                if not job.order.upload_id:
                    await job.ended.wait()
        reports = self._take_reports(poll.wanted)
        return PollAnswer(reports, self._caller.pace.halvings)

    def _start(self, order: FileOrder, sender: str) -> _Job | None:
        # the orders of the previous elected node may not have expired yet
        if order.id in self._jobs or len(self._jobs) >= 2 * MAX_ORDERS:
            return None
        scope = trio.CancelScope(deadline=trio.current_time() + EXPIRY_S)
        job = self._jobs[order.id] = _Job(order, sender, scope)
        self._start_task(partial(self._run, job))
        return job

    def _end(self, job: _Job) -> None:
        job.scope.cancel()
        if self._jobs.get(job.order.id) is job:
            del self._jobs[job.order.id]

    def _take_reports(self, wanted: list[int]) -> dict[int, OrderReport]:
        """Returns the reports of known orders, and forgets the orders whose result is among them."""
        reports, room_bytes = {}, MAX_CHUNK_BYTES // 4
        for order_id in wanted:
            if (job := self._jobs.get(order_id)) is None:
                continue
            reports[order_id] = job.report
            if room_bytes <= 0:  # the next answer has its result
                reports[order_id] = OrderReport(sent_bytes=job.report.sent_bytes)
            elif job.ended.is_set():
                room_bytes -= len(msgspec.msgpack.encode(job.report))
                job.is_reported = True
                self._end(job)
        return reports

    # orders

    async def _run(self, job: _Job) -> None:
        current_run.set(Run(*job.order.run))
        with job.scope:
            try:
                job.report.outcome, job.report.problem = await self._outcome_of(job)
            except Exception as error:
                log.exception("cannot upload %s", job.order.key)
                job.report.outcome, job.report.problem = Outcome.NO_COPY, str(error)
            job.ended.set()
            await trio.sleep_forever()  # until a poll takes the result
        if (begun := job.report.begun) is not None:
            self._begun.release(job.order.key, begun.upload_id, is_reported=job.is_reported)
        self._end(job)

    async def _outcome_of(self, job: _Job) -> tuple[Outcome, str]:
        try:
            await self._execute(job.order, job.report)
        except Refused as error:
            return Outcome.NO_COPY, str(error)
        except UploadMissing as error:
            return Outcome.NO_UPLOAD, str(error)
        except StoreRefused as error:
            return Outcome.REFUSED, str(error)
        return Outcome.DONE, ""

    async def _execute(self, order: FileOrder, report: OrderReport) -> None:
        """Executes an order, and keeps its *report* current. Raises Refused, UploadMissing, StoreRefused."""
        if order.source is not None:
            report.etags = await self._copy_parts(order, order.source, report)
            return
        if order.upload_id:
            self._begun.hand_over(order.key, order.upload_id)
        hashing = partial(self._versions.checksums, order.ino, order.version)
        digests = await self._retry(hashing, report)
        if order.whole not in (b"", digests.whole) or digests.size > MAX_PARTS * order.part_bytes:
            raise Refused("the file does not match its checksum")
        if order.upload_id:
            is_stored = await self._store_table(order, digests.pieces)
            report.etags = await self.send_parts(order, digests.size, report)
            report.piece_table = b"" if is_stored else digests.pieces
            return
        if order.meta:
            upload_id = await self._retry(partial(self._begin, order, digests), report)
            report.begun = BegunUpload(upload_id, order.meta, order.part_bytes)
        report.checksums = Description(digests.size, digests.block_bytes, digests.blocks)

    async def _begin(self, order: FileOrder, digests: Digests) -> str:
        await self._wait_while_elected()
        meta = order.meta | digests_as_metadata(digests)
        return await self._begun.begin(order.key, meta, order.part_bytes)

    async def _store_table(self, order: FileOrder, table: bytes) -> bool:
        """Stores the piece table if the order says so. False: that is left to the elected node."""
        if not (table and order.stores_table) or order.may_have_parts or self._is_elected():
            return False
        put = partial(self._store.put, table_key(order.key), table, {})
        try:
            await run_in_thread(put, limiter=self._caller.limiter)
        except StoreError:
            return False
        return True

    async def _wait_while_elected(self) -> None:
        while self._is_elected():  # noqa: ASYNC110 (the order expires meanwhile)
            await trio.sleep(ELECTED_POLL_S)

    async def send_parts(self, order: FileOrder, size: int, report: OrderReport) -> tuple[str, ...]:
        """Uploads the parts that the store lacks. Returns the ETags of all parts."""
        offsets = enumerate(range(0, size, order.part_bytes), 1)
        lengths = {number: min(order.part_bytes, size - offset) for number, offset in offsets}
        etags: dict[int, str] = {}
        if order.may_have_parts:
            etags = await self._retry(partial(self._stored_parts, order, size), report)
        report.sent_bytes = sum(lengths[number] for number in etags)
        missing = [number for number in reversed(lengths) if number not in etags]
        has_turn, turn = trio.Event(), trio.CancelScope()

        async def send_rest() -> None:
            while missing:
                number = missing.pop()
                if not missing:
                    turn.cancel()
                etags[number] = await self._retry(partial(self._send_part, order, number), report)
                report.sent_bytes += lengths[number]

        async def hold_turn() -> None:
            with turn:
                async with self._turn:
                    has_turn.set()
                    await trio.sleep_forever()
            has_turn.set()

        async def send_in_turn() -> None:
            await has_turn.wait()
            await _side_by_side([send_rest] * int(self._caller.limiter.total_tokens))

        if missing:
            await _side_by_side([send_rest, hold_turn, send_in_turn])
        return tuple(etags[number] for number in lengths)

    async def _stored_parts(self, order: FileOrder, size: int) -> dict[int, str]:
        try:
            parts = await run_in_thread(
                self._store.parts, order.key, order.upload_id, limiter=self._caller.limiter
            )
        except StoreRefused:  # uploads may be allowed even if listing their parts is not
            return {}
        return whole_parts(parts, size, order.part_bytes)

    async def _send_part(self, order: FileOrder, number: int) -> str:
        await self._wait_while_elected()
        async with self._caller.pace.part():
            return await self._versions.upload_part(order, number)

    async def _copy_parts(
        self, order: FileOrder, source: CopySource, report: OrderReport
    ) -> tuple[str, ...]:
        store, size = cast(CopyingStore, self._store), source.size_bytes
        if size > MAX_PARTS * order.part_bytes:
            raise Refused("the copy would have too many parts")
        offsets = range(0, size, order.part_bytes)
        etags = [""] * len(offsets)

        async def request(at: int) -> None:
            span = range(offsets[at], min(offsets[at] + order.part_bytes, size))
            part = order.key, order.upload_id, at + 1, source.key, source.etag, span
            await self._wait_while_elected()
            try:
                async with self._caller.pace.part():
                    etags[at] = await run_in_thread(store.copy_part, *part, limiter=self._copying)
            except (ObjectChanged, ObjectMissing) as error:
                raise Refused(str(error)) from None
            report.sent_bytes += len(span)

        await for_each(
            range(len(offsets)),
            lambda at: self._retry(partial(request, at), report),
            int(self._copying.total_tokens),
        )
        return tuple(etags)

    async def _retry[T](self, step: Callable[[], Awaitable[T]], report: OrderReport) -> T:
        """Repeats a step while it fails temporarily, and shows the reason in *report* meanwhile."""
        backoff, sent_bytes = Backoff(), report.sent_bytes
        while True:
            try:
                result = await step()
            except UploadMissing, StoreRefused:
                raise
            except (Refused, StoreError) as error:
                if isinstance(error, Refused) and not error.retry:
                    raise
                if isinstance(error, Refused) and error.kind is RefusalKind.STORE:
                    raise StoreRefused(str(error)) from None
                report.problem, report.retries = str(error)[:MAX_TEXT], report.retries + 1
                self._caller.pace.note_error(str(error))
                if is_slow_down(str(error)) and report.sent_bytes > sent_bytes:
                    # the store takes other parts at this pace, so a long wait would only delay the file
                    backoff, sent_bytes = Backoff(), report.sent_bytes
            else:
                report.problem = "" if backoff.attempts else report.problem
                return result
            with trio.move_on_after(backoff.next_s()):
                await self._caller.next_retry.wait()


async def _side_by_side(tasks: list[Callable[[], Awaitable[None]]]) -> None:
    await for_each(tasks, lambda task: task(), len(tasks))
