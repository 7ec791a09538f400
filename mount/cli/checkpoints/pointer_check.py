"""Follows the pointers of a run, as its job would, for `ckptfs status`.

Invariant: a pointer is wrong only if it names something like a checkpoint. Other small files name nothing.
"""

import contextlib
import glob
import itertools
import os
import posixpath
import re
from collections.abc import Iterable

from fs.checkpoints import vocabulary
from fs.checkpoints.completeness import role_of
from fs.checkpoints.frameworks import ITERATION_TRACKER
from fs.checkpoints.kinds import POINTER, WEIGHTS, kind_of
from fs.checkpoints.names import is_best, recognise, without_ranks
from fs.checkpoints.pointers import MAX_TRACKER_BYTES, may_point, mentions, paths_in
from fs.checkpoints.vocabulary import has_weights_suffix, is_result
from mount.cli.checkpoints.finder import Directory
from mount.cli.checkpoints.mount_view import key_of
from mount.cli.checkpoints.other_saves import holds_data
from mount.protocol.answers import FileReport
from mount.protocol.calls import entries
from mount.protocol.errors import Denied, NoSuchFile
from mount.system.run_dir import RunDir

MAX_POINTERS = 8  # the newest small files of a directory that are read
# resume.json may lead a job to its checkpoint, and init_from.txt does not
_RESUME = re.compile("resume|restart|manifest|checkpoint|ckpt", re.IGNORECASE)
_NUMBER = re.compile(r"\d+")


def pointer_problem(run: RunDir, directory: Directory) -> str:
    """Returns why a job that follows a pointer in a directory cannot resume, or ""."""
    for entry in directory.others(()):
        name = os.fsdecode(entry.name)
        if entry.kind == "file" and vocabulary.is_tracker(name) and has_weights_suffix(name):
            # Lightning resumes from last.ckpt, whichever numbered checkpoints lie beside it.
            directory.problems_of_files(
                [path := posixpath.normpath(f"{directory.relative}/{name}")]
            )
            if directory.steps and (damage := directory.damage_of(path)):
                return f"{name} is not complete: {damage}"
    for name, entry in _pointers(directory):
        path = posixpath.normpath(f"{directory.relative}/{name}")
        if _is_tracker(name, entry) and entry.kind == "file" and not entry.size_bytes:
            return f"{name} is empty"
        with contextlib.suppress(OSError):  # it was just removed, or is private
            text = read_pointer(run, path, is_link=entry.kind == "symlink")
            is_tracker = _is_tracker(name, entry)
            problem = _problem_of(run, directory, path, text, is_tracker=is_tracker)
            # The job may have saved and moved its pointer since the listing.
            if problem and problem == _problem_of(
                run, Directory(run, directory.relative), path, text, is_tracker=is_tracker
            ):
                return f"{name} names {problem}"
    return ""


def may_lag_in_store(directory: Directory, *, is_uploading: bool) -> bool:
    """Returns whether the store may have an earlier version of a tracker, such as `latest`.

    A symlink has no state of upload, so it counts while the keeper has a target for the store (*is_uploading*).
    """
    return any(
        is_uploading if entry.kind == "symlink" else not entry.durable
        for entry in directory.others(())
        if entry.kind in ("file", "symlink")
        if _is_tracker(name := os.fsdecode(entry.name), entry) and not is_best(name)
    )


def read_pointer(run: RunDir, relative: str, *, is_link: bool) -> str:
    """Returns the target of a symlink, or the text of a file. Raises OSError."""
    if is_link:
        return run.read_link(relative)
    return run.read_start(relative, MAX_TRACKER_BYTES).decode(errors="replace")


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
        if _is_tracker(name, entry) or _RESUME.search(name)
        if may_point(name, entry.size_bytes or _is_tracker(name, entry))
    ]
    pointers.sort(key=lambda one: (not _is_tracker(*one), -one[1].mtime_ns))
    return pointers[:MAX_POINTERS]


def _problem_of(
    run: RunDir, directory: Directory, path: str, text: str, *, is_tracker: bool
) -> str:
    """Completes "the pointer names ..." if that cannot be loaded."""
    words, top = paths_in(key_of(path), text), os.path.normpath(run.local_path(run.top))
    for word in words if is_tracker else ():
        # The run was renamed. A path outside this mount may be that of a container.
        if word.startswith(top + "/") and not glob.glob(glob.escape(word) + "*"):
            return f"{word}, which does not exist"
    if part := _missing_part(run, directory, words):
        return f"{part}, which does not exist"
    for candidate in directory.newest_first():
        if mentions(key_of(path), text, candidate.group):
            checkpoint = directory.examine(candidate)
            is_broken = is_tracker and checkpoint.problem and not checkpoint.is_unknown
            return (
                f"{candidate.group.label}, which is not complete: {checkpoint.problem}"
                if is_broken
                else ""
            )
    for entry in directory.others(()) if is_tracker else ():
        if entry.kind == "directory" and (name := os.fsdecode(entry.name)) in words:
            # A rule deletes the objects of slot_b/, and may leave that of the directory.
            below = directory.files_below(posixpath.normpath(f"{directory.relative}/{name}"))
            with contextlib.suppress(Denied):
                if not any(itertools.starmap(holds_data, below)):
                    return f"{name}, which has no weights"
    names = [os.fsdecode(entry.name) for entry in directory.others(()) if _may_be_of_save(entry)]
    paths = [word for word in words if len(words) == 1 or _NUMBER.search(word)]
    if any(_exists(run, directory, word, names) for word in paths):
        return ""
    for word in paths:
        name = posixpath.basename(word.rstrip("/"))
        alike = [_numbers(one) for one in names if role_of(one) == role_of(name)]
        if not is_tracker:
            # resume.json is ahead of all checkpoints. A note about an old one misleads no job.
            is_checkpoint = bool(_numbers(name) and alike) and _numbers(name) > max(alike)
        elif word.isdecimal():
            # Other trackers may count epochs while the names count steps, and so may one beside last.pt.
            is_fixed = any(
                has_weights_suffix(one) and not _numbers(without_ranks(one)) for one in names
            )
            is_fixed = is_fixed and not directory.steps
            is_checkpoint = (
                posixpath.basename(path) in ("latest", ITERATION_TRACKER) and not is_fixed
            )
        else:
            # DeepSpeed takes any tag, such as "final". A date or "3/10" is none.
            is_tag = word == text.strip() and name[:1].isalpha()
            is_checkpoint = is_tag or bool(alike or recognise(name) or recognise(name + "/"))
        if is_checkpoint:
            return f"{word}, which does not exist"
    return ""


def _missing_part(run: RunDir, directory: Directory, words: Iterable[str]) -> str:
    """Returns actor/step_7.pt, if only critic/step_7.pt is left of the newest files in a pointer."""
    steps = {word: _numbers(without_ranks(word)) for word in words if has_weights_suffix(word)}
    newest = max(steps.values(), default=[])
    parts = [word for word in steps if newest and steps[word] == newest]
    missing = []
    for word in (parts := [word for word in parts if not word.startswith(("/", ".."))]):
        try:
            next(entries(run, posixpath.normpath(f"{directory.relative}/{word}")))
        except NoSuchFile:
            missing.append(word)
        except Denied:
            continue
    return missing[0] if 0 < len(missing) < len(parts) else ""


def _may_be_of_save(entry: FileReport) -> bool:
    """Returns False for eval_step_3.json, which may outlive step_3/."""
    name = os.fsdecode(entry.name)
    is_weights = entry.kind != "file" or kind_of(name, entry.size_bytes) is WEIGHTS
    return is_weights and not is_result(name)


def _numbers(name: str) -> list[int]:
    return list(map(int, _NUMBER.findall(name)))


def _exists(run: RunDir, directory: Directory, word: str, names: list[str]) -> bool:
    """Returns whether a word is a path, a step or a stem of some files: "ckpt-5" stands for ckpt-5.index."""
    if word.isdecimal():
        return any(int(word) in _numbers(name) for name in names)
    stem = re.compile(rf"(?<![a-zA-Z\d]){re.escape(posixpath.basename(word.rstrip('/')))}(?!\d)")
    if any(map(stem.search, names)):
        return True
    return os.path.exists(word) if word[:1] == "/" else run.exists(f"{directory.relative}/{word}")
