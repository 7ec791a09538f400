"""The requests that libfuse has not answered yet, and the inodes that their system calls have looked up.

A LOOKUP request does not identify its system call, so catalogs get that from this module.
"""

import errno
from collections import OrderedDict
from typing import NamedTuple

from fs.fuse import protocol
from fs.fuse.callers import creates
from fs.fuse.hot_directories import HotDirectories

MAX_THREADS = 4096  # whose last lookups are remembered
_OPENS = frozenset({protocol.OPEN, protocol.CREATE, protocol.OPENDIR})
# requests that the kernel sends, besides lookups, while it follows a path
_PATH_CHECKS = frozenset({protocol.GETATTR, protocol.READLINK, protocol.GETXATTR})


class PendingRequest(NamedTuple):
    """A request that libfuse has not answered yet. *access* of OPEN and CREATE, *fh* of RELEASE."""

    opcode: int
    access: int
    fh: int
    pid: int
    began_s: float


class PendingCalls:
    """Stores unanswered requests in `requests`, by the number that the kernel gave them."""

    def __init__(self) -> None:
        self.requests: dict[int, PendingRequest] = {}
        self.hot = HotDirectories()
        self._looked_up: OrderedDict[int, set[int]] = OrderedDict()  # by thread
        self._repeating: OrderedDict[int, None] = OrderedDict()  # threads whose open has got ESTALE
        self.read_by_writers: OrderedDict[int, None] = OrderedDict()  # the latest inodes

    def note_read_by_writer(self, ino: int) -> None:
        self.read_by_writers[ino] = None
        if len(self.read_by_writers) > MAX_THREADS:
            self.read_by_writers.popitem(last=False)

    def creates(self, number: int, name: bytes) -> bool:
        """Returns whether the request with this number belongs to a system call that creates *name*."""
        return creates(self.pid_of(number), name)

    def came_by_path(self, number: int, node: int) -> bool:
        """Returns whether the system call behind a request has just looked up *node*, so that a path led to it.

        Otherwise the process is in that directory, or has it open. In doubt, a path has led to it.
        """
        if (request := self._find(number)) is None:
            return False
        is_cached = self.hot.skipped_parent(node, request.began_s) is not None
        return is_cached or node in self._looked_up.get(request.pid, ())

    def is_repeated(self, number: int) -> bool:
        """Returns whether a request is known to belong to an open that has got ESTALE.

        The kernel has then looked up the whole path again, and passes a second ESTALE on to the program.
        """
        return self.pid_of(number) in self._repeating

    def pid_of(self, number: int) -> int:
        """Returns the thread behind a request; 0 if it is unknown, or in another pid namespace."""
        request = self._find(number)
        return 0 if request is None else request.pid

    def _find(self, number: int) -> PendingRequest | None:
        for unique, pending in self.requests.items():
            if protocol.request_number(unique) == number:
                return pending
        return None

    def note_reply(self, request: PendingRequest, error: int, reply: memoryview) -> None:
        """Notes when the kernel begins to repeat an open, and when that ends. *error* is negative or 0."""
        if request.pid in self._repeating:
            is_found = request.opcode == protocol.LOOKUP and not error and protocol.node_of(reply)
            if not (is_found or request.opcode in _PATH_CHECKS):
                del self._repeating[request.pid]
        elif error == -errno.ESTALE and request.opcode in _OPENS and request.pid:
            self._repeating[request.pid] = None
            if len(self._repeating) > MAX_THREADS:
                self._repeating.popitem(last=False)

    def note_lookup(self, pid: int, reply: memoryview) -> None:
        """Notes that a thread has looked up an inode. *reply*: to its LOOKUP."""
        if len(self._looked_up) >= MAX_THREADS:
            self._looked_up.popitem(last=False)
        self._looked_up.setdefault(pid, set()).add(protocol.node_of(reply))

    def end(self, pid: int) -> None:
        """Notes an answer to anything but a lookup: the thread's next system call looks up its own path."""
        self._looked_up.pop(pid, None)
