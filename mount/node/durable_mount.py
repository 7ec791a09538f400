"""The last stage of a single mount with an object store (--durable)."""

from __future__ import annotations

import time

import trio

from fs.errors import CkptfsError
from fs.integrity.verifier import Verifier
from fs.keeper.local_site import LocalSite
from fs.metadata.bucket_catalog import BucketCatalog
from fs.metadata.catalog import LocalCatalog
from fs.posix.vfs import Vfs
from fs.types import Attr
from fs.upload.recorder import find_unrecorded
from mount.control.handlers.keeper import KeeperCommands
from mount.control.handlers.uploads import UploadCommands
from mount.node import preemption
from mount.node.cache import Cache
from mount.node.core import Core
from mount.node.cycles import Cycles
from mount.node.kind import Opens, until_recovered
from mount.node.uploads import Uploads

OUTAGE_S = 1.0  # if all requests fail for this long, the store counts as unreachable
FOLLOW_S = 30.0  # a new mount waits this long for the recovery of unfinished uploads


class DurableMount:
    """A mount with an object store that is not part of a cluster."""

    def __init__(self, core: Core, cache: Cache, uploads: Uploads, cycles: Cycles) -> None:
        resources = core.resources
        self._core = core
        self._cache = cache
        self._uploads = uploads
        self._fresh = resources.fresh
        self.catalog = BucketCatalog(
            LocalCatalog(core.index, resources.fault, uploads.notices),
            core.objects,
            core.paths,
            uploads.transfer.store,
            self,
            timeout_s=core.settings.read_timeout_s,
        )
        cycles.site.bind(LocalSite(uploads.schedule.book, core.own_files, self.catalog))
        self.commands = UploadCommands(
            cycles.vfs.stand_in(),
            cache.manager,
            cache.scrubber,
            durability=uploads.durability,
            object_check=uploads.object_check,
            ownership=uploads.claim.ownership,
            verifier=Verifier(uploads.transfer, self),
            owner=self,
            drain_s=core.settings.umount_drain_s,
        )
        keeper = uploads.publisher.keeper
        self.keeping = KeeperCommands(core.own_files, resources.policy, keeper, FOLLOW_S)
        self.states = uploads.durability

    def recover(self, vfs: Vfs, opens: Opens) -> None:
        self.catalog.begin(remounted=self._fresh)
        vfs.recover(opens, fresh_mount=self._fresh)
        if self._fresh:
            self._find_unrecorded()

    async def start(self, nursery: trio.Nursery) -> None:
        await nursery.start(self._cache.manager.run)
        nursery.start_soon(self._upload)
        nursery.start_soon(self.catalog.run)
        nursery.start_soon(self._cache.scrubber.run)
        nursery.start_soon(self._uploads.object_check.run)
        nursery.start_soon(self._uploads.claim.ownership.run)
        command = self._core.settings.preemption_command
        nursery.start_soon(preemption.watch, command, self.commands.on_preemption)
        if self._uploads.claim.was_reachable:
            await until_recovered(self.keeping, self._core.resources.on_progress)

    async def leave(self) -> None:
        await self._uploads.claim.ownership.release()

    async def _upload(self) -> None:
        await self._core.kernel.settle()
        if not self._fresh:
            self._find_unrecorded()
        await self._uploads.publisher.run()

    def _find_unrecorded(self) -> None:
        find_unrecorded(self._core.index, self._uploads.differences, self._core.open_files)

    # fs.integrity.verifier.CopyStates

    def is_clean(self, ino: int) -> bool:
        return self._uploads.differences.is_clean(ino)

    def is_remote(self, ino: int) -> bool:
        return False

    # mount.control.handlers.uploads.UploadOwner

    def why_waiting(self) -> str:
        return "queued behind other uploads"

    async def restore(self, parent: int, name: bytes) -> None:
        """Recreates the names of deleted files whose objects the store still has."""
        if self._core.index.child(parent, name) is not None:
            raise CkptfsError("exists already")
        await self.catalog.restore(parent, name)

    # fs.metadata.bucket_catalog.BucketOwner

    def note(self, attr: Attr) -> None:
        self._uploads.notices.note(attr)

    def creates(self, request: int, name: bytes) -> bool:
        return self._core.kernel.calls.creates(request, name)

    def has_outage(self) -> bool:
        """Returns whether all requests to the store have failed for OUTAGE_S."""
        outage = self._uploads.metered_store.failing()
        return outage is not None and time.monotonic() - outage.first_s > OUTAGE_S
