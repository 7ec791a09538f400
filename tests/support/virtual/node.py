"""A virtual node: the worker of a mount, and the system calls and commands that the kernel and users send to it."""

import contextlib
import errno
import os
import shutil
import stat
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
import trio

from fs.errors import FsError
from fs.metadata.catalog import no_fault
from fs.types import FH_INO_MASK, ROOT_INO, Attr, Change, Op
from mount.config.settings import Settings
from mount.control.server import ControlServer
from mount.daemon.worker import SWEEP_PERIOD_S
from mount.node.builder import build_worker
from mount.node.commands.job import Job
from mount.node.opening import open_resources
from mount.protocol import wire
from mount.protocol.permissions import Caller, caller
from replicator.writeback.context import TransferSizes
from tests.mount.control.lib import request_of
from tests.support.virtual.network import LINKS, Host, Network
from tests.support.virtual.process_table import ProcessTable
from tests.support.virtual.processes import Killed, Worker, run_sync

ROOT = Op(0, 0)
OF_KERNEL = 1  # the number of a request; the worker's own lookups have none
LARGE_BYTES = (
    128 << 10
)  # larger files are uploaded in parts by the nodes that have them, as checkpoints are


class Node:
    """One machine with a mount. Paths are relative to the mount. Calls raise OSError, with ENOTCONN if it is dead."""

    def __init__(
        self, name: str, run_dir: Path, settings: Settings, network: Network, nursery: trio.Nursery
    ) -> None:
        self.name = name
        self.host = Host(name, network)
        self.processes = ProcessTable()
        self.parts: Any
        self.worker: Worker
        self.run_dir = run_dir
        self._settings = settings
        self._clock = network.clock
        self._nursery = nursery
        self._resources: Any = None

    # life

    async def mount(self) -> None:
        """Mounts the arena that the node has, or an empty one."""
        self.close()
        for name in ("arena", "index"):
            (self.run_dir / name).mkdir(parents=True, exist_ok=True)
        self.host.cut.clear()
        self.worker = Worker(self.host)
        await self._nursery.start(self.worker.run)
        await self.worker.call(self._serve)

    async def _serve(self) -> None:
        arguments = {
            "settings": msgspec.to_builtins(self._settings),
            "run_dir": str(self.run_dir),
            "take_over": True,
            "keeps_port": True,
            "bound_bytes": None,
            "supervisor_pid": os.getpid(),
        }
        self._resources, access = await run_sync(
            lambda: open_resources(arguments, no_fault, fresh=True, on_progress=lambda: None)
        )
        self.parts = parts = build_worker(self._resources, access)
        self._vfs = vfs = parts.vfs
        parts.core.kernel.process_of = self.processes.process_of
        if vfs.fences is not None:
            vfs.fences.processes = self.processes
        if parts.uploads is not None:
            parts.uploads.transfer.sizes = TransferSizes(single_put_bytes=LARGE_BYTES)
        parts.recover(())
        await parts.start(self.worker.nursery)
        self.worker.nursery.start_soon(vfs.writing.run)
        self.worker.nursery.start_soon(vfs.unclosed.run)
        self.worker.nursery.start_soon(self._sweep)
        self._control = ControlServer(parts)

    async def _sweep(self) -> None:
        while True:
            await trio.sleep(SWEEP_PERIOD_S)
            self._vfs.sweep()

    @property
    def is_alive(self) -> bool:
        return self.worker.is_alive

    @property
    def is_reachable(self) -> bool:
        return self.is_alive and not self.host.cut and self.worker.frozen is None

    @property
    def is_elected(self) -> bool:
        return self.parts.cluster.names.election.is_keeper()

    def kill(self) -> None:
        """Kills the daemons. The machine refuses connections, and keeps the arena."""
        self._clock.touch()
        self.worker.kill()

    def power_off(self) -> None:
        """Ends the machine without a word."""
        self.cut()
        self.kill()

    async def reboot(self) -> None:
        """Mounts an empty arena under the same name."""
        self.kill()
        await self.worker.ended.wait()
        self.close()
        shutil.rmtree(self.run_dir)
        await self.mount()

    async def umount(self, *, force: bool = True) -> Any:
        """Drains the node and leaves; without *force*, only if no file is left. Returns the answer of the drain."""
        answer = await self.ask("drain")
        if answer.unsaved and not force:
            return answer
        await self._call(self.parts.leave)
        self.kill()
        await self.worker.ended.wait()
        return answer

    def cut(self, *links: str) -> None:
        """Drops all packets on these links, or on all."""
        self._clock.touch()
        self.host.cut.update(links or LINKS)

    def freeze(self) -> None:
        self._clock.touch()
        self.worker.freeze()

    def heal(self) -> None:
        """Ends a partition or a freeze."""
        self._clock.touch()
        self.host.cut.clear()
        self.worker.thaw()

    def close(self) -> None:
        if self._resources is not None:
            self._resources.index.close()
            self._resources.arena.close()
            self._resources = None

    # requests

    async def _call(self, request: Callable[[], Awaitable[Any]]) -> Any:
        """Sends a request to the worker. After ESTALE, the kernel looks up the path again."""
        self._clock.touch()
        try:
            for _ in range(2):
                try:
                    return await self.worker.call(request)
                except FsError as error:
                    if error.errno != errno.ESTALE:
                        raise
            return await self.worker.call(request)
        except Killed:
            raise OSError(errno.ENOTCONN, f"{self.name} is dead") from None
        finally:
            self._clock.touch()

    async def ask(self, command: str, path: str = "", uid: int = 0, **fields: Any) -> Any:
        """Runs a command of the control socket."""

        async def execute() -> Any:
            caller.set(Caller(uid))
            line = wire.encode_request(request_of(command, path.encode(), **fields))
            return await self._control._execute(line, Job())

        return await self._call(execute)

    async def _look_up(self, parent: int, name: bytes) -> Attr | None:
        try:
            return await self._vfs.lookup(parent, name, OF_KERNEL)
        except OSError as error:
            if error.errno != errno.ENOENT:  # a missing name that the kernel must not cache
                raise
            return None

    async def _find(self, path: str) -> Attr:
        attr = self._vfs.getattr(ROOT_INO)
        for name in filter(None, path.split("/")):
            if not stat.S_ISDIR(attr.mode):
                raise NotADirectoryError(errno.ENOTDIR, path)
            attr = await self._look_up(attr.ino, name.encode())
            if attr is None:
                raise FileNotFoundError(errno.ENOENT, path)
        return attr

    async def _place(self, path: str) -> tuple[int, bytes]:
        above, _, name = path.rstrip("/").rpartition("/")
        return (await self._find(above)).ino, name.encode()

    async def stat(self, path: str) -> Attr | None:
        try:
            return await self._call(lambda: self._find(path))
        except FileNotFoundError, NotADirectoryError:
            return None

    async def makedirs(self, path: str, mode: int = 0o755, op: Op = ROOT) -> None:
        async def make() -> None:
            ino = ROOT_INO
            for name in filter(None, path.encode().split(b"/")):
                while (attr := await self._vfs.lookup(ino, name)) is None:
                    try:
                        await self._vfs.mkdir(ino, name, mode, op)
                    except FsError as error:
                        if error.errno != errno.EEXIST:
                            raise
                ino = attr.ino

        await self._call(make)

    async def open(self, path: str, flags: int = os.O_TRUNC, op: Op = ROOT) -> int:
        """Opens a file for writing, or creates it. Returns the handle."""

        async def open_or_create() -> int:
            place, all_flags = await self._place(path), os.O_WRONLY | os.O_CREAT | flags
            if (attr := await self._look_up(*place)) is not None:
                return await self._vfs.open(attr.ino, all_flags, op)
            return (await self._vfs.create(*place, 0o644, all_flags, op))[0]

        return await self._call(open_or_create)

    def append(self, fh: int, data: bytes) -> None:
        """Writes to the backing file, as the kernel does with passthrough."""
        if self.is_alive:
            with self._vfs.arena.opened(fh & FH_INO_MASK, os.O_WRONLY | os.O_APPEND) as fd:
                os.write(fd, data)
            self._vfs.arena.touch(fh & FH_INO_MASK)

    async def close_file(self, fh: int) -> None:
        async def close() -> None:
            try:
                await self._vfs.flush(fh)
            finally:
                with contextlib.suppress(FsError):
                    await self._vfs.release(fh)

        await self._call(close)

    async def write(self, path: str, data: bytes, op: Op = ROOT) -> None:
        """Writes a file, and creates the directories above it."""
        await self.makedirs(path.rpartition("/")[0], op=op)
        fh = await self.open(path, op=op)
        self.append(fh, data)
        await self.close_file(fh)

    async def read(self, path: str) -> bytes:
        """Returns the contents of a file, or the target of a symlink."""

        async def read() -> bytes:
            vfs, attr = self._vfs, await self._find(path)
            if stat.S_ISLNK(attr.mode):
                return vfs.readlink(attr.ino)
            fh = await vfs.open(attr.ino, os.O_RDONLY, ROOT)
            try:
                size, cache = vfs.getattr(attr.ino).size, self.parts.cache.manager
                if size and (found := await cache.fetcher.fetch_range(attr.ino, 0, size)):
                    return os.pread(found.fd, found.length, 0)
                return vfs.arena.read(attr.ino, size) if size else b""
            finally:
                await vfs.release(fh)

        return await self._call(read)

    async def listdir(self, path: str) -> list[str]:
        """Returns the sorted names in a directory. Those of directories end in "/"."""

        async def names() -> list[str]:
            catalog, ino = self._vfs.catalog, (await self._find(path)).ino
            if catalog.is_shared:
                await catalog.open_directory(ino, OF_KERNEL)
            entries = []
            while page := await catalog.entries(ino, entries[-1].cookie if entries else 0, 1 << 20):
                entries += page
            return sorted(
                each.name.decode() + "/" * stat.S_ISDIR(each.attr.mode) for each in entries
            )

        return await self._call(names)

    async def walk(self, top: str = "") -> list[str]:
        """Returns all paths below a directory, which is "" or ends in "/"."""
        paths = []
        with contextlib.suppress(FileNotFoundError):
            for name in await self.listdir(top):
                paths += [top + name, *(await self.walk(top + name) if name.endswith("/") else ())]
        return paths

    async def symlink(self, target: str, path: str, op: Op = ROOT) -> None:
        async def symlink() -> None:
            await self._vfs.symlink(*await self._place(path), target.encode(), op)

        await self._call(symlink)

    async def link(self, old: str, new: str) -> None:
        async def link() -> None:
            await self._vfs.link((await self._find(old)).ino, *await self._place(new), ROOT)

        await self._call(link)

    async def chmod(self, path: str, mode: int) -> None:
        async def chmod() -> None:
            await self._vfs.setattr((await self._find(path)).ino, Change(mode=mode), ROOT)

        await self._call(chmod)

    async def truncate(self, path: str, size: int) -> None:
        async def truncate() -> None:
            await self._vfs.setattr((await self._find(path)).ino, Change(size=size), ROOT)

        await self._call(truncate)

    async def rename(self, old: str, new: str, op: Op = ROOT) -> None:
        if old == new:  # the kernel only looks the name up
            await self._call(lambda: self._find(old))
            return

        async def rename() -> None:
            await self._vfs.rename(await self._place(old), await self._place(new), 0, op)

        await self._call(rename)

    async def rmdir(self, path: str) -> None:
        async def rmdir() -> None:
            await self._vfs.rmdir(*await self._place(path), ROOT)

        await self._call(rmdir)

    async def remove(self, path: str, op: Op = ROOT) -> None:
        """Removes a file, or a directory with all below it, like `rm -rf`."""

        async def remove() -> None:
            is_directory = stat.S_ISDIR((await self._find(path)).mode)
            for name in await self.listdir(path) if is_directory else ():
                await self.remove(f"{path.rstrip('/')}/{name}", op)
            unlink = self._vfs.rmdir if is_directory else self._vfs.unlink
            await unlink(*await self._place(path), op)

        try:
            await self._call(remove)
        except OSError as error:
            if error.errno != errno.ENOENT:
                raise
