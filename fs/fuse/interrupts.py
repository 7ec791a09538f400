"""Lets a process end while one of its calls waits for the store, etcd, another node or memory.

The kernel holds a process until all its requests are answered, and its INTERRUPT does not name the signal. So this
module looks at the callers in /proc, and answers EINTR. An operation that cannot be cancelled is *abandoned*, and
goes on.

Invariants:
- As on a hard mount of NFS, a signal with a handler fails no call. Programs do not repeat stat(2) or close(2).
  The exceptions are Ctrl-C in a call on an open file, and the write of a process in another PID namespace.
  Ctrl-C fails no call on a name: `os.path.isfile` and `glob` would take EINTR for a missing file.
- The kernel unlocks its inodes at the answer. So a request that it would have kept behind an abandoned operation is
  *deferred* here: a truncation of a killed process never follows the writes of the next one.
- A process that exits with status 0 waits for its closes, since other nodes may rely on its end.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass

import trio

from fs.fuse import protocol
from fs.fuse.exit_status import status_while_exiting
from fs.fuse.pending_signals import has_ctrl_c, is_dying

CHECK_S, SHORT_CHECK_S = 0.5, 0.01
CTRL_C_S = 2.0  # a call that is only slow still succeeds: the handler may want to save
UNWINDING_S = 10.0  # after Ctrl-C, a program closes its files
UNKNOWN_SIGNAL_S = 5.0
_CLOSES = frozenset({protocol.FLUSH, protocol.RELEASE})
_AFTER_CHANGES = _CLOSES | {protocol.LOOKUP, protocol.READDIRPLUS, protocol.FSYNC}
_ENDED_BY_CTRL_C = protocol.LOCAL | protocol.LOCKS | {protocol.FLUSH, protocol.FSYNC}


@dataclass(slots=True)
class _WaitingCall:
    """An unanswered request. *thread*: 0 in another PID namespace."""

    opcode: int
    thread: int
    nodes: tuple[int, ...]
    is_change: bool
    is_append: bool
    seen_s: float = math.inf
    signalled_s: float = math.inf

    @classmethod
    def of(cls, request: memoryview) -> _WaitingCall:
        opcode = protocol.REQUEST_HEADER.unpack_from(request)[1]
        is_append = opcode == protocol.WRITE and protocol.appends(request)
        nodes, is_change = protocol.nodes_of(request), protocol.is_change(request)
        return cls(opcode, protocol.pid_of(request), nodes, is_change, is_append)

    def must_follow(self, earlier: _WaitingCall) -> bool:
        if set(self.nodes).isdisjoint(earlier.nodes):
            return False
        if earlier.is_change:
            return self.is_change or self.opcode in _AFTER_CHANGES
        if earlier.opcode in protocol.LOCKS:  # otherwise the lock could outlive its process
            return self.opcode in _CLOSES | protocol.LOCKS
        return earlier.opcode == protocol.FLUSH and self.opcode == protocol.RELEASE


class Interrupts:
    """Follows the unanswered requests, by their numbers.

    *cancel* ends an operation on some node ids if that is safe, which then answers by itself.
    *refuse* answers EINTR. *resume* gets a deferred request, and whether it is resent.
    """

    def __init__(
        self,
        cancel: Callable[[int, tuple[int, ...]], None],
        refuse: Callable[[int], None],
        resume: Callable[[bytes, bool], None],
    ) -> None:
        self._cancel, self._refuse, self._resume = cancel, refuse, resume
        self._waiting: dict[int, _WaitingCall] = {}
        self.abandoned: dict[int, _WaitingCall] = {}
        self.deferred: dict[int, tuple[bytes, bool]] = {}
        self._interrupted_s: dict[int, float] = {}  # by thread

    def begin(self, unique: int, request: memoryview) -> None:
        """Notes a request that may wait."""
        if not self.knows(unique):
            self._waiting[unique] = _WaitingCall.of(request)

    def knows(self, unique: int) -> bool:
        return unique in self._waiting or unique in self.abandoned

    def waiting_s(self) -> dict[int, float]:
        """Returns for how long each thread has waited for an answer."""
        calls = (call for call in self._waiting.values() if call.opcode != protocol.RELEASE)
        now_s = trio.current_time()
        return {
            one.thread: now_s - one.seen_s for one in calls if one.thread and one.seen_s < now_s
        }

    def defer(self, unique: int, request: memoryview, *, resent: bool) -> bool:
        """Returns whether a request must wait for an abandoned one, and keeps it if so."""
        if not self.abandoned:
            return False
        call = _WaitingCall.of(request)
        if any(call.must_follow(old) for number, old in self.abandoned.items() if number != unique):
            self.deferred[unique] = bytes(request), resent
        return unique in self.deferred

    def end(self, unique: int) -> None:
        """Notes the end of an operation."""
        self._waiting.pop(unique, None)
        if self.abandoned.pop(unique, None):
            deferred, self.deferred = self.deferred, {}
            for request, resent in deferred.values():
                self._resume(request, resent)

    def note_signal(self, unique: int) -> None:
        """Handles INTERRUPT. An unknown thread that waits for space could not be killed without an answer."""
        call = self._waiting.get(unique)
        if call is not None and not call.thread and call.opcode == protocol.WRITE:
            call.signalled_s = min(call.signalled_s, trio.current_time())

    def note_eintr(self, unique: int) -> None:
        """Precedes the EINTR of a lock that has ended by itself. After Ctrl-C, the closes must not wait either."""
        call = self._waiting.get(unique)
        if call is not None and call.thread and has_ctrl_c(call.thread):
            self._interrupted_s[call.thread] = trio.current_time()

    async def run(self) -> None:
        while True:
            # an exit closes one file after the other
            last_s = max(self._interrupted_s.values(), default=-math.inf)
            await trio.sleep(SHORT_CHECK_S if trio.current_time() < last_s + CHECK_S else CHECK_S)
            now_s = trio.current_time()
            self._interrupted_s = {
                thread: at_s
                for thread, at_s in self._interrupted_s.items()
                if now_s < at_s + UNWINDING_S
            }
            due = [unique for unique, call in self._waiting.items() if self._is_due(call, now_s)]
            for unique in due:
                self._interrupted_s[self._waiting[unique].thread] = now_s
                self._cancel(unique, self._waiting[unique].nodes)
            if due:
                await trio.sleep(SHORT_CHECK_S)
            for unique in self._waiting.keys() & due:
                self._abandon(unique)

    def _is_due(self, call: _WaitingCall, now_s: float) -> bool:
        call.seen_s = min(call.seen_s, now_s)
        if call.opcode == protocol.RELEASE:
            return False  # no process waits for it
        if not call.thread:
            return now_s >= call.signalled_s + UNKNOWN_SIGNAL_S
        is_unwinding = call.opcode == protocol.FLUSH and call.thread in self._interrupted_s
        if now_s < call.seen_s + CHECK_S and not is_unwinding:
            return False
        if is_dying(call.thread):
            return True
        if (status := status_while_exiting(call.thread)) is not None:
            return status != 0
        # a program may repeat an append, of which a part is written
        may_fail = call.opcode in _ENDED_BY_CTRL_C and not call.is_append
        if is_unwinding or (may_fail and has_ctrl_c(call.thread)):
            call.signalled_s = min(call.signalled_s, now_s)
        return now_s >= call.signalled_s + CTRL_C_S

    def _abandon(self, unique: int) -> None:
        call = self._waiting.pop(unique)
        if unique in self.deferred and call.opcode != protocol.FLUSH:
            del self.deferred[unique]  # it has not begun; a close must still end its locks
        else:
            self.abandoned[unique] = call
        self._refuse(unique)
