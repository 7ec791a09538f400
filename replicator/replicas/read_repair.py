"""Reports damaged copies to the nodes that hold them, which repair them.

Invariants:
- A report is not trusted; the node checks its copy itself (fs.integrity.scrubber). It checks one file at a time, and
  each file at most every RECHECK_S, however many reports arrive.
- No reader waits for a repair: it uses another copy.
- A report that is lost does no harm: the next reader of the copy, or the scrubber, finds the damage too.
"""

import contextlib
import logging
from collections import OrderedDict
from collections.abc import Awaitable, Callable

import trio

from fs.errors import CkptfsError, FsError
from fs.storage.base import StoreError
from fs.threads import run_in_thread
from replicator.cluster.transport.peer_client import PeerClient, PeerKey

log = logging.getLogger("ckptfs.peers")

MAX_WAITING = 1024
RECHECK_S = 10.0  # minimum time between two checks of one file


class ReadRepair:
    """Queues of damaged copies: on other nodes, to report, and on this node, to check. `run` must be running.

    *repair* checks a file of this node, and repairs it if it is damaged.
    """

    def __init__(self, peers: PeerClient, repair: Callable[[int], Awaitable[object]]) -> None:
        self._peers = peers
        self._repair = repair
        self._to_check = trio.open_memory_channel[int](MAX_WAITING)
        self._to_report = trio.open_memory_channel[PeerKey](MAX_WAITING)
        self._checked_s: OrderedDict[int, float] = OrderedDict()

    def report(self, key: PeerKey) -> None:
        """Notifies another node that its copy is damaged."""
        with contextlib.suppress(trio.WouldBlock):
            self._to_report[0].send_nowait(key)

    def on_report(self, ino: int, version: int) -> None:
        """Queues a file because another node reported that the copy here is damaged."""
        if trio.current_time() > self._checked_s.get(ino, float("-inf")) + RECHECK_S:
            with contextlib.suppress(trio.WouldBlock):
                self._to_check[0].send_nowait(ino)
                self._checked_s[ino] = trio.current_time()
                if len(self._checked_s) > MAX_WAITING:
                    self._checked_s.popitem(last=False)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._check_files)
            nursery.start_soon(self._send_reports)

    async def _check_files(self) -> None:
        async for ino in self._to_check[1]:
            try:
                await self._repair(ino)
            except FsError:
                continue  # the file was deleted
            except CkptfsError, OSError:
                log.exception("cannot check inode %d, which another node reported as damaged", ino)

    async def _send_reports(self) -> None:
        async for key in self._to_report[1]:
            try:
                await run_in_thread(self._peers.report_damage, key, abandon_on_cancel=True)
            except StoreError as error:
                log.warning(
                    "cannot report damaged inode %d to node %s: %s", key.ino, key.node, error
                )
