"""Stores the shards of HyperPod checkpoints as plain files below one directory.

    NAMESPACE/namespace.json                        number of ranks, and of steps to keep
    NAMESPACE/rank_R/step_N/checkpoint.pt           shard of rank R in step N
    NAMESPACE/rank_0/step_N/metadata.metadata       location of each tensor; saved last
    NAMESPACE/rank_0/step_N/sizes.json              the shards that the step needs (mount.gateway.shard_sizes)
    NAMESPACE/rank_0/.tmp-step_N/                   the files of rank 0 until the metadata are saved

Amazon's client uses the same names in S3, so it finds the files that ckptfs has uploaded.

Invariants:
- A file appears under its name only when it is complete and its checksum is correct.
- A step is complete when its metadata and every shard that the metadata refers to exist. Only these are listed.
- rank_0/step_N exists only after the metadata are saved. In S3, Amazon's client loads the newest step for which every
  rank has a directory, and fails if that step has no metadata.
- If a step is saved again, rank_0/step_N is deleted before the first shard is replaced. So a step never consists of
  shards from two saves.
- An old step is deleted only after a newer one is complete. Files that a later save writes meanwhile stay.
"""

import contextlib
import errno
import itertools
import os
import re
import shutil
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import msgspec

from fs import presence
from fs.checkpoints.declared_series import GATEWAY_FILE
from fs.errors import CkptfsError
from mount.gateway import dcp_metadata
from mount.gateway.shard_sizes import RECORD, SizesRecord, parsed_sizes, sizes_of
from mount.protocol import client
from mount.protocol.shards import ShardsRequest
from mount.system.run_dir import find_by_path

SHARD, METADATA, SETTINGS = "checkpoint.pt", "metadata.metadata", "namespace.json"
TEMPORARY = ".tmp-"
ABANDONED_S = 600.0  # the client gives up after 60 s
MAX_PARSED_BYTES = 8 << 20  # a save does not wait for the parse of larger metadata
MAX_RANKS = 1 << 17
MAX_CHECKED = 256  # shards, after which a search for the latest steps ends with the complete steps that it has
CHECKS_AT_ONCE = 16
_NUMBER = re.compile(r"0|[1-9]\d{0,17}")
_STEP = re.compile(r"step_(0|[1-9]\d{0,17})")
_LOST = b"lost"  # value of user.ckptfs.state: no live node has the file


class BadName(CkptfsError):
    """The name of a namespace, rank or step is not allowed in a path."""


class NamespaceSettings(msgspec.Struct):
    """Settings of a namespace, with the names that the client reads."""

    num_ranks: int = 0
    steps_to_retain_per_rank: int = 3


class Shards:
    """All checkpoints below *root*."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._lock = threading.Lock()
        self._searches: dict[object, Future[list[int]]] = {}

    # namespaces

    def namespace(self, name: str) -> NamespaceSettings | None:
        """Returns the settings of a namespace; None if it does not exist."""
        try:
            return msgspec.json.decode(
                (self._directory(name) / SETTINGS).read_bytes(), type=NamespaceSettings
            )
        except FileNotFoundError:
            return None
        except msgspec.DecodeError as error:
            raise CkptfsError(
                f"{self._directory(name) / SETTINGS}: {error}; delete the file to use default settings"
            ) from None

    def create_namespace(self, name: str, settings: NamespaceSettings) -> None:
        """Creates a namespace, or changes its settings."""
        directory = self._directory(name)
        directory.mkdir(exist_ok=True)
        with self.writing(directory / SETTINGS) as fd:
            write_all(fd, msgspec.json.encode(settings))

    def delete_namespace(self, name: str) -> bool:
        """Deletes a namespace with all its checkpoints; returns False if it does not exist."""
        directory = self._directory(name)
        if not presence.is_file(
            directory / SETTINGS
        ):  # another directory, which is not a namespace
            return False
        shutil.rmtree(directory)
        return True

    def delete_all(self) -> None:
        """Deletes every namespace. Anything else below the directory stays."""
        for path in self.root.iterdir():
            if presence.is_file(path / SETTINGS):
                shutil.rmtree(path)

    # shards

    def path(self, name: str, rank: str, step: str) -> Path:
        """Returns the file of a shard. Raises BadName."""
        if not _NUMBER.fullmatch(rank) or not _NUMBER.fullmatch(step):
            raise BadName(f"rank {rank!r}, step {step!r}: both must be numbers")
        return self._directory(name) / f"rank_{rank}" / f"step_{step}" / SHARD

    def unfinished_path(self, name: str, rank: str, step: str) -> Path:
        """Returns the file of a shard before `finish_step`. Raises BadName."""
        shard = self.path(name, rank, step)
        if rank != "0":
            return shard
        return shard.parent.with_name(f"{TEMPORARY}{shard.parent.name}") / SHARD

    def record_sizes(self, name: str, step: str, ranks: int, metadata: Path) -> None:
        """Records the shards of a step beside its *metadata*, which a job of *ranks* has just saved."""
        record = metadata.with_name(RECORD)
        record.unlink(missing_ok=True)
        size = metadata.stat().st_size
        is_large = size > MAX_PARSED_BYTES and dcp_metadata.has_end(metadata)
        if is_large and self._has_ranks(name, step, ranks):
            # Each rank saves a shard before the metadata are saved, and a shard has its name only when it is whole.
            sizes = dict.fromkeys(range(ranks), 0)
        else:
            try:
                sizes = sizes_of(metadata)
            except ValueError:
                return  # the step is never complete
        with self.writing(record) as fd:
            write_all(fd, msgspec.json.encode(SizesRecord(size, sizes)))

    def _add_sizes(self, name: str, step: str) -> None:
        """Completes a record that names only the ranks. It takes seconds. Raises OSError."""
        metadata = self.metadata_path(name, step)
        with contextlib.suppress(FileNotFoundError, ValueError):  # the step is not complete
            before = metadata.stat()
            if any(sizes_of(metadata).values()):
                return
            sizes = parsed_sizes(metadata)
            if metadata.stat().st_mtime_ns != before.st_mtime_ns:
                return  # the job has saved this step again
            if sizes is None:
                metadata.with_name(RECORD).unlink()
                return
            with self.writing(metadata.with_name(RECORD)) as fd:
                write_all(fd, msgspec.json.encode(SizesRecord(before.st_size, sizes)))

    def _has_ranks(self, name: str, step: str, ranks: int) -> bool:
        """Returns whether the shards of a step end at *ranks*. The client's world_size may be wrong."""
        return (
            0 < ranks <= MAX_RANKS
            and presence.exists(self.path(name, str(ranks - 1), step))
            and not presence.exists(self.path(name, str(ranks), step))
        )

    def finish_step(self, name: str, step: str) -> None:
        """Gives the files of rank 0 their final names."""
        with contextlib.suppress(FileNotFoundError):  # if only the metadata were sent again
            unfinished = self.unfinished_path(name, "0", step).parent
            unfinished.rename(self.path(name, "0", step).parent)

    def metadata_path(self, name: str, step: str) -> Path:
        """Returns the file with the metadata of a step. Raises BadName."""
        return self.path(name, "0", step).with_name(METADATA)

    @contextlib.contextmanager
    def writing(self, path: Path, outdated: Path | None = None) -> Iterator[int]:
        """Opens a temporary file; renames it to *path* at the end, or deletes it after an error.

        *outdated*: the metadata of an earlier save. They are deleted before the rename, with their directory.
        """
        missing = [each for each in path.parents if not presence.exists(each)]
        temporary = path.with_name(f"{GATEWAY_FILE}{uuid.uuid4().hex}")
        try:
            fd = _create(temporary)
        except FileNotFoundError:  # the retention has just removed the empty directory
            fd = _create(temporary)
        try:
            try:
                yield fd
                os.fsync(fd)  # if a rule says so, waits for replicas or the upload
            finally:
                os.close(fd)
            if outdated is not None:
                outdated.unlink(missing_ok=True)
                shutil.rmtree(outdated.parent, ignore_errors=True)
            temporary.rename(path)
        except BaseException:
            temporary.unlink(missing_ok=True)
            for directory in missing:
                with contextlib.suppress(OSError):
                    directory.rmdir()
            raise

    def delete_shard(self, path: Path) -> bool:
        """Deletes one file; returns False if it does not exist."""
        try:
            path.unlink()
        except FileNotFoundError:
            return False
        for directory in path.parents[:2]:
            with contextlib.suppress(OSError):  # not empty
                directory.rmdir()
        return True

    def sweep(self) -> None:
        """Deletes incomplete files of a gateway that was killed."""
        before_s = time.time() - ABANDONED_S
        for path in self.root.rglob(f"{TEMPORARY}*"):
            with contextlib.suppress(FileNotFoundError):
                if presence.is_file(path) and path.stat().st_mtime < before_s:
                    path.unlink()

    # steps

    def complete_steps(self, name: str) -> Iterator[int]:
        """Returns the complete steps of a namespace, highest number first."""
        return (step for step in self._saved_ns(name) if self.is_complete(name, str(step)))

    def latest(self, name: str, limit: int) -> list[int]:
        """Returns up to *limit* of `complete_steps`. Ranks that ask at once, and see the same saves, share a search."""
        key = name, limit, *self._saved_ns(name).items()
        own: Future[list[int]] = Future()
        with self._lock:
            search = self._searches.setdefault(key, own)
        if search is own:
            try:
                own.set_result(self._search(name, limit))
            except BaseException as error:
                own.set_exception(error)
            with self._lock:
                del self._searches[key]
        return search.result()

    def _search(self, name: str, limit: int) -> list[int]:
        """Lists fewer steps of a large job: the client loads only the first, and each further one takes as long."""
        steps, checked = [], 0
        for step in itertools.islice(self.complete_steps(name), limit):
            steps.append(step)
            with contextlib.suppress(OSError, ValueError):  # deleted meanwhile
                checked += len(sizes_of(self.metadata_path(name, str(step))))
            if checked >= MAX_CHECKED:
                break
        return steps

    def _saved_ns(self, name: str) -> dict[int, int]:
        """Returns the time of each step that has metadata, highest number first."""
        saved_ns = {}
        for path in _entries(self._directory(name) / "rank_0"):
            if match := _STEP.fullmatch(path.name):
                with contextlib.suppress(OSError):
                    saved_ns[int(match[1])] = (path / METADATA).stat().st_mtime_ns
        return dict(sorted(saved_ns.items(), reverse=True))

    def is_complete(self, name: str, step: str) -> bool:
        """Returns whether all files exist that loading this step needs."""
        try:
            sizes = sizes_of(self.metadata_path(name, step))
            below = f"step_{step}/{SHARD}"
            is_large = len(sizes) > CHECKS_AT_ONCE
            known = _confirmed_sizes(self._directory(name), below) if is_large else {}
            files = {
                f"rank_{rank}/{below}": size
                for rank, size in sizes.items()
                if known.get(f"rank_{rank}", -1) < size
            }
            return _are_available(
                self._directory(name), {f"rank_0/step_{step}/{METADATA}": 0} | files
            )
        except OSError, ValueError:
            return False

    def find(self, name: str, rank: str, step: str, *, is_first: bool) -> Path:
        """Returns the file that a client means by *rank*.

        A client with N ranks reads the metadata as rank N. If the checkpoint was saved with more ranks, that is also
        the number of a shard. A client reads the metadata first (*is_first*), which distinguishes them.
        """
        shard = self.path(name, rank, step)
        try:
            sizes = sizes_of(self.metadata_path(name, step))
        except OSError, ValueError:
            unfinished = self.unfinished_path(name, rank, step)
            return unfinished if presence.exists(unfinished) else shard
        is_metadata = int(rank) not in sizes or (is_first and rank != "0")
        return self.metadata_path(name, step) if is_metadata else shard

    def drop_old_steps(self, name: str) -> None:
        """Deletes steps older than the complete ones that the namespace keeps, interrupted saves included.

        Compares times, not numbers: a new run can count from 0 again.
        """
        settings = self.namespace(name) or NamespaceSettings()
        newest_first = sorted(self._saved_ns(name).items(), key=lambda saved: -saved[1])
        for step, _ in newest_first:
            self._add_sizes(name, str(step))
        complete_ns = (at_ns for step, at_ns in newest_first if self.is_complete(name, str(step)))
        kept_ns = sorted(itertools.islice(complete_ns, max(1, settings.steps_to_retain_per_rank)))
        written_ns: dict[int, int] = {}
        for path in self._directory(name).glob("rank_*/*step_*/*"):
            if match := _STEP.fullmatch(path.parent.name.removeprefix(TEMPORARY)):
                step = int(match[1])
                with contextlib.suppress(FileNotFoundError):  # the next save has renamed it
                    written_ns[step] = max(written_ns.get(step, 0), path.stat().st_mtime_ns)
        for step, last_ns in written_ns.items():
            if kept_ns and last_ns < kept_ns[0]:
                self._delete_step(name, step, kept_ns[0])

    def _delete_step(self, name: str, step: int, before_ns: int) -> None:
        """Deletes the files of a step that are older than *before_ns*. The job may be saving that step again."""
        # first, so that the step is not listed while it is deleted
        _delete_older(self.metadata_path(name, str(step)), before_ns)
        for rank in _entries(self._directory(name)):
            for directory in _entries(rank):
                if directory.name.removeprefix(TEMPORARY) == f"step_{step}":
                    with contextlib.suppress(OSError):  # such as: not empty
                        for path in _entries(directory):
                            _delete_older(path, before_ns)
                        directory.rmdir()
            with contextlib.suppress(OSError):
                rank.rmdir()  # empty if only an earlier run had this rank

    def _directory(self, name: str) -> Path:
        if not name or name.startswith(".") or "/" in name or "\0" in name:
            raise BadName(
                f"namespace {name!r}: use a name without '/' that does not begin with '.'"
            )
        return self.root / name


def _create(path: Path) -> int:
    path.parent.mkdir(parents=True, exist_ok=True)
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666)


def _entries(directory: Path) -> list[Path]:
    try:
        return list(directory.iterdir())
    except FileNotFoundError, NotADirectoryError:
        return []


def _delete_older(path: Path, before_ns: int) -> None:
    with contextlib.suppress(FileNotFoundError):
        if path.stat().st_mtime_ns < before_ns:
            path.unlink()


def _confirmed_sizes(directory: Path, below: str) -> dict[str, int]:
    """Returns the sizes of the readable files DIRECTORY/*/BELOW, as far as one request to the mount shows them."""
    sizes: dict[str, int] = {}
    with contextlib.suppress(CkptfsError):  # as on a plain directory
        run, relative = find_by_path(str(directory))
        request = ShardsRequest(os.fsencode(relative), os.fsencode(below))
        while True:
            answer = client.ask(run.control, request)
            sizes |= answer.sizes
            if not answer.next_cookie:
                break
            request.after_cookie = answer.next_cookie
    return sizes


def _are_available(directory: Path, files: dict[str, int]) -> bool:
    """Returns whether *files* below a directory have their minimum sizes, and are not lost. Raises OSError.

    In a cluster, each name of a path costs a request to etcd. So the paths are relative, and the requests overlap.
    """
    with contextlib.ExitStack() as stack:
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        stack.callback(os.close, fd)
        if len(files) > CHECKS_AT_ONCE:
            os.listdir(fd)  # ckptfs reads the directories of all ranks in one request
        threads = ThreadPoolExecutor(CHECKS_AT_ONCE)
        stack.callback(threads.shutdown, cancel_futures=True)
        return all(threads.map(_is_available, itertools.repeat(fd), files, files.values()))


def _is_available(directory_fd: int, path: str, size: int) -> bool:
    fd = os.open(path, os.O_PATH, dir_fd=directory_fd)  # an open for reading would fetch the file
    try:
        if size and os.fstat(fd).st_size < size:
            return False
        return os.getxattr(f"/proc/self/fd/{fd}", "user.ckptfs.state") != _LOST
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.EOPNOTSUPP):
            return True
        raise
    finally:
        os.close(fd)


def export(shards: Shards, name: str, step: str, destination: Path) -> None:
    """Converts a step to a plain DCP checkpoint of hard links to its shards. Raises CkptfsError."""
    if not shards.is_complete(name, step):
        found = ", ".join(map(str, shards.complete_steps(name))) or "none"
        raise CkptfsError(f"{shards.root / name}: no complete step {step}; complete steps: {found}")
    try:
        metadata = dcp_metadata.read_file(shards.metadata_path(name, step))
        ranks = {item.rank for item in dcp_metadata.locations(metadata)}
    except ValueError as error:
        raise CkptfsError(f"{shards.metadata_path(name, step)}: {error}") from None
    try:
        destination.mkdir(parents=True)
    except FileExistsError:
        raise CkptfsError(f"{destination} exists; choose another destination") from None
    file_of: Callable[[int], str] = "__{}_0.distcp".format
    try:
        for rank in ranks:
            os.link(shards.path(name, str(rank), step), destination / file_of(rank))
        with shards.writing(destination / ".metadata") as fd:
            write_all(fd, dcp_metadata.as_plain(metadata, file_of))
    except OSError as error:
        shutil.rmtree(destination)
        advice = "; choose a destination on the same mount" if error.errno == errno.EXDEV else ""
        raise CkptfsError(f"{destination}: {error.strerror}{advice}") from error


def write_all(fd: int, data: bytes | memoryview) -> None:
    """Writes all of *data* to a file descriptor."""
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(fd, rest) :]
