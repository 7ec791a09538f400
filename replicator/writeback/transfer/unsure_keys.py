"""Asks the store about the keys whose last request has an unknown result."""

import contextlib
from collections.abc import Collection
from dataclasses import dataclass

from fs.metadata.object_table import StoredObject
from fs.storage.base import as_directory
from fs.storage.retry import KeyRefused
from replicator.writeback.context import TransferContext
from replicator.writeback.manifests.store_side import SafeStore
from replicator.writeback.planning.differences import Differences
from replicator.writeback.transfer.object_writer import ObjectWriter


@dataclass
class UnsureKeys:
    """The unsure keys of all units. *claimed*: the keys that are being uploaded beside the rounds."""

    transfer: TransferContext
    differences: Differences
    writer: ObjectWriter
    safe: SafeStore
    claimed: Collection[str]

    def of(self, unit: str) -> dict[str, StoredObject | None]:
        """Returns those of a unit, with the objects that they were to get."""
        return {
            key: wanted
            for key, wanted in self.transfer.objects.unsure().items()
            if self.differences.unit_of(key) == unit
            and key not in self.claimed
            and not self.transfer.caller.refusal(key)
        }

    async def ask_store(self, unsure: dict[str, StoredObject | None]) -> None:
        """Asks for the keys without a record first, in all units: an object may have moved there."""
        safe, objects, moving = self.safe, self.transfer.objects, {}
        if as_directory(self.transfer.store) is not None:
            others = {
                key: one for key, one in objects.unsure().items() if not self.writer.is_busy(key)
            }
            rows = filter(None, map(objects.get, others))
            moving = {row.etag: row for row in rows if not row.key.endswith("/")}
            unsure = {
                key: one for key, one in others.items() if moving and not objects.get(key)
            } | unsure
        for key, wanted in unsure.items():
            with contextlib.suppress(KeyRefused):
                await self.writer.settle(key, wanted or safe.target_object(key), moving)
        safe.review(safe.series_of(unsure))
