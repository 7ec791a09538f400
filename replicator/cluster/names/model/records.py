"""Records and keys of the namespace in etcd, and the view through which a change reads and writes them. Pure.

    name/<dir>/<name>            Record: all attributes, so that one range read is `ls -l`; the root is "/" in 0
    where/<ino>                  the names of an inode; for a directory this leads to its parent
    time/<dir>                   when the names in a directory changed last (ns)
    sub/<dir>/<ino>              a subdirectory; their number is part of the directory's link count
    copy/<ino>/<arena>           the version that this arena has, complete and verified
    inbox/<arena>/<ino>          Record of a file that this arena stores or is to store; links 0: deleted
    _right/<dir>/<ino>           a log at any depth below it, to which a node may have the right; all its directories
    _holder/<dir>/<arena>        a node that may have the right to this directory (names.rights.directory_rights)
    _recalled/<dir>              no node gets such a right; it ends with a lease
    _subscriber/<dir>/<id>       a node that may cache the name of this directory (cluster.names.rights.subscriptions)
    _lister/<dir>/<id>           a node that may cache the names in this directory
    _notice/<arena>/<id>         names that this arena must read again
    object/<arena>/<ino>/<key>   StoredObjectRecord (cluster.schema); the arena is where that version was written

Without the last part, the functions below return a head: the common beginning of all such keys.

Invariants:
- Numbers have a fixed count of hexadecimal digits, so keys sort by number. A file name can contain any byte except "/"
  and NUL, so it is always the last part of a key.
- Values from etcd are validated (BadRecord): another version of ckptfs, or a person with etcdctl, may have written
  them.
"""

import re
import stat
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import msgspec

from fs.types import NO_INODE, Attr, InodeNumber
from replicator.cluster.etcd import Kv
from replicator.cluster.names.model.content_versions import arena_of
from replicator.cluster.names.model.version_origins import (
    RIGHT_BIT,
    Origin,
    has_predecessor,
    unpack_origin,
)
from replicator.cluster.schema import decode as decode_record
from replicator.cluster.schema import encode as encode

Place = tuple[InodeNumber, bytes]  # directory, name
ROOT_PLACE: Place = (NO_INODE, b"/")
DESCRIPTIONS = (b"time/", b"sub/")  # keys about directories: mtime, and the subdirectories
# `Record.target` of a log. Earlier releases ignore that field in regular files.
LOG_MARK = b"log"
# a log that was truncated after this version
_TRUNCATED_MARK = re.compile(rb"log truncated (\d{1,20})")
CONFLICT_MARK = b"log conflict"  # this version has replaced lines of another node
EDIT_MARK = b"edit"  # a writer that did not empty the file has changed it since its last whole save
PARTS_MARK = b"parts"  # a writer has emptied the file, and written only parts of it
# Older contents of another file than a log. Without numbers, the lost version cannot return.
FALLBACK_MARK = b"fallback"
_FALLBACK_MARK = re.compile(rb"(?:log )?fallback (\d{1,20}) (\d{1,20})")
# only in the inbox: a rename has given the name of this deleted file to another inode
_SUCCESSOR_MARK = re.compile(rb"successor (\d{1,20}) (\d{1,20}) (.+)", re.DOTALL)
# `Record.target` of a directory that is imported when it is used (replicator.writeback.cluster.directory_import)
UNLISTED_MARK = b"unlisted"  # the store may have further names in it
LISTED_MARK = b"listed"  # etcd has its names, but a directory below it may be unlisted
replace = msgspec.structs.replace


class Record(
    msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, forbid_unknown_fields=True
):
    """The inode that a name leads to, with all attributes.

    *version*: of the contents (names.model.content_versions). *writer*: the arena in which they were written;
    0 after it has moved them away. *holders*: the arenas that store the bytes or are to store them. *target*: of a
    symlink, or the mark of a file or directory. *rdev*: of a device, or the `origin` of a regular file.
    """

    ino: InodeNumber
    mode: int
    uid: int = 0
    gid: int = 0
    links: int = 1
    ctime_ns: int = 0
    mtime_ns: int = 0
    version: int = 0
    size: int = 0
    writer: int = 0
    holders: tuple[int, ...] = ()
    rdev: int = 0
    target: bytes | None = None
    xattrs: dict[bytes, bytes] = {}

    @property
    def is_dir(self) -> bool:
        return stat.S_ISDIR(self.mode)

    @property
    def is_unlisted(self) -> bool:
        return self.is_dir and self.target == UNLISTED_MARK

    @property
    def has_unlisted(self) -> bool:
        """Whether the store may have names at any depth below it that etcd lacks."""
        return self.is_dir and self.target in (UNLISTED_MARK, LISTED_MARK)

    @property
    def is_file(self) -> bool:
        """Whether it is a regular file, the only kind that has contents."""
        return stat.S_ISREG(self.mode)

    @property
    def is_log(self) -> bool:
        """Whether the writer of this version only appends (fs.metadata.logs)."""
        return self.is_file and (self.target or b"").startswith(LOG_MARK)

    @property
    def truncated_after(self) -> int:
        """The version of a log before its last truncation; 0: none is recorded."""
        mark = _TRUNCATED_MARK.fullmatch(self.target or b"")
        return int(mark[1]) if mark and self.is_file else 0

    @property
    def is_edit(self) -> bool:
        return self.is_file and self.target == EDIT_MARK

    @property
    def has_parts(self) -> bool:
        return self.is_file and self.target == PARTS_MARK

    @property
    def is_fallback(self) -> bool:
        """Whether these contents, which are no log, were published again because newer ones were lost."""
        return self.is_file and (self.target or b"").startswith(FALLBACK_MARK)

    @property
    def device(self) -> int:
        """Its st_rdev."""
        return 0 if self.is_file else self.rdev

    @property
    def origin(self) -> Origin:
        return unpack_origin(self.rdev, self.version) if self.is_file else Origin.NEW

    @property
    def right_holder(self) -> int:
        """The arena that may have closed further lines of this log (names.rights.log_rights); 0: none."""
        return arena_of(self.version) if self.rdev & RIGHT_BIT and self.is_file else 0

    def follows(self, version: int) -> bool:
        """Returns whether these contents are known to have replaced *version*, with no others in between."""
        return bool(self.origin) and has_predecessor(self.rdev, version)

    def successor(self) -> tuple[InodeNumber, Place] | None:
        """Returns the inode that has replaced a deleted file, and its name."""
        mark = _SUCCESSOR_MARK.fullmatch(self.target or b"")
        if mark is None or self.links:
            return None
        return InodeNumber(int(mark[1])), (InodeNumber(int(mark[2])), mark[3])

    def awaits(self, arena: int, version: int) -> bool:
        """Returns whether an arena that has *version* is to publish it again. Only its writer has all of a save."""
        mark = _FALLBACK_MARK.fullmatch(self.target or b"")
        is_entitled = mark is not None and (self.is_log or arena_of(int(mark[1])) == arena)
        return is_entitled and self.stands_in_for(version)

    def stands_in_for(self, version: int) -> bool:
        """Returns whether these are older contents, published because *version* seemed to be lost."""
        mark = _FALLBACK_MARK.fullmatch(self.target or b"")
        return mark is not None and int(mark[1]) <= version < int(mark[2]) == self.version


def log_mark(truncated_after: int) -> bytes:
    return b"log truncated %d" % truncated_after if truncated_after else LOG_MARK


def fallback_mark(lost: Record, version: int) -> bytes:
    """Returns the mark of a *version* that has contents from before *lost*."""
    return (b"log " if lost.is_log else b"") + b"fallback %d %d" % (lost.version, version)


def successor_mark(ino: InodeNumber, place: Place) -> bytes:
    return b"successor %d %d " % (int(ino), int(place[0])) + place[1]


def name_key(place: Place) -> bytes:
    return b"name/%016x/" % int(place[0]) + place[1]


def names_head(directory: InodeNumber) -> bytes:
    return name_key((directory, b""))


def place_of(key: bytes) -> Place:
    return InodeNumber(int(key[5:21], 16)), key[22:]


def where_key(ino: InodeNumber) -> bytes:
    return b"where/%016x" % int(ino)


def time_key(directory: InodeNumber) -> bytes:
    return b"time/%016x" % int(directory)


def sub_key(directory: InodeNumber, ino: InodeNumber = NO_INODE) -> bytes:
    return b"sub/%016x/" % int(directory) + (b"%016x" % int(ino) if ino else b"")


def copy_key(ino: InodeNumber, arena: int = 0) -> bytes:
    return b"copy/%016x/" % int(ino) + (b"%016x" % arena if arena else b"")


def inbox_key(arena: int, ino: InodeNumber = NO_INODE) -> bytes:
    return b"inbox/%016x/" % arena + (b"%016x" % int(ino) if ino else b"")


def right_key(directory: InodeNumber, ino: InodeNumber = NO_INODE) -> bytes:
    return b"_right/%016x/" % int(directory) + (b"%016x" % int(ino) if ino else b"")


def holder_key(directory: InodeNumber, arena: int = 0) -> bytes:
    return b"_holder/%016x/" % int(directory) + (b"%016x" % arena if arena else b"")


def recalled_key(directory: InodeNumber) -> bytes:
    return b"_recalled/%016x" % int(directory)


def subscriber_key(directory: InodeNumber) -> bytes:
    return b"_subscriber/%016x/" % int(directory)


def lister_key(directory: InodeNumber) -> bytes:
    return b"_lister/%016x/" % int(directory)


def notice_key(arena: int) -> bytes:
    return b"_notice/%016x/" % arena


def object_key(version: int, ino: InodeNumber = NO_INODE, key: str = "") -> bytes:
    """Returns the key of an object's record. *version*: of the file, or an arena number."""
    head = b"object/%05x/" % arena_of(version) + (b"%016x/" % int(ino) if ino else b"")
    return head + key.encode(errors="surrogatepass")


def object_of(key: bytes) -> tuple[InodeNumber, str]:
    """Returns the inode and the name of the object that a key stands for."""
    _, _, ino, name = key.split(b"/", 3)
    return InodeNumber(int(ino, 16)), name.decode(errors="surrogatepass")


def number_of(key: bytes) -> int:
    """Returns the number at the end of a key."""
    return int(key[-16:], 16)


def ino_of(key: bytes) -> InodeNumber:
    """Returns the inode that a key `where`, `time`, `sub` or `copy` describes."""
    return InodeNumber(int(key.split(b"/")[1], 16))


def is_head(key: bytes) -> bool:
    """Returns whether a key stands for all names or all subdirectories of a directory."""
    return key.endswith(b"/") and key.count(b"/") == 2


_TYPES: dict[bytes, Any] = {b"name": Record, b"inbox": Record, b"where": list[Place]}


def decode(key: bytes, value: bytes) -> Any:
    """Decodes the value of a key. Raises BadRecord."""
    return decode_record(_TYPES.get(key.partition(b"/")[0], int), key, value)


class Found(NamedTuple):
    """A key as etcd returned it, and the revision of the answer.

    The value of a head is the number of its keys; None: there are none.
    """

    key: bytes
    value: bytes | None
    revision: int
    as_of: int

    @classmethod
    def of(cls, kv: Kv, as_of: int) -> Found:
        """Converts a key as the client of etcd returns it."""
        return cls(kv.key, kv.value, 0 if kv.value is None else kv.revision, as_of)


class Known(NamedTuple):
    """The value of a key (None: it does not exist), and the revision of its last change."""

    value: Any
    revision: int


class Unknown(Exception):
    """A change needs keys that are not cached."""

    def __init__(self, keys: Iterable[bytes]) -> None:
        self.keys = list(keys)


class View:
    """Records the keys that one change reads and writes.

    *get* returns the cached state of a key, or None. That can be outdated, so the transaction requires that these
    keys have not changed.
    """

    def __init__(self, get: Callable[[bytes], Known | None]) -> None:
        self._get = get
        self.read: dict[bytes, int] = {}  # must still have this revision
        self._records: dict[bytes, Record] = {}  # those that were read
        self.present: set[bytes] = set()  # must exist
        self.empty: set[bytes] = set()  # heads of which no key may exist
        self.filled: set[bytes] = set()  # heads of which keys are known
        self.writes: dict[bytes, Any] = {}  # None: delete
        self.cleared: list[bytes] = []  # delete all keys that begin like this
        self.asked: list[bytes] = []  # heads whose keys the transaction also reads
        self.answer: list[Kv] | None = None  # these keys, unless the reply was lost
        self.ino = NO_INODE  # the inode that the change is about, for requests that are resent
        # attributes of the inode on this node that go with the change
        self.attr: Attr | None = None

    def needed(self) -> list[bytes]:
        """Returns all keys that the decision was based on."""
        return [*self.read, *self.present, *self.empty, *self.filled]

    def need(self, *keys: bytes) -> None:
        """Raises Unknown if one of the keys is not cached, so that all are read in one request."""
        unknown = [key for key in keys if key not in self.writes and self._get(key) is None]
        if unknown:
            raise Unknown(unknown)

    def get(self, key: bytes) -> Any:
        """Returns the value of a key, or None if it does not exist."""
        if key in self.writes:
            return self.writes[key]
        known = self._get(key)
        if known is None:
            raise Unknown([key])
        self.read[key] = known.revision
        if isinstance(known.value, Record):
            self._records[key] = known.value
        return known.value

    def name(self, place: Place) -> Record | None:
        found: Record | None = self.get(name_key(place))
        return found

    def where(self, ino: InodeNumber) -> list[Place]:
        return [tuple(place) for place in self.get(where_key(ino)) or ()]

    def exists(self, ino: InodeNumber) -> bool:
        """Returns whether an inode has a name. Unknown ones are assumed to exist, which the transaction requires."""
        key = where_key(ino)
        if key in self.writes:
            return self.writes[key] is not None
        known = self._get(key)
        if known is not None and known.value is None:
            self.read[key] = known.revision
            return False
        self.present.add(key)
        return True

    def is_new(self, ino: InodeNumber) -> bool:
        """Returns whether an inode has no name. If that is unknown, it is assumed, and the transaction requires it."""
        key = where_key(ino)
        if key not in self.writes and self._get(key) is None:
            self.read[key] = 0
            return True
        return self.get(key) is None

    def is_empty(self, directory: InodeNumber) -> bool:
        """Returns whether a directory has no names. Unknown ones are assumed to have none."""
        head = names_head(directory)
        if any(key.startswith(head) and value is not None for key, value in self.writes.items()):
            return False
        known = self._get(head)
        is_empty = known is None or known.value is None
        (self.empty if is_empty else self.filled).add(head)
        return is_empty

    def put(self, key: bytes, value: object) -> None:
        self.writes[key] = value

    def disturbed_logs(self, arena: int) -> list[InodeNumber]:
        """Returns the logs whose rights must end before the node with *arena* makes this change."""
        logs = []
        for key, old in self._records.items():
            if old.right_holder and key in self.writes:
                new = self.writes[key]
                has_name = new is not None and (new.ino, new.links) == (old.ino, old.links)
                if not (self._only_moves_copies(key) or (has_name and old.right_holder == arena)):
                    logs.append(old.ino)
        return logs

    def _only_moves_copies(self, key: bytes) -> bool:
        """Returns whether a write changes only where the copies of a file are, which disturbs no right."""
        old, new = self._records.get(key), self.writes[key]
        if old is None or new is None:
            return False
        return bool(new == replace(old, holders=new.holders, writer=new.writer))

    def disturbed_directories(self) -> list[InodeNumber]:
        """Returns the directories to which no other node may have the right during this change."""
        names = (key for key in self.writes if key.startswith(b"name/"))
        changed = {place_of(key)[0] for key in names if not self._only_moves_copies(key)}
        # so no key of a dead holder outlives its directory
        removed = (old.ino for old in self.lost_names().values() if old.is_dir)
        return sorted(changed.union(ino for ino in removed if not self.writes.get(where_key(ino))))

    def lost_names(self) -> dict[Place, Record]:
        """Returns the names that no longer lead to their inodes, with the records that they had."""
        return {
            place_of(key): old
            for key, old in self._records.items()
            if key in self.writes and (self.writes[key] is None or self.writes[key].ino != old.ino)
        }

    def moved_directories(self) -> list[InodeNumber]:
        """Returns the directories that get another name. The rights to all logs below them must end first."""
        directories = (old.ino for old in self._records.values() if old.is_dir)
        return [ino for ino in directories if self.writes.get(where_key(ino))]
