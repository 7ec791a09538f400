"""Multipart uploads to a directory store: all parts go into one temporary file, which becomes the object.

Invariants:
- Each part is written at its offset, so completing an upload copies nothing.
- A part counts only after its bytes are synced to disk.
- An upload appears and disappears in one step, by a rename.

An upload is a directory with `about` (JSON), `data` (the temporary file) and one empty file NUMBER-SIZE-ETAG for each
part in `data`. Several nodes may add parts at the same time.
"""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import shutil
import time

import msgspec

from fs.storage.base import (
    Body,
    BodyReader,
    Meta,
    PendingUpload,
    StoreRefused,
    UploadedPart,
    UploadMissing,
)
from fs.storage.directory.atomic_files import sync_directory, write_all
from fs.storage.directory.attributes import MAX_RECORD_BYTES

_UPLOAD_ID = re.compile(r"[0-9a-f]{32}")
_PART = re.compile(rb"(\d+)-(\d+)-([0-9a-f]{32})")


class _UploadInfo(msgspec.Struct):
    key: str
    meta: dict[str, str]
    part_bytes: int
    started_ns: int


class MultipartFiles:
    """The uploads in *directory*, which is created when needed. *temporary* must exist on the same filesystem.

    All methods raise OSError, and UploadMissing if there is no such upload.
    """

    def __init__(self, directory: bytes, temporary: bytes) -> None:
        self._directory = directory
        self._temporary = temporary

    def start(self, key: str, meta: Meta, part_bytes: int) -> str:
        """Starts an upload. Returns its ID."""
        upload_id = secrets.token_hex(16)
        with contextlib.suppress(FileExistsError):
            os.mkdir(self._directory, 0o700)
        new = os.path.join(self._temporary, upload_id.encode())
        os.mkdir(new, 0o700)
        info = msgspec.json.encode(_UploadInfo(key, dict(meta), part_bytes, time.time_ns()))
        for name, content in ((b"about", info), (b"data", b"")):
            with open(os.path.join(new, name), "xb") as file:
                file.write(content)
                file.flush()
                os.fsync(file.fileno())
        os.rename(new, os.path.join(self._directory, upload_id.encode()))
        sync_directory(self._directory)
        return upload_id

    def put_part(self, key: str, upload_id: str, number: int, body: Body | bytes) -> str:
        """Writes a part into the temporary file. Returns its ETag."""
        upload, info = self._find(key, upload_id)
        reader = BodyReader(body)
        size, etag = len(reader), secrets.token_hex(16)
        if number < 1 or size > info.part_bytes:
            raise StoreRefused(
                f"part {number} has {size} bytes; the upload was started with parts of {info.part_bytes}"
            )
        for part in _list_parts(upload):
            if part.number == number:  # an earlier attempt, which is overwritten now
                os.unlink(_part_path(upload, part))
        fd = os.open(os.path.join(upload, b"data"), os.O_WRONLY | os.O_CLOEXEC)
        try:
            write_all(fd, reader, (number - 1) * info.part_bytes)
            os.fdatasync(fd)
        finally:
            os.close(fd)
        with open(_part_path(upload, UploadedPart(number, size, etag)), "xb"):
            return etag

    def parts(self, key: str, upload_id: str) -> list[UploadedPart]:
        """Returns the parts that have been written."""
        return _list_parts(self._find(key, upload_id)[0])

    def check_parts(
        self, key: str, upload_id: str, parts: list[tuple[int, str]]
    ) -> tuple[bytes, Meta]:
        """Checks that *parts* are a whole file. Returns the path of the temporary file, and the object's metadata."""
        upload, info = self._find(key, upload_id)
        sizes = {(part.number, part.etag): part.size for part in _list_parts(upload)}
        found = [sizes.get(part, -1) for part in parts]
        is_in_order = [number for number, _ in parts] == list(range(1, len(parts) + 1))
        if not parts or -1 in found or not is_in_order or set(found[:-1]) - {info.part_bytes}:
            raise UploadMissing(f"upload {upload_id} does not have exactly the parts to complete")
        data = os.path.join(upload, b"data")
        os.chmod(data, 0o600)  # an earlier attempt may have made it read-only
        os.truncate(data, sum(found))
        return data, info.meta

    def remove(self, key: str, upload_id: str) -> None:
        """Removes an upload, if it exists."""
        removed = os.path.join(self._temporary, b"removed-" + secrets.token_hex(8).encode())
        try:
            os.rename(self._find(key, upload_id)[0], removed)
        except (UploadMissing, FileNotFoundError):
            return
        shutil.rmtree(removed, ignore_errors=True)

    def pending(self, key: str) -> list[PendingUpload]:
        """Returns the uploads to a key."""
        found = []
        with contextlib.suppress(FileNotFoundError):
            for name in os.listdir(self._directory):
                with contextlib.suppress(UploadMissing):
                    info = self._read_info(os.fsdecode(name))
                    if info.key == key:
                        found.append(PendingUpload(os.fsdecode(name), info.started_ns))
        return found

    def _read_info(self, upload_id: str) -> _UploadInfo:
        path = os.path.join(self._directory, os.fsencode(upload_id), b"about")
        try:
            with open(path, "rb") as file:
                return msgspec.json.decode(file.read(MAX_RECORD_BYTES), type=_UploadInfo)
        except (FileNotFoundError, NotADirectoryError, msgspec.DecodeError, RecursionError):
            raise UploadMissing(f"there is no upload {upload_id}") from None

    def _find(self, key: str, upload_id: str) -> tuple[bytes, _UploadInfo]:
        if _UPLOAD_ID.fullmatch(upload_id):
            info = self._read_info(upload_id)
            if info.key == key:
                return os.path.join(self._directory, upload_id.encode()), info
        raise UploadMissing(f"there is no upload {upload_id} of {key}")


def _part_path(upload: bytes, part: UploadedPart) -> bytes:
    return os.path.join(upload, f"{part.number}-{part.size}-{part.etag}".encode())


def _list_parts(upload: bytes) -> list[UploadedPart]:
    found = map(_PART.fullmatch, os.listdir(upload))
    return sorted(UploadedPart(int(m[1]), int(m[2]), m[3].decode()) for m in found if m)
