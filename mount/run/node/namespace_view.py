"""Decides in which namespaces the daemons and the command of a job run.

Invariants:
- The daemons see the store's own files. Only the command sees the mount in their place.
- The daemons of a mapped root have the user's true numbers, so stored owners are the same with and without a container.
- The command has the numbers with which `ckptfs run` was started, and does not inherit the capability to mount.
- Tasks that start in one user namespace also run their commands in one: ranks open each other's memory and descriptors.
"""

import contextlib
import os
import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from fs import presence
from fs.errors import CkptfsError
from fs.storage.directory.succession import process_outside
from mount.system import forks, mounts, namespaces, nvidia


class JobView:
    """*covered*: the directory store, if the command sees the mount at its path."""

    def __init__(self, covered: Path | None) -> None:
        self.covered = covered
        self._identity = namespaces.own_identity()
        self._has_entered = False
        # An unread descriptor keeps the command's mount namespace, also if the command leaves it. Otherwise its open
        # files lose their paths, and Apptainer does not find its installation.
        self._sender, self._holder = socket.socketpair()

    def prepare_daemons(self, *, has_directory: bool) -> None:
        """Moves this process into a user namespace if the job needs one. Raises CkptfsError, OSError."""
        identity, need = namespaces.true_identity(), ""
        if why := namespaces.why_no_mount():
            need = f"cannot mount: {why}"
        elif self.covered is not None and not namespaces.may_mount():
            need = f"{self.covered}: unlike another --mountpoint, the store itself needs a user namespace"
        elif identity == self._identity or namespaces.try_entering() is not None:
            return  # a mapped root can also mount where it is
        nvidia.load_driver()
        try:
            outside = process_outside(partial(forks.set_command_line, ["ckptfs-groups"]))
            with outside if has_directory else contextlib.nullcontext():
                namespaces.enter(identity)
        except namespaces.NamespaceRefused as error:
            raise CkptfsError(f"{need or 'cannot mount'}, and {error}") from error
        if identity.uid != 0:  # the programs of root get all capabilities
            namespaces.pass_on_mounting()
            self._has_entered = True

    def prepare_command(self, mountpoint: Path) -> None:
        """Runs in the process that becomes the command. Raises CkptfsError, OSError."""
        if self.covered is not None:
            with _covering(self.covered):
                namespaces.move_privately(str(mountpoint), str(self.covered))
        if self._identity != namespaces.own_identity():
            namespaces.enter(self._identity)
        elif self._has_entered:
            namespaces.drop_capabilities()
        _send_namespace(self._sender, "mnt")

    def open_user_namespace(self) -> int:
        """Returns the user namespace for the commands of all tasks. Raises CkptfsError, OSError."""
        if self._identity == namespaces.own_identity():
            return os.open("/proc/self/ns/user", os.O_RDONLY)
        if (child := os.fork()) == 0:
            try:
                namespaces.enter(self._identity)
                _send_namespace(self._sender, "user")
                os._exit(0)
            finally:
                os._exit(1)
        if os.waitpid(child, 0)[1]:
            raise CkptfsError("cannot create a user namespace for the tasks; run `ckptfs doctor`")
        return socket.recv_fds(self._holder, 1, 1)[1][0]

    @contextlib.contextmanager
    def copied_mount(self, mountpoint: Path) -> Iterator[dict[str, int]]:
        """Yields a descriptor for one `prepare_task`. A mount of fusermount3 gives none, and all tasks see it."""
        with contextlib.ExitStack() as stack:
            fds = {}
            with contextlib.suppress(OSError):
                fds["mount"] = namespaces.copy_mount(mountpoint)
                stack.callback(os.close, fds["mount"])
            yield fds

    def prepare_task(self, mountpoint: Path, device: int, fds: dict[str, int]) -> None:
        """Like `prepare_command`, for the mount of another process. The task keeps its own container."""
        target = self.covered or mountpoint
        if presence.exists(target) and target.stat().st_dev == device:
            return
        if "mount" not in fds:
            raise CkptfsError("tasks cannot share it here without open_tree(2) of Linux 5.2")
        has_entered = namespaces.try_joining(fds["user"])
        if not namespaces.may_mount():  # Apptainer gives each task a user namespace of its own
            namespaces.enter(self._identity)
            has_entered = True
        target.mkdir(mode=0o700, parents=True, exist_ok=True)  # a container may have its own /tmp
        with _covering(target):
            namespaces.attach_privately(fds["mount"], target)
        if self.covered is not None:
            with contextlib.suppress(OSError):  # only root's tasks see the mount of the daemons
                mounts.umount(str(mountpoint), mounts.MNT_DETACH)
        if has_entered and self._identity.uid != 0:
            namespaces.drop_capabilities()
        _send_namespace(self._sender, "mnt")

    def close(self) -> None:
        """Lets the namespace of the ended command go, with its copy of the mount."""
        self._sender.close()
        self._holder.close()


def _send_namespace(link: socket.socket, kind: str) -> None:
    socket.send_fds(link, [b"n"], [os.open(f"/proc/self/ns/{kind}", os.O_RDONLY)])


@contextlib.contextmanager
def _covering(target: Path) -> Iterator[None]:
    """Moves the working directory into the mount that the block puts at *target*, if it is below that."""
    directory = Path("/")
    with contextlib.suppress(FileNotFoundError):
        directory = Path.cwd()
    yield
    if directory.is_relative_to(target):
        os.chdir(directory)  # otherwise relative paths would bypass the mount
