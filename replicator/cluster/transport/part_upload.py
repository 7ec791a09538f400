"""Uploads parts of local files to the object store for the publishing node.

Invariants:
- Only bytes of the requested version are uploaded. The checksums of the local file must match that in the request, and
  each part is hashed again while it is sent.
- The publishing node begins and completes the multipart upload, so this node makes no object visible.
"""

from collections import OrderedDict
from functools import partial

import trio

from fs.fair_limiter import Limiter
from fs.storage.base import ObjectChanged, ObjectStore, StoreError, StoreRefused, UploadMissing
from fs.storage.body import FileBody
from fs.storage.checksums import Digests, hash_file
from fs.storage.part_requests import PartRequests
from fs.storage.size_classes import BySize
from fs.threads import run_in_thread
from fs.types import InodeNumber
from replicator.cluster.transport.messages import FileOrder, RefusalKind, Refused
from replicator.priority import PeerPriority

MAX_CACHED = 64  # files whose checksums are cached

_Digests = tuple[bytes, list[bytes]]  # of the whole file, and of each part


class PartSender:
    """Uploads parts of local files to the object store. *limiter* bounds the number of concurrent uploads."""

    def __init__(
        self,
        store: ObjectStore,
        limiter: Limiter,
        priority: PeerPriority | None = None,
    ) -> None:
        self.priority = priority or PeerPriority()
        self._store = store
        self._requests = PartRequests(store, limiter)
        self._hashing = BySize(lambda size: trio.Lock())
        self._cache: OrderedDict[tuple[InodeNumber, int, int], _Digests] = OrderedDict()

    async def send(
        self, wanted: FileOrder, number: int, fd: int, size: int, known: Digests | None = None
    ) -> str:
        """Uploads part *number* of the first *size* bytes of *fd*, and returns its ETag. Raises Refused, UploadMissing.

        *known*: the recorded checksums of this version. They save a pass over the file.
        """
        offset = (number - 1) * wanted.part_bytes
        if offset >= size:
            raise Refused("the part begins after the end of the file")
        length = min(wanted.part_bytes, size - offset)
        await self.priority.wait_for_turn(length)
        expected = None
        if known is not None and (known.size, known.whole) == (size, wanted.whole):
            expected = known.of_part(offset, wanted.part_bytes)
        try:
            expected = expected or await self._checksum_of(wanted, number, fd, size)
            new_body = partial(FileBody, fd, offset, length, expected)
            put = partial(self._store.put_part, wanted.key, wanted.upload_id, number)
            try:
                return await self._requests.send(put, new_body)
            except ObjectChanged:
                self._cache.clear()
                await self._checksum_of(
                    wanted, number, fd, size
                )  # a damaged copy is refused for good
                raise Refused("the file is being written", retry=True) from None
        except UploadMissing:
            raise UploadMissing(f"{wanted.key}: the multipart upload no longer exists") from None
        except StoreRefused as error:
            raise Refused(
                f"the object store refuses the part: {error}", RefusalKind.STORE
            ) from None
        except (StoreError, OSError, EOFError) as error:
            raise Refused(str(error), retry=True) from None

    async def _checksum_of(self, wanted: FileOrder, number: int, fd: int, size: int) -> bytes:
        """Returns the checksum of a part, from a pass over the whole file. Raises Refused."""
        whole, parts = await self._digests(fd, wanted, size)
        if whole != wanted.whole:
            raise Refused("the file does not match its checksum")
        return parts[number - 1]

    async def _digests(self, fd: int, wanted: FileOrder, size: int) -> _Digests:
        key = wanted.ino, wanted.version, wanted.part_bytes
        if key in self._cache:
            return self._cache[key]
        async with self._hashing.of(size):  # the next task finds the result in the cache
            if key not in self._cache:
                digests, parts = await run_in_thread(
                    lambda: hash_file(fd, size, part_bytes=wanted.part_bytes)
                )
                self._cache[key] = digests.whole, parts
                if len(self._cache) > MAX_CACHED:
                    self._cache.popitem(last=False)
            return self._cache[key]
