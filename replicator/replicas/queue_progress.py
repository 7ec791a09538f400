"""Asks the holders of a file whether their queues of copies advance, for an fsync that waits behind other files.

Only a holder knows that: its queue also has the files of other writers.
"""

import contextlib

from fs.storage.base import StoreError
from fs.threads import run_in_thread
from replicator.cluster.transport.messages import ProgressRequest
from replicator.cluster.transport.peer_client import PeerClient
from replicator.replicas.copier import ReplicaCopier
from replicator.replicas.locations import ReplicaLocations

ANSWER_S = 3.0


class QueueProgress:
    """Asks other nodes, and answers for *copier*."""

    def __init__(
        self, copier: ReplicaCopier, locations: ReplicaLocations, peers: PeerClient
    ) -> None:
        self._copier = copier
        self._locations = locations
        self._peers = peers

    def answer(self, request: ProgressRequest) -> int | None:
        return self._copier.progress_towards(request.queued_inode)

    async def ask(self, ino: int) -> dict[str, int]:
        """Returns a counter for each node that has a file in its queue. It changes while that queue advances."""
        record, names = self._locations.record(ino), self._locations.arenas()
        if record is None:
            return {}
        request = ProgressRequest(record.ino)
        lacking = {*record.holders} - self._locations.copies(record)
        counters = {}
        for node in [names[arena] for arena in lacking if arena in names]:
            with contextlib.suppress(StoreError):
                counter = await run_in_thread(
                    self._peers.ask, node, request, int | None, ANSWER_S, abandon_on_cancel=True
                )
                if counter is not None:
                    counters[node] = counter
        return counters
