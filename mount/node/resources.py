"""Everything that a worker gets from outside. mount.node.opening provides it; tests bring their own."""

import socket
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from fs.cache.arena import Arena
from fs.metadata.catalog import no_fault
from fs.metadata.database import Index
from fs.policy.rules import Policy
from fs.storage.base import ObjectStore
from fs.storage.ownership import Ownership
from fs.storage.request_metrics import MeteredStore
from fs.storage.retry import until_answered
from fs.types import Fault
from mount.config.patience import Patience, patience_of
from mount.config.settings import Settings


class StoreClaim(NamedTuple):
    """The right to change an object store.

    *store* refuses changes while *ownership* does not hold. *was_reachable*: the store answered a new mount.
    """

    ownership: Ownership
    store: ObjectStore
    was_reachable: bool


@dataclass(frozen=True, kw_only=True)
class Resources:
    """An arena, and the object store that belongs to it.

    *fresh*: a new mount, not only a new worker. *claim*: None without a store, and if the mount only reads it.
    *on_progress*: called from time to time if the start takes long. *keeps_port*: the port for other nodes is open
    for as long as the mount exists. *port*: its socket, if an earlier worker has opened it.
    *is_job*: `ckptfs run` has made the mount. *given*: the keys of the settings that its user has set.
    """

    settings: Settings
    index: Index
    arena: Arena
    policy: Policy
    fresh: bool
    store: MeteredStore | None = None
    claim: StoreClaim | None = None
    fault: Fault = no_fault
    on_progress: Callable[[], None] = lambda: None
    is_job: bool = False
    given: frozenset[str] = frozenset()
    keeps_port: bool = False
    port: socket.socket | None = None

    @property
    def patience(self) -> Patience:
        return patience_of(self.settings, self.given, is_job=self.is_job)

    def ask_store[T](self, request: Callable[[], T]) -> T:
        """Sends a request of the start. A job repeats it while the store is silent. Blocks. Raises StoreError."""
        return until_answered(request, self.patience.read_timeout_s, self.on_progress)
