"""Object store in a directory: plain files under the same relative paths.

Invariants:
- A file appears whole: it is written under a temporary name, synced and renamed. After that, its bytes never change,
  so a reader keeps the version that it opened. Only a log grows in place (fs.storage.directory.appending).
- Files have the same names (also names that are not UTF-8), modes, owners and times as in the mount. ETag and metadata
  are kept with the file (fs.storage.directory.attributes) and disappear with it.
- A copy with the same modification time is a hard link, so a rename writes no contents.
- If the disk below the directory is unmounted, every call fails: nothing is written to the empty mountpoint, and no
  object is reported as missing.
"""

import contextlib
import os
import stat
from collections.abc import Container, Iterator, Mapping, Sequence
from pathlib import Path

from fs.checkpoints.kinds import LOG, kind_of
from fs.storage.base import (
    OWNER_BYTES,
    OWNER_KEY,
    SPARE,
    Body,
    BodyReader,
    ForeignRights,
    Lender,
    Limits,
    Meta,
    Move,
    NewLines,
    ObjectChanged,
    ObjectInfo,
    ObjectMissing,
    ObjectProtected,
    Page,
    PendingUpload,
    StoreError,
    StoreRefused,
    TransferDamaged,
    UploadedPart,
    UploadMissing,
    require_etag,
)
from fs.storage.cancellation import next_step
from fs.storage.directory.appending import append_in_place
from fs.storage.directory.atomic_files import (
    AtomicFiles,
    copy_all,
    has_time,
    write_all,
)
from fs.storage.directory.attributes import AttributeTable, has_grown, is_plain, plain_etag
from fs.storage.directory.directories import Directories
from fs.storage.directory.listing import SCRATCH, DirectoryListing
from fs.storage.directory.open_object import OpenObject
from fs.storage.directory.outside_changes import OutsideChanges, is_foreign
from fs.storage.directory.parts import MultipartFiles
from fs.storage.directory.permissions import apply_changes
from fs.storage.directory.renames import Renames
from fs.storage.directory.shared_logs import SharedLogs, is_mixed
from fs.storage.directory.shared_syncs import SharedSyncs
from fs.storage.directory.tree import MISSING, PATH_MAX_BYTES, Tree, descriptor, os_error, parent_of
from fs.storage.directory.updated_files import UpdatedFiles
from fs.storage.long_tail import LongTail
from fs.storage.object_metadata import PREFIX, foreign_metadata, is_symlink, parse_metadata
from fs.storage.trash import TRASH


class DirectoryStore:
    """An `ObjectStore` in the directory *path* (absolute), which must exist.

    *use_xattrs*: keep metadata in extended attributes where the filesystem has them.
    """

    is_covered = False
    lender: Lender | None = None
    page_size = 10_000  # large, because each page reads its directories again

    def __init__(self, path: str, *, use_xattrs: bool = True) -> None:
        self._root = os.fsencode(path.rstrip("/"))
        self._tree = tree = Tree(self._root)
        self._attributes = attributes = AttributeTable(tree, use_xattrs=use_xattrs)
        self._directories = Directories(tree, attributes)
        self.updates = UpdatedFiles(tree)
        self._files = AtomicFiles(tree, attributes, self._directories, self.updates.find)
        self._renames = Renames(tree, attributes, self._directories)
        self._uploads = MultipartFiles(tree, self._directories)
        self._outside = OutsideChanges(tree, attributes)
        self._shared_logs = SharedLogs(attributes)
        self._syncs = SharedSyncs()
        self._listing = DirectoryListing(tree, attributes)
        self.earlier = attributes.earlier
        self.limits = Limits(
            min_part_bytes=1,
            max_parts=10_000,
            max_copy_bytes=(1 << 63) - 1,
            max_key_bytes=min(PATH_MAX_BYTES - len(self._root) - 1, 4000),
            names_are_paths=True,
            cheap_heads=True,
        )
        with contextlib.suppress(StoreRefused):
            self._tree.check_root()

    def describe(self) -> str:
        return "file://" + os.fsdecode(self._root)

    def url(self, key: str) -> str:
        return f"{self.describe()}/{key}"

    def check(self) -> None:
        """Raises StoreError unless the directory can be listed. Removes old temporary files of crashed processes."""
        with self._errors("opening", ""):
            os.scandir(self._root).close()
            self._tree.follow_root()
            self._directories.sweep()

    def owners_above(self) -> dict[str, tuple[bytes, int]]:
        records = {}
        for parent in Path(os.path.realpath(os.fsdecode(self._root))).parents:
            if parent.name.startswith(SCRATCH):
                break  # the stores above do not list it
            with contextlib.suppress(OSError):
                # any user could plant a record in a directory like /tmp
                trusted = 0, os.geteuid(), parent.stat().st_uid
                path = parent / OWNER_KEY
                if path.parent.lstat().st_uid in trusted and stat.S_ISREG(path.lstat().st_mode):
                    with path.open("rb") as file:
                        data = file.read(OWNER_BYTES)
                    records[f"file://{parent}"] = data, path.stat().st_mtime_ns
        return records

    # whole objects

    def put(self, key: str, body: Body | bytes, meta: Meta, expect: str | None = None) -> str:
        with self._errors("storing", key):
            return self._put(key, body, meta, expect)

    def _put(self, key: str, body: Body | bytes, meta: Meta, expect: str | None) -> str:
        if key.endswith("/"):
            if len(body):
                raise StoreRefused("a directory cannot have contents")
            return self._directories.put(key, meta, expect)
        target = body if is_symlink(meta) and isinstance(body, bytes) else b""
        if etag := self._files.put_symlink(key, target, meta, expect):
            return etag
        with self._files.new_file(key, meta) as (fd, temporary):
            write_all(fd, BodyReader(body), 0)
            etag = self._files.finish(fd, temporary, key, meta)
            os.fsync(fd)
            self._files.publish(temporary, key, expect)
            return etag

    def head(self, key: str) -> ObjectInfo:
        with self._errors("reading the metadata of", key):
            try:
                with self._files.opened(key) as (fd, info):
                    return self._attributes.shown(fd, info)
            except PermissionError:
                if (private := self._outside.describe_private(key)) is None:
                    raise
                return private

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
                # Slurm keeps appending to its output while the job reads it
                if not (etag and has_grown(etag, info.etag) and kind_of(key) is LOG):
                    _expect(info.etag, etag)
                before = plain_etag(os.fstat(fd))
                _fill(fd, offset, buffer.cast("B"))
                if etag and is_plain(etag) and kind_of(key) is not LOG:
                    # no checksum would show that another program has written meanwhile
                    _expect(plain_etag(os.fstat(fd)), before)

    def delete(self, key: str, expect: str | None = None) -> None:
        with self._errors("deleting", key):
            try:
                (self._directories if key.endswith("/") else self._files).delete(key, expect)
            except PermissionError as error:
                if is_foreign(self._tree, key):
                    raise ObjectProtected("it belongs to another user") from error
                raise

    def copy(
        self, source: str, key: str, meta: Meta, etag: str | None, expect: str | None = None
    ) -> str:
        if etag and not is_plain(etag):
            self.recognize(source, etag, parse_metadata(dict(meta), -1).mtime_ns or 0)
        with self._errors("copying", source), self._files.opened(source) as (fd, info):
            self._tree.check_key(key)
            is_growing = etag and (
                is_mixed(etag) or (has_grown(etag, info.etag) and kind_of(source) is LOG)
            )
            if etag and is_growing and key == source:
                apply_changes(fd, info.meta, meta)  # `chmod -R` includes Slurm's output
                return etag
            is_renamed = key != source and not (key.startswith((SPARE, TRASH)) or key.endswith("/"))
            is_changed = etag and etag != info.etag and is_plain(etag) and is_plain(info.etag)
            if etag and is_changed and is_renamed and not is_symlink(info.meta):
                # another program's file moves as it is now; the old ETag makes the mount follow it
                if not self._files.link(fd, info, key, info.meta, expect):
                    self._write_copy(fd, info, key, info.meta, expect, info.etag)
                return etag
            _expect(info.etag, etag)
            if key.startswith(TRASH) or source.startswith(TRASH):  # the file stays as it is
                meta = {PREFIX + "mtime-ns": str(info.modified_ns), **info.meta}
            meta = {**foreign_metadata(info.meta), **meta}
            if source.endswith("/") and key.endswith("/"):
                return self._directories.put(key, meta, expect, (fd, source))
            if key.endswith("/") or is_symlink(meta) or is_symlink(info.meta):
                return self._put(key, os.pread(fd, info.size, 0), meta, expect)
            if self._copy_in_place(fd, info, key, meta, expect):
                return info.etag
            return self._write_copy(fd, info, key, meta, expect)

    def _write_copy(
        self, fd: int, source: ObjectInfo, key: str, meta: Meta, expect: str | None, etag: str = ""
    ) -> str:
        with self._files.new_file(key, meta) as (target, temporary):
            copy_all(fd, target, source.size)
            etag = self._files.finish(target, temporary, key, meta, etag, (fd, source.key))
            os.fsync(target)
            self._files.publish(temporary, key, expect, source.key)
            return etag

    def _copy_in_place(
        self, fd: int, source: ObjectInfo, key: str, meta: Meta, expect: str | None
    ) -> bool:
        """Copies without writing the contents. Returns False if that is impossible."""
        status = os.fstat(fd)
        if status.st_size != source.size:
            return False  # an append was interrupted
        if key.startswith(SPARE) and kind_of(source.key) is LOG:
            return False  # with a second name, the log could not grow
        if key != source.key:
            return has_time(source, meta) and self._files.link(fd, source, key, meta, expect)
        if status.st_nlink > 1 and not has_time(source, meta):
            return False
        require_etag("the file", source.etag, expect)
        self._files.replace_metadata(fd, source, meta)
        return True

    # fs.storage.base.PlainDirectory

    def append(self, key: str, tail: bytes | LongTail, meta: Meta, expect: str | None) -> str:
        with self._errors("appending to", key):
            self._directories.require(key, expect)
            with self._tree.entry(key) as path:
                return append_in_place(self._attributes, path, key, tail, meta)

    def add_lines(self, key: str, lines: NewLines, etag: str) -> None:
        with self._errors("appending to", key), self._tree.entry(key) as path:
            self._shared_logs.add(path, key, lines, etag)

    def rename(self, moves: Sequence[Move]) -> None:
        with self._errors("renaming", moves[0].source):
            for move in moves:
                self._tree.check_key(move.key)
            self._renames.rename(moves)

    def count_done(self, moves: Sequence[Move]) -> int:
        with self._errors("renaming", moves[0].source):
            return self._renames.count_done(moves)

    def has_exactly(self, key: str, etags: Mapping[str, str]) -> bool:
        with self._errors("reading", key), contextlib.suppress(*MISSING, PermissionError):
            return self._renames.has_exactly(key, etags)
        return False

    def remove_staged(self, prefix: str, names: Sequence[str]) -> None:
        with self._errors("removing", prefix):
            self._directories.remove_staged(prefix, names)

    def abort_others(self, prefix: str, upload_ids: Container[str | None]) -> None:
        with self._errors("aborting the uploads to", prefix):
            self._uploads.remove_others(prefix, upload_ids)
            self._directories.sweep(only_files_of_users=True)

    def abort_unstarted(self, key: str) -> None:
        with self._errors("aborting the uploads to", key):
            self._uploads.remove_unstarted()

    def set_times(self, key: str, times_ns: Mapping[str, int]) -> None:
        with self._errors("setting the times of the directories of", key):
            for prefix, mtime_ns in times_ns.items():
                self._directories.set_time(prefix, mtime_ns)

    def status(self, key: str) -> os.stat_result | None:
        with (
            self._errors("reading", key),
            contextlib.suppress(*MISSING),
            self._tree.entry(key) as path,
        ):
            status = os.lstat(path)
            if stat.S_ISDIR(status.st_mode) != (key[-1:] in ("", "/")):
                return None
            if not (stat.S_ISDIR(status.st_mode) or stat.S_ISREG(status.st_mode)):
                return status
            with descriptor(path) as fd:  # this makes NFS ask its server
                return os.fstat(fd)
        return None

    def recognize(self, key: str, etag: str, mtime_ns: int) -> None:
        with self._errors("reading", key), contextlib.suppress(PermissionError):
            self._outside.recognize(key, etag, mtime_ns)

    def open_object(self, key: str) -> OpenObject:
        with self._errors("opening", key), self._files.opened(key) as (fd, info):
            return OpenObject(os.dup(fd), info)

    def set_writable(self, prefix: str, is_writable: bool) -> None:
        with self._errors("changing the mode of", prefix):
            self._directories.set_writable(prefix, is_writable)

    def set_top(self, mode: int | None, gid: int | None) -> None:
        with self._errors("changing the rights of", ""):
            if gid is not None:
                os.chown(self._root, -1, gid)
            if (
                mode is not None
                and mode | stat.S_IRWXU != stat.S_IMODE(os.stat(self._root).st_mode) | stat.S_IRWXU
            ):
                os.chmod(self._root, mode | stat.S_IRWXU)

    def look_at(self, key: str) -> ObjectInfo | None:
        with contextlib.suppress(ObjectMissing):
            return self.head(key)
        return None

    def closed_directory(self, prefix: str) -> ObjectInfo | None:
        with self._errors("reading", prefix):
            return self._outside.closed_directory(prefix)

    def keep_beside(self, key: str) -> str:
        with self._errors("keeping a copy of", key):
            return self._outside.keep_beside(key)

    def foreign_rights(self, key: str) -> ForeignRights | None:
        with self._errors("reading", key):
            return self._outside.foreign_rights(key)

    def is_protected(self, key: str) -> bool:
        with self._errors("reading", key):
            return self._outside.is_withheld(key, os.O_WRONLY)

    def keys_in(self, prefix: str) -> Sequence[str]:
        with self._errors("listing", prefix):
            return self._listing.keys_in(prefix)

    def readable_keys_in(self, prefix: str, limit: int | None = None) -> Sequence[str]:
        with self._errors("listing", prefix):
            return self._listing.readable_keys_in(prefix, limit)

    # multipart uploads

    def start(self, key: str, meta: Meta, part_bytes: int) -> str:
        with self._errors("starting the upload of", key):
            return self._uploads.start(key, meta, part_bytes)

    def put_part(self, key: str, upload_id: str, number: int, body: Body | bytes) -> str:
        with self._errors(f"uploading part {number} of", key, upload_id):
            return self._uploads.put_part(key, upload_id, number, body, self.lender)

    def complete(
        self, key: str, upload_id: str, parts: list[tuple[int, str]], expect: str | None = None
    ) -> str:
        return self.complete_as(key, upload_id, parts, key, expect)

    def complete_as(
        self,
        key: str,
        upload_id: str,
        parts: list[tuple[int, str]],
        to: str,
        expect: str | None = None,
    ) -> str:
        with self._errors("completing the upload of", key, upload_id):
            with (
                self._syncs.expecting(parent_of(to)) as sync,
                self._uploads.whole_file(key, upload_id, parts) as (fd, temporary, meta),
            ):
                # the parts are synced, and the attributes become durable with the name
                etag = self._files.finish(fd, temporary, to, meta)
                self._files.publish(temporary, to, expect, sync=sync)
            self._uploads.remove(key, upload_id)
            return etag

    def abort(self, key: str, upload_id: str) -> None:
        with self._errors("aborting the upload of", key):
            self._uploads.remove(key, upload_id)

    def uploads(self, key: str) -> list[PendingUpload]:
        with self._errors("listing the uploads of", key):
            return self._uploads.pending(key)

    def begun_keys(self, prefix: str) -> dict[str, int]:
        return {}  # other programs write their files in place

    def parts(self, key: str, upload_id: str) -> list[UploadedPart]:
        with self._errors("listing the parts of", key, upload_id):
            return self._uploads.parts(key, upload_id)

    def list(
        self, prefix: str, *, deep: bool = False, token: str | None = None, after: str = ""
    ) -> Page:
        with self._errors("listing", prefix):
            return self._listing.page(prefix, self.page_size, deep=deep, token=token or after)

    @contextlib.contextmanager
    def _errors(self, action: str, key: str, upload_id: str = "") -> Iterator[None]:
        """Converts all errors to StoreError, with the action and the object in the message."""
        action = f"{action} {self.url(key)}"
        try:
            self._tree.check_root()
            self._tree.check_key(key or "/")
            yield
        except (OSError, StoreError) as error:
            self._tree.check_root()  # its disk may just have been unmounted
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
        count = os.preadv(fd, [next_step(view[position:])], offset + position)
        if not count:
            raise TransferDamaged(
                f"cannot read {len(view)} bytes from {offset}: the object ends at {offset + position}"
            )
        position += count
