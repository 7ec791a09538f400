"""Multipart uploads to a directory store: all parts go into one temporary file, which becomes the object.

Invariants:
- Each part is written at its offset, so completing an upload copies nothing.
- A part counts only after its bytes are synced to disk.
- An upload exists while `about` can be read. If a crash loses that file, the upload begins again.

An upload is a directory with `about` (JSON), `data` (the temporary file) and one empty file NUMBER-SIZE-ETAG for each
part in `data`. Several nodes may add parts at the same time. If the store has no space for a copy of a file that
lies in its filesystem already, `data` becomes a hard link to that file, and the empty file `lent-INODE` says so.
"""

import contextlib
import os
import re
import secrets
import shutil
import stat
import threading
import time
from collections.abc import Container, Iterator
from functools import partial

import msgspec

from fs.storage.base import (
    HIDDEN,
    Body,
    BodyReader,
    Lender,
    Meta,
    PendingUpload,
    StoreRefused,
    UploadedPart,
    UploadMissing,
    lacks_space,
)
from fs.storage.body import FileBody
from fs.storage.cancellation import stop_if_cancelled
from fs.storage.directory.atomic_files import write_all
from fs.storage.directory.attributes import MAX_RECORD_BYTES
from fs.storage.directory.directories import Directories
from fs.storage.directory.permissions import mode_for_any_group, set_mode
from fs.storage.directory.succession import pass_on
from fs.storage.directory.tree import MISSING, Tree, descriptor
from fs.storage.object_metadata import parse_metadata
from fs.syscalls import cached_fstat

_UPLOADS = f"{HIDDEN}/uploads/"
_UPLOAD_ID = re.compile(r"[0-9a-f]{32}")
_PART = re.compile(rb"(\d+)-(\d+)-([0-9a-f]{32})")


class _UploadInfo(msgspec.Struct):
    key: str
    meta: dict[str, str]
    part_bytes: int
    started_ns: int


class MultipartFiles:
    """The uploads in *tree*. All methods raise OSError, and UploadMissing if there is no such upload."""

    def __init__(self, tree: Tree, directories: Directories) -> None:
        self._tree = tree
        self._directories = directories
        self._borrowing = threading.Lock()
        self._starting: set[str] = set()

    def start(self, key: str, meta: Meta, part_bytes: int) -> str:
        """Starts an upload. Returns its ID."""
        upload_id = secrets.token_hex(16)
        info = msgspec.json.encode(_UploadInfo(key, dict(meta), part_bytes, time.time_ns()))
        self._starting.add(upload_id)
        try:
            with self._tree.hidden("uploads/") as folder:
                self._directories.make_staging(key, folder + upload_id.encode())
            with self._tree.directory(f"{_UPLOADS}{upload_id}/") as upload:
                self._directories.create_at_home(key, upload + b"data")
                with open(upload + b"about", "xb") as file:
                    file.write(info)
        except OSError:
            self.remove(key, upload_id)
            raise
        finally:
            self._starting.remove(upload_id)
        return upload_id

    def put_part(
        self, key: str, upload_id: str, number: int, body: Body | bytes, lender: Lender | None
    ) -> str:
        """Writes a part into the temporary file. Returns its ETag."""
        reader = BodyReader(body)
        size, etag = len(reader), secrets.token_hex(16)
        with self._find(key, upload_id) as (upload, info):
            if number < 1 or size > info.part_bytes:
                raise StoreRefused(
                    f"part {number} has {size} bytes; the upload was started with parts of {info.part_bytes}"
                )
            for part in _list_parts(upload):
                if part.number == number:  # an earlier attempt, which is overwritten now
                    os.unlink(_part_path(upload, part))
            borrow = partial(self._borrow, upload, upload_id, info, body, lender)
            try:
                is_written = not borrow(is_full=False) and _write(
                    upload, reader, (number - 1) * info.part_bytes
                )
            except OSError as error:
                if not (lacks_space(error) and borrow(is_full=True)):
                    raise
                is_written = False
            if not is_written:
                reader = BodyReader(body)
                while reader.read():  # this compares its checksum
                    pass
            with open(_part_path(upload, UploadedPart(number, size, etag)), "xb"):
                return etag

    def _borrow(
        self,
        upload: bytes,
        upload_id: str,
        info: _UploadInfo,
        body: Body | bytes,
        lender: Lender | None,
        *,
        is_full: bool,
    ) -> bool:
        """Takes the whole file of a body in place of a copy, if space is short. Returns whether the upload has it.

        A copy is better otherwise: it has the striping of its directory, and leaves the file free to change.
        """
        if lender is None or not isinstance(body, FileBody):
            return False
        source, version = cached_fstat(body.fd), parse_metadata(info.meta, -1).version
        if version is None or source.st_dev != os.stat(upload).st_dev:
            return False
        if not is_full and shutil.disk_usage(upload).free > 2 * source.st_size:
            return False  # only a write shows a quota
        abort, link = (
            partial(self.remove, info.key, upload_id),
            upload + secrets.token_hex(8).encode(),
        )
        with self._borrowing, _data_of(upload, os.O_RDONLY) as copy:
            if _is_lent(upload, copy):
                return True
            try:
                if not lender.lend(body.fd, version, link, abort):
                    return False
            except OSError:  # no hard links here
                return False
            with descriptor(link) as fd:
                mode, is_alike = os.fstat(copy).st_mode, pass_on(copy, fd, from_anybody=True)
                set_mode(fd, mode if is_alike else mode_for_any_group(copy, mode))
                os.fdatasync(fd)
                open(upload + b"lent-%d" % os.fstat(fd).st_ino, "wb").close()
            os.replace(link, upload + b"data")
        return True

    def parts(self, key: str, upload_id: str) -> list[UploadedPart]:
        """Returns the parts that have been written."""
        with self._find(key, upload_id) as (upload, _):
            return _list_parts(upload)

    @contextlib.contextmanager
    def whole_file(
        self, key: str, upload_id: str, parts: list[tuple[int, str]]
    ) -> Iterator[tuple[int, bytes, Meta]]:
        """Checks that *parts* are a whole file. Yields its descriptor, its path, and the object's metadata."""
        with self._find(key, upload_id) as (upload, info):
            sizes = {(part.number, part.etag): part.size for part in _list_parts(upload)}
            found = [sizes.get(part, -1) for part in parts]
            is_in_order = [number for number, _ in parts] == list(range(1, len(parts) + 1))
            if not parts or -1 in found or not is_in_order or set(found[:-1]) - {info.part_bytes}:
                raise UploadMissing(
                    f"upload {upload_id} does not have exactly the parts to complete"
                )
            # an earlier attempt may have made it read-only
            with _data_of(upload, os.O_RDONLY) as fd:
                if os.fstat(fd).st_size != sum(found):
                    if _is_lent(upload, fd):
                        raise UploadMissing("the file of the upload has another size")
                    with _data_of(upload, os.O_WRONLY) as writable:
                        os.ftruncate(writable, sum(found))
                        os.fsync(writable)
                yield fd, upload + b"data", info.meta

    def remove(self, key: str, upload_id: str) -> None:
        """Removes an upload, or its remains."""
        if not _UPLOAD_ID.fullmatch(upload_id):
            return
        prefix = f"{_UPLOADS}{upload_id}/"
        with contextlib.suppress(*MISSING), self._tree.entry(prefix) as path:
            # Under another ID it gets no further part. That ID is fixed, so a call after a crash finds the remains.
            removed = os.path.dirname(path) + b"/" + upload_id[::-1].encode()
            with contextlib.suppress(*MISSING):
                with self._tree.directory(prefix) as upload:
                    info = _read_info(upload)
                if info is None or info.key == key:
                    os.rename(path, removed)
            shutil.rmtree(removed, ignore_errors=True)

    def remove_others(self, prefix: str, upload_ids: Container[str | None]) -> None:
        """Removes the uploads below a prefix, except some. Those of other users are private."""
        with contextlib.suppress(*MISSING), self._tree.directory(_UPLOADS) as folder:
            for upload_id in map(os.fsdecode, os.listdir(folder)):
                with contextlib.suppress(*MISSING, PermissionError):
                    with self._tree.directory(f"{_UPLOADS}{upload_id}/") as upload:
                        key = info.key if (info := _read_info(upload)) else prefix
                    if upload_id not in upload_ids and key.startswith(prefix):
                        self.remove(key, upload_id)

    def remove_unstarted(self) -> None:
        """Removes the directories without `about` that a crash inside `start` leaves."""
        with contextlib.suppress(*MISSING), self._tree.directory(_UPLOADS) as folder:
            for upload_id in {*map(os.fsdecode, os.listdir(folder))} - self._starting:
                with contextlib.suppress(PermissionError):
                    self.remove("", upload_id)  # no started upload has this key

    def pending(self, key: str) -> list[PendingUpload]:
        """Returns the uploads to a key. Those of other users are private."""
        found = []
        with contextlib.suppress(*MISSING), self._tree.directory(_UPLOADS) as folder:
            for upload_id in map(os.fsdecode, os.listdir(folder)):
                with (
                    contextlib.suppress(UploadMissing, PermissionError),
                    self._find(key, upload_id) as (_, info),
                ):
                    found.append(PendingUpload(upload_id, info.started_ns))
        return found

    @contextlib.contextmanager
    def _find(self, key: str, upload_id: str) -> Iterator[tuple[bytes, _UploadInfo]]:
        with contextlib.ExitStack() as stack:
            info = None
            if _UPLOAD_ID.fullmatch(upload_id):
                with contextlib.suppress(*MISSING):
                    upload = stack.enter_context(self._tree.directory(f"{_UPLOADS}{upload_id}/"))
                    info = _read_info(upload)
            if info is None or info.key != key:
                raise UploadMissing(f"there is no upload {upload_id} of {key}")
            yield upload, info


def _read_info(upload: bytes) -> _UploadInfo | None:
    try:
        with descriptor(upload + b"about") as fd:
            return msgspec.json.decode(os.read(fd, MAX_RECORD_BYTES), type=_UploadInfo)
    except FileNotFoundError, msgspec.DecodeError, RecursionError:
        return None


@contextlib.contextmanager
def _data_of(upload: bytes, flags: int) -> Iterator[int]:
    with descriptor(upload + b"data", flags) as fd:
        status = os.fstat(fd)
        if not stat.S_ISREG(status.st_mode) or (status.st_nlink > 1 and not _is_lent(upload, fd)):
            raise UploadMissing("another program has replaced the file of the upload")
        yield fd


def _is_lent(upload: bytes, fd: int) -> bool:
    return os.path.lexists(upload + b"lent-%d" % os.fstat(fd).st_ino)


def _write(upload: bytes, reader: BodyReader, offset: int) -> bool:
    """Writes a part. Returns False if the upload has the whole file already."""
    with _data_of(upload, os.O_WRONLY) as fd:
        if os.fstat(fd).st_nlink > 1:
            return False
        write_all(fd, reader, offset, stop_if_cancelled)
        os.fdatasync(fd)
    return True


def _part_path(upload: bytes, part: UploadedPart) -> bytes:
    return os.path.join(upload, f"{part.number}-{part.size}-{part.etag}".encode())


def _list_parts(upload: bytes) -> list[UploadedPart]:
    found = map(_PART.fullmatch, os.listdir(upload))
    return sorted(UploadedPart(int(m[1]), int(m[2]), m[3].decode()) for m in found if m)
