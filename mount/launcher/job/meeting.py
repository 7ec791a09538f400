"""Lets the nodes of a job step find each other on a board, and follow each other's progress.

    hello.KEY.RANK.NONCE.NODE   a node of the step KEY is waiting
    welcome.KEY                 the hellos of all nodes, from the first node. Its nonce names the SESSION
    invitation.SESSION          address and token for `ckptfs mount --join`
    STAGE.SESSION.NODE          a node has reached a stage

Invariants:
- The first node removes all earlier hellos of its step, and a waiting node writes its hello again. A node accepts only
  a welcome with its own nonce. So the notes of a killed job mislead nobody.
- The notes of another session are removed only after this one has got the store.
- The board is listed before a note is read: NFS then drops its cached answer that the file does not exist.
"""

from __future__ import annotations

import contextlib
import enum
import math
import re
import secrets
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from fs.errors import CkptfsError
from fs.storage.base import StoreRefused
from mount.cli.output import say
from mount.launcher.job.boards import ERRORS, Board, NotPrivate
from mount.launcher.job.processes import pause_start
from mount.launcher.job.step import JobStep

GATHER_S = 300.0
ALONE_S = 30.0  # a node that may have a store of its own waits this long for a second node
SECOND_BOARD_S = 5.0
FIRST_POLL_S, POLL_S = 0.02, 2.0
FIRST_NOTICE_S, NOTICE_S = 5.0, 60.0
MAX_LISTED = 8
_HELLO = re.compile(r"hello\.(?P<key>\w+)\.(?P<rank>[0-9]{1,6})\.(?P<nonce>\w+)\.(?P<node>[\w.-]+)")


class Stage(enum.Enum):
    """The progress of a node."""

    MOUNTED = "mounted"
    FAILED = "failed"  # to start, or its command has
    UNWRITTEN = "unwritten"  # its command has ended without writing to the mount
    ENDED = "ended"
    DRAINING = "draining"
    UPLOADED = "uploaded"  # or it has given up
    LEFT = "left"


def pauses(timeout_s: float) -> Iterator[float]:
    """Yields growing times between polls, until a timeout."""
    began_s = time.monotonic()
    while (waited_s := time.monotonic() - began_s) < timeout_s:
        yield min(FIRST_POLL_S + waited_s / 20, POLL_S)


def listed(noun: str, items: Sequence[object]) -> str:
    """Returns for example "rank 2", or "ranks 1, 2 and 30 more"."""
    more = f" and {len(items) - MAX_LISTED} more" if len(items) > MAX_LISTED else ""
    return f"{noun}{'s' * (len(items) > 1)} {', '.join(map(str, items[:MAX_LISTED]))}{more}"


class WaitNotice:
    """Says for whom a node waits: after *delay_s*, and again if that has changed."""

    def __init__(self, delay_s: float) -> None:
        self._due_s = time.monotonic() + delay_s
        self._said = ""

    def update(self, whom: str) -> None:
        if whom != self._said and time.monotonic() >= self._due_s:
            say(f"ckptfs: waiting for {whom}", err=True)
            self._said, self._due_s = whom, time.monotonic() + NOTICE_S


class Meeting:
    """One node's view of a step whose nodes have all arrived. *hellos*: by rank."""

    def __init__(self, board: Board, step: JobStep, hellos: list[re.Match[str]]) -> None:
        self._board = board
        self._session = hellos[0]["nonce"]
        self._greetings = {f"welcome.{step.key}", *(hello[0] for hello in hellos)}
        self._invitation = f"invitation.{self._session}"
        self._names: set[str] = set()
        self._unsent: set[str] = set()
        self.is_private = board.is_private
        self._failing_since_s = math.inf
        self.is_first = step.rank == 0
        self.node = step.node
        self.first = hellos[0]["node"]
        self.nodes = {hello["node"] for hello in hellos}

    def refresh(self) -> None:
        """Writes this node's new stages, and reads those of the others."""
        try:
            for name in sorted(self._unsent):
                self._board.write(name)
                self._unsent.remove(name)
            self._names |= self._board.names()
            self._failing_since_s = math.inf
        except ERRORS:
            self._failing_since_s = min(self._failing_since_s, time.monotonic())

    @property
    def outage_s(self) -> float:
        """For how long the board has failed; 0 if it works."""
        return max(0.0, time.monotonic() - self._failing_since_s)

    def mark(self, stage: Stage) -> None:
        """Tells the other nodes about this node's progress. After an error, `refresh` tries again."""
        self._unsent.add(f"{stage.value}.{self._session}.{self.node}")
        self.refresh()

    def at(self, stage: Stage) -> set[str]:
        """Returns the nodes that had reached a stage at the last `refresh`."""
        prefix = f"{stage.value}.{self._session}."
        return {node for node in self.nodes if prefix + node in self._names}

    def invite(self, address: str, token: str) -> None:
        """Raises CkptfsError, OSError."""
        self._board.write(self._invitation, f"{address} {token}")

    def invitation(self) -> tuple[str, str] | None:
        """Returns address and token, once the first node has mounted."""
        if self._invitation in self._names:
            with contextlib.suppress(*ERRORS):
                address, _, token = self._board.read(self._invitation).partition(" ")
                return address, token
        return None

    def tidy(self) -> None:
        """Removes the token, and the notes of killed jobs. Call it when all nodes have mounted."""
        others = [name for name in self._names if "." in name and not self._is_own(name)]
        _remove(self._board, [self._invitation, *others])

    def _is_own(self, name: str) -> bool:
        return name.split(".")[1:2] == [self._session]

    def close(self, gone: set[str]) -> None:
        """Leaves. The last node that is not *gone* removes the notes."""
        self.mark(Stage.LEFT)
        if self.nodes - gone <= self.at(Stage.LEFT):
            _remove(self._board, filter(self._is_own, self._names))
            if self.at(Stage.MOUNTED) != self.nodes:
                _remove(self._board, self._greetings)
        self._board.close()


def _remove(board: Board, names: Iterable[str]) -> None:
    with contextlib.suppress(*ERRORS):  # the next job removes the rest
        for name in names:
            board.remove(name)


class _Arrival:
    """This node's wait for the others at one board."""

    def __init__(self, board: Board, step: JobStep) -> None:
        self._board = board
        self._step = step
        self._hello = f"hello.{step.key}.{step.rank}.{secrets.token_hex(8)}.{step.node}"
        self._has_arrived = False
        self._seen: list[re.Match[str]] = []
        self.error: Exception | None = None

    @property
    def has_company(self) -> bool:
        return any(hello[0] != self._hello for hello in self._seen)

    def _hellos(self, names: Iterable[str]) -> list[re.Match[str]]:
        hellos = filter(None, map(_HELLO.fullmatch, names))
        own = [hello for hello in hellos if hello["key"] == self._step.key]
        return sorted(own, key=lambda hello: int(hello["rank"]))

    def poll(self) -> Meeting | None:
        """Returns the meeting if all nodes have arrived. Sets `error`."""
        self.error = None
        try:
            hellos = self._greet()
        except ERRORS as error:
            self.error = error
            return None
        is_welcome = any(hello[0] == self._hello for hello in hellos)
        return Meeting(self._board, self._step, hellos) if is_welcome else None

    def _greet(self) -> list[re.Match[str]]:
        board, step, welcome = self._board, self._step, f"welcome.{self._step.key}"
        if not self._has_arrived:
            for hello in self._hellos(board.names()):
                if step.rank in (0, int(hello["rank"])):
                    board.remove(hello[0])
            self._has_arrived = True
        if self._hello not in (names := board.names()):
            board.write(self._hello)
        self._seen = self._hellos(names | {self._hello})
        if step.rank != 0:
            return self._hellos(board.read(welcome).split()) if welcome in names else []
        if [int(hello["rank"]) for hello in self._seen] != list(range(step.nodes)):
            return []
        board.write(welcome, "\n".join(hello[0] for hello in self._seen))
        return self._seen

    def awaited(self) -> str:
        """Describes for whom this node waits."""
        counts = Counter(int(hello["rank"]) for hello in self._seen) or Counter([self._step.rank])
        missing = [rank for rank in range(self._step.nodes) if rank not in counts] or [0]
        text = f"{listed('rank', missing)} of {self._step.nodes} nodes in {self._board.place}"
        if twice := [rank for rank, count in counts.items() if count > 1]:
            text += f" (several nodes have {listed('rank', twice)})"
        return text if self.error is None else f"{text} ({self.error})"

    def withdraw(self) -> None:
        """Removes the hellos, also those of killed nodes."""
        if self._has_arrived:
            _remove(self._board, {self._hello, *(hello[0] for hello in self._seen)})
            self._board.close()


def gather(step: JobStep, boards: Sequence[Board], *, may_be_late: bool = False) -> Meeting | None:
    """Waits for all nodes at the first board, and soon also at the second. Raises CkptfsError.

    Returns None if the step `may_be_alone`, and no other node comes. *may_be_late*: wait longer for that.
    """
    arrivals = [_Arrival(board, step) for board in boards]
    main, notice, began_s = arrivals[0], WaitNotice(FIRST_NOTICE_S), time.monotonic()
    patience_s = ALONE_S if step.may_be_alone and not may_be_late else GATHER_S
    may_be_alone = step.may_be_alone
    try:
        for pause_s in pauses(GATHER_S):
            waited_s = time.monotonic() - began_s
            for arrival in arrivals if waited_s > SECOND_BOARD_S else [main]:
                if (meeting := arrival.poll()) is not None:
                    arrivals.remove(arrival)
                    return meeting
            if isinstance(main.error, StoreRefused):
                raise main.error
            if isinstance(main.error, NotPrivate) and len(arrivals) == 1:
                raise main.error
            may_be_alone = may_be_alone and not main.has_company
            if may_be_alone and waited_s > patience_s:
                break
            hint = "; if each node has its own store, pass --nodes 1" if may_be_alone else ""
            notice.update(main.awaited() + hint)
            pause_start(pause_s)
    finally:
        for arrival in arrivals:
            arrival.withdraw()
    if may_be_alone:
        return None
    raise CkptfsError(
        f"waited {GATHER_S:.0f} s for {main.awaited()}; each node must run `ckptfs run` once, with the same --durable"
    )
