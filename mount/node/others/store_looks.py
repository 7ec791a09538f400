"""Has the publisher compare the paths that a job looks at with the directory that its mount covers.

Invariants:
- A path that the job keeps using is compared in the background. A call waits only if its path was not for STALE_S.
- A node waits at most WAIT_S in every STALE_S, and never inside a new checkpoint. A job also waits for a silent
  store (mount.node.others.store_waits), and a listing for the rest of a directory that has begun to appear.
- The files that a data loader opens crowd out no missing name and no listing.
"""

import itertools
import math
import stat
import time

import trio

from fs.storage.base import PlainDirectory
from fs.storage.object_metadata import key_bytes, key_part
from fs.types import Attr
from mount.node.commands.job import outcome_of
from mount.node.coordinator import Coordinator
from mount.node.core import Core
from mount.node.others.store_opens import StoreOpens
from mount.node.others.store_waits import StoreWaits
from mount.protocol.answers import ImportAnswer
from mount.protocol.permissions import MOUNT_OWNER
from mount.protocol.requests import CompareRequest
from replicator.saves.book import SeriesBook
from replicator.writeback.others.arrivals import Arrivals
from replicator.writeback.others.store_watch import INTERVAL_S, WATCHED

STALE_S, WAIT_S = 30.0, 1.0
SEND_S = 2.0
MAX_REMEMBERED = 16_384
SENT_BYTES = 3000  # with one more path, they fit into a message between nodes


class StoreLooks:
    """Implements fs.fuse.operations.LookObserver. `run` must be running."""

    cache_timeout_s = INTERVAL_S
    listing_timeout_s = 0.0  # a listing compares only names

    def __init__(
        self,
        core: Core,
        store: PlainDirectory,
        coordinator: Coordinator,
        arrivals: Arrivals,
        book: SeriesBook,
        opens: StoreOpens,
    ) -> None:
        self.updates = opens.updates
        self.before_open = opens.before_any_open
        self.shared_databases = opens.shared_databases
        self._core = core
        self._coordinator = coordinator
        self._arrivals = arrivals
        self._book = book
        self._waits = StoreWaits(store, core.patience.read_timeout_s)
        self._nursery: trio.Nursery | None = None
        self._began_s = 0.0  # the start of a job has compared all paths
        self._asked_s: dict[str, float] = {}
        self._running: dict[str, trio.Event] = {}
        self._unsent: dict[str, None] = {}
        self._period_s, self._waited_s = 0.0, 0.0

    async def run(self) -> None:
        """Sends the paths for which no call waits, until cancelled."""
        self._began_s = trio.current_time() - (0 if self._core.resources.fresh else STALE_S)
        async with trio.open_nursery() as self._nursery:
            try:
                while True:
                    await trio.sleep(SEND_S)
                    await self._send()
            finally:
                self._nursery = None

    async def _send(self) -> None:
        paths, self._unsent = list(self._unsent), {}
        while paths:
            sizes = itertools.accumulate((key_bytes(f'"{path}",') for path in paths), initial=0)
            count = sum(size < SENT_BYTES for size in sizes)
            await self._ask(CompareRequest(paths[:count]))
            del paths[:count]

    async def after_lookup(self, parent: int, name: bytes, attr: Attr | None, request: int) -> bool:
        core = self._core
        if (prefix := core.paths.prefix(parent)) is None:
            return False
        path = prefix + key_part(name)
        if self._age_s(path) < INTERVAL_S:
            return False
        if attr is not None and stat.S_ISDIR(attr.mode):
            if self._age_s(path + "/") >= INTERVAL_S:  # most paths only lead through it
                self._note_asked(path + "/")
                self._send_later(path)
            return False
        if attr is None:
            if self._is_watched(prefix) or core.kernel.calls.creates(request, name):
                self._note_asked(path)
                return False
        elif core.open_files.has_writers(attr.ino):
            return False
        # rotation looks up old checkpoints, and a save looks for the names in a new one
        is_saving = self._book.group_of(path) if attr else self._is_new_checkpoint(parent, prefix)
        return await self._compare(path, may_wait=not is_saving, seeks_names=attr is None)

    async def before_listing(self, directory: int) -> None:
        if (prefix := self._core.paths.prefix(directory)) is None:
            return
        path = prefix.removesuffix("/")
        if self._age_s(path) >= INTERVAL_S:
            await self._compare_directory(directory, prefix)
        if self._core.settings.cluster and not self._is_new_checkpoint(directory, prefix):
            await self._await_new_names(path)

    async def _await_new_names(self, path: str) -> None:
        """A cluster adds the names of a new directory one by one. A data loader must not get half of them."""
        mark = path + "/."
        if mark in self._asked_s and self._age_s(mark) < INTERVAL_S:
            return
        request, answer = CompareRequest([], listed=path), None
        with trio.move_on_after(WAIT_S):
            answer = await outcome_of(self._coordinator.ask(request, user=MOUNT_OWNER))
        request.is_awaited = True
        while isinstance(answer, ImportAnswer) and answer.timed_out:
            retry_s = self._core.patience.read_timeout_s
            answer = await outcome_of(self._coordinator.ask(request, retry_s, user=MOUNT_OWNER))
        self._note_asked(mark)

    async def _compare_directory(self, directory: int, prefix: str) -> None:
        path = prefix.removesuffix("/")
        is_in_checkpoint = bool(prefix and self._book.group_of(prefix))
        is_current = not prefix or self._arrivals.is_unlisted(prefix)
        may_wait = not (is_current or self._is_new_checkpoint(directory, prefix))
        await self._compare(path, may_wait=may_wait, seeks_names=True)
        if self._core.settings.cluster and not is_in_checkpoint:
            # there, stat(2) after a listing causes no lookup
            for entry in self._core.index.children(directory, 0, WATCHED):
                if not stat.S_ISDIR(entry.attr.mode):
                    self._send_later(prefix + key_part(entry.name))

    def _is_new_checkpoint(self, directory: int, prefix: str) -> bool:
        """An older one may have the results of an evaluation, which its rotation must remove too."""
        if not (prefix and self._book.group_of(prefix)):
            return False
        attr = self._core.index.attr(directory)
        return attr is None or time.time_ns() - attr.mtime_ns < STALE_S * 1e9

    def _is_watched(self, prefix: str) -> bool:
        """Returns whether the mount would know a name that the store has had in a directory for a while."""
        if self._arrivals.is_unlisted(prefix):
            return bool(self._core.settings.cluster)  # each lookup of a cluster asks the store
        return not prefix or self._age_s(prefix.removesuffix("/")) < INTERVAL_S

    def _age_s(self, path: str) -> float:
        return trio.current_time() - self._asked_s.get(path, self._began_s)

    def _note_asked(self, path: str) -> None:
        if len(self._asked_s) >= MAX_REMEMBERED:
            self._asked_s.clear()
        self._asked_s[path] = trio.current_time()

    def _send_later(self, path: str, *, seeks_names: bool = False) -> None:
        if len(self._unsent) < (2 * WATCHED if seeks_names else WATCHED):
            self._unsent[path] = None

    async def _compare(self, path: str, *, may_wait: bool, seeks_names: bool) -> bool:
        """Asks for a comparison. Returns whether it has waited for it."""
        began_s = trio.current_time()
        if began_s > self._period_s + STALE_S:
            self._period_s, self._waited_s = began_s, 0.0
        is_stale = self._age_s(path) >= STALE_S
        if self._nursery is None or not (may_wait and is_stale and self._waited_s < WAIT_S):
            self._note_asked(path)
            self._send_later(path, seeks_names=seeks_names)
            return False
        if (done := self._running.get(path)) is None:  # the ranks of a node share one answer
            done = self._running[path] = trio.Event()
            self._nursery.start_soon(self._compare_now, path)
        find, waited_s = self._core.paths.find, self._waited_s
        before = _identity(find(path))

        def has_changed() -> bool:
            return not self._core.settings.cluster and _identity(find(path)) != before

        limit_s = WAIT_S if self._waits.is_patient else WAIT_S - waited_s
        waited_s += await self._waits.wait(done, has_changed, limit_s)
        self._waited_s = max(self._waited_s, waited_s)
        return True

    async def _compare_now(self, path: str) -> None:
        try:
            await self._ask(CompareRequest([path], is_awaited=True))
        finally:
            self._note_asked(path)
            self._running.pop(path).set()

    async def _ask(self, request: CompareRequest) -> None:
        # after a failure, the next look asks again
        retry_s = math.inf if request.is_awaited and self._waits.is_patient else 0.0
        await outcome_of(self._coordinator.ask(request, retry_s, user=MOUNT_OWNER))


def _identity(attr: Attr | None) -> tuple[int, int] | None:
    return None if attr is None else (attr.ino, attr.version)
