"""Passes the group and the ACL of a stored file on to its successor.

In a user namespace, all groups but one look the same, and none of them can be set. So `ckptfs run` leaves a process
outside of its namespace, which does this for two open files. A container has no such process.

Invariants:
- That process serves only its own user, and descriptors go only to that user.
- It ends with the process that has started it.
"""

import contextlib
import os
import select
import signal
import socket
import struct
from collections.abc import Callable, Iterator

from fs.storage.directory.acls import copy_acls, has_unknown_ids, have_same_acl, if_permitted
from fs.storage.directory.colleagues import admit_former_users
from fs.storage.local_ids import forget_namespace, is_ambiguous_gid, is_real_root, knows_all_ids

_PEER = struct.Struct("iII")  # struct ucred of unix(7): pid, uid, gid
_FROM_OWNER, _FROM_ANYBODY, _COMPARE = b"0", b"1", b"2"


def have_same_rights(one: int, other: int) -> bool:
    """Returns whether two files are known to have the same group and ACL."""
    return _pass_on(one, other, _COMPARE)


def can_pass_on(source: int) -> bool:
    """Returns whether this process, or one outside, can name the owner and the group of a file."""
    return knows_all_ids() or bool(_ask_outside(source, source, _COMPARE))


def pass_on(source: int, target: int, *, from_anybody: bool) -> bool:
    """Returns whether *target* is known to have the group and the ACL of *source* afterwards. Raises OSError.

    Without *from_anybody*, another owner's are only compared: a colleague could plant them.
    """
    return _pass_on(source, target, _FROM_ANYBODY if from_anybody else _FROM_OWNER)


def _pass_on(source: int, target: int, how: bytes) -> bool:
    old, new = os.fstat(source), os.fstat(target)
    is_ambiguous = is_ambiguous_gid(old.st_gid) or has_unknown_ids(source)
    changes_owner = how == _FROM_ANYBODY and old.st_uid != new.st_uid and not is_real_root()
    is_unnamed = changes_owner and not knows_all_ids()
    if (is_ambiguous or is_unnamed) and (answer := _ask_outside(source, target, how)):
        return answer == b"1"
    if how == _FROM_ANYBODY or (how == _FROM_OWNER and old.st_uid == new.st_uid):
        if old.st_gid != new.st_gid and not is_ambiguous_gid(old.st_gid):
            with if_permitted():
                os.fchown(target, -1, old.st_gid)
        copy_acls(source, target)
        if changes_owner and not is_unnamed and admit_former_users(source, target):
            return True
    is_same = old.st_gid == os.fstat(target).st_gid and have_same_acl(source, target)
    return is_same and not is_ambiguous


@contextlib.contextmanager
def process_outside(set_name: Callable[[], None]) -> Iterator[None]:
    """Starts the process for the user namespace that the body enters. Call it before the first thread."""
    is_outside = knows_all_ids()
    forget_namespace()
    if not is_outside:
        yield
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        reader, writer = os.pipe()
        if (child := os.fork()) == 0:
            try:
                if os.fork() == 0:
                    set_name()
                    _serve(listener, reader)
            finally:
                os._exit(0)
        with contextlib.suppress(ChildProcessError):  # the launcher may ignore SIGCHLD
            os.waitpid(child, 0)
        os.close(reader)
        yield
        with contextlib.suppress(OSError):  # then successors get narrower rights
            listener.bind(_address())
            listener.listen()
            os.write(writer, b"1")  # the pipe stays open as long as this process runs


def _address() -> str:
    return "\0ckptfs-groups-" + os.readlink("/proc/self/ns/user")


def _is_own(link: socket.socket) -> bool:
    peer = link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size)
    return bool(_PEER.unpack(peer)[1] == os.geteuid())


def _ask_outside(source: int, target: int, how: bytes) -> bytes:
    """Returns the result of `pass_on` as a digit; b"" without an answer."""
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as link:
        link.connect(_address())
        if _is_own(link):
            socket.send_fds(link, [how], [source, target])
            return link.recv(1)
    return b""


def _serve(listener: socket.socket, reader: int) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # uploads follow a SIGTERM
    os.setsid()
    os.chdir("/")
    for fd in {*map(int, os.listdir("/proc/self/fd"))} - {listener.fileno(), reader}:
        with contextlib.suppress(OSError):
            os.close(fd)
    if not os.read(reader, 1):
        return
    while reader not in select.select([listener.fileno(), reader], [], [])[0]:
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            link = stack.enter_context(listener.accept()[0])
            if _is_own(link):
                flag, fds, _, _ = socket.recv_fds(link, 1, 2)
                for fd in fds:
                    stack.callback(os.close, fd)
                if len(fds) == 2:
                    link.send(b"%d" % _pass_on(fds[0], fds[1], flag))
