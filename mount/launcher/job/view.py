"""Decides in which namespaces the daemons and the command of a job run.

Invariants:
- The daemons see the store's own files. Only the command sees the mount in their place.
- The daemons of a mapped root have the user's true numbers, so stored owners are the same with and without a container.
- The command has the numbers with which `ckptfs run` was started, and does not inherit the capability to mount.
"""

from __future__ import annotations

import contextlib
import os
import socket
from pathlib import Path

from fs.errors import CkptfsError
from mount.system import namespaces


class JobView:
    """*covered*: the directory store, if the command sees the mount at its path."""

    def __init__(self, covered: Path | None) -> None:
        self.covered = covered
        self._identity = namespaces.own_identity()
        self._has_entered = False
        # An unread descriptor keeps the command's mount namespace, also if the command leaves it. Otherwise its open
        # files lose their paths, and Apptainer does not find its installation.
        self._sender, self._holder = socket.socketpair()

    def prepare_daemons(self) -> None:
        """Moves this process into a user namespace if the job needs one. Raises CkptfsError, OSError."""
        identity, need = namespaces.true_identity(), ""
        if why := namespaces.why_no_mount():
            need = f"cannot mount: {why}"
        elif self.covered is not None and not namespaces.may_mount():
            need = f"{self.covered}: unlike another --mountpoint, the store itself needs a user namespace"
        elif identity == self._identity or namespaces.try_entering() is not None:
            return  # a mapped root can also mount where it is
        try:
            namespaces.enter(identity)
        except namespaces.NamespaceRefused as error:
            raise CkptfsError(f"{need or 'cannot mount'}, and {error}") from error
        if identity.uid != 0:  # the programs of root get all capabilities
            namespaces.pass_on_mounting()
            self._has_entered = True

    def prepare_command(self, mountpoint: Path) -> None:
        """Runs in the process that becomes the command. Raises CkptfsError, OSError."""
        if self.covered is not None:
            directory = Path("/")
            with contextlib.suppress(FileNotFoundError):
                directory = Path.cwd()
            namespaces.move_privately(str(mountpoint), str(self.covered))
            if directory.is_relative_to(self.covered):
                os.chdir(directory)  # otherwise relative paths would bypass the mount
        if self._identity != namespaces.own_identity():
            namespaces.enter(self._identity)
        elif self._has_entered:
            namespaces.drop_capabilities()
        socket.send_fds(self._sender, [b"n"], [os.open("/proc/self/ns/mnt", os.O_RDONLY)])

    def close(self) -> None:
        """Lets the namespace of the ended command go, with its copy of the mount."""
        self._sender.close()
        self._holder.close()
