"""The multipart uploads that are running, or wait for their completion.

Invariants:
- A version has one upload for each key, however many rounds ask for it.
- An early upload belongs to no round yet. It ends when its file is no longer due.
- In a bucket, no upload outlives a change of its key, which makes it void (fs.storage.base).
- A node works on a few files of a round at a time, and all nodes work at once.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Iterator
from functools import partial

import trio

from fs.cache.pins import Pin
from fs.storage.base import as_directory
from fs.types import Attr
from replicator.writeback.context import TransferContext
from replicator.writeback.transfer.multipart import MultipartUpload, unless_refused

# Another node reports only at a poll, so it needs enough short files for the time between two.
SHORT_BYTES, SHORT_AT_ONCE = 64 << 20, 16
_Work = Callable[[], Awaitable[None]]
_Queue = tuple[str, bool]  # a node, and whether the files are short


class RunningUploads:
    """The uploads of *transfer*. *start_task* runs one of them."""

    def __init__(self, transfer: TransferContext, start_task: Callable[[_Work], None]) -> None:
        self._transfer = transfer
        self._start_task = start_task
        self._by_key: dict[str, dict[tuple[int, int], MultipartUpload]] = {}  # then by version
        self._early: dict[MultipartUpload, None] = {}

    def __iter__(self) -> Iterator[MultipartUpload]:
        return (upload for versions in self._by_key.values() for upload in versions.values())

    def has(self, key: str) -> bool:
        return key in self._by_key

    def has_begun(self, key: str, attr: Attr) -> bool:
        """Returns whether a version has an upload, perhaps from an earlier round or elected node."""
        version = attr.ino, attr.version
        return version in self._by_key.get(key, {}) or any(
            (entry.ino, entry.version) == version and entry.upload_id
            for entry in self._transfer.multipart_table.of_key(key)
        )

    def clear(self) -> None:
        """Forgets all uploads, after their tasks were cancelled."""
        self._by_key.clear()
        self._early.clear()

    def start(
        self, key: str, attr: Attr, pin: Pin | None, *, is_early: bool = False
    ) -> MultipartUpload:
        """Starts to upload the parts of a large file, or returns the upload that this version has."""
        upload = self._by_key.get(key, {}).get((attr.ino, attr.version))
        if upload is None or (upload in self._early and upload.has_failed):
            upload = MultipartUpload(self._transfer, key, attr, pin)
            self._by_key.setdefault(key, {})[attr.ino, attr.version] = upload
            self._early[upload] = None
            self._start_task(upload.run)
        if not is_early:
            self._early.pop(upload, None)
        return upload

    def pass_on(self, upload: MultipartUpload) -> None:
        """Leaves an upload to the next round."""
        self._early[upload] = None

    def end(self, upload: MultipartUpload) -> None:
        """Forgets an upload whose object is complete or no longer wanted."""
        upload.stop()
        self._early.pop(upload, None)
        versions, version = self._by_key.get(upload.key, {}), (upload.attr.ino, upload.attr.version)
        if versions.get(version) is upload:
            del versions[version]
            if not versions:
                del self._by_key[upload.key]

    async def abort_others(self, key: str, entry_id: int | None) -> bool:
        """Aborts the uploads that a change of a key makes void. Returns whether it has waited for the store.

        *entry_id*: the upload that makes the change. The others are aborted in the store at once, so that neither
        the next elected node nor an intent can complete them.
        """
        transfer, table = self._transfer, self._transfer.multipart_table
        if as_directory(transfer.store) is not None:
            return False
        for upload in list(self._by_key.get(key, {}).values()):
            if upload.entry_id != entry_id:
                upload.ready = None
                self.end(upload)
        void = [entry for entry in table.of_key(key) if entry.ino and entry.id != entry_id]
        for entry in void:
            table.abandon(entry.id)
        for entry in void:
            if entry.upload_id is not None:
                abort = partial(transfer.store.abort, key, entry.upload_id)
                action = "aborting the upload of"
                await transfer.caller.call(key, action, partial(unless_refused, abort))
        return bool(void)

    def end_early(self, is_due: Callable[[MultipartUpload], bool]) -> None:
        """Ends the early uploads that have failed, or that no round would take over."""
        for upload in list(self._early):
            if upload.has_failed or not is_due(upload):
                self.end(upload)


class NodeQueues:
    """Runs uploads in *nursery*, up to *at_once* long ones for each node, in the order in which they were added.

    *requests*: how many a node sends at a time.
    """

    def __init__(self, nursery: trio.Nursery, at_once: int, requests: float) -> None:
        self._nursery = nursery
        self._at_once, self._short_at_once = at_once, max(SHORT_AT_ONCE, requests / 2)
        # Short and long files have their own queues. Otherwise no long one would begin before the link is idle.
        self._waiting: defaultdict[_Queue, deque[_Work]] = defaultdict(deque)
        self._running: Counter[_Queue] = Counter()

    def add(self, node: str, size_bytes: int, upload: _Work) -> None:
        """Queues an upload for a node; "" is this one."""
        is_short = size_bytes <= SHORT_BYTES
        queue = node, is_short
        self._waiting[queue].append(upload)
        if self._running[queue] < (self._short_at_once if is_short else self._at_once):
            self._running[queue] += 1
            self._nursery.start_soon(self._work, queue)

    async def _work(self, queue: _Queue) -> None:
        while self._waiting[queue]:
            await self._waiting[queue].popleft()()
        self._running[queue] -= 1
