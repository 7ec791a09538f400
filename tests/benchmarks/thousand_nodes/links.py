"""The files of simulated nodes, and their links to the store: both only account for the bytes."""

from dataclasses import replace
from types import SimpleNamespace

import trio

from fs.storage.checksums import MIN_BLOCK_BYTES, Digests, block_bytes_for, digest, table_bytes_for
from fs.storage.object_metadata import digests_as_metadata
from fs.storage.retry import StoreCaller
from replicator.cluster.transport.messages import FileOrder
from replicator.writeback.cluster.file_uploader import FileUploader
from replicator.writeback.cluster.order_messages import OrderReport
from tests.benchmarks.thousand_nodes.store import ETAG

LINK_BYTES_S = 10**9
_NO_UPLOADS = SimpleNamespace(of_key=lambda key: [])


def digests_of(size: int, ino: int) -> Digests:
    """Returns the checksums of a file of zeros. Those of a large one, which no node reads, are invented."""
    if size <= MIN_BLOCK_BYTES:
        return Digests(size, MIN_BLOCK_BYTES, digest(bytes(size)))
    block_bytes, checksum = block_bytes_for(size), digest(b"%d" % ino)
    digests = Digests(size, block_bytes, checksum * -(-size // block_bytes))
    table = digests.seal(checksum * -(-size // MIN_BLOCK_BYTES))
    return replace(digests, pieces=table) if table_bytes_for(size) else digests


class CountingUploader(FileUploader):
    """The product's uploader, except that a file only takes its time on the link, and other requests none."""

    def __init__(self, cluster, start_task) -> None:
        caller = StoreCaller(trio.CapacityLimiter(1))
        super().__init__(self, None, caller, start_task, lambda: False, _NO_UPLOADS)
        self._cluster = cluster
        self._idle_s = 0.0  # when the link has sent all that it was given

    async def _send(self, upload_id: str, parts: int, size_bytes: int) -> None:
        self._idle_s = max(self._idle_s, trio.current_time()) + size_bytes / LINK_BYTES_S
        await trio.sleep_until(self._idle_s)
        self._cluster.store.add_parts(upload_id, parts, size_bytes)

    async def wait_for_save(self) -> None:
        """A simulated node has spare cores."""

    async def checksums(self, number: int, version: int) -> Digests:
        return digests_of(self._cluster.file_bytes, number)

    async def send_parts(self, order: FileOrder, size: int, report: OrderReport) -> tuple[str, ...]:
        parts = -(-size // order.part_bytes)
        # after a lost answer, the order comes again
        if not (order.may_have_parts and self._cluster.store.uploads[order.upload_id].parts):
            await self._send(order.upload_id, parts, size)
        return (ETAG,) * parts

    async def _begin(self, order: FileOrder, digests: Digests) -> str:
        meta = order.meta | digests_as_metadata(digests)
        return self._cluster.store.begin(
            {f"x-amz-meta-{name}": text for name, text in meta.items()}
        )

    async def _store_table(self, order: FileOrder, table: bytes) -> bool:
        return order.stores_table and not order.may_have_parts
