"""Lets the nodes of a job step find each other on a board, and follow each other's progress.

    hello.KEY.RANK.NONCE.NODE   a node of the step KEY is waiting. RANK ends in "x4" if it has 4 ranks of mpirun
    welcome.KEY                 the hellos of all nodes, from the first node. Its nonce names the SESSION
    invitation.SESSION          the address for `ckptfs mount --join`, for latecomers
    request.*, answer.*         the admission of a node (mount.forming.admission.store_proof)
    TOPIC.SESSION.WORDS         a step of the start (mount.run.mounting.team_start)
    STAGE.SESSION.NODE          a node has reached a stage
    running.SESSION.KEY.HOST    the step takes latecomers. HOST: a hash of the place where its ranks meet, if known
    late.SESSION.NODE           a node asks to join that session, under this name

Invariants:
- The first node removes all earlier hellos of its step, and a waiting node writes its hello again. A node accepts only
  a welcome with its own nonce. So the notes of a killed job mislead nobody.
- The notes of another session are removed only after this one has got the store. Those of a job that waits for its
  turn in a covered directory stay.
- The board is listed before a note is read: NFS then drops its cached answer that the file does not exist.
"""

import contextlib
import enum
import hashlib
import math
import re
import secrets
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence

from fs.errors import CkptfsError
from fs.safety_times import VANISHED_S
from fs.storage.base import ObjectMissing, StoreRefused
from fs.storage.boards import ERRORS, Board, NotPrivate, PrivateBoard
from mount.run.node.job_mark import joined_name
from mount.run.node.processes import pause_start
from mount.run.node.start_waits import FIRST_NOTICE_S, NOTICE_S, Stopwatch, WaitNotice, is_outage
from mount.run.scheduler.step import UNKNOWN_LAUNCHER, JobStep, unique_name

ALONE_S = 30.0  # a node that may have a store of its own waits this long for a second node
GATHER_S = 300.0  # the same if that one may be late
SECOND_BOARD_S = 5.0
REFUSED_S = 15.0  # a start fails if its board refuses notes for this long
ADMISSION_S = VANISHED_S  # then a step that has not answered a latecomer counts as killed
SETTLE_S = 5.0  # an elastic job starts below its limit if no node has come for this long
RETURN_S = 30.0  # the same after an unfinished start, whose nodes may return with their RAM
CLAIM_NOTE = "claim"  # see mount.run.claiming.claim
FIRST_POLL_S, POLL_S = 0.02, 2.0
WAITING_S = 7200.0  # a job that waits for its turn has read its notes by then
MAX_LISTED = 8
_HELLO = re.compile(
    r"hello\.(?P<key>\w+)\.(?P<rank>[0-9]{1,6})(x(?P<share>[0-9]{1,6}))?"
    r"\.(?P<nonce>\w+)\.(?P<node>[\w.-]+)"
)
_RUNNING = re.compile(r"running\.(?P<session>\w+)\.(?P<key>\w+)\.(?P<host>\w+)")
_ANY = "any"


class Stage(enum.Enum):
    """The progress of a node."""

    ADMITTED = "admitted"  # after the start; another node marks this
    MOUNTED = "mounted"
    SIGNALLED = "signalled"  # its command has got a signal, and may save once more
    RESTARTING = "restarting"  # it leaves the upload to the next start
    FAILED = "failed"  # to start, or its command has
    UNWRITTEN = "unwritten"  # its command has ended without writing to the mount
    ENDED = "ended"
    DRAINING = "draining"
    UPLOADED = "uploaded"  # or it has given up
    LEFT = "left"


def pauses(timeout_s: float = math.inf) -> Iterator[float]:
    """Yields growing times between polls, until a timeout."""
    began_s = time.monotonic()
    while (waited_s := time.monotonic() - began_s) < timeout_s:
        yield min(FIRST_POLL_S + waited_s / 20, POLL_S)


def listed(noun: str, items: Sequence[object]) -> str:
    """Returns for example "rank 2", or "ranks 1, 2 and 30 more"."""
    more = f" and {len(items) - MAX_LISTED} more" if len(items) > MAX_LISTED else ""
    return f"{noun}{'s' * (len(items) > 1)} {', '.join(map(str, items[:MAX_LISTED]))}{more}"


class Meeting:
    """One node's view of a step whose nodes have all arrived. *hellos*: by rank.

    *running*: the session that has admitted this node after its start. *look*: see `gather`.
    """

    def __init__(
        self,
        board: Board,
        step: JobStep,
        hellos: list[re.Match[str]],
        running: str = "",
        look: Callable[[], None] = lambda: None,
    ) -> None:
        self._look = look
        self._board = board
        self._session = running or hellos[0]["nonce"]
        self._refreshing = threading.RLock()
        self._has_left = False
        self.step = step
        self.is_late = bool(running)
        self._greetings = {f"welcome.{step.key}", *(hello[0] for hello in hellos)}
        self._invitation = f"invitation.{self._session}"
        self._names: set[str] = set()
        self._unsent: dict[str, str] = {}  # texts by name
        self._failing_since_s = math.inf
        self._error: Exception | None = None
        self.node = step.node
        self.first = "" if running else hellos[0]["node"]
        self.is_first = step.rank == 0 and self.node == self.first
        self.nodes = {step.node, *(hello["node"] for hello in hellos)}
        self._step_nodes = set(self.nodes)

    def refresh(self) -> None:
        """Writes this node's new stages, and reads those of the others."""
        with contextlib.suppress(*ERRORS):
            self._list()

    def _list(self) -> set[str]:
        """Like `refresh`. Returns the notes that exist now. Raises one of ERRORS."""
        with self._refreshing:
            try:
                for name in sorted(self._unsent):
                    self._board.write(name, self._unsent[name])
                    del self._unsent[name]
                names = self._board.names()
            except ERRORS as error:
                self._error = error
                self._failing_since_s = min(self._failing_since_s, time.monotonic())
                raise
            self._names, self._failing_since_s = self._names | names, math.inf
            for stage in (Stage.ADMITTED, Stage.MOUNTED) if self.is_late else (Stage.ADMITTED,):
                head = f"{stage.value}.{self._session}."
                more = {name.removeprefix(head) for name in names if name.startswith(head)}
                self.nodes = self.nodes | more
            return names

    @property
    def place(self) -> str:
        return self._board.place

    @property
    def outage_s(self) -> float:
        """For how long the board has failed; 0 if it works."""
        return max(0.0, time.monotonic() - self._failing_since_s)

    def pause(self, notice: WaitNotice, whom: str, seconds: float) -> None:
        """Makes one turn of a wait in the start. Raises CkptfsError after a signal, or if the board keeps refusing."""
        if self.outage_s > REFUSED_S and not is_outage(self._error, self.outage_s):
            raise _cannot_meet(self._board, self._error)
        self._look()
        notice.update(f"the store ({self._error})" if self.outage_s else whom)
        pause_start(seconds)
        self.refresh()

    def wait_until(self, whom: str, is_done: Callable[[], object]) -> None:
        """Waits for notes before the mount. Raises CkptfsError, also if a node leaves first."""
        notice = WaitNotice(NOTICE_S / 2)
        for pause_s in pauses():
            if left := self.at(Stage.LEFT):
                self.refresh()  # a listing is no snapshot
            if is_done():
                return
            if left and not self.outage_s:
                raise CkptfsError(f"node {min(left)} could not start; see its message")
            self.pause(notice, whom, pause_s)

    def await_text(self, topic: str, words: str) -> str:
        """Returns the text of a posted note that has one. Raises CkptfsError."""
        text = ""

        def read() -> str:
            nonlocal text
            return (text := self.read(topic, words))

        self.wait_until("the store", read)
        return text

    def mark(self, stage: Stage) -> None:
        """Tells the other nodes about this node's progress. After an error, `refresh` tries again."""
        self._has_left |= stage is Stage.LEFT
        self._unsent[f"{stage.value}.{self._session}.{self.node}"] = ""
        self.refresh()

    def at(self, stage: Stage) -> set[str]:
        """Returns the nodes that had reached a stage at the last `refresh`."""
        prefix = f"{stage.value}.{self._session}."
        return {node for node in self.nodes if prefix + node in self._names}

    def post(self, topic: str, words: str, text: str = "") -> None:
        """Leaves a note. After an error, `refresh` tries again."""
        self._unsent[f"{topic}.{self._session}.{words}"] = text
        self.refresh()

    def posted(self, topic: str) -> set[str]:
        """Returns the words of the notes on a topic at the last `refresh`."""
        prefix = f"{topic}.{self._session}."
        return {name.removeprefix(prefix) for name in self._names if name.startswith(prefix)}

    def read(self, topic: str, words: str) -> str:
        """Returns the text of a note; "" if it cannot be read yet."""
        with contextlib.suppress(*ERRORS):
            if (name := f"{topic}.{self._session}.{words}") in self._names:
                return self._board.read(name)
        return ""

    def remove(self, topic: str) -> None:
        names = {f"{topic}.{self._session}.{words}" for words in self.posted(topic)}
        _remove(self._board, names)
        self._names = self._names - names

    @property
    def session(self) -> str:
        return self._session

    @property
    def of_other_steps(self) -> set[str]:
        """The nodes of the cluster that another srun has started."""
        return self.nodes - self._step_nodes if self.step.job_nodes else set()

    def rename(self, names: dict[str, str]) -> None:
        """Gives the nodes the *names* that they have in the cluster. All must do so before their first stage."""
        self.node, self.first = names[self.node], names[self.first]
        self.nodes, self._step_nodes = set(names.values()), set(names.values())

    def invite(self, address: str) -> None:
        """Tells latecomers which node admits them. Raises one of ERRORS."""
        self._board.write(self._invitation, address)

    def invitation(self) -> str | None:
        """Returns the text of the last `invite`. Raises one of ERRORS."""
        if self._invitation in self._names:
            with contextlib.suppress(FileNotFoundError, ObjectMissing):
                return self._board.read(self._invitation)
        return None

    def ask_to_join(self, running: str) -> bool:
        """Asks the session of another step to admit all nodes of this one. Returns whether it has done so."""
        nodes = [joined_name(node, self._session) for node in self.nodes]
        requests = {f"late.{running}.{node}" for node in nodes}
        self._greetings |= requests
        self._unsent |= dict.fromkeys(requests - self._names, "")
        self.refresh()
        return all(f"{Stage.ADMITTED.value}.{running}.{node}" in self._names for node in nodes)

    def joined(self, running: str) -> Meeting:
        """Returns this node's view of the session that has admitted its step."""
        step = self.step._replace(node=joined_name(self.node, self._session))
        meeting = Meeting(self._board, step, [], running)
        meeting._step_nodes = {joined_name(node, self._session) for node in self.nodes}
        return meeting

    def latecomers(self) -> list[str]:
        """Returns new names for the nodes that ask to join this session. Raises one of ERRORS."""
        head = f"late.{self._session}."
        asking = {name.removeprefix(head) for name in self._list() if name.startswith(head)}
        return sorted(asking - self.nodes)

    def admit(self, node: str) -> None:
        """Makes a latecomer a node for which the others wait at the end. Raises one of ERRORS."""
        self._board.write(f"{Stage.ADMITTED.value}.{self._session}.{node}")

    def tidy(self) -> None:
        """Removes the notes of killed jobs. Call it when all nodes have mounted."""
        others = [name for name in self._names if "." in name and not self._is_own(name)]
        if self.step.shares_store and isinstance(board := self._board, PrivateBoard):
            past = _past_their_turn(self._names)
            others = [name for name in others if name in past or board.age_s(name) > WAITING_S]
        _remove(self._board, others)

    def _is_own(self, name: str) -> bool:
        return name.split(".")[1:2] == [self._session]

    def close(self, gone: set[str]) -> None:
        """Leaves. The last node that is not *gone* removes the notes."""
        if not self._has_left:
            self.mark(Stage.LEFT)
        if self.nodes - gone <= self.at(Stage.LEFT):
            _remove(self._board, filter(self._is_own, self._names))
            if self.at(Stage.MOUNTED) != self.nodes:
                _remove(self._board, self._greetings)
        self._board.close()


def _cannot_meet(board: Board, error: Exception | None) -> CkptfsError:
    return CkptfsError(f"{board.place}: the nodes cannot meet there: {error}")


def _past_their_turn(names: set[str]) -> set[str]:
    """Returns the notes and greetings of the sessions that have begun to mount."""
    topics = "offer.", f"{Stage.MOUNTED.value}."
    words = {name.split(".")[1] for name in names if name.startswith(topics)}
    hellos = filter(None, map(_HELLO.fullmatch, names))
    words |= {hello["key"] for hello in hellos if hello["nonce"] in words}
    return {name for name in names if words.intersection(name.split(".")[1:2])}


def _remove(board: Board, names: Iterable[str]) -> None:
    with contextlib.suppress(*ERRORS):  # the next job removes the rest
        for name in names:
            board.remove(name)


class _Arrival:
    """This node's wait for the others at one board."""

    def __init__(self, board: Board, step: JobStep, look: Callable[[], None]) -> None:
        self._board = board
        self._look = look
        nonce = secrets.token_hex(8)
        self._late_node = unique_name(step.node, nonce)
        self._step = step = step._replace(node=self._late_node) if step.elastic_nodes else step
        rank = f"{step.rank}x{step.share}" if step.share > 1 else step.rank
        self._hello = f"hello.{step.key}.{rank}.{nonce}.{step.node}"
        self._host = step.rendezvous and hashlib.sha256(step.rendezvous.encode()).hexdigest()[:12]
        self._asked: dict[str, Stopwatch] = {}  # by running session
        self._admitted_by = ""
        self._unchanged = Stopwatch()
        self.awaits_admission = False
        self._has_arrived = False
        self._seen: list[re.Match[str]] = []
        self.error: Exception | None = None

    @property
    def has_company(self) -> bool:
        return any(hello[0] != self._hello for hello in self._seen)

    def _hellos(self, names: Iterable[str]) -> list[re.Match[str]]:
        hellos = filter(None, map(_HELLO.fullmatch, names))
        own = [hello for hello in hellos if hello["key"] == self._step.key]
        return sorted(own, key=lambda hello: (int(hello["rank"]), hello["nonce"]))

    def poll(self) -> Meeting | None:
        """Returns the meeting if all nodes have arrived. Sets `error`."""
        self.error = None
        try:
            hellos = self._greet()
        except ERRORS as error:
            self.error = error
            return None
        if self._admitted_by:
            _remove(self._board, [self._hello, *self._requests()])
            step = self._step._replace(node=self._late_node)
            return Meeting(self._board, step, [], self._admitted_by)
        if not any(hello[0] == self._hello for hello in hellos):
            return None
        _remove(self._board, self._requests())
        if self._step.takes_latecomers and (hellos[0][0] == self._hello or self._host):
            with contextlib.suppress(*ERRORS):
                self._board.write(
                    f"running.{hellos[0]['nonce']}.{self._step.key}.{self._host or _ANY}"
                )
        return Meeting(self._board, self._step, hellos, look=self._look)

    def _requests(self) -> list[str]:
        return [f"late.{session}.{self._late_node}" for session in self._asked]

    def _ask_to_join(self, names: set[str]) -> None:
        """Asks the sessions of this job that may still run. A killed one never answers."""
        hosts = defaultdict(set)
        for note in filter(None, map(_RUNNING.fullmatch, names)):
            if note["key"] == self._step.key:
                hosts[note["session"]].add(note["host"])
        self.awaits_admission = False
        for session, known in hosts.items():
            if self._host and known != {_ANY} and self._host not in known:
                continue  # another job of the same size
            if f"{Stage.ADMITTED.value}.{session}.{self._late_node}" in names:
                self._admitted_by = session
            elif (request := f"late.{session}.{self._late_node}") not in names:
                self._board.write(request)
            asked = self._asked.setdefault(session, Stopwatch())
            self.awaits_admission |= asked.look() < ADMISSION_S

    def _shared_ranks(self) -> int:
        """Returns the number of ranks on the nodes that have come, if one has several. Otherwise 0."""
        ranks = sum(int(hello["share"] or 1) for hello in self._seen)
        return ranks if ranks > len(self._seen) else 0

    def _may_welcome(self, settle_s: float) -> bool:
        """Returns whether this node is the first, and enough others have come."""
        step, seen = self._step, self._seen
        if self._admitted_by or seen[0][0] != self._hello:
            return False
        if ranks := self._shared_ranks():
            return step.rank == 0 and ranks == step.nodes
        if not step.elastic_nodes:
            return [int(hello["rank"]) for hello in seen] == list(range(step.nodes))
        is_settled = self._unchanged.look() > settle_s and not self.awaits_admission
        return len(seen) >= step.elastic_nodes or (len(seen) >= step.nodes and is_settled)

    def _greet(self) -> list[re.Match[str]]:
        board, step, welcome = self._board, self._step, f"welcome.{self._step.key}"
        if not self._has_arrived:
            for hello in self._hellos(board.names()):
                if step.rank in (0, int(hello["rank"])):
                    board.remove(hello[0])
            self._has_arrived = True
        if self._hello not in (names := board.names()):
            board.write(self._hello)
        before, self._seen = self._seen, self._hellos(names | {self._hello})
        if [hello[0] for hello in before] != [hello[0] for hello in self._seen]:
            self._unchanged = Stopwatch()
        if welcome in names and self._hello in (welcomed := board.read(welcome).split()):
            return self._hellos(welcomed)
        self._ask_to_join(names)
        if not self._may_welcome(RETURN_S if CLAIM_NOTE in names else SETTLE_S):
            return []
        board.write(welcome, "\n".join(hello[0] for hello in self._seen))
        return self._seen

    def awaited(self) -> str:
        """Describes for whom this node waits."""
        counts = Counter(int(hello["rank"]) for hello in self._seen) or Counter([self._step.rank])
        missing = [rank for rank in range(self._step.nodes) if rank not in counts] or [0]
        text = f"{listed('rank', missing)} of {self._step.nodes} nodes in {self._board.place}"
        if self._step.elastic_nodes:
            text = f"at least {self._step.nodes} of {self._step.elastic_nodes} nodes in {self._board.place}"
        elif ranks := self._shared_ranks():
            text = f"{self._step.nodes} ranks in {self._board.place}, of which {ranks} have come"
        elif twice := [rank for rank, count in counts.items() if count > 1]:
            text += f" (several nodes have {listed('rank', twice)})"
        text += ", or for the running job to admit this node" * self.awaits_admission
        return text if self.error is None else f"{text} ({self.error})"

    def withdraw(self) -> None:
        """Removes the hellos, also those of killed nodes."""
        if self._has_arrived:
            _remove(
                self._board, {self._hello, *self._requests(), *(hello[0] for hello in self._seen)}
            )
            self._board.close()


def gather(
    step: JobStep,
    boards: Sequence[Board],
    *,
    may_be_late: bool = False,
    has_begun: Callable[[], bool] | None = None,
    look: Callable[[], None] = lambda: None,
) -> Meeting | None:
    """Waits for all nodes at the first board, and soon also at the second. Raises CkptfsError.

    Returns None if the step `may_be_alone`, and no other node comes. *may_be_late*: wait longer for that.
    Also returns None if the job *has_begun* without a mount, so that no node admits this one.
    *look*: raises if a wait is in vain, here and in the later waits of the start.
    """
    arrivals = [_Arrival(board, step, look) for board in boards]
    main, notice, began_s = arrivals[0], WaitNotice(FIRST_NOTICE_S), time.monotonic()
    patience_s = ALONE_S if step.may_be_alone and not may_be_late else GATHER_S
    may_be_alone, alone, refused = step.may_be_alone, Stopwatch(), Stopwatch()
    try:
        for pause_s in pauses(math.inf):
            look()
            waited_s = time.monotonic() - began_s
            for arrival in arrivals if waited_s > SECOND_BOARD_S else [main]:
                if (meeting := arrival.poll()) is not None:
                    arrivals.remove(arrival)
                    return meeting
            if isinstance(main.error, StoreRefused):
                raise main.error
            if isinstance(main.error, NotPrivate) and len(arrivals) == 1:
                raise main.error
            if waited_s > ALONE_S and has_begun is not None and has_begun():
                break
            may_be_alone = may_be_alone and not main.has_company
            if any(one.error is None for one in arrivals):
                refused = Stopwatch()
            failed_s = refused.look()
            if is_outage(main.error, failed_s):
                alone = Stopwatch()  # the others cannot show themselves either
            if may_be_alone:
                if alone.look() > patience_s and not main.awaits_admission:
                    break
            elif failed_s > REFUSED_S and not any(
                is_outage(one.error, failed_s) for one in arrivals
            ):
                raise _cannot_meet(boards[0], main.error)
            hint = "; each node must run `ckptfs run` once, with the same store" * (
                waited_s > NOTICE_S
            )
            if may_be_alone:
                hint = "; if each node has its own store, pass --nodes 1"
            if step.may_be_alone:  # its variables may count ranks, and not nodes
                hint += f"; {UNKNOWN_LAUNCHER}"
            notice.update(main.awaited() + hint)
            pause_start(pause_s)
    finally:
        for arrival in arrivals:
            arrival.withdraw()
    return None
