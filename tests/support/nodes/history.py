"""A node, the jobs that use it, and an object store that is checked after each request.

Invariants, for another program that reads the object store at any time:
- The files that a pointer names exist, with the contents that they had together at some moment in the filesystem.
- Each file that the node regards as durable exists, with the right contents.
- Each evicted file exists, under its name or another one.
"""

import logging
import os
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from posixpath import dirname, join, normpath
from typing import Any, NamedTuple
from unittest import mock

import trio

import fs.cache.pins
import fs.storage.checksums
from fs.checkpoints.saves import PATIENCE_NS
from fs.policy.rules import Policy, Rule
from fs.storage.base import HIDDEN, MANIFESTS, ObjectStore, StoreError
from fs.storage.directory.directories import STAGING
from fs.storage.trash import TRASH
from fs.types import FH_INO_MASK, RENAME_EXCHANGE
from replicator.writeback.change_notices import find_unrecorded
from replicator.writeback.context import TransferSizes
from tests.support.nodes.durable_node import OP, DurableNode, contents
from tests.support.nodes.simulation import SimulatedArena, Simulation

PART = 4096  # bytes; larger files are uploaded in parts of this size
_CHANGES = {
    "put": 0,
    "complete": 0,
    "delete": 0,
    "copy": 1,
    "rename": 0,
}  # -> position of the changed key
_REQUESTS = {*_CHANGES, "head", "start", "put_part", "abort", "parts", "uploads", "complete_as"}


class Contents(NamedTuple):
    """The contents of a file, a symlink or a directory. *names*: the paths that it names, relative to its directory."""

    number: int
    data: bytes
    names: tuple[str, ...] = ()


DIRECTORY = Contents(0, b"")
Files = dict[str, Contents]  # a directory is DIRECTORY under its path and "/"


class Inode:
    """A file of the simulated filesystem. Hard links share it."""

    def __init__(self, ino: int, held: Contents) -> None:
        self.ino = ino
        self.held = held
        self.is_link = False


class WatchedStore:
    """Passes requests on to *store*, and reports them to *history*."""

    def __init__(self, store: ObjectStore, history: History) -> None:
        self.limits = store.limits
        self.store = store
        self._history = history

    def __getattr__(self, name: str) -> Any:
        found = getattr(self.store, name)
        if name not in _REQUESTS:
            return found

        def request(*args: Any) -> Any:
            history = self._history
            history.fail_at_random(f"{name} is not executed")
            result = found(*args)
            if name == "uploads":
                result = list(result)
            history.counts["requests"] += 1
            key = args[_CHANGES[name]] if name in _CHANGES else MANIFESTS
            if name == "rename":
                keys = (
                    top + one
                    for move in key
                    for top in (move.source, move.key)
                    if STAGING not in top
                    for one in move.names
                )
                history.note_change(name, *keys)
            elif not (key.startswith((MANIFESTS, TRASH)) or STAGING in key):
                history.note_change(name, key)
            history.fail_at_random(f"the answer to {name} is lost")
            return result

        return request


class SimulatedNode(DurableNode):
    """A node of a history."""

    def __init__(self, history: History) -> None:
        self._history = history
        sizes = TransferSizes(part_bytes=PART, single_put_bytes=PART, uploads=3)
        super().__init__(
            history.directory, history.watched_store, sizes=sizes, policy=history.policy
        )  # type: ignore[arg-type]

    def make_arena(self, root: Path) -> SimulatedArena:  # type: ignore[override]
        return SimulatedArena(root, self._history.simulation, self._history.times_ns)


class _Errors(logging.Handler):
    """Reports an exception that the node logs as a failure of the history."""

    def __init__(self, history: History) -> None:
        super().__init__(logging.ERROR)
        self._history = history

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info and not self._history.is_dying:
            self._history.fail(logging.Formatter().format(record))


def is_within(path: str, directory: str) -> bool:
    return path == directory or path.startswith(directory + "/")


class History:
    """One history: the actions of jobs, and the checks of the object store. Paths are relative to the mount."""

    def __init__(
        self,
        seed: int,
        directory: Path,
        store: ObjectStore,
        *,
        rule: Rule | None = None,
        room_bytes: int = 1 << 60,
        request_s: float = 0.0,
        failures: float = 0.0,
        crashes: float = 0.0,
    ) -> None:
        self.simulation = Simulation(seed)
        self.simulation.travel = self._travel
        self.rng = self.simulation.rng
        self.directory = directory
        self.store = store
        self.watched_store = WatchedStore(store, self)
        self.policy = Policy([] if rule is None else [rule])
        self._uploads_all = rule is None or rule.persist == "always"
        self.room_bytes = room_bytes
        self.request_s = request_s
        self.failures = failures
        self.crashes = crashes
        self.times_ns: dict[int, int] = {}
        self.counts: Counter[str] = Counter()
        self.steps: list[str] = []
        self.problem = ""
        self.is_dying = False
        self.tree: dict[str, Inode] = {}
        self.directories: set[str] = set()
        self.objects: Files = {}  # the object store, as a reader sees it
        self._known: dict[bytes, Contents] = {b"": DIRECTORY}
        self._versions: dict[tuple[int, int], Contents] = {}
        self._seen: dict[Contents, set[frozenset[tuple[str, int]]]] = {}
        self._scope = trio.CancelScope()
        self._publishing = trio.CancelScope()
        self._travelling: set[trio.CancelScope] = set()
        self._handles: list[int] = []

    # running

    def run(self, *jobs: Callable[[], Awaitable[None]]) -> None:
        """Runs all jobs in parallel, then waits until nothing is left to upload. Raises AssertionError."""

        async def main() -> None:
            self.node = self._start_node()
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._publish)
                    async with trio.open_nursery() as working:
                        for job in jobs:
                            working.start_soon(job)
                    self.failures = self.crashes = 0
                    await self._finish()
                    self._publishing.cancel()
            self.node.close()

        log, errors = logging.getLogger("ckptfs"), _Errors(self)
        log.addHandler(errors)
        try:
            with (
                mock.patch.object(fs.cache.pins, "COPY_BYTES", 2 * PART),
                mock.patch.object(fs.storage.checksums, "_READ_BYTES", PART),
            ):
                self.simulation.run(main)
        finally:
            log.removeHandler(errors)
        assert not self.problem, self.problem

    def fail(self, problem: str) -> None:
        """Ends the history."""
        self.problem = self.problem or problem
        self._scope.cancel()

    def _start_node(self) -> SimulatedNode:
        node = SimulatedNode(self)
        counts = Counter(self._handles)
        node.vfs.recover(counts.items(), fresh_mount=False)
        find_unrecorded(node.index, node.differences, node.transfer.open_files)
        return node

    async def _publish(self) -> None:
        while True:
            node = self.node
            try:
                with trio.CancelScope() as self._publishing:
                    await node.publisher.run()
            except Exception:
                if not self.is_dying:
                    raise
            if self.node is node:
                return
            node.arena.close()
            self.is_dying = False

    def _kill(self) -> None:
        """Ends the worker like SIGKILL, and starts another one."""
        self.counts["crashes"] += 1
        self.steps.append("killed")
        self.is_dying = True
        self.node.index.db.close()  # nothing that still runs can change anything
        self.node = self._start_node()
        for scope in self._travelling:
            scope.shield = False
        self._publishing.cancel()

    async def _travel(self, limiter: object) -> None:
        """Lets time pass before and after a request. Threads cannot be cancelled, except by SIGKILL."""
        is_request = limiter is self.node.transfer.caller.limiter
        if is_request and not self.is_dying and self.rng.random() < self.crashes:
            self._kill()
        with trio.CancelScope(shield=not self.is_dying) as scope:
            self._travelling.add(scope)
            try:
                if is_request and self.request_s:
                    await trio.sleep(self.rng.random() * self.request_s)
                else:
                    await trio.lowlevel.checkpoint()
            finally:
                self._travelling.discard(scope)

    def fail_at_random(self, text: str) -> None:
        """Raises StoreError, sometimes."""
        if self.rng.random() < self.failures:
            self.counts["errors"] += 1
            raise StoreError(text)

    async def _finish(self) -> None:
        """Waits until nothing is left to do, and compares."""
        with trio.move_on_after(2000) as scope:
            await self.node.publisher.wait_until(self._is_at_rest)
            await self.node.publisher.keeper.accept("")
            await self.node.publisher.wait_until(self._is_at_rest)
            if self._uploads_all and self.objects != self.files():
                await trio.sleep(
                    PATIENCE_NS / 1e9 + 60
                )  # the last save is smaller than the safe one
                await self.node.publisher.wait_until(self._is_at_rest)
        differences = self.node.differences
        left = [f"{each.key}: {differences.decisions.get(each.key)}" for each in differences]
        if scope.cancelled_caught:
            self.fail(f"the uploads do not end: {left}, unconfirmed: {self.node.objects.unsure()}")
            return
        for key, held in contents(self.store).items():
            found = self.objects.get(key)
            if found is None or found.data != held:
                self.fail(f"{key} differs from the uploaded contents")
        with trio.move_on_after(600):  # a failed removal is repeated after a pause
            while hidden := list(self.directory.rglob(f"{STAGING}*")):  # noqa: ASYNC110
                await trio.sleep(10)
        if hidden:
            self.fail(f"hidden directories are left: {hidden}")
        wanted = self.files()
        if self._uploads_all and self.objects != wanted:
            missing = sorted(wanted.keys() - self.objects.keys())
            more = sorted(self.objects.keys() - wanted.keys())
            other = [key for key in wanted if self.objects.get(key, wanted[key]) != wanted[key]]
            self.fail(
                f"the object store lacks {missing}, has unexpected {more}, and other contents for {other}"
            )

    def _is_at_rest(self) -> bool:
        differences, node = self.node.differences, self.node
        if (
            not differences.is_current
            or node.objects.unsure()
            or not differences.book.is_settled("")
        ):
            return False
        if self._uploads_all:
            return not differences.count()
        return all(each.key in differences.decisions for each in differences)

    # checks

    def note_change(self, name: str, *keys: str) -> None:
        """Reads changed objects, and checks all invariants."""
        self.steps.append(f"    {name} {' '.join(keys)}")
        for key in keys:
            self._read_object(key)
        try:
            self.check()
        except AssertionError as error:
            self.fail(f"after a change of {keys[-1]}: {error}")

    def _read_object(self, key: str) -> None:
        try:
            info = self.store.head(key)
        except StoreError:
            self.objects.pop(key, None)
        else:
            data = bytearray(info.size)
            self.store.read_into(key, 0, memoryview(data), None)
            found = self._known.get(bytes(data))
            if found is None:
                self.fail(f"{key} has bytes that no file ever had")
                return
            self.objects[key] = found

    def check(self) -> None:
        """Checks the invariants. Raises AssertionError."""
        objects = {key: held for key, held in self.objects.items() if not key.startswith(HIDDEN)}
        for key, held in objects.items():
            if held.names:
                named = self._named(objects, key, held)
                # Only an index describes its files. All pointers to one directory say the same.
                is_index = any(name in held.names for name, _ in named)
                alike = (
                    [held] if is_index else [one for one in self._seen if one.names == held.names]
                )
                assert any(each <= named for one in alike for each in self._seen[one]), (
                    f"{key} names files that never existed together: {sorted(named)}; the filesystem had"
                    f" {[sorted(each) for each in self._seen[held]]}"
                )
        unsure = self.node.objects.unsure()
        for found in self.node.objects.all():
            if found.key in unsure or not found.etag:
                continue
            assert found.key in self.objects, (
                f"{found.key} counts as durable, but is not in the object store"
            )
            held = self._versions.get((found.ino, found.version))
            assert held in (None, self.objects[found.key]), f"{found.key} has other bytes"
        stored = {held.number for held in self.objects.values()}
        for path, inode in self.tree.items():
            if not inode.is_link and not self._is_cached(inode):
                assert inode.held.number in stored, f"the contents of {path} are lost"

    def _is_cached(self, inode: Inode) -> bool:
        attr = self.node.index.attr(inode.ino)
        return attr is not None and bool(attr.cached)

    def _named(self, files: Files, pointer: str, held: Contents) -> frozenset[tuple[str, int]]:
        place = dirname(pointer)
        targets = {name: normpath(join(place, name)) for name in held.names}
        return frozenset(
            (name + key[len(target) :], found.number)
            for name, target in targets.items()
            for key, found in files.items()
            if not key.endswith("/") and is_within(key, target)
        )

    def files(self) -> Files:
        """Returns what the object store must contain at the end."""
        found = {path: inode.held for path, inode in self.tree.items()}
        return found | {path + "/": DIRECTORY for path in self.directories}

    def _changed(self, step: str) -> None:
        """Remembers the files that each pointer names now."""
        self.steps.append(step)
        self.counts["changes"] += 1
        files = {path: inode.held for path, inode in self.tree.items()}
        for path, held in files.items():
            if held.names:
                self._seen.setdefault(held, set()).add(self._named(files, path, held))

    # actions of jobs

    async def pause(self, seconds: float = 0.05) -> None:
        """Lets some time pass."""
        await trio.sleep(self.rng.random() * 2 * seconds)

    def exists(self, path: str) -> bool:
        return path in self.tree or path in self.directories

    async def mkdir(self, path: str) -> None:
        """Creates a directory, and those above it, unless it exists."""
        if path and path not in self.directories:
            await self.mkdir(dirname(path))
            await self.node.mkdir(path)
            self.directories.add(path)
            self._changed(f"mkdir {path}")

    def _new(self, data: bytes, names: tuple[str, ...], pad: Callable[[bytes], bytes]) -> Contents:
        """Returns new contents. *pad* changes the bytes, but not their meaning, until no other file has them."""
        while data in self._known:
            data = pad(data)
        held = self._known[data] = Contents(len(self._known), data, names)
        return held

    def _new_data(self, size: int) -> Contents:
        return self._new(b"<%d>" % len(self._known) + bytes(size), (), lambda data: data + b"\n")

    async def write(
        self, path: str, parts: int = 0, names: tuple[str, ...] = (), *, text: str = ""
    ) -> None:
        """Writes a new file, or truncates the old one. *names*: the paths that its *text* names."""
        data = (text or "\n".join(names)).encode()
        held = (
            self._new(data, names, lambda data: data + b"\n")
            if data
            else self._new_data(parts * PART)
        )
        await self._make_room(len(held.data))
        await self.mkdir(dirname(path))
        attr = await self.node.find(path)
        if attr is None:
            place = await self.node._place(path)
            fh, _ = await self.node.vfs.create(*place, 0o644, os.O_WRONLY, OP)
        else:
            fh = await self.node.vfs.open(attr.ino, os.O_WRONLY | os.O_TRUNC, OP)
        await self._save(fh, path, held)

    async def scribble(self, path: str) -> None:
        """Writes into a file without O_TRUNC, and takes some time."""
        inode = self.tree[path]
        if not self._is_cached(inode):
            return
        held = self._new_data(len(inode.held.data))
        fh = await self.node.vfs.open(inode.ino, os.O_WRONLY, OP)
        self._handles.append(fh)
        self._write_contents(inode.ino, held.data[: len(held.data) // 2])
        self.steps.append(f"scribble {path}")
        await self.pause()
        self._handles.remove(fh)
        await self._save(fh, path, held)

    def _write_contents(self, ino: int, data: bytes) -> None:
        self.node.store_bytes(ino, data)
        self.node.arena.touch(ino)  # type: ignore[attr-defined]

    async def _save(self, fh: int, path: str, held: Contents) -> None:
        ino = fh & FH_INO_MASK
        self._write_contents(ino, held.data)
        await self.node.vfs.flush(fh)
        await self.node.vfs.release(fh)
        attr = self.node.index.attr(ino)
        assert attr is not None
        self._versions[ino, attr.version] = held
        inode = self.tree.get(path)
        if inode is None:
            inode = self.tree[path] = Inode(ino, held)
        inode.held = held
        self._changed(f"write {path} ({held.number}, {len(held.data)} B)")

    async def symlink(self, path: str, target: str) -> None:
        await self.mkdir(dirname(path))
        held = self._new(target.encode(), (target,), lambda data: b"./" + data)
        await self.node.symlink(path, held.data)
        attr = await self.node.find(path)
        assert attr is not None
        inode = self.tree[path] = Inode(attr.ino, held)
        inode.is_link = True
        self._changed(f"symlink {path} -> {held.data.decode()}")

    async def rename(self, old: str, new: str, *, exchange: bool = False) -> None:
        """Renames a file or a directory, and replaces the file that has the new name."""
        await self.node.rename(old, new, RENAME_EXCHANGE if exchange else 0)

        def moved(path: str) -> str:
            if is_within(path, old):
                return new + path[len(old) :]
            return old + path[len(new) :] if exchange and is_within(path, new) else path

        kept = {path: inode for path, inode in self.tree.items() if exchange or path != new}
        self.tree = {moved(path): inode for path, inode in kept.items()}
        self.directories = set(map(moved, self.directories))
        self._changed(f"{'exchange' if exchange else 'rename'} {old} {new}")

    async def link(self, old: str, new: str) -> None:
        await self.node.link(old, new)
        self.tree[new] = self.tree[old]
        self._changed(f"link {old} {new}")

    async def chmod(self, path: str) -> None:
        await self.node.chmod(path, self.rng.choice([0o700, 0o750]))
        self._changed(f"chmod {path}")

    async def remove(self, path: str, *, slowly: bool = False) -> None:
        """Removes a file, or a directory and everything in it, like `rm -r`."""
        for each in sorted(each for each in self.tree if is_within(each, path)):
            await self.node.unlink(each)
            del self.tree[each]
            self._changed(f"unlink {each}")
            if slowly:
                await self.pause()
        for each in sorted(self.directories, reverse=True):
            if is_within(each, path):
                await self.node.rmdir(each)
                self.directories.remove(each)
                self._changed(f"rmdir {each}")

    # memory

    def evict(self, path: str) -> bool:
        """Evicts a file if the evictor would do so."""
        node, inode = self.node, self.tree[path]
        attr = node.index.attr(inode.ino)
        if (
            attr is None
            or inode.is_link
            or not attr.cached
            or node.transfer.open_files.is_open(attr.ino)
        ):
            return False
        if not node.differences.is_clean(attr.ino):
            return False
        if not node.objects.is_durable(attr.ino, attr.version):
            return False
        with node.index.transaction():
            node.index.set_cached(attr.ino, 0, 0)
        node.arena.remove(attr.ino)
        self.steps.append(f"evict {path}")
        self.counts["evictions"] += 1
        return True

    async def _make_room(self, size: int) -> None:
        """Evicts files, then lets the writer wait, then gives up deleted files that are not uploaded yet."""
        waits = 0
        while self._used_bytes() + size > self.room_bytes:
            if any(self.evict(path) for path in sorted(self.tree)):
                continue
            pins = self.node.transfer.open_files.pins
            if waits < 10:
                waits += 1
                await self.pause()
            elif pins.deleted_bytes():
                self.counts["pins given up"] += 1
                self.steps.append("pins given up")
                pins.give_up()
            else:
                break

    def _used_bytes(self) -> int:
        inodes = {inode.ino: inode for inode in self.tree.values() if not inode.is_link}
        live = sum(len(each.held.data) for each in inodes.values() if self._is_cached(each))
        return live + self.node.transfer.open_files.pins.deleted_bytes()
