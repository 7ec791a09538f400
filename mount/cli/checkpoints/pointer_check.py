"""Follows the pointers of a run, as its job would, for `ckptfs status`.

Invariant: a pointer is wrong only if it names something like a checkpoint. Other small files name nothing.
"""

from __future__ import annotations

import contextlib
import os
import posixpath
import re
from collections.abc import Iterator

from fs.checkpoints.completeness import role_of
from fs.checkpoints.frameworks import ITERATION_TRACKER
from fs.checkpoints.kinds import POINTER, kind_of
from fs.checkpoints.names import is_best, recognise
from fs.checkpoints.pointers import MAX_TRACKER_BYTES, may_point, mentions, paths_in
from mount.cli.checkpoints.finder import Directory
from mount.cli.checkpoints.mount_view import key_of
from mount.protocol.answers import FileReport
from mount.system.run_dir import RunDir

MAX_POINTERS = 8  # the newest small files of a directory that are read
_NUMBER = re.compile(r"\d+")


def pointer_problem(run: RunDir, directory: Directory) -> str:
    """Returns why a job that follows a pointer in a directory cannot resume, or ""."""
    for name, entry in _pointers(directory):
        path = posixpath.normpath(f"{directory.relative}/{name}")
        if _is_tracker(name, entry) and entry.kind == "file" and not entry.size_bytes:
            return f"{name} is empty"
        with contextlib.suppress(OSError):  # it was just removed, or is private
            text = read_pointer(run.local_path(path), is_link=entry.kind == "symlink")
            if problem := _problem_of(
                run, directory, path, text, is_tracker=_is_tracker(name, entry)
            ):
                return f"{name} names {problem}"
    return ""


def read_pointer(path: str, *, is_link: bool) -> str:
    """Returns the target of a symlink, or the text of a file. Raises OSError."""
    if is_link:
        return os.readlink(path)
    with open(path, "rb") as file:
        return file.read(MAX_TRACKER_BYTES).decode(errors="replace")


def _is_tracker(name: str, entry: FileReport) -> bool:
    return kind_of(name, may_point=entry.kind == "symlink") is POINTER


def _pointers(directory: Directory) -> list[tuple[str, FileReport]]:
    """Returns the trackers such as `latest`, and then the newest other files that may be pointers: resume.json."""
    pointers = [
        (name, entry)
        for entry in directory.others(())
        if entry.kind in ("file", "symlink") and entry.state != "writing"
        if not is_best(name := os.fsdecode(entry.name))
        and not directory.is_numbered(posixpath.normpath(f"{directory.relative}/{name}"))
        if may_point(name, entry.size_bytes or _is_tracker(name, entry))
    ]
    pointers.sort(key=lambda one: (not _is_tracker(*one), -one[1].mtime_ns))
    return pointers[:MAX_POINTERS]


def _problem_of(
    run: RunDir, directory: Directory, path: str, text: str, *, is_tracker: bool
) -> str:
    """Completes "the pointer names ..." if that cannot be loaded."""
    for candidate in directory.newest_first():
        if mentions(key_of(path), text, candidate.group):
            checkpoint = directory.examine(candidate)
            is_broken = is_tracker and checkpoint.problem and not checkpoint.is_unknown
            return (
                f"{candidate.group.label}, which is not complete: {checkpoint.problem}"
                if is_broken
                else ""
            )
    words = paths_in(key_of(path), text)
    names = [os.fsdecode(entry.name) for entry in directory.others(())]
    if any(
        _exists(run, directory, word, names)
        for word in words
        if len(words) == 1 or _NUMBER.search(word)
    ):
        return ""
    missing = _like_checkpoints(words, names, posixpath.basename(path), is_tracker=is_tracker)
    return next((f"{word}, which does not exist" for word in missing), "")


def _exists(run: RunDir, directory: Directory, word: str, names: list[str]) -> bool:
    """Returns whether a word is a path, a step or a stem of some files: "ckpt-5" stands for ckpt-5.index."""
    if word.isdecimal():
        return any(int(word) == int(number) for name in names for number in _NUMBER.findall(name))
    stem = re.compile(rf"(?<![a-zA-Z\d]){re.escape(posixpath.basename(word.rstrip('/')))}(?!\d)")
    return any(map(stem.search, names)) or os.path.exists(
        os.path.join(run.local_path(directory.relative), word)
    )


def _like_checkpoints(
    words: list[str], names: list[str], pointer: str, *, is_tracker: bool
) -> Iterator[str]:
    for word in words:
        name = posixpath.basename(word.rstrip("/"))
        numbers = list(map(int, _NUMBER.findall(name)))
        alike = [
            list(map(int, _NUMBER.findall(one))) for one in names if role_of(one) == role_of(name)
        ]
        if word.isdecimal():
            # Other trackers may count epochs while the names count steps.
            is_checkpoint = pointer in ("latest", ITERATION_TRACKER)
        elif is_tracker:
            is_checkpoint = len(words) == 1 or bool(
                alike or recognise(name) or recognise(name + "/")
            )
        else:
            # resume.json is ahead of all checkpoints. A note about an old one misleads no job.
            is_checkpoint = bool(numbers and alike) and numbers > max(alike)
        if is_checkpoint:
            yield word
