"""A test mount that detects passthrough.

Invariant: a probe uses a private temporary directory and removes it, even if it fails.
"""

import contextlib
import errno
import fcntl
import os
import select
import struct
import tempfile
from collections.abc import Iterator

from fs.fuse import protocol
from fs.syscalls import memfd_create
from mount.system import fuse_device, mounts

_BACKING_OPEN, _BACKING_CLOSE = 0x4010E501, 0x4004E502
_INIT_REPLY_BYTES = 64
INIT_TIMEOUT_S = 5.0


@contextlib.contextmanager
def _mountpoint() -> Iterator[str]:
    path = tempfile.mkdtemp(prefix="ckptfs-doctor-")
    try:
        yield path
    finally:
        while mounts.mount_at(path) is not None:
            mounts.umount(path, mounts.MNT_DETACH)
        os.rmdir(path)


def passthrough() -> str | None:
    """Mounts, negotiates passthrough and registers a backing file; returns why that fails, or None."""
    with _mountpoint() as path, contextlib.ExitStack() as stack:
        try:
            fd = fuse_device.open_and_mount("doctor", path)
        except OSError as error:
            return f"cannot mount a FUSE filesystem: {os.strerror(error.errno or errno.EIO)}"
        stack.callback(os.close, fd)
        if not select.select([fd], [], [], INIT_TIMEOUT_S)[0]:
            return f"the kernel sent no INIT within {INIT_TIMEOUT_S:.0f} s"
        request = os.read(fd, protocol.READ_BUFFER_BYTES)
        offer = protocol.parse_kernel_features(request)
        if not offer.passthrough:
            return "this kernel does not offer it"
        os.write(fd, _init_reply(request, offer))
        return _register(fd)


def _init_reply(request: bytes, offer: protocol.KernelFeatures) -> bytearray:
    unique = protocol.REQUEST_HEADER.unpack_from(request)[2]
    body = struct.pack("<IIII", 7, 40, 0, 0)
    reply = bytearray(protocol.reply(unique, body.ljust(_INIT_REPLY_BYTES, b"\0")))
    protocol.patch_init_reply(reply, offer, passthrough=True)
    return reply


def _register(fuse_fd: int) -> str | None:
    file_fd = memfd_create("ckptfs-doctor")
    try:
        argument = bytearray(struct.pack("<iIQ", file_fd, 0, 0))
        backing_id = fcntl.ioctl(fuse_fd, _BACKING_OPEN, argument, True)
        fcntl.ioctl(fuse_fd, _BACKING_CLOSE, struct.pack("<I", backing_id))
    except OSError as error:
        return f"cannot register a backing file: {os.strerror(error.errno or errno.EIO)}"
    finally:
        os.close(file_fd)
    return None
