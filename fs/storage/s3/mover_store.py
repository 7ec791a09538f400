"""Wraps a store in S3, and passes the parts of files and large reads to movers.

Invariants:
- Results and errors are those of the store. If a mover is lost, the worker repeats the request at once.
- It also repeats a request that the service refuses to a mover, or for which that has no keys: the worker may
  have valid ones.
- A mover writes into the window of a sink only in its turn. One that is lost has exited, or has ended its order.
"""

import contextlib
from collections.abc import Callable
from functools import partial
from typing import Any, cast

import msgspec

from fs.storage.base import (
    Body,
    ObjectChanged,
    ObjectMissing,
    ObjectStore,
    StoreError,
    StoreRefused,
    TransferDamaged,
    UploadMissing,
)
from fs.storage.body import FileBody
from fs.storage.movers.buffers import MIN_MOVED_BYTES, is_movable, place_of
from fs.storage.movers.channel import MoverCrash, MoverLost, MoverMessage
from fs.storage.movers.pool import MoverKind, MoverPool
from fs.storage.range_sink import RangeSink, RangeStreamer
from fs.storage.s3.credentials import KeysUnavailable
from fs.storage.s3.mover_program import (
    PutPart,
    ReadRange,
    StoreFailure,
    StoreResult,
    StoreSetup,
    WindowTurn,
)
from fs.storage.s3.options import S3Options

START_BYTES = 512 << 20  # importing boto3 costs as much CPU time as transferring half of that
EASY_BYTES_S = 128 << 20  # takes about a quarter of a slow core
READ_DIVISOR = 2  # a byte that is read counts for less, because it costs less CPU time
_ERRORS = (ObjectChanged, ObjectMissing, TransferDamaged, UploadMissing, StoreError)
_RESULTS = msgspec.msgpack.Decoder(StoreResult | StoreFailure | WindowTurn | MoverCrash)


class MovedStore:
    """Wraps *store*. The movers of *pool* use the same one."""

    def __init__(self, store: ObjectStore, pool: MoverPool) -> None:
        self._store = store
        self._pool = pool

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def read_into(self, key: str, offset: int, buffer: memoryview, etag: str | None) -> None:
        if not self._move_range(key, offset, RangeSink(len(buffer), buffer), etag):
            self._store.read_into(key, offset, buffer, etag)

    def stream(self, key: str, offset: int, sink: RangeSink, etag: str | None) -> None:
        if not self._move_range(key, offset, sink, etag):
            cast(RangeStreamer, self._store).stream(key, offset, sink, etag)

    def _move_range(self, key: str, offset: int, sink: RangeSink, etag: str | None) -> bool:
        """Returns whether a mover has read all of a range."""
        window = sink.window[: sink.size_bytes]
        if not (is_movable(window) and (place := place_of(window))):
            return False
        order = ReadRange(key, offset, sink.size_bytes, etag, place.offset, len(window))
        next(windows := sink.windows())
        take = partial(next, windows, None)
        if self._order(order, place.fd, sink.size_bytes // READ_DIVISOR, take) is None:
            return False
        take()
        return True

    def put_part(self, key: str, upload_id: str, number: int, body: Body | bytes) -> str:
        if isinstance(body, FileBody) and len(body) >= MIN_MOVED_BYTES:
            body.require_wanted()
            order = PutPart(key, upload_id, number, body.offset, len(body), body.expected)
            if (result := self._order(order, body.fd, len(body))) is not None:
                body.set_digest(result.digest)
                return result.etag
        return self._store.put_part(key, upload_id, number, body)

    def _order(
        self,
        order: MoverMessage,
        fd: int,
        size_bytes: int,
        take_window: Callable[[], object] = lambda: None,
    ) -> StoreResult | None:
        """Returns the result of a mover; None if the worker has to send the request. Raises StoreError."""
        self._pool.count(size_bytes)
        channel = self._pool.open_channel()
        if channel is None:
            return None
        try:
            # the time limits of boto3 apply in the mover, and the pool kills one that hangs
            with contextlib.closing(channel), channel.working():
                channel.send(order, fd)
                while isinstance(result := channel.receive(_RESULTS), WindowTurn):
                    take_window()
                    channel.send(result)
        except MoverLost:
            return None
        if isinstance(result, StoreResult):
            return result
        if StoreRefused.__name__ in result.kinds or KeysUnavailable.__name__ in result.kinds:
            return None
        raise next(kind for kind in _ERRORS if kind.__name__ in result.kinds)(result.reason)


def store_movers(bucket: str, prefix: str, options: S3Options) -> MoverKind:
    """Describes the movers of a store."""
    setup = msgspec.msgpack.encode(StoreSetup(bucket, prefix, options))
    return MoverKind(StoreSetup.__module__, setup, START_BYTES, EASY_BYTES_S)
