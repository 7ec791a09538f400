"""Nodes of a cluster in one process. The code that decides about the namespace is real, the transport is a model.

Each node has a vfs with replicator.cluster.names, a database and an arena. etcd is replaced by
tests.support.nodes.etcd_model, whose connections the test can cut. Contents are copied between the arenas. The clock is
trio's, so the simulation does not wait in real time.
"""

import errno
import os
import random
import stat
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, cast

import trio

from fs.cache.arena import Arena
from fs.errors import FsError
from fs.metadata.database import Index
from fs.policy.rules import Policy, Rule
from fs.posix.vfs import Vfs
from fs.types import FH_INO_MASK, ROOT_INO, Attr, Change, Op
from mount.config.cluster_rules import ClusterRules
from mount.config.settings import Settings
from mount.node.builder import build_worker
from mount.node.cluster.joining import ClusterAccess
from replicator.cluster.cluster_state import ClusterState, Identity
from replicator.cluster.etcd import Etcd
from replicator.cluster.joining import JoinRequest, join
from replicator.cluster.names.lookup.name_reader import CACHE_S
from replicator.cluster.names.old_versions.kept_versions import KeptVersions
from replicator.cluster.transport.loopback import LoopbackSecret
from tests.support.nodes.durable_node import resources_of
from tests.support.nodes.etcd_model import EtcdModel, ModelClient
from tests.support.nodes.going_alone import go_alone_when_cut

OP = Op(0, 0)


def access_of(index: Index, identity: Identity, etcd: Etcd) -> ClusterAccess:
    """Returns the input of `build_worker` for a node whose tasks the test starts itself."""
    return ClusterAccess(
        identity=identity,
        has_new_arena=False,
        etcd=etcd,
        rules=ClusterRules(index, identity.node, []),
        credentials=LoopbackSecret(b"the nodes of one test"),
        listening=None,
        address="",
    )


class ModelCache:
    """Replaces downloads: copies from the other nodes' arenas."""

    def __init__(self, node: Node) -> None:
        self._node = node

    async def ensure_cached(self, ino: int) -> None:
        """Copies a file from a node that has the current version. Raises FsError ESTALE, EIO."""
        await trio.sleep(0.001)
        node = self._node
        attr = node.index.attr(ino)
        if attr is None:
            raise FsError(errno.ESTALE)
        if attr.cached:
            return
        for other in node.others:
            number = node.metadata.inodes.ino(ino)
            data = other.served(number, attr.version) if attr.size else b""
            if data is None:
                continue
            node.arena.remove(ino)
            node.arena.create(ino)
            fd = node.arena.open(ino)
            os.pwrite(fd, data, 0)
            blocks = os.fstat(fd).st_blocks
            os.close(fd)
            if len(data) != attr.size:
                node.wrong.append(
                    f"{node.name} has {attr.size} bytes of version {attr.version} of inode {ino}, "
                    f"and {other.name} gives {len(data)}"
                )
                raise FsError(errno.EIO, node.wrong[-1])
            node.arena.set_times(ino, attr.atime_ns, attr.mtime_ns)
            with node.index.transaction():
                node.index.set_cached(ino, 1, blocks)
            return
        raise FsError(errno.EIO, f"no node has version {attr.version} of inode {ino}")


async def _check_nothing(attr: Attr, flags: int) -> None:
    pass


class AllVersions(KeptVersions):
    """Keeps every version that is overwritten on a node."""

    def __init__(self, node: Node) -> None:
        super().__init__(node.arena, node.index.node_ids)
        self._node = node

    def keep(self, attr: Attr) -> None:
        node = self._node
        fd = node.arena.open(attr.ino, os.O_RDONLY)
        node.kept[node.index.node_ids.ino(attr.ino), attr.version] = os.pread(fd, attr.size, 0)
        os.close(fd)

    def note_unchanged(self, before: Attr, version: int) -> None:
        attr = self._node.index.attr(before.ino)
        if attr is not None:
            self.keep(attr._replace(version=before.version))


class Node:
    """One node, which can be killed and restarted with its data. Each file is stored by the node that wrote it last.

    *cache_s*: see ClusterCatalog. *goes_alone*: it does not wait for etcd (tests.support.nodes.going_alone).
    """

    def __init__(
        self,
        path: Path,
        model: EtcdModel,
        name: str,
        all_of_them: list[Node],
        seed: int,
        cache_s: float = CACHE_S,
        *,
        goes_alone: bool = False,
    ) -> None:
        path.mkdir()
        self._model, self._goes_alone = model, goes_alone
        self._cache_s = cache_s
        self._path = path
        self.name = name
        self._all = all_of_them
        self.line = ModelClient(model, random.Random(seed), lost=2.0)
        self.arena = Arena(path)
        self.index = Index(path / "index.sqlite")
        self.handles: dict[int, int] = {}  # open file handles by slot
        self.wrong: list[str] = []  # wrong contents received from other nodes
        self.kept: dict[tuple[int, int], bytes] = {}  # old versions, by inode number and version
        self._scope = trio.CancelScope()
        self._up = trio.Event()
        self._is_fresh = True
        self.number = 0
        self.holders: tuple[int, ...] = ()  # of the files written here; default: this node alone
        self.removed_offline: set[int] = set()  # files removed here while etcd was unreachable

    @property
    def is_up(self) -> bool:
        """Whether the node answers requests."""
        return self._up.is_set()

    @property
    def others(self) -> list[Node]:
        """The other nodes."""
        return [node for node in self._all if node is not self]

    def served(self, number: int, version: int) -> bytes | None:
        """Returns a file's contents like replicator.replicas.peer_server, or None if this node has no copy."""
        ino = self.metadata.inodes.node(number)
        if (number, version) in self.kept:
            return self.kept[number, version]
        attr = self.index.attr(ino)
        if attr is None or not attr.cached or attr.version != version:
            return None
        if self.open_files.has_writers(ino):
            now = self.open_files.observe(attr)
            if (now.size, now.mtime_ns) != (attr.size, attr.mtime_ns):
                return None  # the file is being written
        try:
            fd = self.arena.open(ino, os.O_RDONLY)
        except FileNotFoundError:
            return None
        try:
            return os.pread(fd, attr.size, 0)
        finally:
            os.close(fd)

    @property
    def etcd(self) -> Etcd:
        return cast("Etcd", self.line)

    async def begin(self) -> None:
        """Joins the cluster for the first time."""
        identity = await join(
            self.etcd, self.index, ClusterState(self.index), JoinRequest("c", self.name)
        )
        self.number = identity.number

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Runs a worker until it is killed."""
        index = self.index
        settings = Settings(directory_cache_s=self._cache_s)
        policy = Policy([Rule("**", fsync="local")])  # these nodes make no replicas
        parts = build_worker(
            resources_of(
                index, self.arena, None, settings=settings, fresh=self._is_fresh, policy=policy
            ),
            access_of(index, ClusterState(index).identity(), self.etcd),
        )
        parts.cluster.replicas.holders.choose = self._choose_holders
        self.parts = parts
        self.vfs = vfs = parts.vfs
        self.open_files = parts.core.open_files
        self.metadata = parts.cluster.names.metadata
        self.catalog = self.metadata.catalog
        self._replace_transport()
        if self._goes_alone:
            go_alone_when_cut(self, self._model)
        held = {handle: 1 for handle in self.handles.values() if handle}
        vfs.recover(held.items(), fresh_mount=self._is_fresh)
        self._is_fresh = False
        self._ended = trio.Event()
        with trio.CancelScope() as self._scope:
            async with trio.open_nursery() as nursery:
                restorer = parts.cluster.restorer
                await nursery.start(self.metadata.run, restorer, trio.lowlevel.checkpoint)
                self._nursery = nursery
                self._up.set()
                task_status.started()
        self._ended.set()

    def _replace_transport(self) -> None:
        """Copies contents between the arenas, and notes the files that are removed without etcd."""
        inodes, cluster = self.metadata.inodes, self.parts.cluster
        inodes.kept = AllVersions(self)
        self.parts.cache.manager.fetcher.ensure_cached = ModelCache(self).ensure_cached
        cluster.checks.check_contents = _check_nothing
        free = inodes._contents.free

        def note_and_free(ino: int) -> None:
            if self.catalog.is_offline:
                self.removed_offline.add(inodes.ino(ino))
            free(ino)

        inodes._contents.free = note_and_free

    def _choose_holders(self, ino: int, size: int) -> tuple[int, ...]:
        return self.holders or (self.number,)

    async def kill(self) -> None:
        """Kills the worker and all requests it executes. `run` starts the next one."""
        self._up = trio.Event()
        self._scope.cancel()
        await self._ended.wait()
        self.index.close()
        self.index = Index(self._path / "index.sqlite")

    def close(self) -> None:
        self.arena.close()
        self.index.close()

    # operations of the kernel

    async def find(self, path: str) -> Attr:
        """Looks up a path without following symlinks. Raises FsError."""
        ino = ROOT_INO
        attr = self.vfs.getattr(ino)
        for name in path.encode().split(b"/") if path else ():
            if not stat.S_ISDIR(attr.mode):
                raise FsError(errno.ENOTDIR)
            found = await self.vfs.lookup(attr.ino, name)
            if found is None:
                raise FsError(errno.ENOENT)
            attr = found
        return attr

    async def place(self, path: str) -> tuple[int, bytes]:
        """Returns the parent directory of a path, and its last name."""
        above, _, name = path.rpartition("/")
        attr = await self.find(above)
        if not stat.S_ISDIR(attr.mode):
            raise FsError(errno.ENOTDIR)
        return attr.ino, name.encode()

    async def apply(self, name: str, args: tuple[Any, ...]) -> str | None:
        """Executes one operation; returns None, its errno, or "killed" if the outcome is unknown."""
        try:
            found = await self.request(lambda vfs: getattr(self, name)(*args))
        except FsError as error:
            return errno.errorcode[error.errno]
        return "killed" if found is None else None

    async def request[T](self, execute: Callable[[Vfs], Awaitable[T]]) -> tuple[T] | None:
        """Lets the worker execute a request; returns None if it was killed meanwhile. Raises FsError."""
        while not self._up.is_set():  # a new worker starts after each kill
            await self._up.wait()
        done = trio.Event()
        found: tuple[T] | FsError | None = None

        async def call() -> None:
            nonlocal found
            try:
                found = (await execute(self.vfs),)
            except FsError as error:
                found = error
            except RuntimeError:
                # when the worker is killed, its other tasks may already have ended
                if not self._scope.cancel_called:
                    raise
            finally:
                done.set()

        self._nursery.start_soon(call)
        await done.wait()
        if isinstance(found, FsError):
            raise found
        return found

    async def write_file(self, path: str, data: bytes) -> None:
        """Writes a file with open(O_CREAT | O_TRUNC) and closes."""
        fh = await self.open_file(path)
        self.write(fh, data)
        await self.vfs.flush(fh)
        self.wrote = self.vfs.getattr(fh & FH_INO_MASK)
        await self.vfs.release(fh)

    async def open_file(self, path: str) -> int:
        parent, name = await self.place(path)
        attr = await self.vfs.lookup(parent, name)
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
        if attr is None:
            fh, _ = await self.vfs.create(parent, name, 0o644, flags, OP)
            return fh
        if not stat.S_ISREG(attr.mode):
            raise FsError(errno.EISDIR)
        return await self.vfs.open(attr.ino, flags, OP)

    def write(self, fh: int, data: bytes) -> None:
        """Writes to the backing file directly, as the kernel does with passthrough."""
        fd = self.arena.open(fh & FH_INO_MASK)
        os.pwrite(fd, data, 0)
        os.close(fd)

    async def close_file(self, fh: int) -> None:
        await self.vfs.flush(fh)
        await self.vfs.release(fh)

    async def begin_write(self, slot: int, path: str, data: bytes) -> None:
        """Opens a file, writes to it, and leaves it open."""
        if slot in self.handles:
            return
        self.handles[slot] = 0  # reserve the slot, since another task may use it meanwhile
        try:
            fh = await self.open_file(path)
        except FsError:
            del self.handles[slot]
            raise
        self.write(fh, data)
        self.handles[slot] = fh

    async def end_write(self, slot: int) -> None:
        """Closes a file that `begin_write` left open."""
        if self.handles.get(slot):
            await self.close_file(self.handles.pop(slot))

    async def truncate(self, path: str, size: int) -> None:
        attr = await self.find(path)
        if stat.S_ISREG(attr.mode):
            await self.vfs.setattr(attr.ino, Change(size=size), OP)

    async def chmod(self, path: str, mode: int) -> None:
        await self.vfs.setattr((await self.find(path)).ino, Change(mode=mode), OP)

    async def chown(self, path: str, uid: int, gid: int) -> None:
        change = Change(uid=max(uid, 0), gid=max(gid, 0))
        await self.vfs.setattr((await self.find(path)).ino, change, OP)

    async def utime(self, path: str, ns: int) -> None:
        change = Change(atime_ns=ns, mtime_ns=ns)
        await self.vfs.setattr((await self.find(path)).ino, change, OP)

    async def setxattr(self, path: str, name: str, value: bytes, _: int = 0) -> None:
        await self.vfs.setxattr((await self.find(path)).ino, name.encode(), value, OP)

    async def removexattr(self, path: str, name: str) -> None:
        await self.vfs.removexattr((await self.find(path)).ino, name.encode(), OP)

    async def mkdir(self, path: str, mode: int) -> None:
        await self.vfs.mkdir(*await self.place(path), mode, OP)

    async def symlink(self, target: str, path: str) -> None:
        parent, name = await self.place(path)
        await self.vfs.symlink(parent, name, target.encode(), OP)

    async def link(self, old: str, new: str) -> None:
        attr = await self.find(old)
        if stat.S_ISDIR(attr.mode):
            raise FsError(errno.EPERM)
        await self.vfs.link(attr.ino, *await self.place(new), OP)

    async def unlink(self, path: str) -> None:
        await self.vfs.unlink(*await self.place(path), OP)

    async def rmdir(self, path: str) -> None:
        await self.vfs.rmdir(*await self.place(path), OP)

    async def rename(self, old: str, new: str, flags: int) -> None:
        await self.vfs.rename(await self.place(old), await self.place(new), flags, OP)

    async def read_file(self, path: str) -> bytes:
        """Returns the contents of a file. Raises FsError EIO if no node has them."""
        attr = await self.find(path)
        if not stat.S_ISREG(attr.mode):
            return b""
        fh = await self.vfs.open(attr.ino, os.O_RDONLY, OP)
        try:
            await ModelCache(self).ensure_cached(attr.ino)
            fd = self.arena.open(attr.ino, os.O_RDONLY)
            try:
                return os.pread(fd, 1 << 20, 0)
            finally:
                os.close(fd)
        finally:
            await self.vfs.release(fh)

    # state for comparison

    async def walk(self, top: int = ROOT_INO, path: str = "") -> list[tuple[str, Attr]]:
        """Returns every name below a directory, as this node sees it."""
        assert path.count("/") < 64, "a directory contains itself"
        found = []
        await self.catalog.open_directory(top)
        for entry in await self.catalog.entries(top, 0, 1 << 20):
            name = f"{path}/{os.fsdecode(entry.name)}".lstrip("/")
            found.append((name, self.vfs.getattr(entry.attr.ino)))
            if stat.S_ISDIR(entry.attr.mode):
                found += await self.walk(entry.attr.ino, name)
        return found

    def known(self, top: int = ROOT_INO, path: str = "") -> list[tuple[str, Attr]]:
        """Returns the names that this node knows, without asking etcd."""
        found = []
        for entry in self.catalog.scan(top, 0, 1 << 20):
            name = f"{path}/{os.fsdecode(entry.name)}".lstrip("/")
            found.append((name, entry.attr))
            if stat.S_ISDIR(entry.attr.mode) and path.count("/") < 64:
                found += self.known(entry.attr.ino, name)
        return found

    async def tree(self) -> dict[str, tuple[Any, ...]]:
        """Returns everything that must be equal on all nodes, by path."""
        found = {}
        for path, attr in await self.walk():
            xattrs = {
                name: self.index.xattr(attr.ino, name) for name in self.index.xattr_names(attr.ino)
            }
            times = () if stat.S_ISDIR(attr.mode) else (attr.size, attr.mtime_ns, attr.version)
            found[path] = (
                self.metadata.inodes.ino(attr.ino), oct(attr.mode), attr.nlink, attr.uid, attr.gid,
                times, self.index.target(attr.ino), tuple(sorted(xattrs.items())),
            )  # fmt: skip
        return found
