"""Keeps /dev/fuse open while the daemon is replaced. mount.daemon.supervision.store_link describes the messages.

Invariants:
- The store keeps a device without a supervisor only while volumes use it. Otherwise the next daemon mounts anew.
- It reads the device only while no supervisor has it, and only after the time limit. Calls on open files then get EIO.
- It exits only if a supervisor serves, no volume uses the device, or the time limit has passed. A supervisor hands
  over only to a store that has agreed. So one of them has the device, even if both are stopped at the same moment.
- The thread of `run` sends no request to the mount: no process may be there to answer.
"""

import contextlib
import errno
import json
import logging
import os
import select
import socket
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from fs.errors import CkptfsError
from fs.mount_table import mount_infos
from mount.daemon.supervision.store_link import MESSAGE_BYTES, STORE_SUFFIX
from mount.daemon.supervision.waiting_room import WaitingRoom
from mount.system import fuse_device
from mount.system.run_dir import RunDir
from mount.system.shared_state import SHARED_FORMAT
from mount.system.unix_socket import short_address

log = logging.getLogger("ckptfs.csi")

TICK_S = 0.25


class NotServing(CkptfsError):
    """No daemon serves the mount."""


class DeviceStore:
    """The store for the mount *run* on *mountpoint*. Open files wait for a daemon for at most *limit_s*."""

    def __init__(self, run: RunDir, mountpoint: str, limit_s: float) -> None:
        self._is_stopping = False
        self._run = run
        self._mountpoint = mountpoint
        self._limit_s = limit_s
        self._epoll = select.epoll()
        self._links: dict[int, socket.socket] = {}
        self._supervisor: socket.socket | None = None
        self._device_fd: int | None = None
        self._format = SHARED_FORMAT
        self._waiting_room: WaitingRoom | None = None
        self._served_s = time.monotonic()
        self._changed = threading.Condition()  # guards the next two
        self._is_serving = False
        self._publishing = 0
        self._listener = listen(Path(f"{run.path}{STORE_SUFFIX}"), socket.SOCK_SEQPACKET, 0o600)
        self._epoll.register(self._listener, select.EPOLLIN)

    @contextlib.contextmanager
    def serving(self, timeout_s: float) -> Iterator[None]:
        """Waits until a daemon serves. The mount counts as used inside of the block. Raises NotServing."""
        with self._changed:
            if not self._changed.wait_for(lambda: self._is_serving, timeout_s):
                raise NotServing(
                    f"ckptfs is not mounted on this node yet ({self._mountpoint}); if this lasts, "
                    "read the log of the node's ckptfs pod"
                )
            self._publishing += 1
        try:
            yield
        finally:
            with self._changed:
                self._publishing -= 1

    def stop(self) -> None:
        """Lets `run` return as soon as that does no harm. For signal handlers."""
        self._is_stopping = True

    def run(self) -> None:
        """Serves supervisors until it is stopped."""
        while True:
            for fd, _ in self._epoll.poll(TICK_S):
                if fd == self._listener.fileno():
                    link = self._listener.accept()[0]
                    link.setblocking(False)
                    self._links[link.fileno()] = link
                    self._epoll.register(link, select.EPOLLIN)
                elif fd in self._links:
                    self._read(self._links[fd])
                elif fd == self._device_fd:
                    self._answer_requests()
            self._check_device()
            if self._is_stopping and (self._is_serving or self._device_fd is None or self._is_late):
                break
        self._listener.close()
        self._set_serving(False)
        if self._supervisor is not None:
            _send(self._supervisor, {"kept": self._is_used(), "is_last": True})

    @property
    def _is_late(self) -> bool:
        return time.monotonic() > self._served_s + self._limit_s

    def _set_serving(self, is_serving: bool) -> None:
        with self._changed:
            if self._is_serving:
                self._served_s = time.monotonic()
            self._is_serving = is_serving
            self._changed.notify_all()

    def _is_used(self) -> bool:
        """Returns whether volumes use the device."""
        with self._changed:
            is_publishing = bool(self._publishing)
        table = mount_infos()
        own = next((info for info in reversed(table) if info.target == self._mountpoint), None)
        source = fuse_device.source_of(self._run.name)
        if self._device_fd is None or own is None or own.source != source:
            return False
        return is_publishing or any(
            info.device == own.device and info.target != own.target for info in table
        )

    def _read(self, link: socket.socket) -> None:
        try:
            data, fds, _, _ = socket.recv_fds(link, MESSAGE_BYTES, 1)
            message = json.loads(data)
            kind = message["type"]
        except BlockingIOError:
            return
        except OSError, ValueError, KeyError, TypeError:
            self._disconnect(link)
            return
        if kind == "give" and fds:
            self._drop_device()
            self._supervisor, self._device_fd = link, fds.pop()
            self._format = message.get("format")
            self._epoll.register(self._device_fd, 0)  # errors only
            self._set_serving(True)
            log.info("a daemon serves %s", self._mountpoint)
        elif kind == "hand_over" and link is self._supervisor:
            self._set_serving(False)
        for fd in fds:
            os.close(fd)
        self._check_device()
        is_kept = self._is_used()
        if kind == "take" and is_kept and self._device_fd is not None:
            self._set_serving(False)
            self._close_waiting_room()
            self._supervisor = link
            _send(link, {"kept": True}, self._device_fd)
        else:
            _send(link, {"kept": is_kept})

    def _disconnect(self, link: socket.socket) -> None:
        self._epoll.unregister(self._links.pop(link.fileno()))
        link.close()
        if link is self._supervisor:
            self._supervisor = None
            self._set_serving(False)
            log.info("the daemon has exited")

    def _check_device(self) -> None:
        """Without a supervisor: closes a device that no volume uses, and refuses requests after the time limit."""
        if self._device_fd is None or self._supervisor is not None:
            return
        if not self._is_used() or self._run.mountpoint() != self._mountpoint:
            self._drop_device()
        elif self._waiting_room is not None:
            self._waiting_room.end_waits()
        elif self._is_late and not self._run.is_live():
            log.error("no daemon for %.0f s; read the log of the node's ckptfs pod", self._limit_s)
            if self._format != SHARED_FORMAT:
                self._drop_device()  # this release cannot read the list of unanswered requests
                return
            mount = self._device_fd, self._epoll, self._run.path, self._mountpoint
            try:
                self._waiting_room = WaitingRoom(*mount, errno.EIO)
            except OSError as error:
                log.error("cannot refuse requests: %s; ending the mount", error)
                self._drop_device()

    def _answer_requests(self) -> None:
        assert self._device_fd is not None
        poll = select.poll()
        poll.register(self._device_fd, 0)
        if poll.poll(0) or (
            self._waiting_room is not None and not self._waiting_room.read_requests()
        ):
            self._drop_device()  # the mount has ended

    def _close_waiting_room(self) -> None:
        if self._waiting_room is not None:
            self._waiting_room.close()
        self._waiting_room = None

    def _drop_device(self) -> None:
        self._set_serving(False)
        self._close_waiting_room()
        if self._device_fd is not None:
            self._epoll.unregister(self._device_fd)
            os.close(self._device_fd)
        self._device_fd = None


def listen(path: Path, kind: socket.SocketKind, mode: int) -> socket.socket:
    """Listens on a Unix socket in place of an earlier one. Nobody can connect before it has its *mode*."""
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, kind)
    with short_address(path) as address:
        listener.bind(address)
    path.chmod(mode)
    listener.listen(64)
    return listener


def _send(link: socket.socket, message: dict[str, bool], *fds: int) -> None:
    with contextlib.suppress(OSError):  # the loop notices a closed link
        socket.send_fds(link, [json.dumps(message).encode()], list(fds))
