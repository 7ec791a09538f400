"""Lets a user mount without root and without fusermount3, in a user namespace. Standard library only.

Invariants:
- No mount in a new namespace is visible outside. Later mounts outside, such as those of autofs, still arrive inside.
- The functions that enter a namespace need a process with one thread.
"""

import contextlib
import ctypes
import errno
import os
import pwd
import stat
from pathlib import Path
from typing import NamedTuple

from fs.errors import CkptfsError
from fs.syscalls import libc
from mount.system import mounts

_MS_BIND, _MS_REC, _MS_SLAVE = 0x1000, 0x4000, 0x80000
_SYS_OPEN_TREE, _SYS_MOVE_MOUNT = 428, 429  # on all architectures, from Linux 5.2 on
_AT_FDCWD, _OPEN_TREE_CLONE, _MOVE_MOUNT_F_EMPTY_PATH = -100, 1, 4
_CAP_SYS_ADMIN = 21
_CAPABILITY_VERSION = 0x20080522
_PR_CAP_AMBIENT, _RAISE = 47, 2


class UserIds(NamedTuple):
    """The numbers of a user and a group in one user namespace."""

    uid: int
    gid: int


class NamespaceRefused(CkptfsError):
    """The site forbids user namespaces."""

    def __init__(self, cause: str, remedy: str) -> None:
        super().__init__(f"{cause}; {remedy}")
        self.cause = cause
        self.remedy = remedy


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""


def _status(field: str, proc: Path = Path("/proc")) -> int:
    words = _read(proc / "self/status").partition(f"\n{field}:")[2].split()
    return int(words[0], 16) if words else 0


def _only_id(kind: str) -> int | None:
    """Returns the outer number of this namespace's only "uid" or "gid". None: it has several."""
    words = _read(Path(f"/proc/self/{kind}_map")).split()
    return int(words[1]) if words[2:] == ["1"] else None


def has_one_user() -> bool:
    """Returns whether this user namespace has only one user and one group."""
    return None not in (_only_id("uid"), _only_id("gid"))


def _check(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def may_mount(proc: Path = Path("/proc")) -> bool:
    """Returns whether this process may call mount(2)."""
    return bool(_status("CapEff", proc) >> _CAP_SYS_ADMIN & 1)


def why_no_mount() -> str:
    """Returns why this process can mount neither itself nor through fusermount3; "" if it can."""
    import shutil  # slow to import

    if may_mount():
        return ""
    if os.getuid() == 0:
        return "root lacks CAP_SYS_ADMIN"
    if (helper := shutil.which("fusermount3")) is None:
        return "fusermount3 (package fuse3) is not installed"
    if _only_id("uid") is not None:  # of a container, or of `ckptfs run`
        return "fusermount3 gets no privileges in this user namespace"
    if _status("NoNewPrivs"):
        return "fusermount3 gets no privileges in this container"
    try:
        pwd.getpwuid(os.getuid())
    except KeyError:
        return f"fusermount3 refuses uid {os.getuid()}, which has no name"
    with contextlib.suppress(OSError):
        os.getxattr(helper, "security.capability")
        return ""
    status = os.stat(helper)
    if status.st_uid or not status.st_mode & stat.S_ISUID:  # such as the one of conda
        return f"{helper} is not set-uid root"
    return ""


def own_identity() -> UserIds:
    return UserIds(os.getuid(), os.getgid())


def true_identity() -> UserIds:
    """Returns this user's numbers outside of a container that maps only this user, to root; otherwise those inside."""
    uid, gid = _only_id("uid"), _only_id("gid")
    if os.getuid() == 0 and uid is not None and gid is not None:
        return UserIds(uid, gid)
    return own_identity()


def enter(identity: UserIds) -> None:
    """Enters a new user and mount namespace, in which this user has *identity*. Raises NamespaceRefused."""
    before = own_identity()
    try:
        os.unshare(os.CLONE_NEWUSER)
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"{identity.uid} {before.uid} 1")
        Path("/proc/self/gid_map").write_text(f"{identity.gid} {before.gid} 1")
        copy_mounts()
    except OSError as error:
        raise explain_refusal(error.errno or errno.EPERM) from error


def copy_mounts() -> None:
    """Enters a new mount namespace. Needs `may_mount`. Raises OSError."""
    os.unshare(os.CLONE_NEWNS)
    mounts.mount("none", "/", "none", _MS_REC | _MS_SLAVE, "")


def move_privately(source: str, target: str) -> None:
    """Moves a mount, for this process and its children only. Needs `may_mount`. Raises OSError."""
    copy_mounts()
    # after MS_MOVE, the mount table could list it before a mount that it covers
    mounts.mount(source, target, mounts.FUSE_TYPE, _MS_BIND, "")
    mounts.umount(source, mounts.MNT_DETACH)


def user_namespace() -> str:
    """Returns the name of this process's user namespace."""
    return os.readlink("/proc/self/ns/user")


def try_joining(user_fd: int) -> bool:
    """Enters a user namespace, and returns True. That works only for one below this process's own."""
    try:
        os.setns(user_fd, os.CLONE_NEWUSER)
    except OSError:
        return False
    return True


def _syscall(*arguments: int | bytes) -> int:
    words = (ctypes.c_long(word) if isinstance(word, int) else word for word in arguments)
    result = int(libc.syscall(*words))
    _check(result < 0)
    return result


def copy_mount(path: Path) -> int:
    """Returns a descriptor for one `attach_privately`, in any namespace. Needs `may_mount`. Raises OSError."""
    return _syscall(_SYS_OPEN_TREE, _AT_FDCWD, bytes(path), _OPEN_TREE_CLONE | os.O_CLOEXEC)


def attach_privately(copy_fd: int, target: Path) -> None:
    """Mounts a copy, for this process and its children only. Needs `may_mount`. Raises OSError."""
    copy_mounts()
    _syscall(_SYS_MOVE_MOUNT, copy_fd, b"", _AT_FDCWD, bytes(target), _MOVE_MOUNT_F_EMPTY_PATH)


def _set_capabilities(mask: int) -> None:
    header = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION, 0)
    _check(libc.capset(header, (ctypes.c_uint32 * 6)(mask, mask, mask)))


def pass_on_mounting() -> None:
    """After `enter`, keeps only the capability to mount, also for the programs that this process starts."""
    _set_capabilities(1 << _CAP_SYS_ADMIN)
    _check(libc.prctl(*map(ctypes.c_ulong, (_PR_CAP_AMBIENT, _RAISE, _CAP_SYS_ADMIN, 0, 0))))


def drop_capabilities() -> None:
    _set_capabilities(0)


def try_entering() -> NamespaceRefused | None:
    """Calls `enter` in a child process, and returns its error."""
    if (pid := os.fork()) == 0:
        code = errno.EPERM
        try:
            enter(true_identity())
            code = 0
        except NamespaceRefused as error:
            code = getattr(error.__cause__, "errno", code)
        finally:
            os._exit(code)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return explain_refusal(max(code, errno.EPERM)) if code else None  # seccomp may kill


def explain_refusal(code: int, proc: Path = Path("/proc")) -> NamespaceRefused:
    """Finds the setting because of which `enter` has failed with the errno *code*."""
    if code == errno.ENOSPC:
        cause = "the limit of user or mount namespaces is 0, or is reached"
        wish = "to raise the sysctls user.max_user_namespaces and user.max_mnt_namespaces"
    elif _read(proc / "sys/kernel/unprivileged_userns_clone") == "0":
        cause = "only root may create user namespaces"
        wish = "for the sysctl kernel.unprivileged_userns_clone=1"
    elif _read(proc / "sys/kernel/apparmor_restrict_unprivileged_userns") == "1":
        cause = "AppArmor restricts user namespaces"
        wish = (
            "for an AppArmor profile that allows `userns` for ckptfs, or for the sysctl "
            "kernel.apparmor_restrict_unprivileged_userns=0"
        )
    elif _status("Seccomp", proc):
        cause = "a user namespace is refused, probably by the container's seccomp filter"
        wish = "to allow unshare(2) and mount(2) in it (Docker: --cap-add SYS_ADMIN)"
    else:
        cause = f"a user namespace is refused ({os.strerror(code)})"
        wish = "to allow user namespaces; a chroot or a security module can forbid them"
    return NamespaceRefused(cause, f"ask the administrator {wish}")
