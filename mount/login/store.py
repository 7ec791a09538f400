"""Answers the requests of commands from a store, in place of a worker.

Invariants:
- It reads with the rights of the user, and lists only what the store has now.
- The notes of a job that no longer reports can speak against a checkpoint, but never for it.
"""

import abc
import contextlib
import itertools
import os
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property, partial
from pathlib import Path
from typing import Any, cast

from fs.checkpoints.aside import ROLLBACK, folder_name
from fs.checkpoints.kinds import LOG, kind_of
from fs.checkpoints.names import ASIDE, has_temporary
from fs.storage.base import (
    ABSENT,
    HIDDEN,
    ObjectInfo,
    ObjectMissing,
    ObjectStore,
    StoreError,
    is_silence,
)
from fs.storage.directory.directories import STAGING
from fs.storage.directory.listing import SCRATCH
from fs.storage.directory.store import DirectoryStore
from fs.storage.intents import INTENTS, Intent, NameChange
from fs.storage.manifests import (
    LESSONS_KEY,
    UNFINISHED,
    ListedFile,
    Manifest,
    list_records,
    manifest_key,
    read_record,
)
from mount.console.output import say_remark
from mount.login.job import JobSight, read_job
from mount.protocol.answers import Answer, AsideAnswer, CheckpointsAnswer, DoubtedFile, FileReport
from mount.protocol.calls import UNREADABLE, WithoutMount, path_of
from mount.protocol.errors import CommandError, Denied, NoSuchFile, Unsupported
from mount.protocol.requests import AsideRequest, CheckpointsRequest, Request

MAX_RECORDS = 1000
HALF_CUT = "the upload of this save has not changed all its names"
MIXTURE = "only some files of the last complete save were replaced"
_KINDS = {stat.S_IFREG: "file", stat.S_IFDIR: "directory", stat.S_IFLNK: "symlink"}


class UnmountedStore(WithoutMount):
    """A store with the records that it had at their first use, and with those of its last *job*."""

    def __init__(self, base: Path, job: JobSight) -> None:
        super().__init__(HIDDEN, base)
        self.job = job

    @abc.abstractmethod
    def relative(self, path: str) -> str:
        """Returns the path for which the store was opened, relative to it."""

    @abc.abstractmethod
    def was_never_mounted(self) -> bool: ...

    @abc.abstractmethod
    def open_objects(self) -> ObjectStore: ...

    @abc.abstractmethod
    def _head(self, key: str) -> ObjectInfo: ...

    @abc.abstractmethod
    def _status(self, key: str) -> FileReport | None: ...

    @abc.abstractmethod
    def _record[T](self, key: str, kind: type[T]) -> T | None: ...

    @abc.abstractmethod
    def _record_keys(self, prefix: str) -> list[str]: ...

    def _concerns(self, keys: Iterable[str]) -> bool:
        """Returns False if a record with these keys is about another run, and too costly to check."""
        return True

    def _map[T, R](self, call: Callable[[T], R], values: Iterable[T]) -> Iterable[R]:
        return map(call, values)

    def _records[T](self, prefix: str, kind: type[T]) -> Iterable[T | None]:
        return self._map(partial(self._record, kind=kind), self._record_keys(prefix)[:MAX_RECORDS])

    def answer[AnswerT: Answer](self, request: Request[AnswerT]) -> AnswerT:
        if isinstance(request, CheckpointsRequest):
            return cast("AnswerT", self.facts)
        raise Unsupported(
            f"this needs a mount: ckptfs run --over {self.mountpoint()} -- ckptfs ..."
        )

    def tell_job(self, key: str, *, quiet: bool) -> dict[str, Any]:
        is_bare = self.job.state == "unknown" and self.was_never_mounted()
        if self.job.state != "ended" and not (quiet or is_bare):
            more = "; it may have newer files than the directory" * self.job.may_lack_saves(key)
            say_remark(f"ckptfs: {self.job.describe()}{more}")
        return {"job": self.job.as_json(key)}

    def why_behind(self, key: str) -> str:
        if self.job.state == "unknown" and self.was_never_mounted():
            return ""
        is_reported = self.job.state in ("running", "ended")
        return "" if is_reported and not self.job.may_lack_saves(key) else self.job.describe()

    @cached_property
    def facts(self) -> CheckpointsAnswer:
        facts, lessons = CheckpointsAnswer(), self._record(LESSONS_KEY, Manifest)
        facts.rotated += lessons.rotated if lessons else ()
        self._add_notes(facts)
        for intent in filter(None, self.intents):
            files = [
                change
                for change in intent.changes
                if change.meta and change.offset is None and kind_of(change.key) is not LOG
                if change.has_contents
            ]
            if not self._concerns(change.key for change in files):
                continue
            left = list(itertools.compress(files, self._map(self._is_left, files)))
            facts.writing += [change.key for change in left if not self._status(change.key)]
            if 0 < len(left) < len(files):
                facts.writing += [change.key for change in left]
                facts.doubts += [DoubtedFile(change.key, HALF_CUT) for change in files]
        for mark in self._records(UNFINISHED, Manifest) if self.job.state != "ended" else ():
            if (
                mark
                and mark.is_fixed
                and self._concerns(mark.homes)
                and (safe := self._record(manifest_key(mark.series), Manifest))
            ):
                saved = [
                    file for file in safe.files if file.spare and file.path not in safe.carried
                ]
                if len(set(self._map(self._has, saved))) > 1:
                    facts.doubts += [DoubtedFile(file.path, MIXTURE) for file in saved]
        return facts

    def _add_notes(self, facts: CheckpointsAnswer) -> None:
        if (details := self.job.details) is None:
            return
        noted, is_running = details.facts, self.job.state == "running"

        def is_unchanged(key: str) -> bool:
            status = self._status(key)
            return status is not None and status.mtime_ns <= details.looked_ns

        def is_stored(key: str) -> bool:
            return is_running and not self.job.may_lack_saves(key) and is_unchanged(key)

        facts.rules, facts.rewritten, facts.added = noted.rules, noted.rewritten, noted.added
        facts.rotated += noted.rotated
        facts.uncommitted = list(filter(is_unchanged, noted.uncommitted))
        facts.whole = list(filter(is_stored, noted.whole))
        facts.committed = list(filter(is_stored, noted.committed))
        # After a forced cut, the directory has step_5/model.pt, and step_5/optim.pt is still in RAM.
        facts.writing += [
            change.key
            for change in self.job.pending(".")
            if change.state == "writing" or (change.size_bytes and change.state != "skipped")
            if not (
                kind_of(change.key) is LOG or has_temporary(change.key) or self._status(change.key)
            )
        ]

    @cached_property
    def intents(self) -> list[Intent | None]:
        """The cuts whose names may have begun to change; None for one that this user cannot read."""
        return [one for one in self._records(INTENTS, Intent) if one is None or one.is_whole]

    def _is_left(self, change: NameChange) -> bool:
        try:
            return self._head(change.key).etag == change.before != ABSENT
        except ObjectMissing:
            return True
        except StoreError as error:
            if is_silence(error):
                raise
            return False  # the file cannot be read either

    def _has(self, file: ListedFile) -> bool:
        if (status := self._status(file.path)) is None or status.size_bytes != file.size:
            return False
        return status.mtime_ns in (file.mtime_ns, file.mtime_ns // 10**9 * 10**9)  # Lustre


class PlainStore(UnmountedStore):
    """The store in the directory *root*."""

    def __init__(self, root: Path) -> None:
        super().__init__(root, read_job(root))
        self.root = root
        self.objects = DirectoryStore(str(root))

    def mountpoint(self) -> str:
        return str(self.root)

    def is_own(self) -> bool:
        return os.getuid() == 0  # others may change only their own files

    def relative(self, path: str) -> str:
        return os.path.relpath(os.path.realpath(path), self.root)

    def was_never_mounted(self) -> bool:
        """Returns whether only jobs that run directly on the directory have left records."""
        with contextlib.suppress(OSError):
            # a job that cannot mount first shows a start, and "." begins the draft of a note
            kinds = "bare", "start.", ".", "jobs-", "tmp", "meta", "probes"
            return all(name.startswith(kinds) for name in os.listdir(self.path))
        return False

    def entries(self, relative: str) -> Iterator[FileReport]:
        path = self.local_path(relative)
        try:
            if not stat.S_ISDIR((status := os.lstat(path)).st_mode):
                yield _report(path, status)
                return
            with os.scandir(path) as listing:
                for entry in listing:
                    if entry.name != HIDDEN and not entry.name.startswith((STAGING, SCRATCH)):
                        with contextlib.suppress(FileNotFoundError):
                            yield _report(entry.path, entry.stat(follow_symlinks=False))
        except FileNotFoundError, NotADirectoryError:
            raise NoSuchFile(f"no such file: {relative}") from None
        except PermissionError:
            raise Denied(f"permission denied: {relative}") from None
        except OSError as error:
            raise CommandError(f"{relative}: {error.strerror}") from None

    def answer[AnswerT: Answer](self, request: Request[AnswerT]) -> AnswerT:
        if isinstance(request, AsideRequest):
            return cast("AnswerT", AsideAnswer(self._make_aside()))
        return super().answer(request)

    def _make_aside(self) -> str:
        folder = folder_name(time.time_ns(), ROLLBACK)
        with contextlib.suppress(FileExistsError):
            os.mkdir(self.root / ASIDE)
        top = os.open(self.root / ASIDE, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            os.mkdir(folder.split("/")[1], 0o755, dir_fd=top)
        finally:
            os.close(top)
        return folder

    def kind_at(self, relative: str) -> str:
        path = self.local_path(relative)
        return "file" if os.path.isfile(path) else "directory" * os.path.isdir(path)

    def open_objects(self) -> ObjectStore:
        return self.objects

    def _head(self, key: str) -> ObjectInfo:
        return self.objects.head(key)

    def _status(self, key: str) -> FileReport | None:
        with contextlib.suppress(OSError, ValueError):
            return _report(path := self.local_path(path_of(key)), os.lstat(path))
        return None

    def _record[T](self, key: str, kind: type[T]) -> T | None:
        with contextlib.suppress(StoreError):
            return read_record(self.objects, key, kind)
        return None

    def _record_keys(self, prefix: str) -> list[str]:
        with contextlib.suppress(StoreError):
            return list_records(self.objects, prefix)
        return []


def _report(path: str, status: os.stat_result) -> FileReport:
    kind = _KINDS.get(stat.S_IFMT(status.st_mode), "other")
    is_file, state = kind == "file", ""
    if is_file:
        is_own = status.st_uid == os.getuid() and status.st_mode & stat.S_IRUSR
        state = "remote" if is_own or os.access(path, os.R_OK) else UNREADABLE
    return FileReport(
        name=os.fsencode(os.path.basename(path)),
        kind=kind,
        ino=status.st_ino,
        size_bytes=status.st_size,
        memory_bytes=0,
        generation=0,
        mtime_ns=status.st_mtime_ns,
        links=status.st_nlink,
        state=state,
        durable=is_file,
        store="durable" * is_file,
    )
