"""The worker process: serves the mount with pyfuse3 on trio. It can be killed at any moment.

Invariants:
- It imports everything before it reports "standby", so that it can take over quickly. Then it forks the next standby,
  which shares most of its memory.
- It opens the arena and the database only when the supervisor says so. Two workers never use them at the same time.
- It exits with its supervisor.
"""

import contextlib
import functools
import gc
import importlib
import json
import logging
import os
import signal
import socket
import sqlite3
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pyfuse3
import trio

from fs.errors import CkptfsError, CodedError, IndexDamaged
from fs.fuse.first_looks import FirstLooks
from fs.fuse.kernel_state import KernelState
from fs.fuse.lone_operations import LoneOps
from fs.fuse.operations import FuseOps
from fs.fuse.session import Session, trio_for_pyfuse3
from fs.fuse.takeover import OpenTable
from fs.metadata.catalog import no_fault
from fs.metadata.database import SCHEMA_VERSION, read_version
from fs.storage.base import as_directory
from fs.storage.local_ids import is_real_root, knows_all_ids
from fs.syscalls import exit_with_parent
from fs.threads import run_in_thread
from fs.writers.recording import RecordingVfs
from mount.config.settings import Settings
from mount.control.server import ControlServer
from mount.daemon.guarded_vfs import GuardedVfs
from mount.daemon.last_drain import LastDrain
from mount.daemon.store_rights import StoreRights
from mount.monitoring import log_format
from mount.node.builder import build_worker, import_stages
from mount.node.node import Node
from mount.node.opening import open_resources, settings_in
from mount.node.others.pauses import Pauses
from mount.system.shared_state import KERNEL_FILE
from mount.upgrade.takeover import record_formats, require_same_formats
from replicator.cluster.names.kept_directories import keep_node_ids

log = logging.getLogger("ckptfs.worker")

MESSAGE_BYTES = 1 << 20
SWEEP_PERIOD_S = 5.0
GC_THRESHOLDS = 700, 1, 1_000_000  # many short collections, and no full ones except in `_sweep`
GC_PERIOD_S, GC_LONG_PERIOD_S = 10.0, 3600.0
MANY_CHANGES = 5000  # a full collection then takes more than 10 ms
MAX_WAITING = 4096  # concurrent requests that wait for other nodes or the store, such as fsync


class SupervisorLink:
    """The worker's end of the socket to the supervisor."""

    def __init__(self, fd: int, supervisor_pid: int) -> None:
        self._socket = socket.socket(fileno=fd)
        self._supervisor_pid = supervisor_pid

    def send(self, *fds: int, **message: Any) -> None:
        socket.send_fds(self._socket, [json.dumps(message).encode()], fds)

    def wait_for(self, kind: str) -> tuple[dict[str, Any], list[int]]:
        """Waits for a message of type *kind*. Returns it and its file descriptors. Forked workers return too."""
        self._socket.setblocking(True)
        while True:
            data = b""
            with contextlib.suppress(ConnectionResetError):
                data, fds, _, _ = socket.recv_fds(self._socket, MESSAGE_BYTES, 1)
            if not data:
                sys.exit(0)
            message = json.loads(data)
            if message["type"] == "fork":
                self._fork(fds[0])
            elif message["type"] == kind:
                return message, fds

    def report_standby(self) -> None:
        """Notifies the supervisor that this process waits for its first command."""
        self.send(type="standby", pid=os.getpid())

    def _fork(self, link_fd: int) -> None:
        """Forks a standby, whose link is *link_fd*. Returns in both processes."""
        try:
            child_pid = os.fork()
        except OSError as error:
            log.warning("cannot fork a standby: %s", error)
            os.close(link_fd)
            return
        if child_pid:
            os.close(link_fd)
            os.waitpid(child_pid, 0)
            return
        # The child forks again and exits, so that the standby becomes a child of the supervisor.
        child_pid = os.getpid()
        try:
            if os.fork():
                os._exit(0)
        except OSError:
            os._exit(1)
        self._socket.close()
        self._socket = socket.socket(fileno=link_fd)
        while os.getppid() == child_pid:
            time.sleep(0.001)
        exit_with_parent(self._supervisor_pid)
        self.report_standby()

    async def serve(self, node: Node, last_drain: LastDrain) -> None:
        """Answers the supervisor: a pong shows that the event loop runs. Exits the process if the link closes."""
        self._socket.setblocking(False)
        link = trio.socket.from_stdlib_socket(self._socket)
        async with trio.open_nursery() as nursery:
            while data := await link.recv(MESSAGE_BYTES):
                message = json.loads(data)
                if message["type"] == "ping":
                    await link.send(json.dumps({"type": "pong"}).encode())
                elif message["type"] == "drain":
                    nursery.start_soon(self._drain, last_drain, message)
                elif message["type"] == "leave":
                    await node.leave()
                    break
            os._exit(0)  # without "leave" the supervisor has died, and SIGKILL is on its way

    async def _drain(self, last_drain: LastDrain, message: dict[str, Any]) -> None:
        is_last, is_unmounted = message["is_last"], message.get("is_unmounted", False)
        timeout_s = None if message.get("while_advancing") else message["timeout_s"]
        left = await last_drain.drain(timeout_s, is_last=is_last, is_unmounted=is_unmounted)
        self.send(type="drained", left=left, is_last=is_last)


async def _serve(
    node: Node,
    session: Session,
    arguments: dict[str, Any],
    link: SupervisorLink,
    control: socket.socket,
    last_drain: LastDrain,
    earlier: KernelState | None,
    pauses: Pauses | None,
    rights: StoreRights,
) -> None:
    vfs, resources = node.vfs, node.core.resources
    run_dir = Path(arguments["run_dir"])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(link.serve, node, last_drain)
        await nursery.start(session.run)
        if resources.fresh and node.cluster is None:  # objects of other programs inherit from it
            await rights.set_root()
        try:
            await node.start(nursery)
        except CkptfsError as error:
            link.send(type="failed", error=str(error))
            os._exit(1)
        if resources.fresh and node.cluster is not None:
            await rights.set_root()
        if earlier is not None:
            names = node.require_cluster().names
            await keep_node_ids(names.metadata, earlier.directories, resources.on_progress)
            for fence in earlier.fences:
                names.fences.add(fence)
            earlier.taken_over().save(run_dir / KERNEL_FILE)
        nursery.start_soon(ControlServer(node).serve, control)
        if node.core.settings.metrics:
            from mount.monitoring.metrics_server import MetricsServer  # main has loaded it

            nursery.start_soon(MetricsServer(node, run_dir).serve)
        nursery.start_soon(_report_serving, session, link)
        nursery.start_soon(_sweep, node, run_dir)
        nursery.start_soon(rights.run)
        if pauses is not None:
            nursery.start_soon(pauses.run)
        nursery.start_soon(vfs.writing.run)
        nursery.start_soon(vfs.unclosed.run)
        gc.freeze()  # a full collection would examine the clients of etcd and S3 for 40 ms
        gc.set_threshold(*GC_THRESHOLDS)
        await pyfuse3.main(max_tasks=MAX_WAITING)
        if node.core.has_copies and not resources.is_job:
            await last_drain.finish_closes()
            await trio.sleep_forever()  # the supervisor sends "drain" and "leave"
        await node.leave()
        nursery.cancel_scope.cancel()


async def _report_serving(session: Session, link: SupervisorLink) -> None:
    await session.serving.wait()
    link.send(type="serving", lane=session.lane, why_plain=session.why_plain())


async def _sweep(node: Node, run_dir: Path) -> None:
    """Frees unused files, collects garbage and rotates the log from time to time, until cancelled."""
    vfs = node.vfs
    collected_s = time.monotonic()
    while True:
        await trio.sleep(SWEEP_PERIOD_S)
        vfs.sweep()
        if node.cluster is not None:
            node.cluster.health.log_waiting()
        changes = 0 if node.uploads is None else node.uploads.differences.count()
        period_s = GC_PERIOD_S if changes < MANY_CHANGES else GC_LONG_PERIOD_S
        if time.monotonic() > collected_s + period_s:
            gc.collect()  # it delays all requests, but errors can leave cycles with buffers
            collected_s = time.monotonic()
        await run_in_thread(log_format.rotate, run_dir / "log")


def _exit_unless_compatible(arguments: dict[str, Any], link: SupervisorLink) -> None:
    """Exits if this worker cannot take over. It then never reports "standby", so the running one continues."""
    try:
        settings = settings_in(arguments)
        require_same_formats(Path(arguments["run_dir"]), in_cluster=bool(settings.cluster))
    except (CkptfsError, msgspec.ValidationError) as error:
        link.send(type="failed", error=str(error))
        sys.exit(1)


def _prepare_formats(arguments: dict[str, Any], on_progress: Callable[[], None]) -> None:
    """Converts the arena of an earlier release, and records the formats of this mount. Raises CkptfsError."""
    run_dir = Path(arguments["run_dir"])
    if read_version(run_dir / "index/index.sqlite") not in (None, SCHEMA_VERSION):
        from mount.upgrade.arena import convert_arena  # slow to import

        convert_arena(run_dir, msgspec.convert(arguments["settings"], Settings), on_progress)
    record_formats(run_dir, in_cluster=bool(arguments["settings"]["cluster"]))


def main() -> None:
    """Runs the worker. The first argument contains its arguments as JSON."""
    arguments = json.loads(sys.argv[1])
    exit_with_parent(arguments["supervisor_pid"])
    log_format.configure(arguments["settings"], "worker")
    # systemd signals the whole group, and Ctrl-C too: only the supervisor reacts
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    link = SupervisorLink(arguments["link_fd"], arguments["supervisor_pid"])
    control = socket.socket(fileno=arguments["control_fd"])
    import_stages(arguments["settings"])
    if arguments["settings"].get("metrics"):
        importlib.import_module("mount.monitoring.metrics_server")
    if not arguments.get("is_first"):
        _exit_unless_compatible(arguments, link)
    gc.freeze()
    link.report_standby()
    message, fds = link.wait_for("open")
    port = socket.socket(fileno=fds[0]) if fds else None
    arguments["keeps_port"] = message.get("keeps_port", False)
    fault = no_fault  # replaced by crash tests
    fault("start")
    try:
        table = OpenTable(Path(arguments["run_dir"], "index"), fresh=message["fresh"])
        earlier = KernelState.read(Path(arguments["run_dir"], KERNEL_FILE))
        on_progress = functools.partial(link.send, type="opening")
        # the mount has stayed, but its arena has never served it
        is_new_arena = earlier is not None and not table.init_request
        arguments["take_over"] &= not is_new_arena
        if fresh := message["fresh"] or is_new_arena:
            _prepare_formats(arguments, on_progress)
        resources, access = open_resources(
            arguments, fault, fresh=fresh, on_progress=on_progress, port=port
        )
        if earlier is not None and is_new_arena:
            earlier.continue_in(table, resources.index)
        node = build_worker(resources, access)
        node.recover(table.opens())
    except IndexDamaged as error:
        advice = "nothing was changed; to start with an empty mount and keep the old files, pass --set-aside"
        link.send(type="failed", error=f"{error}; {advice}")
        sys.exit(1)
    except (CkptfsError, OSError, sqlite3.Error) as error:
        code = error.code if isinstance(error, CodedError) else ""
        link.send(type="failed", error=str(error), code=code)
        sys.exit(1)
    link.send(*([] if access is None else [access.listening.fileno()]), type="opened")
    _, (device_fd,) = link.wait_for("serve")
    cache = None if node.cache is None else node.cache.manager
    session = node.core.kernel.connect(device_fd, table, cache, node.locks, earlier)
    pyfuse3.trio = trio_for_pyfuse3(session)  # type: ignore[attr-defined]
    looks = FirstLooks(node.core.kernel.calls, node.core.paths, node.keeping.look)
    core, recording = node.core, None
    if core.has_copies and not core.only_reads_store:
        open_file = (node.locks or node.vfs).open
        recording = RecordingVfs(
            node.vfs, open_file, core.paths, core.own_files.entries, core.kernel.writer_of
        )
        directory = None if node.store is None else as_directory(node.store)
        if directory is not None and not (knows_all_ids() or is_real_root()):
            recording = GuardedVfs(node.vfs, open_file, core, directory)
    last_drain = LastDrain(node, table, Path(arguments["run_dir"]))
    ops = FuseOps(
        node.vfs,
        session.stats,
        None if access is None else looks,
        recording,
        node.core.kernel.has_passthrough,
        node.store_looks,
        last_drain.before_statfs,
    )
    if access is None and recording is not None:
        ops = LoneOps(
            node.vfs,
            session.stats,
            looks,
            recording,
            core.paths,
            core.kernel.is_restarted,
            node.store_looks,
            last_drain.before_statfs,
        )
    rights = StoreRights(node, arguments["root"])
    ops.stored_rights = rights if core.settings.store_directory else None
    pauses = None
    if resources.claim is not None and resources.is_job:
        ops.gate = pauses = Pauses(Path(arguments["run_dir"]), resources.claim.ownership)
    pyfuse3.init(ops, f"/dev/fd/{session.theirs.fileno()}", {"default_permissions"})
    try:
        trio.run(
            _serve, node, session, arguments, link, control, last_drain, earlier, pauses, rights
        )
    finally:
        pyfuse3.close(unmount=False)
