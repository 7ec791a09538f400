"""Finds out whether a job can mount on this node. `ckptfs doctor` and `ckptfs run` both ask here.

Invariants:
- Each feature is tried, and no version is compared: RHEL 8 calls its kernel 4.18, and has most of Linux 5.
- A feature with a fallback, such as pidfd_open(2), is no obstacle.
- A trial changes nothing. Its mount exists only in the namespace of a child process.
"""

import contextlib
import errno
import os
from pathlib import Path
from typing import NamedTuple

from fs.syscalls import copy_file_range, memfd_create
from mount.system import fuse_device, namespaces, run_dir

KERNEL, DEVICE, PRIVILEGES = "kernel", "/dev/fuse", "privileges"
_NAMESPACE = "a mount namespace"
_KERNEL_REMEDY = "ask the administrator for a newer kernel, or for a seccomp filter that allows it"
_MOUNT_REMEDY = "ask the administrator whether the kernel, seccomp or a security module forbids it"


class Obstacle(NamedTuple):
    """Why a job cannot mount. *check*: the name of the finding in `ckptfs doctor`."""

    check: str
    cause: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.cause}; {self.remedy}"


def obstacle(covers: bool, *, has_tasks: bool = False) -> Obstacle | None:
    """Returns the first obstacle to a job's mount. Needs a process with one thread. Raises OSError.

    *covers*: the mount covers its store (--over). *has_tasks*: several tasks of this node share it.
    """
    return kernel_obstacle() or device_obstacle() or mount_obstacle(covers, has_tasks=has_tasks)


def kernel_obstacle() -> Obstacle | None:
    """Tries the system calls without which no mount works."""
    call = "memfd_create"
    try:
        with open(memfd_create("trial"), "wb", 0) as file:
            call = "copy_file_range"
            copy_file_range(file.fileno(), file.fileno(), 0, 0, 0)
    except OSError as error:
        if error.errno in (errno.ENOSYS, errno.EPERM):
            return Obstacle(KERNEL, f"the kernel refuses {call}(2)", _KERNEL_REMEDY)
    return None


def device_obstacle() -> Obstacle | None:
    """Tries to open the FUSE device. fusermount3 opens it with the user's rights too."""
    device = fuse_device.DEVICE
    try:
        os.close(os.open(device, os.O_RDWR | os.O_CLOEXEC))
    except FileNotFoundError:
        return Obstacle(DEVICE, f"{device} does not exist", fuse_device.MISSING_REMEDY)
    except OSError as error:
        remedy = f"ask the administrator to allow users (chmod 666 {device}), or to check the container's device rules"
        return Obstacle(DEVICE, f"{device} cannot be opened: {error.strerror}", remedy)
    return None


def mount_obstacle(covers: bool, *, has_tasks: bool = False) -> Obstacle | None:
    """Tries the namespaces that a job needs, and a mount in them. The arguments are those of `obstacle`."""
    if not (covers or namespaces.may_mount() or namespaces.why_no_mount()):
        return None  # fusermount3 mounts, without a namespace
    reader, writer = os.pipe()
    with open(reader, "rb") as answers:
        with open(writer, "wb", 0) as answer:
            if (child := os.fork()) == 0:
                try:
                    answer.write(
                        os.fsencode("\0".join(_try_mounting(covers, has_tasks) or ["mounted"]))
                    )
                finally:
                    os._exit(0)
        fields = os.fsdecode(answers.read()).split("\0")
    with contextlib.suppress(ChildProcessError):  # the launcher may ignore SIGCHLD
        os.waitpid(child, 0)
    if fields == [""]:  # seccomp can kill
        return Obstacle(PRIVILEGES, "the process of a test mount has died", _MOUNT_REMEDY)
    return None if fields == ["mounted"] else Obstacle(*fields)


def _try_mounting(covers: bool, has_tasks: bool) -> Obstacle | None:
    """Mounts in new namespaces, which this process never leaves."""
    identity = namespaces.true_identity()
    base = run_dir.base_dir(identity.uid)  # the rules of a security module can depend on the path
    target = next(path for path in (base, *base.parents) if _may_enter(path))
    attempt = _NAMESPACE
    try:
        if namespaces.may_mount():
            namespaces.copy_mounts()
        else:
            namespaces.enter(identity)
        if device_obstacle() is None:
            attempt = "a FUSE mount"
            os.close(fuse_device.open_and_mount("trial", str(target)))
            if has_tasks:
                attempt = "open_tree(2), by which the tasks of a node share their mount,"
                namespaces.copy_mount(target)
    except namespaces.NamespaceRefused as error:
        return Obstacle(PRIVILEGES, error.cause, error.remedy)
    except OSError as error:
        if attempt == _NAMESPACE and not covers:
            return None  # only this trial needs it; root can also mount in a chroot
        cause = f"{attempt} is refused ({os.strerror(error.errno or errno.EPERM)})"
        return Obstacle(PRIVILEGES, cause, _MOUNT_REMEDY)
    return None


def _may_enter(path: Path) -> bool:
    return os.path.isdir(path) and os.access(path, os.X_OK)
