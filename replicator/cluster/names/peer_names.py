"""Asks other nodes for the names in a directory while etcd is unreachable.

A node's own listing of a directory can be a minute old, and would hide a checkpoint that was saved since. One node
follows all names, and so knows them as they were when the outage began.

Invariants:
- Nodes pass on only answers of etcd, with their revisions, never changes made during the outage. An older answer
  replaces no newer one.
- Each directory is asked for once in an outage. A node that does not answer is left out for `SILENT_S`, so that
  saving goes on.
- If the node that follows all names does not answer, the names that some other nodes know are added. The object
  store then shows whether names are still missing (replicator.cluster.names.store_names).
"""

import logging
import math
from collections.abc import Callable

import msgspec
import trio

from fs.storage.base import StoreError
from fs.threads import run_in_thread
from fs.types import ROOT_NUMBER, InodeNumber
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.records import Found, encode, is_head, names_head, where_key
from replicator.cluster.names.store_names import StoreNames
from replicator.cluster.transport.messages import MAX_CHUNK_BYTES, NamesRequest
from replicator.cluster.transport.peer_client import PeerClient

log = logging.getLogger("ckptfs.cluster")

ANSWER_S = 3.0
SILENT_S = 60.0
MAX_ASKED = 8
MAX_NAMES = 20_000  # in one answer


class _NamesAnswer(msgspec.Struct):
    """*complete_at*: the revision at which the directory had only these *names*; 0: it may have others."""

    history: str | None
    complete_at: int
    names: list[Found]


class PeerNames:
    """Asks and answers. *nodes* returns the other nodes, first the one that probably follows all names."""

    def __init__(
        self,
        metadata: ClusterMetadata,
        peers: PeerClient,
        nodes: Callable[[], list[str]],
        store: StoreNames | None,
    ) -> None:
        self._store = store
        self._metadata = metadata
        self._cache = metadata.cache
        self._peers = peers
        self._nodes = nodes
        self._silent_until_s: dict[str, float] = {}

    def answer(self, request: NamesRequest) -> _NamesAnswer:
        """Returns the names that this node knows in a directory."""
        revision = self._metadata.followed_revision
        names = self._cache.as_in_etcd(names_head(request.directory), MAX_NAMES)
        while len(encode(names)) > MAX_CHUNK_BYTES // 2 or len(names) == MAX_NAMES:
            names, revision = names[: len(names) // 2], 0
        return _NamesAnswer(self._cache.history(), revision, names)

    async def read(self, directory: InodeNumber) -> set[bytes]:
        """Learns the names that a directory had when the outage began, as far as other nodes know them.

        Returns further names that it may have.
        """
        where = where_key(directory)
        if self._cache.has_changed(where) and self._cache.before(where) is None:
            return set()  # created here during the outage
        if revision := self._metadata.followed_revision:
            with self._metadata.index.transaction():
                self._cache.set_listed(directory, revision)
            return set()
        nodes = self._nodes()[:MAX_ASKED]
        if nodes and await self._ask(nodes[0], directory):
            return set()
        async with trio.open_nursery() as nursery:
            for node in nodes[1:]:
                nursery.start_soon(self._ask, node, directory)
        return set() if self._store is None else await self._store.find_unknown(directory)

    async def are_silent(self) -> bool:
        """Returns whether no other node answers. Among many, one that was not asked probably does."""
        if len(nodes := self._nodes()) > MAX_ASKED:
            return False
        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(self._ask, node, ROOT_NUMBER)
        return all(map(self._is_silent, nodes))

    def _is_silent(self, node: str) -> bool:
        return trio.current_time() < self._silent_until_s.get(node, -math.inf)

    async def _ask(self, node: str, directory: InodeNumber) -> bool:
        """Learns the names that one node knows. Returns whether it knows all."""
        if self._is_silent(node):
            return False
        request = NamesRequest(directory)
        try:
            answer: _NamesAnswer = await run_in_thread(
                self._peers.ask, node, request, _NamesAnswer, ANSWER_S, abandon_on_cancel=True
            )
        except StoreError as error:
            log.warning("cannot ask node %s for names; listings may be outdated: %s", node, error)
            self._silent_until_s[node] = trio.current_time() + SILENT_S
            return False
        if answer.history != self._cache.history():
            return False  # etcd has lost data, so the revisions cannot be compared
        self._learn(directory, answer)
        return answer.complete_at > 0

    def _learn(self, directory: InodeNumber, answer: _NamesAnswer) -> None:
        head, listed_at = names_head(directory), self._cache.listed_revision(directory) or 0
        names = [
            name for name in answer.names if name.key.startswith(head) and not is_head(name.key)
        ]
        if answer.complete_at > listed_at:
            names = [name._replace(as_of=max(name.as_of, answer.complete_at)) for name in names]
            names.append(Found(head, encode(len(names)) if names else None, 0, answer.complete_at))
        else:
            names = [name for name in names if name.revision > listed_at]
        self._metadata.inodes.learn(names)
