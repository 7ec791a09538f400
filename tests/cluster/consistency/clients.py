"""The programs that run on each machine. They pause between calls, so that five machines fit on two cores."""

import contextlib
import fcntl
import glob
import os
import random
import time
from collections.abc import Callable
from pathlib import Path

from replicator.cluster.names.rights.directory_rights import EVIDENCE
from tests.cluster.consistency.history import Operation, Recorder
from tests.cluster.healing import probes
from tests.cluster.healing.layout import RUN, step_of
from tests.cluster.healing.machine import MOUNTPOINT
from tests.cluster.healing.machines import PLACES

DIRECTORIES = CLAIMS, TICKETS, DONE = "names/claims", "names/tickets", "names/done"
OVERWRITTEN, REPLACED = "overwritten/state.txt", "replaced/state.txt"
SHARED_LOG, OWN_LOGS = "logs/all.log", [f"logs/{'abcde'[place]}.log" for place in PLACES]
KEPT_LOCK, PASSED_LOCK = "locks/kept.lock", "locks/passed.lock"
LOGS = SHARED_LOG, *OWN_LOGS, KEPT_LOCK, PASSED_LOCK
PAUSE_S = 1.0  # on average
CLAIM_S = 2.0  # all machines compete for a new name this often


def path_of(name: str) -> Path:
    return Path(MOUNTPOINT, name)


def make_directories() -> bool:
    for name in (*DIRECTORIES, *map(os.path.dirname, (OVERWRITTEN, REPLACED, *LOGS))):
        path_of(name).mkdir(parents=True, exist_ok=True)
    return True


def numbers_in(data: bytes) -> list[int]:
    return [int(line) for line in data.splitlines() if line.isdigit()]


class Client:
    """One process. Each public method is one turn of a program."""

    def __init__(self, history: Path, number: int, node: str, place: int) -> None:
        self._record = Recorder(history, number, node).record
        self._place = place
        self._rng = random.Random(number)

    def repeat(self, turn: Callable[[Client], bool | None]) -> None:
        """Ends when a turn returns true."""
        while not turn(self):
            self._pause()

    def keep_lock(self) -> bool:
        """Holds a lock until a write fails, as a job does that must run only once."""
        return self._lock(KEPT_LOCK, fcntl.flock, fcntl.LOCK_NB, writes=10**9)

    def pass_lock(self) -> bool:
        return self._lock(PASSED_LOCK, fcntl.lockf, self._rng.choice((0, fcntl.LOCK_NB)), writes=2)

    def compete(self) -> None:
        """Creates a name that all machines want. The winner adds a ticket, which all machines try to rename."""
        with self._record("create", f"{CLAIMS}/{self._recent_claim(1)}") as claim:
            path_of(claim.name).touch(exist_ok=False)
        if claim.is_ok:
            with self._record("create", f"{TICKETS}/{claim.number}") as ticket:
                path_of(ticket.name).touch(exist_ok=False)
            return
        for name in sorted(self._glob(TICKETS))[:2]:
            self._pause(0.3)
            with self._record("rename", f"{TICKETS}/{name}", f"{DONE}/{name}") as rename:
                path_of(rename.name).rename(path_of(rename.value))

    def look(self) -> None:
        if self._rng.random() < 0.1:
            self._glob(self._rng.choice((CLAIMS, DONE)))
        claims = [f"{CLAIMS}/{self._recent_claim(4)}" for _ in range(2)]
        with self._record("isfile", self._rng.choice((*claims, REPLACED))) as look:
            look.value = os.path.isfile(path_of(look.name))

    def sweep(self) -> None:
        """Looks for so many claims at once that its node takes the right to their directory."""
        for number in range(2 * EVIDENCE):
            os.path.isfile(path_of(f"{CLAIMS}/never_{number}"))
        for _ in range(EVIDENCE):
            with self._record("isfile", f"{CLAIMS}/{self._recent_claim(1)}") as look:
                look.value = os.path.isfile(path_of(look.name))
            time.sleep(0.01)
        self._pause(8)

    def overwrite(self) -> None:
        name = self._rng.choice((OVERWRITTEN, REPLACED))
        with self._record(self._rng.choice(("write", "synced write")), name) as write:
            path = path_of(name)
            draft = path.with_suffix(f".{write.number}.tmp") if name == REPLACED else path
            with draft.open("wb", buffering=0) as file:
                file.write(b"%d" % write.number)
                if write.kind == "synced write":
                    os.fsync(file.fileno())
            if draft != path:
                draft.replace(path)
        self._pause(2)

    def append(self) -> None:
        name = self._rng.choice((SHARED_LOG, OWN_LOGS[self._place]))
        with self._record("append", name) as append, path_of(name).open("ab", 0) as file:
            _append(file.fileno(), append)
        self._pause()

    def read(self) -> None:
        with self._record("read", self._rng.choice((OVERWRITTEN, REPLACED))) as read:
            read.value = path_of(read.name).read_text(errors="replace")
        if self._rng.random() < 0.5:
            with self._record("lines", self._rng.choice((SHARED_LOG,) * 2 + LOGS)) as read:
                read.value = []
                with contextlib.suppress(FileNotFoundError):
                    read.value = numbers_in(path_of(read.name).read_bytes())

    def ask_status(self) -> None:
        """A promise begins with the question, because the answer can be about any moment since."""
        with contextlib.ExitStack() as stack:
            promises = {
                key: stack.enter_context(self._record(probes.TIERS[key], RUN.name))
                for key in probes.TIERS
            }
            run = {}
            with contextlib.suppress(ValueError):  # the command has failed, and printed no JSON
                run = probes.safety_of(str(RUN))
            for key, promise in promises.items():
                if run.get(key):
                    promise.value = step_of(run[key]["path"])
                else:
                    promise.error = "ENODATA"
        self._pause(3)

    def _lock(self, name: str, take: Callable[[int, int], None], flags: int, writes: int) -> bool:
        """Returns whether a write has failed. The process must then end, because it may have lost its lock."""
        descriptor = None
        try:
            with self._record("lock", name) as lock:
                descriptor = os.open(path_of(name), os.O_RDWR | os.O_APPEND | os.O_CREAT)
                take(descriptor, fcntl.LOCK_EX | flags)
            if not lock.is_ok:
                self._pause()
                return False
            with self._record("lines", name) as read:
                read.value = numbers_in(os.pread(descriptor, 1 << 20, 0))
            for _ in range(writes):
                with self._record("locked append", name, lock.number) as append:
                    _append(descriptor, append)
                if not append.is_ok:
                    break
                self._pause()
            with self._record("unlock", name, lock.number):
                take(descriptor, fcntl.LOCK_UN)
            return not append.is_ok
        finally:
            if descriptor is not None:
                with contextlib.suppress(OSError):
                    os.close(descriptor)

    def _glob(self, directory: str) -> list[str]:
        with self._record("glob", directory) as listing:
            listing.value = glob.glob("*", root_dir=path_of(directory))
        return listing.value

    def _recent_claim(self, among: int) -> int:
        return int(time.monotonic() / CLAIM_S) - self._rng.randint(0, among)

    def _pause(self, factor: float = 1) -> None:
        time.sleep(self._rng.uniform(0, 2 * factor * PAUSE_S))


def _append(descriptor: int, append: Operation) -> None:
    os.write(descriptor, b"%d\n" % append.number)
    os.fsync(descriptor)


PROGRAMS = (
    *(Client.keep_lock, Client.pass_lock, Client.compete, Client.look, Client.sweep),
    *(Client.overwrite, Client.append, Client.read, Client.ask_status),
)


def run(turn: Callable[[Client], bool | None], *identity: object) -> None:
    Client(*identity).repeat(turn)
