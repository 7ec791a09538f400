"""Records and keys in etcd that are not part of the namespace (for that, see replicator.cluster.names.model.records).

    node/<name>               live node; bound to its lease
    writer                    node that publishes to the object store; bound to its lease; empty: it resigned
    _unsure/<unit>            keys of the objects that the publishing node is changing
    _former/<inode>           widest mode of a file that has lost its object (writeback.transfer.predecessors)
    _upload/<hash of its ID>  UploadRecord (replicator.writeback.cluster.shared_uploads)
    _forced/<key>             inode that a user wants uploaded under this key, whatever the rules say
    _format                   id of the cluster, and version of these records
    _converting               attempt to convert the cluster from an earlier format (mount.upgrade.cluster)
    _converted                ConversionRecord
    _mounts                   number of the arena that joined last (replicator.cluster.joining)
    _arena/<number>           id of an arena that has gone on from a copy on the disk
    _tier                     identity of the object store
    _owner                    ID under which the cluster of a job owns the store; without it, that of the cluster
    _rules                    rules that all nodes apply, as JSON (mount.config.cluster_rules)
    _imported                 whether the objects that existed before the cluster are in the namespace
    _unlisted                 instead of that: they are imported when used (writeback.cluster.directory_import)
    _summary                  files of the whole cluster without enough replicas (replicator.replicas.report)
    _era                      HistoryRecord: changes when lost data is restored (replicator.cluster.names.restoring)
    _fork/<name of an era>    the last revision of that history which this etcd has, after a cluster has healed itself
    _generation               Generation (fs.storage.owner) of a cluster that heals itself
    _witness/<node>           shows a node that etcd has lost data (replicator.cluster.names.lost_by_etcd.witness)
    _epoch/<node>             the worker that may make changes for a node; each of its transactions requires it
    _op/<node>/<slot>         last change of a node in each of its slots
    _recall/<node>/           the log whose right another node has recalled last (names.requests.log_recalls)
    _lock*/, _grace           claims of locks, and their grace period after a restore (replicator.cluster.locks.claims)

Invariant: values from etcd are validated (BadRecord): another version of ckptfs, or a person with etcdctl, may have
written them.
"""

from typing import Annotated, NamedTuple

import msgspec

from fs.types import InodeNumber
from replicator.cluster.etcd import EtcdError

FORMAT = 4


class BadRecord(EtcdError):
    """A value in etcd does not have the format of this version of ckptfs."""


_Unsigned = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]


def owner_name(node: str, incarnation: str) -> str:
    """Combines a node's name with the id of its arena: a node that restarts with an empty arena has lost its files."""
    return f"{node}@{incarnation}"


def node_of(owner: str) -> str:
    """Returns the node's name in an `owner_name`."""
    return owner.partition("@")[0]


class ClusterRecord(msgspec.Struct, frozen=True, array_like=True):
    """Record in etcd that marks a cluster as created. *cluster_id*: random, distinguishes clusters of one name."""

    format: int
    cluster_id: str


def unknown_format(number: int) -> BadRecord:
    """Returns the error for a cluster that this version can neither use nor convert."""
    return BadRecord(
        f"the cluster uses format {number} in etcd, this version of ckptfs uses {FORMAT}: "
        "install the version of ckptfs that the other nodes run"
    )


class ConversionRecord(msgspec.Struct, frozen=True):
    """The end of format 2: name and last revision of etcd's history, and the new numbers of arenas by their ids."""

    history: str
    revision: int
    arenas: dict[str, int]


class OpRecord(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A node's last change in a slot: the attempt, the kernel request that caused it, and the inode.

    If the change has published contents of a file: their version, size and mtime.
    """

    attempt: str
    op_id: int
    ino: InodeNumber
    version: int = 0
    size: int = 0
    mtime_ns: int = 0


class StoredObjectRecord(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Object in the object store: the uploaded inode, version and attributes, and the time of the upload.

    The digests (fs.storage.checksums.Digests) are empty unless it is a regular file.
    """

    ino: Annotated[InodeNumber, msgspec.Meta(ge=1, lt=1 << 61)]
    version: _Unsigned
    size: _Unsigned
    etag: str
    at_ns: int
    mode: _Unsigned
    uid: _Unsigned
    gid: _Unsigned
    mtime_ns: int
    block_bytes: _Unsigned = 0
    blocks: bytes = b""
    names: str = ""


class UploadRecord(msgspec.Struct, frozen=True, array_like=True):
    """Unfinished multipart upload. *whole*: checksum of the file. *attributes*: mode, uid, gid and mtime_ns."""

    key: str
    upload_id: str
    ino: Annotated[InodeNumber, msgspec.Meta(ge=1, lt=1 << 61)]
    version: _Unsigned
    whole: bytes
    part_bytes: _Unsigned
    attributes: tuple[int, int, int, int]


class HistoryRecord(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Id of etcd's history.

    *before*: the name of the history that etcd had lost. *seen*: the last revision of it that has been restored.
    *done*: whether everything has been restored.
    """

    name: str
    before: str = ""
    seen: int = 0
    done: bool = True


class NodeRecord(msgspec.Struct, frozen=True, forbid_unknown_fields=False):
    """Live node, as it describes itself. *domain*: its failure domains, by level (zone, rack, host).

    *unreachable*: nodes from which it failed to read recently, with the reason.
    """

    address: str
    incarnation: str
    domain: dict[str, str] = {}
    arena_bytes: int = 0
    used_bytes: int = 0
    lag_bytes: int = 0
    leaving: bool = False
    # its memory is full of files that are not uploaded yet
    has_memory_pressure: bool = msgspec.field(default=False, name="pressed")
    draining: bool = False  # it waits for all uploads
    has_last_copies: bool = (
        False  # it is stopping, and needs etcd and the elected node until they are stored
    )
    refuses_bytes: int = 0  # it has no room for replicas of this size or larger (0: no limit)
    unreachable: dict[str, str] = {}
    arena: int = 0  # number of its arena
    rules: str = ""  # fingerprint of the rules in its settings
    release: str = ""  # its version of ckptfs; 0.1.0 does not report one
    mounted_ns: int = 0
    settled_ns: int = 0  # since when it has had this lease and no changes for etcd; 0: it has some
    lease: int = 0
    is_dead: bool = False  # set by a probe, which then ends the lease
    has_room_left: bool = False  # its memory pressure is only a forecast
    keeps_port: bool = False  # it refuses connections only if its mount has ended
    # the part of `arena_bytes` and `used_bytes` that is on a local disk; other nodes place replicas by the totals
    disk_bytes: int = 0
    disk_used_bytes: int = 0
    recalls_directories: bool = False  # before it changes them; 0.9.0 does not
    is_cold: bool = False  # its arena is new, and no job has saved or loaded a checkpoint yet


def encode(value: object) -> bytes:
    return msgspec.msgpack.encode(value)


def decode[T](kind: type[T], key: bytes, value: bytes) -> T:
    """Decodes the value of a key. Raises BadRecord."""
    try:
        return msgspec.msgpack.decode(value, type=kind)
    except (msgspec.DecodeError, msgspec.ValidationError) as error:
        raise BadRecord(
            f"etcd: the value of {key!r} is invalid in this version of ckptfs: {error}"
        ) from None


FORMAT_KEY, MOUNTS_KEY, STORE_KEY, IMPORTED_KEY = b"_format", b"_mounts", b"_tier", b"_imported"
UNLISTED_KEY, ARENA_KEY = b"_unlisted", b"_arena/%d"
WRITER_KEY, SUMMARY_KEY, HISTORY_KEY = b"writer", b"_summary", b"_era"
RULES_KEY, OWNER_ID_KEY, GENERATION_KEY = b"_rules", b"_owner", b"_generation"
CONVERTING_KEY, CONVERTED_KEY = b"_converting", b"_converted"
# key prefixes
NODES, UNSURE, FORCED, FORMER = b"node/", b"_unsure/", b"_forced/", b"_former/"
UPLOADS, HEARTBEATS, FORKS, OPS = b"_upload/", b"_heartbeat/", b"_fork/", b"_op/"
# values of WRITER_KEY: any node may be elected at once; no node may be elected yet
NOBODY, GATE = b"", b"@starting"


class NodeId(NamedTuple):
    """The name of a node, and the number of its arena."""

    name: str
    arena: int


def prefix_of(cluster: str) -> bytes:
    """Returns the beginning of all keys of a cluster."""
    return f"/ckptfs/{cluster}/".encode()


def node_key(node: str) -> bytes:
    return NODES + node.encode()


def epoch_key(node: str) -> bytes:
    return b"_epoch/" + node.encode()


def ops_head(node: str) -> bytes:
    return OPS + node.encode() + b"/"


def recall_key(node: str) -> bytes:
    return b"_recall/" + node.encode() + b"/"


def unsure_key(unit: str) -> bytes:
    return UNSURE + unit.encode(errors="surrogatepass")


def forced_key(key: str) -> bytes:
    return FORCED + key.encode(errors="surrogatepass")
