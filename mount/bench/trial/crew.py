"""Lets the tasks of one `ckptfs bench` work in step, in a scratch directory that they remove at the end.

    DIR/.ckptfs-tier.bench-KEYNONCE/
      tasks/RANK        touched as long as that task may use the directory
      notes/TURN.RANK   a task's value, for the first task
      answers/TURN      the values of all. Without this folder, the benchmark has failed

Invariants:
- A task announces its failure only by deleting, which also works at a full quota.
- A task joins only a directory whose first task it has seen alive.
- No listing of a store shows the directory, so a job in DIR neither sees it nor conflicts with it.
"""

import contextlib
import fnmatch
import json
import math
import os
import secrets
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from fs.errors import CkptfsError
from fs.safety_times import NFS_DELAY_S
from fs.storage.boards import DirectoryBoard
from fs.storage.directory.listing import SCRATCH
from fs.storage.liveness import Silence
from mount.run.node.start_waits import FIRST_NOTICE_S, WaitNotice
from mount.run.scheduler.step import find_step, find_tasks

BEAT_S, POLL_S, SLOW_POLL_S = 0.5, 0.005, 0.1
MEET_S = SILENT_S = 2 * NFS_DELAY_S
STALE_S = 5 * SILENT_S


class CrewPlace(NamedTuple):
    """*part*: of the whole launch that this task stands for. *neighbours*: the tasks of its node, with itself."""

    key: str
    rank: int
    part: float
    neighbours: int
    is_one_node: bool


def find_place(environ: Mapping[str, str]) -> CrewPlace:
    """Reads the launcher's variables as `ckptfs run` does. Raises ConfigError."""
    step, tasks = find_step(environ, "node"), find_tasks(environ)
    key = f"{os.getuid():x}{step.key}"
    if step.nodes == 1 or step.elastic_nodes:  # elastic nodes have no ranks
        return CrewPlace(key, tasks.rank % tasks.size, 1 / tasks.size, tasks.size, True)
    rank = tasks.rank if step.step or tasks.size > 1 else step.rank
    return CrewPlace(key, rank, step.share / tasks.size / step.nodes, tasks.size, False)


class CrewStopped(CkptfsError):
    def __init__(self) -> None:
        super().__init__("another task has stopped the benchmark; see its message")


class Crew:
    """One task's view of the others. *check_signals* raises if this task must stop."""

    def __init__(self, path: Path, place: CrewPlace, check_signals: Callable[[], None]) -> None:
        self.path = path
        self.place = place
        self._check_signals = check_signals
        self._turn = 0
        self._notes = DirectoryBoard(path / "notes")
        self._answers = DirectoryBoard(path / "answers")
        self._silences: dict[str, Silence] = {}
        self._checked_s = 0.0

    def gather(self, value: object = None) -> list[Any]:
        """Waits until all tasks have called it, and returns their values. Raises CkptfsError, OSError."""
        self.check()
        if self.place.part == 1:
            return [value]
        self._turn += 1
        turn = str(self._turn)
        try:
            self._notes.write(f"{turn}.{self.place.rank}", json.dumps([self.place.part, value]))
            if self.place.rank == 0:
                self._answers.write(turn, json.dumps(self._collect()))
            for _ in _polls():
                # NFS would remember the failed lookup of a name
                if turn in self._answers.names():
                    break
                self.check()
            return list(json.loads(self._answers.look(turn)[0]))
        except FileNotFoundError:
            self._check_signals()
            raise CrewStopped from None

    def _collect(self) -> list[Any]:
        values, whole = [], 0.0
        for _ in _meeting(self.path.parent) if self._turn == 1 else _polls():
            for name in fnmatch.filter(self._notes.names(), f"{self._turn}.*"):
                part, value = json.loads(self._notes.look(name)[0])
                self._notes.remove(name)
                values.append(value)
                whole += part
            if whole > 1 or math.isclose(whole, 1):
                break
            self.check()
        return values

    def check(self) -> None:
        """Raises if this task or another one has stopped."""
        self._check_signals()
        if time.monotonic() - self._checked_s < BEAT_S:
            return
        if "answers" not in os.listdir(self.path):
            raise CrewStopped
        for rank in os.listdir(self.path / "tasks") if self.place.rank == 0 else ["0"]:
            if self._is_silent(rank):
                raise CkptfsError(
                    f"task {rank} has given no sign of life for {SILENT_S:.0f} s; see whether it was killed"
                )
        self._checked_s = time.monotonic()

    def _is_silent(self, rank: str) -> bool:
        silence = self._silences.setdefault(rank, Silence(gap_s=math.inf))
        return silence.look(_touched_s(self.path / "tasks" / rank), time.monotonic()) > SILENT_S

    def stop(self) -> None:
        """Makes the other tasks fail."""
        for _ in range(2):  # the first task may just add an answer
            shutil.rmtree(self.path / "answers", ignore_errors=True)

    def leave(self) -> None:
        """Waits for the others, because a launcher may kill them after this task's exit, and removes the directory."""
        with contextlib.suppress(OSError):
            (self.path / f"tasks/{self.place.rank}").unlink(missing_ok=True)
            while not all(map(self._is_silent, os.listdir(self.path / "tasks"))):
                time.sleep(SLOW_POLL_S)
        for _ in range(50):  # others delete too
            shutil.rmtree(self.path, ignore_errors=True)
            if self.path.name not in os.listdir(self.path.parent):
                return
            time.sleep(SLOW_POLL_S)
        shutil.rmtree(self.path)


@contextlib.contextmanager
def joined(directory: Path, place: CrewPlace, check_signals: Callable[[], None]) -> Iterator[Crew]:
    """Creates or finds the scratch directory, and removes it at the end. Raises CkptfsError, OSError."""
    if place.rank == 0:
        key = place.key if place.part < 1 else ""
        path = directory / f"{SCRATCH}{key}{secrets.token_hex(8)}"
        path.mkdir(mode=0o700)
    else:
        _try_writing(directory)  # at a full quota, the first task fails before this one finds it
        path = _find(directory, place, check_signals)
    crew, own, has_ended = (
        Crew(path, place, check_signals),
        f"tasks/{place.rank}",
        threading.Event(),
    )

    def beat() -> None:
        while not has_ended.wait(BEAT_S):
            with contextlib.suppress(OSError):
                os.utime(path / own)

    try:
        threading.Thread(target=beat, daemon=True).start()
        if place.rank == 0:
            for name in ("tasks", "notes", "answers"):
                (path / name).mkdir()
            (path / own).touch()
            _remove_stale(directory, path.stat())
        yield crew
    except BaseException:
        crew.stop()
        raise
    finally:
        has_ended.set()
        crew.leave()


def _try_writing(directory: Path) -> None:
    path = directory / f"{SCRATCH}{secrets.token_hex(8)}"
    try:
        path.mkdir(mode=0o700)
        DirectoryBoard(path).write("note", "text")
    finally:
        shutil.rmtree(path, ignore_errors=True)


def _find(directory: Path, place: CrewPlace, check_signals: Callable[[], None]) -> Path:
    first_signs: dict[Path, float] = {}
    meeting = _meeting(directory)
    while True:
        next(meeting)
        check_signals()
        for path in directory.glob(f"{SCRATCH}{place.key}*"):
            sign_s = _touched_s(path / "tasks/0")
            if sign_s is None or first_signs.setdefault(path, sign_s) == sign_s:
                continue
            # MPICH does not name its launches, so it may be that of another one
            with contextlib.suppress(FileExistsError, FileNotFoundError):
                if not path.lstat().st_mode & 0o077:  # then no other user has made it
                    (path / f"tasks/{place.rank}").touch(exist_ok=False)
                    return path


def _remove_stale(directory: Path, own: os.stat_result) -> None:
    """Removes the directories of killed benchmarks. *own*: of a new one, with the filesystem's time and user."""
    for path in directory.glob(f"{SCRATCH}*"):
        with contextlib.suppress(OSError):
            signs = [path.lstat().st_mtime, *filter(None, map(_touched_s, path.glob("tasks/*")))]
            if path.lstat().st_uid == own.st_uid and own.st_mtime - max(signs) > STALE_S:
                shutil.rmtree(path)


def _polls() -> Iterator[float]:
    """Yields the time waited. Its pauses add at most a twentieth to that, so tasks go on nearly together."""
    began_s = time.monotonic()
    while True:
        yield (waited_s := time.monotonic() - began_s)
        time.sleep(min(SLOW_POLL_S, max(POLL_S, waited_s / 20)))


def _meeting(directory: Path) -> Iterator[float]:
    notice = WaitNotice(FIRST_NOTICE_S)
    for waited_s in _polls():
        if waited_s > MEET_S:
            raise CkptfsError(
                f"{directory}: not all tasks of the launcher have come within {MEET_S:.0f} s; "
                "start `ckptfs bench` in each task, on a directory that all nodes share"
            )
        notice.update(f"the other tasks in {directory}")
        yield waited_s


def _touched_s(path: Path) -> float | None:
    with contextlib.suppress(OSError):
        return DirectoryBoard(path.parent).look(path.name)[1].st_mtime
    return None
