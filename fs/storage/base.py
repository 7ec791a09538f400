"""The interface of an object store: plain objects under keys.

Invariants:
- Every call is synchronous, may take long and may come from any thread.
- A call that failed may or may not have taken effect. Repeating it gives the result that the first call would have had.
- An object becomes visible as a whole when `put`, `complete` or `copy` returns, or not at all.
- In a bucket, a multipart upload is *void* once its key has been written or deleted. Its completion fails with
  *expect*. Without it, Amazon S3 reports success and creates no object.
- With *expect*, a call changes a key only if it has this ETag (`ABSENT`: no object), and raises KeyTaken otherwise,
  also if it is repeated after it has taken effect. Where the service allows it, the comparison is atomic.
- The type of an error says whether to retry. An unreachable store is never reported as a missing object.

A key is the path of a file relative to the mount, with "/" between its parts. fs.storage.object_metadata defines how
names that are not UTF-8 are written. A key that ends in "/" is a directory. Metadata are ASCII names and values.
"""

import contextlib
import errno
import io
import os
import threading
from collections import OrderedDict
from collections.abc import Callable, Container, Iterator, Mapping, Sequence, Sized
from dataclasses import dataclass
from typing import NamedTuple, Protocol, cast

from fs.errors import CkptfsError
from fs.storage.checksums import Digests

# Keys below this name belong to the store itself. No file can have them, and only a listing of a prefix below it
# shows them.
HIDDEN = ".ckptfs-tier"
OWNER_KEY = f"{HIDDEN}/owner"
SPARE = f"{HIDDEN}/spare/"  # copies of needed objects whose own key is replaced or deleted
TEMPORARY = f"{HIDDEN}/temporary/"  # replicator.writeback.transfer.temporary_objects
MANIFESTS = f"{HIDDEN}/manifests/"
PIECE_TABLES = f"{HIDDEN}/pieces/"  # fs.storage.piece_tables
PROBES = f"{HIDDEN}/probes/"  # short-lived objects that show which requests the store accepts
ABSENT = ""  # the ETag of a key without an object
OWNER_BYTES = 4096  # limit of an owner record
MAX_HALVINGS = 5.0  # of the rate of uploads (fs.storage.pace)

Meta = Mapping[str, str]
Buffer = bytes | bytearray | memoryview


class StoreError(CkptfsError):
    """A temporary failure: network, HTTP 5xx, SlowDown, keys that are being renewed, clock skew."""


class StoreFailed(StoreError):
    """An error that may pass, but is no silence: a filesystem has returned it, or another node."""


class StoreRefused(StoreError):
    """A failure that lasts until a person corrects it: access denied, no such bucket, no such directory."""


class RequestUnsupported(StoreRefused):
    """The service does not understand the request, or one of its headers."""


class ObjectArchived(StoreRefused):
    """The object is in an archive storage class, and can be neither read nor copied."""


class ObjectProtected(StoreRefused):
    """The object is another user's file in a directory, and this user may not delete it."""


class ObjectMissing(StoreError):
    """The store answered that the object does not exist."""


class UploadMissing(StoreError):
    """The store answered that the multipart upload does not exist: it was completed, aborted or expired."""


class ObjectChanged(StoreError):
    """The object exists, but in another version than the requested one."""


class KeyTaken(ObjectChanged):
    """The key that a call was to change does not have the expected object."""


def lacks_space(error: object) -> bool:
    """Returns whether an error is that of a full disk or quota. Other nodes report only its text."""
    texts = os.strerror(errno.ENOSPC), os.strerror(errno.EDQUOT), "QuotaExceeded"
    return any(text in str(error) for text in texts)


def is_silence(error: StoreError) -> bool:
    """Returns whether a store or a node has only failed to answer: it is unreachable, slow or overloaded."""
    answers = (
        StoreFailed,
        StoreRefused,
        ObjectMissing,
        ObjectChanged,
        UploadMissing,
        TransferDamaged,
    )
    return not (isinstance(error, answers) or lacks_space(error))


def require_etag(name: str, etag: str, expect: str | None) -> None:
    """Raises KeyTaken unless the object *name* has the expected ETag (None: any)."""
    if expect not in (None, etag):
        raise KeyTaken(f"{name} has the ETag {etag or '(none)'}, not {expect or '(none)'}")


class CannotAppend(ObjectChanged):
    """The object is not the beginning of the new contents, or cannot be changed in place."""


class AppendedBeside(CannotAppend):
    """The file has got the new bytes, but also those of another program."""


class NewLines(NamedTuple):
    """The bytes of a log from *offset* on, and the last ones *before* them."""

    offset: int
    before: bytes
    tail: bytes


class TransferDamaged(StoreError):
    """The transferred bytes are not the announced ones: too few, too many or corrupt."""


class ObjectInfo(NamedTuple):
    """Size, ETag and metadata of one object. Times are in ns since the epoch; *etag* has no quotes."""

    key: str
    size: int
    etag: str
    modified_ns: int
    meta: dict[str, str]


class ListedObject(NamedTuple):
    """One object in a listing, which has no metadata.

    *maybe_symlink*: false means that the object is not a symlink, unless another program has written it.
    """

    key: str
    size: int
    etag: str
    modified_ns: int
    maybe_symlink: bool = False


class Page(NamedTuple):
    """One page of a listing. *prefixes* are the subdirectories, ending in "/".

    *shadowed*: the keys of aliases (fs.storage.aliases) that are left out, because another object has their path.
    """

    objects: list[ListedObject]
    prefixes: list[str]
    next_token: str | None
    shadowed: tuple[str, ...] = ()


class PendingUpload(NamedTuple):
    """An unfinished multipart upload. *started_ns* is None if the store does not report it."""

    upload_id: str
    started_ns: int | None


class UploadedPart(NamedTuple):
    """One stored part of a multipart upload. Numbers begin at 1."""

    number: int
    size: int
    etag: str


class Body(Protocol):
    """Bytes to upload. They are read once from the start, and again after `seek(0)` if an attempt failed.

    The result of `read` is valid until the next `read`.
    """

    def read(self, size: int = -1, /) -> bytes | memoryview: ...

    def seek(self, offset: int, whence: int = 0, /) -> int: ...

    def tell(self) -> int: ...

    def __len__(self) -> int: ...


class Limits(NamedTuple):
    """Limits of an object store.

    *names_are_paths*: an object "a" and an object "a/b" cannot both exist.
    *cheap_heads*: `head` is so cheap that listing many objects instead saves nothing.
    *reads_per_block*: among so many requests it pays to divide a block that is urgent. A power of two. It is
    above one for a bucket, which is also a fs.storage.range_sink.RangeStreamer.
    *has_aliases*: also a directory without an ETag needs its `delete` (fs.storage.aliases).
    """

    min_part_bytes: int
    max_parts: int
    max_copy_bytes: int
    max_key_bytes: int
    names_are_paths: bool = False
    cheap_heads: bool = False
    reads_per_block: int = 1
    has_aliases: bool = False


class ObjectStore(Protocol):
    """One bucket and prefix, or one directory. Every method raises StoreError or a subclass."""

    limits: Limits

    def describe(self) -> str:
        """Returns s3://bucket/prefix or file:///dir, for messages. Contains no secrets."""
        ...

    def url(self, key: str) -> str:
        """Returns the URL of one object, for messages."""
        ...

    def check(self) -> None:
        """Raises StoreError unless the store can be listed. Called at mount."""
        ...

    def owners_above(self) -> dict[str, tuple[bytes, int]]:
        """Returns the readable owner records of the stores that contain this one, and their times, by URL."""
        ...

    def put(self, key: str, body: Body | bytes, meta: Meta, expect: str | None = None) -> str:
        """Creates or replaces an object. Returns its ETag."""
        ...

    def start(self, key: str, meta: Meta, part_bytes: int) -> str:
        """Starts a multipart upload and returns its ID. Each part has *part_bytes*, the last one may have fewer."""
        ...

    def put_part(self, key: str, upload_id: str, number: int, body: Body | bytes) -> str:
        """Uploads part *number* (from 1). Returns its ETag. Raises UploadMissing."""
        ...

    def complete(
        self, key: str, upload_id: str, parts: list[tuple[int, str]], expect: str | None = None
    ) -> str:
        """Creates the object from all its parts, given as (number, ETag). Returns its ETag. Raises UploadMissing."""
        ...

    def abort(self, key: str, upload_id: str) -> None:
        """Aborts a multipart upload, if it exists."""
        ...

    def uploads(self, key: str) -> list[PendingUpload]:
        """Returns the unfinished multipart uploads to a key."""
        ...

    def begun_keys(self, prefix: str) -> dict[str, int]:
        """Returns the first keys with *prefix* that have unfinished uploads, and when the last one of each began."""
        ...

    def parts(self, key: str, upload_id: str) -> list[UploadedPart]:
        """Returns the stored parts of a multipart upload. Raises UploadMissing."""
        ...

    def read_into(self, key: str, offset: int, buffer: memoryview, etag: str | None) -> None:
        """Fills *buffer* with the bytes of an object from *offset*.

        Raises ObjectMissing, ObjectChanged (the object has another ETag than *etag*), TransferDamaged.
        """
        ...

    def read(self, key: str, max_bytes: int) -> tuple[bytes, ObjectInfo]:
        """Returns a small object and its metadata. Raises TransferDamaged if it has more than *max_bytes*."""
        ...

    def head(self, key: str) -> ObjectInfo:
        """Returns size, ETag and metadata of an object. Raises ObjectMissing."""
        ...

    def list(
        self, prefix: str, *, deep: bool = False, token: str | None = None, after: str = ""
    ) -> Page:
        """Returns one page of the objects whose keys begin with *prefix* (empty, or ending in "/"), in key order.

        Without *deep*, the page has only the objects directly below *prefix*, and the prefixes of its subdirectories.
        *token* continues after an earlier page; *after* starts after a key.
        """
        ...

    def copy(
        self, source: str, key: str, meta: Meta, etag: str | None, expect: str | None = None
    ) -> str:
        """Copies an object inside the store, with new metadata. Returns the ETag of the copy.

        The copy keeps the metadata that other programs have set.
        *source* and *key* may be the same. The size is not limited to `max_copy_bytes`. Raises ObjectMissing,
        ObjectChanged.
        """
        ...

    def delete(self, key: str, expect: str | None = None) -> None:
        """Deletes an object, if it exists."""
        ...


class CopyingStore(Protocol):
    """The steps of a copy in parts, which each bucket has. They raise ObjectMissing, ObjectChanged."""

    def start_copy(self, source: str, key: str, meta: Meta, etag: str) -> str:
        """Starts a multipart upload with the metadata of a `copy`, and returns its ID. "": only `copy` keeps them."""
        ...

    def copy_part(
        self, key: str, upload_id: str, number: int, source: str, etag: str, span: range
    ) -> str:
        """Makes the bytes *span* of an object a part. Returns its ETag. Also raises UploadMissing."""
        ...


@dataclass(frozen=True)
class Move:
    """One rename(2) in a directory store. *ino*: the inode there.

    - *names*: of all objects that move, relative to *source*. *etags*: theirs, if they must be unchanged.
    - *replaces*: the ETag of the file that has the *key*.
    - *after*: the number of an intent's other changes that come first.
    """

    source: str
    key: str
    names: tuple[str, ...]
    ino: int = 0
    etags: tuple[str, ...] = ()
    replaces: str = ABSENT
    after: int = 0

    @property
    def is_directory(self) -> bool:
        return self.key.endswith("/")


class OpenFile(Protocol):
    """See fs.storage.directory.open_object. *info*: the object at the time of the open."""

    info: ObjectInfo
    fd: int

    def is_beginning(self, tail: bytes, wanted: Digests) -> bool: ...

    def is_damaged(self) -> bool: ...

    def read(self, offset: int, size: int) -> tuple[bytes, int]: ...


class Lender(Protocol):
    """Has files in the filesystem of a directory store."""

    def lend(self, fd: int, version: int, path: bytes, abort: Callable[[], None]) -> bool:
        """Links an open file to a path, if it has that version and will keep it. *abort* removes the link again."""
        ...


class EarlierObject(NamedTuple):
    """An earlier version of a file, under another key. *rights*: those that the mount knew for it.

    *file*: the object, if it has lost that key. *widest*: limits the mode of its successor if it is gone.
    """

    key: str
    etag: str
    rights: dict[str, str]
    file: OpenFile | None = None
    widest: int = 0o700


class EarlierRights:
    """The rights that the mount knew for the keys that it is changing, which the store may have changed since."""

    LIMIT = 1024

    def __init__(self) -> None:
        self._notes: OrderedDict[str, tuple[dict[str, str], bool]] = OrderedDict()
        self._lock = threading.Lock()
        self.predecessors: dict[str, EarlierObject] = {}

    @contextlib.contextmanager
    def inheriting(self, key: str, predecessor: EarlierObject) -> Iterator[None]:
        """Surrounds the upload of a file that gets the rights of its predecessor."""
        self.predecessors[key] = predecessor
        try:
            yield
        finally:
            self.predecessors.pop(key, None)

    def note(self, key: str, meta: dict[str, str], *, is_same_file: bool) -> None:
        with self._lock:
            self._notes[key] = meta, is_same_file
            self._notes.move_to_end(key)
            if len(self._notes) > self.LIMIT:
                self._notes.popitem(last=False)

    def get(self, key: str) -> tuple[dict[str, str], bool]:
        """Returns the metadata, which may be empty, and whether the key keeps its file."""
        if (predecessor := self.predecessors.get(key)) is not None:
            return predecessor.rights, True
        return self._notes.get(key, ({}, False))


class ForeignRights(NamedTuple):
    """The rights of this user to a file or directory of another one.

    *is_replaceable*: an upload can replace the file, and its owner can still use it afterwards.
    """

    mode: int
    mtime_ns: int
    is_writable: bool
    is_replaceable: bool


class PlainDirectory(Protocol):
    """The further methods of a store whose objects are the files of a directory.

    `is_covered`: the job sees the mount at the path of this directory, so that to its user the two are one.
    """

    is_covered: bool
    lender: Lender | None
    earlier: EarlierRights

    def recognize(self, key: str, etag: str, mtime_ns: int) -> None:
        """Gives a file its ETag back, if nothing has changed but its time, which was *mtime_ns*. May read all of it."""
        ...

    def open_object(self, key: str) -> OpenFile:
        """Opens a file for reading. Raises ObjectMissing."""
        ...

    def look_at(self, key: str) -> ObjectInfo | None:
        """Describes an object, if it exists. Unlike `head`, this does not count as a request."""
        ...

    def closed_directory(self, prefix: str) -> ObjectInfo | None:
        """Describes a directory that is a user's, or not readable by all, also if it is no object."""
        ...

    def set_writable(self, prefix: str, is_writable: bool) -> None:
        """Sets whether the owner of a directory may change it, if it exists and is this user's."""
        ...

    def set_top(self, mode: int | None, gid: int | None) -> None:
        """Changes the mode or the group of the directory itself."""
        ...

    def keep_beside(self, key: str) -> str:
        """Gives a file a hidden name in its directory, before it is replaced. Returns that name."""
        ...

    def foreign_rights(self, key: str) -> ForeignRights | None:
        """Returns None if a file or directory ("": the top) is this user's, or does not exist."""
        ...

    def is_protected(self, key: str) -> bool:
        """Returns whether a file is another user's, who does not let this one change it."""
        ...

    def append(self, key: str, tail: Sized, meta: Meta, expect: str | None) -> str:
        """Extends a file in place, if it has the checksums in *meta* then. Returns its ETag. Raises CannotAppend.

        *tail*: bytes, or a LongTail (fs.storage.long_tail).
        """
        ...

    def add_lines(self, key: str, lines: NewLines, etag: str) -> None:
        """Extends a log that another program has extended since it had *etag*. Raises CannotAppend."""
        ...

    def rename(self, moves: Sequence[Move]) -> None:
        """Makes those renames that are not done yet, in their order. Raises like `count_done`."""
        ...

    def count_done(self, moves: Sequence[Move]) -> int:
        """Returns how many of some renames are done. Raises ObjectMissing or KeyTaken if the others are impossible."""
        ...

    def has_exactly(self, key: str, etags: Mapping[str, str]) -> bool:
        """Returns whether a directory has just these files, by relative name, and may be emptied. "": a file itself."""
        ...

    def complete_as(self, key: str, upload_id: str, parts: list[tuple[int, str]], to: str) -> str:
        """Like `complete`, but the object gets the key *to*."""
        ...

    def remove_staged(self, prefix: str, names: Sequence[str]) -> None:
        """Removes a hidden directory of a switch, if it exists."""
        ...

    def abort_unstarted(self, key: str) -> None:
        """Removes the remains of an interrupted `start`. They do not show their key, so those of other keys go too."""

    def abort_others(self, prefix: str, upload_ids: Container[str | None]) -> None:
        """Aborts this user's uploads below a prefix, except some."""
        ...

    def set_times(self, key: str, times_ns: Mapping[str, int]) -> None:
        """Sets the modification times of directories at or above a key, as far as they exist."""
        ...

    def status(self, key: str) -> os.stat_result | None:
        """Returns the status of a file or directory ("": the top); None if it does not exist."""
        ...

    def keys_in(self, prefix: str) -> Sequence[str]:
        """Returns the keys of a directory's entries, without looking at the files."""
        ...

    def readable_keys_in(self, prefix: str, limit: int | None = None) -> Sequence[str]:
        """Like `keys_in`, but stops after any *limit* keys. A colleague's private directory has none."""
        ...


def as_directory(store: ObjectStore) -> PlainDirectory | None:
    """Returns a store, which may be wrapped, if it is a directory."""
    return cast("PlainDirectory", store) if hasattr(store, "keys_in") else None


class RangeReader(Protocol):
    """The methods of ObjectStore that a reader needs. Other nodes implement them too."""

    def url(self, key: str) -> str: ...

    def read_into(self, key: str, offset: int, buffer: memoryview, etag: str | None) -> None: ...

    def head(self, key: str) -> ObjectInfo: ...


PIECE_BYTES = 1 << 20


class BodyReader:
    """Wraps a body as a file object for HTTP libraries. Send b"" instead of an empty body.

    - It always begins at the start of the body, also after an attempt that failed in the middle.
    - It returns large pieces. HTTP libraries ask for 16 to 128 KiB, and each read costs a system call and the GIL.
    - It raises TransferDamaged if the body ends early. A server would wait for the missing bytes until it times out.
    """

    def __init__(self, body: Body | bytes) -> None:
        self._length = len(body)
        self._body = io.BytesIO(body) if isinstance(body, bytes) else body
        self._body.seek(0)

    def __len__(self) -> int:
        return self._length

    def tell(self) -> int:
        """Returns the position from the start of the body."""
        return self._body.tell()

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        """Sets the position."""
        return self._body.seek(offset, whence)

    def read(self, size: int = -1, /) -> bytes | memoryview:
        """Returns the next piece, which may be larger than *size* unless that is 0."""
        if size == 0:
            return b""
        # never send more than the announced length, also if a program appends to the file
        before = self._body.tell()
        left = self._length - before
        if left <= 0:
            return b""
        piece = self._body.read(min(left, PIECE_BYTES))
        if not piece:
            raise TransferDamaged(f"the file ended after {before} of {self._length} bytes")
        return piece if len(piece) <= left else piece[:left]
