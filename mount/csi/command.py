"""`ckptfs csi`."""

import fcntl
import logging
import os
import signal
import socket
import sys
import threading
from pathlib import Path

import click

from fs import presence
from fs.errors import CkptfsError
from mount.console.output import Duration
from mount.system import mounts
from mount.system.run_dir import RunDir, default_name


@click.command(short_help="Provide the mount to pods of Kubernetes.")
@click.argument("mountpoint")
@click.option("--name", help="Name of the mount (default: derived from the path).")
@click.option("--node", help="Name of this node in Kubernetes (default: the host name).")
@click.option(
    "--kubelet-dir",
    type=click.Path(path_type=Path),
    default="/var/lib/kubelet",
    show_default=True,
    help="The kubelet's root directory, under the same path as on the node.",
)
@click.option(
    "--give-up",
    "limit_s",
    type=Duration(),
    default="5m",
    show_default=True,
    help="Without a daemon, calls on open files wait this long, and then fail with EIO. Other calls wait on.",
)
def csi(
    mountpoint: str, name: str | None, node: str | None, kubelet_dir: Path, limit_s: float
) -> None:
    """Run the CSI node plugin for the mount at MOUNTPOINT. The Helm chart starts it on each node.

    The plugin mounts volumes for pods, and keeps them working while the daemon (`ckptfs mount`) is replaced. It needs
    root, and the extra `csi`: pip install '.[csi]' in the source of ckptfs.

    Example: ckptfs csi /mnt/ckptfs/ckpt --name ckpt
    """
    try:
        from mount.csi.services import DRIVER, PluginServer
    except ModuleNotFoundError as error:
        raise CkptfsError(f"csi needs {error.name}: pip install 'ckptfs[csi]'") from None
    from mount.csi.device_store import DeviceStore  # slow to import
    from mount.csi.pod_commands import PodCommands
    from mount.csi.volumes import Volumes

    if os.getuid() != 0:
        raise CkptfsError("csi mounts volumes for pods: run it as root")
    registry = kubelet_dir.absolute() / "plugins_registry"
    if not presence.is_dir(registry):
        raise CkptfsError(f"{registry}: no such directory; pass the kubelet's --kubelet-dir")
    logging.basicConfig(
        level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s"
    )
    os.umask(0)  # each file and directory gets an explicit mode
    target = mounts.resolve_parents(mountpoint)
    run = RunDir(name or default_name(target))
    run.path.parent.mkdir(mode=0o711, exist_ok=True)
    _lock(run)
    store = DeviceStore(run, target, limit_s)
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: store.stop())
    commands = PodCommands(run, target, limit_s)
    volumes = Volumes(target, commands.directory, store)
    server = PluginServer(registry / f"{DRIVER}.sock", node or socket.gethostname(), volumes)
    server.start()
    threading.Thread(target=commands.run, daemon=True).start()
    status = 1
    try:
        store.run()
        server.stop()
        status = 0
    except Exception:
        logging.getLogger("ckptfs.csi").exception("the plugin crashed")
    sys.stderr.flush()
    os._exit(
        status
    )  # a thread may be waiting for the mount, which waits until this process closes the device


def _lock(run: RunDir) -> None:
    """Locks out other plugins of this mount until this process exits. Raises CkptfsError."""
    fd = os.open(f"{run.path}+csi.lock", os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise CkptfsError(f"{run.name}: another `ckptfs csi` is running; stop it first") from None
