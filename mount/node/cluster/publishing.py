"""Connects the uploads of a node to its cluster.

Invariants:
- Every node reads from the object store. Only the publishing node changes objects
  (replicator.writeback.cluster.leader).
- The publishing node decides about objects that are missing from the store, because all nodes rely on its records.
"""

import logging

import trio

from fs.metadata.object_table import StoredObject
from fs.storage.base import as_directory
from mount.node.cluster.names import ClusterNames
from mount.node.core import Core
from mount.node.uploads import Uploads
from replicator.cluster.etcd import EtcdError
from replicator.replicas.locations import ReplicaLocations
from replicator.writeback.cluster.begun_uploads import abort_leftovers
from replicator.writeback.cluster.directory_import import DirectoryImport
from replicator.writeback.cluster.leader import report_missing

log = logging.getLogger("ckptfs.tier")

RESIGN_TIMEOUT_S = 0.8


class ClusterPublishing:
    """The uploads of a node, whether or not it publishes.

    Implements replicator.writeback.others.object_check.ObjectRecords.
    """

    def __init__(
        self, core: Core, uploads: Uploads, names: ClusterNames, locations: ReplicaLocations
    ) -> None:
        assert names.leader is not None
        assert names.records is not None
        self.leader = names.leader
        self.uploads = uploads
        self.restoring = trio.Lock()  # a user may repeat a command that is still running here
        self._records = names.records
        self._etcd = names.metadata.etcd
        self._membership = names.membership
        self._background = names.background
        self._index = core.index
        self._objects = core.objects
        self._kernel = core.kernel
        self._locations = locations
        self._is_job = core.resources.is_job
        self.imports: DirectoryImport | None = None
        if (store := as_directory(uploads.transfer.store)) is not None:
            self.imports = DirectoryImport(
                store, names.metadata, names.leader, uploads.publisher, uploads.notices
            )

    def is_clean(self, ino: int) -> bool:
        # only the publishing node knows changes that wait for their upload
        return not self._records.compares or self.uploads.differences.is_clean(ino)

    def is_uploading(self) -> bool:
        """Returns whether files that rules upload may not be in the object store yet."""
        return not self._records.is_publisher or not self.uploads.publisher.is_idle()

    def on_rules_changed(self) -> None:
        """Applies changed rules to existing files."""
        if self._records.compares:
            self._records.begin()
            self.uploads.publisher.reconsider()

    # objects that are missing from the store

    def is_publisher(self) -> bool:
        return self._records.is_publisher

    def is_elsewhere(self, ino: int, version: int) -> bool:
        return self._locations.is_elsewhere(ino, version)

    def renew(self, stored: StoredObject) -> None:
        if self._records.is_publisher:
            self.uploads.own_records.renew(stored)
        self._announce_or_report(stored)

    def upload_again(self, stored: StoredObject) -> None:
        if self._records.is_publisher:
            self.uploads.own_records.upload_again(stored)
        self._announce_or_report(stored)

    def _announce_or_report(self, stored: StoredObject) -> None:
        if self._records.is_publisher:
            self._background.start_soon(self.leader.announce, stored, self._objects.get(stored.key))
        else:
            self._background.start_soon(self._report_missing, stored)

    async def _report_missing(self, stored: StoredObject) -> None:
        try:
            await report_missing(self._etcd, self._records.key_of(stored), stored)
            with self._index.transaction():
                self._records.replace([stored], [])
        except EtcdError as error:
            log.warning(
                "cannot report to the cluster that object %s is missing: %s", stored.key, error
            )

    # running

    async def lead(self) -> None:
        """Takes part in the election, and publishes whenever this node is elected."""
        self._background.start_soon(self._abort_leftovers)
        await self._kernel.settle()
        self._background.start_soon(self.leader.follow)
        await self.leader.run()

    async def _abort_leftovers(self) -> None:
        await abort_leftovers(self.uploads.transfer.store, self.uploads.transfer.multipart_table)

    async def stop(self) -> None:
        """Lets another node publish to the object store. Raises EtcdError."""
        # With a released claim, a new machine would at once found a cluster without the files that wait here.
        differences = self.uploads.differences
        has_pending = self.is_publisher() and differences.count() > differences.count_skipped()
        with trio.move_on_after(RESIGN_TIMEOUT_S):  # a request to the store may take longer
            await self.leader.resign()
            await self._abort_leftovers()
        if len(self._membership.members) <= 1 and (self._is_job or not has_pending):
            await self.uploads.claim.ownership.release()
