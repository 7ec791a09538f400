"""Names the unstored files while a daemon stops, because SIGKILL may come long before its grace period ends.

Invariants:
- The first names are logged before the drain waits for anything. Files that are at risk only later follow.
- The files of saves come first, and of these the newest. The number of lines is bounded.
- A named file is called stored or copied only on evidence, never because it has left the list.
"""

import contextlib
import heapq
import logging
import stat
from collections.abc import AsyncIterator, Callable

import trio

from fs.checkpoints.kinds import OF_SAVE, kind_of
from fs.threads import in_slices
from fs.types import Attr
from mount.control.handlers.drain import MAX_NAMED, RETRY_S, at_risk, uploads_last
from mount.node.node import Node
from replicator.cluster.etcd import EtcdError
from replicator.writeback.durability import DURABLE, REMOTE, SKIPPED

MAX_AT_ONCE = 100
FIRST_DELAY_S = 0.25  # nodes that stop together learn of each other at once


class UnstoredLog:
    """Logs the files that the end of *node* would lose, and what becomes of them. *say*: logs a line at a level."""

    def __init__(self, node: Node, say: Callable[[int, str], None]) -> None:
        self._node = node
        self._say = say
        self._named: dict[str, None] = {}  # in the order of the log
        self._names_left = MAX_NAMED

    @contextlib.asynccontextmanager
    async def following(self) -> AsyncIterator[None]:
        """Keeps the log current during a drain."""

        async def follow() -> None:
            delay_s = RETRY_S if self._named else FIRST_DELAY_S
            while True:
                await trio.sleep(delay_s)
                delay_s = min(2 * delay_s, RETRY_S)
                if (cluster := self._node.cluster) is not None:  # learns which replicas are stored
                    with trio.move_on_after(FIRST_DELAY_S), contextlib.suppress(EtcdError):
                        await cluster.handover.find_unsafe()
                await self._update()

        await self._update()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow)
            yield
            nursery.cancel_scope.cancel()
        await self._update()

    async def _update(self) -> None:
        files = await self._unstored()
        for key in [key for key in self._named if key not in files]:
            if outcome := self._outcome(key):
                del self._named[key]
                self._say(logging.INFO, f"{outcome}: {key}")

        def importance(key: str) -> tuple[bool, int]:
            return kind_of(key, files[key].size) in OF_SAVE, files[key].mtime_ns

        unnamed = files.keys() - self._named.keys()
        new = heapq.nlargest(min(MAX_AT_ONCE, self._names_left), sorted(unnamed), importance)
        self._names_left -= len(new)
        for key in new:
            self._named[key] = None
            self._say(logging.WARNING, f"not stored yet: {key}")
        if new:
            text = "they are lost if this machine stops first"
            self._say(logging.WARNING, f"files that are not stored yet: {len(files)}; {text}")

    async def _unstored(self) -> dict[str, Attr]:
        """Returns the files by path that neither the store nor a staying node has. Asks no other machine."""
        node, core = self._node, self._node.core
        inos = list(core.open_files.writing_inodes())
        if node.cluster is not None:
            inos = at_risk(node, node.cluster)
        files = {}
        async for ino in in_slices(inos):
            if (attr := core.index.attr(ino)) is not None:
                files.update(dict.fromkeys(core.paths.current_keys(ino), attr))
        if uploads_last(node):
            durability = node.require_uploads().durability
            await durability.differences.update()
            async for change in durability.differences.below(""):
                if change.new is None or stat.S_ISDIR(change.new.attr.mode):
                    continue
                if durability.upload_state(change.new.attr) != SKIPPED:
                    files[change.key] = change.new.attr
        return files

    def _outcome(self, key: str) -> str:
        """Returns why a file is no longer at risk; "" if that is not known."""
        node = self._node
        if (attr := node.core.paths.find(key)) is None:
            return "deleted or renamed meanwhile"
        if not stat.S_ISREG(attr.mode):  # only the uploading node names symlinks
            return "stored after all" if uploads_last(node) else ""
        if node.rescue is not None and node.rescue.has(attr):
            return "rescued" if node.rescue.has_copied(attr) else "stored after all"
        if node.copies.state_in_directory(attr) in (DURABLE, REMOTE):
            return "stored after all"
        if node.cluster is not None:
            members = node.cluster.names.membership.members
            others = {*node.copies.replication_of(attr.ino).live} - {node.cluster.node}
            if any(name in members and not members[name].leaving for name in others):
                return "copied to a node that stays"
        return ""
