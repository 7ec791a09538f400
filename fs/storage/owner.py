"""The record that names the owner of a store. Quick to import; fs.storage.ownership has the rules of a claim."""

import contextlib
import socket
import time
from typing import Annotated

import msgspec

from fs.errors import CodedError
from fs.safety_times import TERM_S
from fs.storage.base import (
    ABSENT,
    OWNER_BYTES,
    OWNER_KEY,
    ObjectArchived,
    ObjectMissing,
    ObjectStore,
    TransferDamaged,
)
from fs.storage.liveness import LifeEvidence, SilenceLimit
from fs.storage.process import Process

STORE_FORMAT = 1  # of object metadata and of the hidden objects
UNDECODABLE = msgspec.DecodeError, RecursionError, UnicodeError
# A read-only node of a cluster still needs the store, because it uploads for the other nodes.
HOW_TO_READ = "to read beside it, pass --read-only without --new-cluster, --join or --cluster"


class Owned(CodedError):
    """Another mount owns the store."""


class OwnerUnknown(Owned):
    """The store may have a live owner. Watching its record will tell."""


class Generation(msgspec.Struct, frozen=True):
    """One life of a cluster's own etcd. *by*: the ID of the node that has begun it. *is_ready*: nodes may use it."""

    number: Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)] = 0
    by: str = ""
    is_ready: bool = True

    def outdates(self, other: Generation) -> bool:
        return self.is_ready and self.number > other.number


class ListedNode(msgspec.Struct, frozen=True):
    """A node with a current copy of etcd's database. *id*: "" under 0.8.0. *is_member*: of etcd; otherwise a spare."""

    id: str
    host: Annotated[str, msgspec.Meta(pattern=r"^[0-9A-Fa-f:.]{2,45}\Z")]
    port: Annotated[int, msgspec.Meta(ge=1, le=65532)]
    is_member: bool = True


class ClusterAddress(msgspec.Struct, frozen=True):
    """How to find a cluster that runs its own etcd (mount.forming.ownership.takeover_decision). It holds no secret.

    *authority*: the SHA-256 of its CA certificate. *led_ns*: the last renewal by a node with a quorum, or by the node
    that prepares the generation. *has_mark*: the cluster keeps a mark (fs.storage.use_mark), as 0.9.0 does not.
    """

    authority: str
    generation: Generation
    nodes: tuple[ListedNode, ...] = ()
    led_ns: int = 0
    has_mark: bool = False


class Owner(msgspec.Struct, frozen=True):
    """The owner of a store. *id*: ID of the arena, or of the cluster. *process*: None for a cluster.

    *term_s*: for how long another must watch this record stay the same, before it takes the store.
    """

    id: str
    name: str
    process: Process | None = None
    renewed_ns: int = 0
    released: bool = False
    format: int = STORE_FORMAT
    cluster: ClusterAddress | None = None
    term_s: Annotated[float, msgspec.Meta(ge=0, le=3600)] = TERM_S

    @property
    def expiry(self) -> SilenceLimit:
        """The record's age counts only for a job, whose term is shorter: it renews more often."""
        return SilenceLimit(max(TERM_S, self.term_s), self.term_s)

    @classmethod
    def of_mount(cls, arena_id: str, run_dir: str, supervisor_pid: int) -> Owner:
        """Describes the mount with the run directory *run_dir*."""
        name = f"mount {run_dir} on {socket.gethostname()}"
        return cls(arena_id, name, Process.of(supervisor_pid))

    def evidence_for(self, other: Owner) -> LifeEvidence:
        """Returns what *other* learns from this record, and from the processes of its own machine."""
        if self.released or self.process is None or other.process is None:
            return LifeEvidence(self.age_s(), has_left=self.released)
        if self.process.is_visible_from(other.process):
            is_running = self.process.is_running()
            return LifeEvidence(self.age_s(), has_left=not is_running, exists=is_running)
        # Its container was restarted. A reboot is no proof, because two machines can have one host name.
        has_left = self.name == other.name and self.process.boot_id == other.process.boot_id
        return LifeEvidence(self.age_s(), has_left=has_left)

    def age_s(self) -> float:
        return max(0, time.time_ns() - self.renewed_ns) / 1e9

    def refusal(self, store: ObjectStore) -> str:
        """Returns the message for another mount that wants the store."""
        joining = "" if self.cluster is None else "join it with --cluster auto or its token, "
        return (
            f"{store.describe()} belongs to {self.name}, which renewed its ownership lease {self.age_s():.0f} s ago: "
            f"{joining}unmount that one or choose another prefix; if it is dead, wait "
            f"{self.expiry.total_s:.0f} s or mount with --take-over; {HOW_TO_READ}"
        )


def waiting_for(store: ObjectStore, owner: Owner | None, term_s: float) -> str:
    """Returns the message of a mount that watches the record of an *owner*; None: a missing one."""
    if owner is not None:
        return f"waiting up to {term_s:.0f} s for {owner.name}, which owns {store.describe()}, to answer or to expire"
    return (
        f"waiting up to {term_s:.0f} s for the owner of {store.describe()} to answer or to expire: the store has "
        f"been used, but {OWNER_KEY} is missing or damaged"
    )


class _StoreFormat(msgspec.Struct):
    format: int = 1


def require_known_format(store: ObjectStore, owner_record: bytes) -> None:
    """Raises Owned if a newer version of ckptfs has changed the format of the store."""
    with contextlib.suppress(*UNDECODABLE):
        number = msgspec.json.decode(owner_record, type=_StoreFormat).format
        if number > STORE_FORMAT:
            raise Owned(
                f"{store.describe()}: has format {number}, which this version of ckptfs cannot read: "
                "install the newer version that wrote it; nothing was changed"
            )


def decode_owner(data: bytes) -> Owner | None:
    try:
        return msgspec.json.decode(data, type=Owner)
    except UNDECODABLE:
        return None


def read_record(store: ObjectStore, prefix: str = "") -> tuple[Owner | None, str]:
    """Returns the owner of a prefix, if it has a valid record, and the ETag of the record. Raises StoreError, Owned."""
    try:
        data, info = store.read(prefix + OWNER_KEY, OWNER_BYTES)
    except ObjectMissing:
        return None, ABSENT
    except (TransferDamaged, ObjectArchived) as error:
        info = store.head(prefix + OWNER_KEY)
        if isinstance(error, TransferDamaged) and info.size <= OWNER_BYTES:
            raise  # a broken connection does not show that the store is free
        return None, info.etag
    if not prefix:
        require_known_format(store, data)
    return decode_owner(data), info.etag


def read_owner(store: ObjectStore) -> Owner:
    """Raises StoreError, or one of UNDECODABLE."""
    return msgspec.json.decode(store.read(OWNER_KEY, OWNER_BYTES)[0], type=Owner)


def last_owner(store: ObjectStore) -> str:
    """Returns the ID of the last owner of a store; "" if it has no valid record. Raises StoreError."""
    with contextlib.suppress(ObjectMissing, *UNDECODABLE):
        return read_owner(store).id
    return ""


def release_ended(store: ObjectStore, owner_id: str, new_id: str = "") -> bool:
    """Releases the claim of an owner whose mounts have all ended. Returns False if the store has another one.

    *new_id*: takes its place as the last owner. Raises StoreError, Owned.
    """
    data, info = store.read(OWNER_KEY, OWNER_BYTES)
    require_known_format(store, data)
    owner = decode_owner(data)
    if owner is None or owner.id != owner_id:
        return False
    record = msgspec.structs.replace(owner, id=new_id or owner_id, released=True)
    if record != owner:
        store.put(OWNER_KEY, msgspec.json.encode(record), {}, info.etag)
    return True
