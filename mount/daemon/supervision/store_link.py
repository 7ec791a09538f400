"""The supervisor's link to the device store of `ckptfs csi`, which keeps /dev/fuse open between two supervisors.

The socket carries JSON messages. The store answers each with {"kept"}: whether pods use a device that it has.

    ask          changes nothing
    take         the answer carries the device; the store stops refusing requests until this link closes
    give         carries the device and SHARED_FORMAT; the mount answers requests
    hand_over    the supervisor is about to stop; if the answer is "kept", it exits without an unmount

A store that exits sends {"kept", "is_last"} first.

Invariants:
- Without the socket, nothing here has an effect.
- Only the holder of the lock of the run directory takes or gives the device.
- Releases on both sides may differ: keep these messages, and ignore unknown keys.
"""

import contextlib
import json
import logging
import os
import select
import socket
from pathlib import Path

from mount.system.shared_state import SHARED_FORMAT
from mount.system.unix_socket import short_address

log = logging.getLogger("ckptfs.supervisor")

STORE_SUFFIX = "+device"  # the socket is next to the run directory; no mount has such a name
ANSWER_TIMEOUT_S = 5.0
MESSAGE_BYTES = 4096


class StoreLink:
    """The link of the mount with the run directory *run_dir*.

    `is_needed`: pods may use the mount, so a supervisor that stops must wait for a store.
    """

    def __init__(self, run_dir: Path) -> None:
        self.is_needed = False
        self._path = Path(f"{run_dir}{STORE_SUFFIX}")
        self._socket: socket.socket | None = None
        self._has_given = False

    def exists(self) -> bool:
        """Returns whether a store may keep the mount without a supervisor."""
        return os.path.exists(self._path)

    def has_device(self) -> bool:
        """Returns whether a store keeps the device of this mount. Raises OSError if a store does not answer."""
        try:
            return self._connect() and self._call("ask")[0]
        finally:
            self.close()

    def take(self) -> int:
        """Returns the device that the store keeps. Raises OSError."""
        fds = self._call("take")[1] if self._connect() else []
        if not fds:
            raise OSError("`ckptfs csi` no longer keeps the mount; mount again")
        os.set_inheritable(fds[0], False)
        self.is_needed = True
        return fds[0]

    def give(self, device_fd: int) -> None:
        """Gives the device to a store that does not have it yet. Call it regularly: stores get replaced."""
        with contextlib.suppress(OSError):
            if self._socket is not None and select.select([self._socket], [], [], 0)[0]:
                self._receive()  # its last message, or the end of the link
            if not self._has_given and self._connect():
                self._call("give", device_fd)
                self.is_needed = self._has_given = True
                log.info("`ckptfs csi` keeps this mount while the daemon is replaced")

    def hand_over(self) -> bool:
        """Returns whether a store keeps the mount for the next supervisor."""
        if self._socket is None:
            return False
        try:
            self.is_needed = self._call("hand_over")[0]
        except OSError:
            return False
        return self.is_needed

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket, self._has_given = None, False

    def _connect(self) -> bool:
        """Returns False if no store listens. Raises OSError."""
        if self._socket is not None:
            return True
        if not self.exists():
            return False
        link = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        link.settimeout(ANSWER_TIMEOUT_S)
        try:
            with short_address(self._path) as address:
                link.connect(address)
        except OSError as error:
            link.close()
            if isinstance(error, (ConnectionRefusedError, FileNotFoundError, PermissionError)):
                return False
            raise
        self._socket = link
        return True

    def _call(self, kind: str, *fds: int) -> tuple[bool, list[int]]:
        assert self._socket is not None
        message = json.dumps({"type": kind, "format": SHARED_FORMAT}).encode()
        with contextlib.suppress(OSError):  # the last message of the store may be waiting
            socket.send_fds(self._socket, [message], list(fds))
        return self._receive()

    def _receive(self) -> tuple[bool, list[int]]:
        """Returns "kept" and the descriptors of an answer. Closes the link and raises OSError if there is none."""
        assert self._socket is not None
        with contextlib.suppress(OSError, ValueError, KeyError):
            data, fds, _, _ = socket.recv_fds(self._socket, MESSAGE_BYTES, 1)
            answer = json.loads(data)
            if not answer.get("is_last"):
                return bool(answer["kept"]), fds
            self.is_needed = bool(answer["kept"])
        self.close()
        raise OSError(f"{self._path}: `ckptfs csi` does not answer; mount again")
