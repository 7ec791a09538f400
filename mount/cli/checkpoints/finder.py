"""Finds the checkpoints of a directory: whether each is complete, and how safe it is.

Invariants:
- A checkpoint is complete only if none of its files is being written or lost, each file is intact
  (fs.checkpoints.formats), all files that its index files refer to exist, and the framework's tracker file, if it
  has one, names this checkpoint or a later one.
- The newest checkpoint of a series is the one with the highest number, not the latest time: copying or touching a
  checkpoint does not make it newer. Between series (epoch_3.pt, step_1000.pt) the time decides.
- A checkpoint is as safe as its least safe file.
"""

from __future__ import annotations

import contextlib
import errno
import os
import posixpath
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from fs.checkpoints.formats import Format, examine, has_format, unfinished
from fs.checkpoints.names import Group, Lessons, has_temporary, recognise
from fs.errors import CkptfsError
from fs.storage.object_metadata import key_part
from mount.control.client import Denied, FileReport, Request, ask, entries, files_below
from mount.system.run_dir import RunDir

Files = Mapping[str, FileReport]  # by path relative to the mount

MAX_TEXT_BYTES = 4096
PIECE_BYTES, WHOLE_BYTES = 64 << 10, 256 << 10
READERS = 16  # files examined at once: reads from the object store take several round trips
# least safe first
TIERS = ("memory", "remote", "replicated", "durable")
STORE_STATES = ("", "skipped", "held", "local", "uploading", "durable")
MEGATRON, DEEPSPEED = "latest_checkpointed_iteration.txt", "latest"
# by the end of a file name in the checkpoint: the tracker file that the framework writes last, beside the checkpoint
TRACKERS = {"model_optim_rng.pt": MEGATRON, "_model_states.pt": DEEPSPEED}
_VERSION = re.compile(r"-v(\d+)(?=\.|$)")  # Lightning adds it if the name exists
_VARIABLE = re.compile(r"[0-9a-f]*\d[0-9a-f]*")  # ranks, steps and hashes in names


class Safety(NamedTuple):
    """How safe a group of files is: as safe as the least safe of them.

    here_files: number of files in this node's memory
    tier: the safest place that has all files, one of `TIERS`
    replicas: number of other nodes that have all files; None without a cluster
    store: progress of the upload, one of `STORE_STATES`
    """

    files: int
    here_files: int
    size_bytes: int
    memory_bytes: int
    mtime_ns: int
    tier: str
    replicas: int | None
    store: str


def safety_of(files: Iterable[FileReport]) -> Safety:
    """Determines how safe *files* are as a group."""
    found = list(files)
    replicas = [each.replicas for each in found if each.replicas is not None and each.size_bytes]
    return Safety(
        len(found),
        sum(bool(each.memory_bytes or not each.size_bytes) for each in found),
        sum(each.size_bytes for each in found),
        sum(each.memory_bytes for each in found),
        max((each.mtime_ns for each in found), default=0),
        min(map(_tier_of, found), key=TIERS.index, default=TIERS[0]),
        min(replicas, default=None),
        min((each.store for each in found), key=STORE_STATES.index, default=""),
    )


def _tier_of(entry: FileReport) -> str:
    if entry.durable:
        return "durable"
    return entry.state if entry.state in ("replicated", "remote") else "memory"


class Checkpoint(NamedTuple):
    """One examined checkpoint.

    paths: its directory, its file, or the files in one directory that it consists of
    problem: why it is not complete, or ""
    """

    paths: tuple[str, ...]
    safety: Safety
    problem: str


class CheckpointEntries(NamedTuple):
    """Entries of a directory that form one checkpoint. *numbers*: those in its name, for sorting."""

    group: Group
    numbers: tuple[int, ...]
    members: list[FileReport]

    @property
    def mtime_ns(self) -> int:
        return max(each.mtime_ns for each in self.members)

    @property
    def names(self) -> list[str]:
        return sorted(os.fsdecode(each.name) for each in self.members)

    @property
    def is_directory(self) -> bool:
        return [each.kind for each in self.members] == ["directory"]


class Directory:
    """The checkpoints directly in a directory, *relative* to the mount. Raises CkptfsError."""

    def __init__(self, run: RunDir, relative: str) -> None:
        self._run = run
        self.relative = relative
        self._root = run.mountpoint()
        self._files: dict[str, dict[str, FileReport]] = {}  # by the names of a candidate
        self._pool = ThreadPoolExecutor(READERS)
        self._unreachable = False  # neither the object store nor other nodes answer
        self.others: list[FileReport] = []  # entries that do not belong to a checkpoint
        self._trackers: dict[str, str] = {}
        found: dict[tuple[str, int], CheckpointEntries] = {}
        self._entries: dict[str, FileReport] = {}
        for entry in entries(run, relative):
            name = os.fsdecode(entry.name)
            self._entries[os.path.normpath(os.path.join(relative, name))] = entry
            group = None
            if entry.kind == "file" and name in TRACKERS.values():
                self._trackers[name] = _read_tracker(os.path.join(self._root, relative, name))
            elif entry.kind in ("file", "directory") and not has_temporary(name):
                group = self._group_of(entry)
            if group is None:
                self.others.append(entry)
                continue
            match = _VERSION.match(key_part(entry.name).partition(group.name)[2])
            version = int(match[1]) if match else 0
            numbers = _numbers(group.name) + ((version,) if version else ())
            found.setdefault((group.name, version), CheckpointEntries(group, numbers, []))
            found[group.name, version].members.append(entry)
        self._series: dict[str, list[CheckpointEntries]] = {}
        for each in sorted(found.values(), key=lambda each: each.numbers):
            self._series.setdefault(each.group.series, []).append(each)

    def _group_of(self, entry: FileReport) -> Group | None:
        key = key_part(entry.name)
        if entry.kind == "file":
            return recognise(key)

        def is_dcp() -> bool:
            with contextlib.suppress(Denied):
                below = entries(self._run, os.path.join(self.relative, os.fsdecode(entry.name)))
                return any(each.name == b".metadata" for each in below)
            return False

        return recognise(key + "/") or recognise(
            key + "/", None, Lessons(dcp={key} if is_dcp() else set())
        )

    def newest_first(self) -> Iterator[CheckpointEntries]:
        """Yields all checkpoints, newest first."""
        series = {name: list(found) for name, found in self._series.items()}
        while series:
            newest = max(series, key=lambda name: series[name][-1].mtime_ns)
            yield series[newest].pop()
            if not series[newest]:
                del series[newest]

    def examine(self, candidate: CheckpointEntries) -> Checkpoint:
        """Finds out whether a checkpoint is complete, and how safe it is."""
        directory = os.path.join(self._root, self.relative)
        paths = tuple(os.path.normpath(os.path.join(directory, name)) for name in candidate.names)
        try:
            files = self._files_of(candidate)
        except Denied as error:
            return Checkpoint(paths, safety_of([]), str(error))
        top = os.path.relpath(paths[0] if len(paths) == 1 else directory, self._root)
        problem = (
            self._tracker_problem(candidate, files)
            or self._problem_of(top, files)
            or self._missing_file(candidate, files)
        )
        return Checkpoint(paths, safety_of(files.values()), problem)

    def problem_of_file(self, path: str) -> str:
        """Returns why a file is not complete; "" if it is, or if its format is unknown."""
        problem = _problem_of_state(path, self._entries[path])
        if problem or not has_format(path):
            return problem
        return self._problem_of_contents(path, self._entries)

    def _files_of(self, candidate: CheckpointEntries) -> dict[str, FileReport]:
        key = "\0".join(candidate.names)
        if key in self._files:
            return self._files[key]
        files: dict[str, FileReport] = {}
        for entry in candidate.members:
            path = os.path.normpath(os.path.join(self.relative, os.fsdecode(entry.name)))
            if entry.kind == "directory":
                files.update(files_below(self._run, path))
            else:
                files[path] = entry
        self._files[key] = files
        return files

    def _tracker_problem(self, candidate: CheckpointEntries, files: Files) -> str:
        """Returns why the checkpoint is not finished according to the framework's tracker file.

        The framework writes that file after all ranks have saved.
        """
        for tracker, text in self._trackers.items():
            if _is_later(candidate, tracker, text):
                return f"{tracker}, which is written last, names {text}"
        here = os.path.normpath(self.relative)
        for path in files:
            for suffix, tracker in TRACKERS.items():
                if not path.endswith(suffix) or posixpath.dirname(path) == here:
                    continue
                # Megatron's files are one directory deeper than DeepSpeed's
                tracker_directory = _join(path, "../../.." if tracker == MEGATRON else "../..")
                wanted = _join(tracker_directory, tracker)
                if wanted not in files and wanted not in self._entries:
                    return f"there is no {tracker}, which is written last"
        return ""

    def _missing_file(self, candidate: CheckpointEntries, files: Files) -> str:
        """Names a file that the two previous checkpoints have and this one lacks.

        This finds checkpoints of jobs that ended between two files.
        """
        series = self._series[candidate.group.series]
        earlier = series[: series.index(candidate)]
        before = [each for each in earlier if each.is_directory == candidate.is_directory][-2:]
        if not before:
            return ""
        own = self._patterns(candidate, files)
        try:
            expected = [self._patterns(each, self._files_of(each)) for each in before]
        except Denied:
            return ""
        for pattern, name in sorted(expected[-1].items()):
            if pattern not in own and all(pattern in each for each in expected):
                others = " and ".join(each.names[0] for each in before)
                verb = "has" if len(before) == 1 else "have"
                return f"it has no {name}, which {others} {verb}"
        return ""

    def _patterns(self, candidate: CheckpointEntries, files: Files) -> dict[str, str]:
        """Returns the names of its files by pattern: the name with "#" for each rank, step and hash."""
        top = self.relative
        if candidate.is_directory:
            top = os.path.join(top, candidate.names[0])
        names = [posixpath.relpath(path, top) for path, entry in files.items() if entry.size_bytes]
        return {_VARIABLE.sub("#", _VERSION.sub("", name)): name for name in names}

    # contents

    def _problem_of(self, top: str, files: Files) -> str:
        """Returns why *files* are not a complete checkpoint, or "". The text names files relative to *top*."""
        if not files:
            return "it is empty, or was just removed"

        def with_name(path: str, text: str) -> str:
            return text if path == top else f"{posixpath.relpath(path, top)}: {text}"

        for path, entry in sorted(files.items()):
            if problem := _problem_of_state(path, entry):
                return with_name(path, problem)
        directories: dict[str, list[str]] = {}
        for path in files:
            directories.setdefault(posixpath.dirname(path), []).append(posixpath.basename(path))
        for directory, names in sorted(directories.items()):
            if problem := unfinished(names, directory):
                name = posixpath.relpath(directory or ".", top)
                return problem if name in (".", "..") else f"{name}: {problem}"
        if not any(entry.size_bytes for entry in files.values()):
            return "it is empty" if top in files else "all its files are empty"
        examined = [path for path in sorted(files) if path == top or has_format(path)]
        found = self._pool.map(lambda path: self._problem_of_contents(path, files), examined)
        return next((with_name(*each) for each in zip(examined, found, strict=True) if each[1]), "")

    def _problem_of_contents(self, path: str, files: Files) -> str:
        entry = files[path]
        try:
            file_format = self._format_of(path, entry)
        except OSError as error:
            return f"it cannot be read: {error.strerror}"
        if file_format is None:
            return ""
        if file_format.problem:
            return file_format.problem
        for name in file_format.names:
            part = files.get(_join(posixpath.dirname(path), name))
            if part is None:
                return f"it refers to {name}, which does not exist"
            if not part.size_bytes:
                return f"it refers to {name}, which is empty"
        return ""

    def _format_of(self, path: str, entry: FileReport) -> Format | None:
        size, name = entry.size_bytes, posixpath.basename(path)
        if size and not entry.memory_bytes:
            return examine(name, size, _cached_reader(size, lambda *at: self._peek(path, *at)))
        with open(os.path.join(self._root, path), "rb", buffering=0) as file:
            return examine(
                name,
                size,
                _cached_reader(size, lambda at, length: os.pread(file.fileno(), length, at)),
            )

    def _peek(self, path: str, offset: int, length: int) -> bytes:
        """Reads a few bytes that this node does not have, without downloading whole blocks."""
        pieces = b""
        while len(pieces) < length and not self._unreachable:
            at, left = offset + len(pieces), length - len(pieces)
            request = Request("peek", os.fsencode(path), offset=at, length=left)
            try:
                answer = ask(self._run.control, request)
            except CkptfsError:  # downloaded in the meantime, or the user does not own the mount
                with open(os.path.join(self._root, path), "rb", buffering=0) as file:
                    return os.pread(file.fileno(), length, offset)
            self._unreachable |= answer.timed_out  # do not wait again for the next files
            pieces += answer.data
        if self._unreachable:
            raise OSError(errno.EIO, "neither other nodes nor the object store answer")
        return pieces


def _is_later(candidate: CheckpointEntries, tracker: str, text: str) -> bool:
    """Returns whether this checkpoint is newer than the one of its series that a tracker file with *text* names."""
    if text.isdecimal():
        applies = tracker != MEGATRON or "iter" in candidate.group.series
        return applies and int(candidate.group.last) > int(text)
    named = recognise(posixpath.basename(text) + "/") if text else None
    if named is None or named.series != candidate.group.series:
        return False
    return candidate.numbers > _numbers(named.name)


def _join(directory: str, name: str) -> str:
    return posixpath.normpath(posixpath.join(directory, name))


def _numbers(name: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", name)))


def _read_tracker(path: str) -> str:
    """Reads a file with one line; "" if it has more lines or was just removed."""
    try:
        with open(path, "rb") as file:
            text = file.read(MAX_TEXT_BYTES).decode(errors="replace").strip()
            return text if text.isprintable() else ""
    except FileNotFoundError:
        return ""
    except OSError as error:
        text = f"{path}: cannot read the name of the last complete checkpoint: {error.strerror}"
        raise CkptfsError(text) from error


def _problem_of_state(path: str, entry: FileReport) -> str:
    if entry.state == "writing":
        return "it is being written"
    if entry.state == "lost":
        return "it is lost: no live node has it"
    if has_temporary(posixpath.basename(path)):
        return "it has a temporary name"
    return ""


def _cached_reader(size: int, read: Callable[[int, int], bytes]) -> Callable[[int, int], bytes]:
    """Wraps *read* in a cache that reads at least `PIECE_BYTES`: most files then need one read at each end."""
    pieces: dict[int, bytes] = {}

    def cached(offset: int, length: int) -> bytes:
        length = min(length, size - offset)
        if length <= 0:
            return b""
        for start, piece in pieces.items():
            if start <= offset and offset + length <= start + len(piece):
                return piece[offset - start : offset - start + length]
        start, count = offset, max(length, min(PIECE_BYTES, size - offset))
        if size <= WHOLE_BYTES:
            start, count = 0, size
        pieces[start] = piece = read(start, count)
        return piece[offset - start : offset - start + length]

    return cached
