"""Object store in a directory: plain files under the same relative paths.

Invariants:
- A file appears whole: it is written under a temporary name, synced and renamed. After that, its contents never change,
  so a reader keeps the version that it opened.
- Files have the same names (also names that are not UTF-8), modes, owners and times as in the mount. ETag and metadata
  are kept with the file (fs.storage.directory.attributes) and disappear with it.
- A directory is an object only if it was stored as one. All others are created and removed together with their files.
- If the disk below the directory is unmounted, every call fails: nothing is written to the empty mountpoint, and no
  object is reported as missing.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator
from pathlib import Path

from fs.storage.base import (
    OWNER_BYTES,
    OWNER_KEY,
    Body,
    BodyReader,
    Limits,
    Meta,
    ObjectChanged,
    ObjectInfo,
    Page,
    PendingUpload,
    StoreError,
    StoreRefused,
    TransferDamaged,
    UploadedPart,
    UploadMissing,
    require_etag,
)
from fs.storage.directory.atomic_files import (
    PATH_MAX_BYTES,
    AtomicFiles,
    copy_all,
    os_error,
    write_all,
)
from fs.storage.directory.attributes import AttributeTable
from fs.storage.directory.listing import DirectoryListing
from fs.storage.directory.parts import MultipartFiles
from fs.storage.object_metadata import foreign_metadata


class DirectoryStore:
    """An `ObjectStore` in the directory *path* (absolute), which must exist.

    *use_xattrs*: keep metadata in extended attributes where the filesystem has them.
    """

    page_size = 10_000  # large, because each page reads its directories again

    def __init__(self, path: str, *, use_xattrs: bool = True) -> None:
        self._root = os.fsencode(path.rstrip("/"))
        attributes = AttributeTable(self._root, use_xattrs=use_xattrs)
        self._files = AtomicFiles(self._root, attributes)
        self._uploads = MultipartFiles(
            os.path.join(self._files.hidden, b"uploads"), self._files.temporary
        )
        self._listing = DirectoryListing(self._root, attributes)
        self.limits = Limits(
            min_part_bytes=1,
            max_parts=10_000,
            max_copy_bytes=(1 << 63) - 1,
            max_key_bytes=min(PATH_MAX_BYTES - len(self._root) - 1, 4000),
            names_are_paths=True,
            cheap_heads=True,
        )
        with contextlib.suppress(StoreRefused):
            self._files.check_root()

    def describe(self) -> str:
        return "file://" + os.fsdecode(self._root)

    def url(self, key: str) -> str:
        return f"{self.describe()}/{key}"

    def check(self) -> None:
        """Raises StoreError unless the directory can be listed. Removes old temporary files of crashed processes."""
        with self._errors("opening", ""):
            os.listdir(self._root)
            self._files.sweep()

    def owners_above(self) -> dict[str, bytes]:
        records = {}
        for parent in Path(os.path.realpath(os.fsdecode(self._root))).parents:
            with contextlib.suppress(OSError):
                # any user could plant a record in a directory like /tmp
                trusted = 0, os.geteuid(), parent.stat().st_uid
                path = parent / OWNER_KEY
                if path.parent.lstat().st_uid in trusted and stat.S_ISREG(path.lstat().st_mode):
                    with path.open("rb") as file:
                        records[f"file://{parent}"] = file.read(OWNER_BYTES)
        return records

    # whole objects

    def put(self, key: str, body: Body | bytes, meta: Meta, expect: str | None = None) -> str:
        with self._errors("storing", key):
            if key.endswith("/"):
                return self._files.put_directory(key, len(body), meta, expect)
            with self._files.new_file() as (fd, temporary):
                write_all(fd, BodyReader(body), 0)
                return self._files.publish(fd, temporary, key, meta, expect)

    def head(self, key: str) -> ObjectInfo:
        with self._errors("reading the metadata of", key), self._files.opened(key) as (_, info):
            return info

    def read(self, key: str, max_bytes: int) -> tuple[bytes, ObjectInfo]:
        with self._errors("reading", key), self._files.opened(key) as (fd, info):
            if info.size > max_bytes:
                raise TransferDamaged(f"the object has {info.size} bytes, more than {max_bytes}")
            data = bytearray(info.size)
            _fill(fd, 0, memoryview(data))
            return bytes(data), info

    def read_into(self, key: str, offset: int, buffer: memoryview, etag: str | None) -> None:
        if len(buffer):
            with self._errors("reading", key), self._files.opened(key) as (fd, info):
                _expect(info.etag, etag)
                _fill(fd, offset, buffer.cast("B"))

    def delete(self, key: str, expect: str | None = None) -> None:
        with self._errors("deleting", key):
            self._files.delete(key, expect)

    def copy(
        self, source: str, key: str, meta: Meta, etag: str | None, expect: str | None = None
    ) -> str:
        with self._errors("copying", source), self._files.opened(source) as (fd, info):
            _expect(info.etag, etag)
            meta = {**foreign_metadata(info.meta), **meta}
            if key.endswith("/"):
                return self._files.put_directory(key, info.size, meta, expect)
            if key == source:
                require_etag("the file", info.etag, expect)
                self._files.replace_metadata(fd, key, meta, info.etag)
                return info.etag
            with self._files.new_file() as (target, temporary):
                copy_all(fd, target, info.size)
                return self._files.publish(target, temporary, key, meta, expect)

    # multipart uploads

    def start(self, key: str, meta: Meta, part_bytes: int) -> str:
        with self._errors("starting the upload of", key):
            self._files.path(key)
            self._files.make_hidden()
            return self._uploads.start(key, meta, part_bytes)

    def put_part(self, key: str, upload_id: str, number: int, body: Body | bytes) -> str:
        with self._errors(f"storing part {number} of", key, upload_id):
            return self._uploads.put_part(key, upload_id, number, body)

    def complete(
        self, key: str, upload_id: str, parts: list[tuple[int, str]], expect: str | None = None
    ) -> str:
        with self._errors("completing the upload of", key, upload_id):
            temporary, meta = self._uploads.check_parts(key, upload_id, parts)
            fd = os.open(temporary, os.O_RDWR | os.O_CLOEXEC)
            try:
                etag = self._files.publish(fd, temporary, key, meta, expect)
            finally:
                os.close(fd)
            self._uploads.remove(key, upload_id)
            return etag

    def abort(self, key: str, upload_id: str) -> None:
        with self._errors("aborting the upload of", key):
            self._files.make_hidden()
            self._uploads.remove(key, upload_id)

    def uploads(self, key: str) -> list[PendingUpload]:
        with self._errors("listing the uploads of", key):
            return self._uploads.pending(key)

    def parts(self, key: str, upload_id: str) -> list[UploadedPart]:
        with self._errors("listing the parts of", key, upload_id):
            return self._uploads.parts(key, upload_id)

    def list(
        self, prefix: str, *, deep: bool = False, token: str | None = None, after: str = ""
    ) -> Page:
        with self._errors("listing", prefix):
            self._files.path(prefix or "/")
            return self._listing.page(prefix, self.page_size, deep=deep, token=token or after)

    @contextlib.contextmanager
    def _errors(self, action: str, key: str, upload_id: str = "") -> Iterator[None]:
        """Converts all errors to StoreError, with the action and the object in the message."""
        action = f"{action} {self.url(key)}"
        try:
            self._files.check_root()
            yield
        except (OSError, StoreError) as error:
            self._files.check_root()  # its disk may just have been unmounted
            if isinstance(error, StoreError):
                raise type(error)(f"{action}: {error}") from error.__cause__
            if upload_id and isinstance(error, FileNotFoundError):
                raise UploadMissing(f"{action}: upload {upload_id} does not exist") from error
            raise os_error(error, action) from error


def _expect(found: str, wanted: str | None) -> None:
    if wanted is not None and found != wanted:
        raise ObjectChanged(f"the object was replaced: its ETag is {found}, not {wanted}")


def _fill(fd: int, offset: int, view: memoryview) -> None:
    position = 0
    while position < len(view):
        count = os.preadv(fd, [view[position:]], offset + position)
        if not count:
            raise TransferDamaged(
                f"cannot read {len(view)} bytes from {offset}: the object ends at {offset + position}"
            )
        position += count
