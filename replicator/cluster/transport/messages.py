"""Messages between nodes: their types, limits and encoding.

Invariants:
- All numbers in a received message are within their limits; otherwise `take_message` raises ProtocolError. Names from a
  peer are used for messages and logs only, never to open files. Checksums are XXH3-128 (16 bytes).
- A message is used only after it is complete and its checksum matches. A peer that sends slowly or endlessly occupies
  the memory of two messages at most.
- Both sides begin with Hello. Then the client sends one request at a time, and the server answers it. If that is not
  possible, the client closes the connection, so an answer always belongs to the last request.
- A new message gets the next tag, and goes only to nodes whose release knows it: others would close the connection.
  The gaps are tags of older releases, and stay unused.

A frame consists of MAGIC, the length of the message, its XXH3-64 checksum, and the message (msgpack). After a Chunk
follow the bytes that it announces.
"""

import enum
import struct
from typing import Annotated

import msgspec
import xxhash

from fs.errors import CkptfsError
from fs.storage.base import MAX_HALVINGS
from fs.storage.checksums import DIGEST_BYTES, MAX_BLOCKS, MIN_BLOCK_BYTES
from fs.types import InodeNumber

VERSION = 6
MAGIC = b"ckpf"
FRAME = struct.Struct("<4sIQ")  # magic, length and XXH3-64 of the message
MAX_MESSAGE_BYTES = 8 << 10
RECEIVE_BYTES = FRAME.size + MAX_MESSAGE_BYTES  # at a time, so that little follows a message
MAX_CHUNK_BYTES = 16 << 20
MAX_RANGE_BYTES = 1 << 30
MAX_FILE_BYTES = 5 << 40
MAX_TEXT = 1024
MAX_PARTS = 10_000
MAX_PART_BYTES = 5 << 30
MAX_COMMAND_BYTES = 6 << 10
MAX_GROUPS = 256
SMALL_FILE_BYTES = 256 << 10
MAX_SMALL_FILES = 32  # in one request
GROWING = (1 << 63) - 1  # in place of a version: the bytes that a file has now
MAX_SNAPSHOTS = 400  # files in one message
MAX_ORDERS = 128  # for one node at a time

_Ino = Annotated[InodeNumber, msgspec.Meta(ge=1, le=(1 << 63) - 1)]
_Version = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_Size = Annotated[int, msgspec.Meta(ge=0, le=MAX_FILE_BYTES)]
_ChunkSize = Annotated[int, msgspec.Meta(ge=1, le=MAX_CHUNK_BYTES)]
_RangeSize = Annotated[int, msgspec.Meta(ge=1, le=MAX_RANGE_BYTES)]
_BlockCount = Annotated[int, msgspec.Meta(ge=1, le=MAX_BLOCKS)]
_Text = Annotated[str, msgspec.Meta(max_length=MAX_TEXT)]
_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
_Digest = Annotated[bytes, msgspec.Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]
_Id = Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]
Halvings = Annotated[float, msgspec.Meta(ge=0, le=MAX_HALVINGS)]


class ProtocolError(CkptfsError):
    """A peer violated the protocol; the connection ends."""


class RefusalKind(enum.IntEnum):
    """Why a request cannot be fulfilled."""

    MISSING = 0  # a retry cannot help
    TEMPORARY = 1
    HASHING = 2  # the checksums of the file are being computed
    STORE = 3  # the object store refuses this node


class Refused(Exception):
    """A request cannot be fulfilled. *retry* is short for the *kind* TEMPORARY."""

    def __init__(
        self, reason: str, kind: RefusalKind = RefusalKind.MISSING, *, retry: bool = False
    ) -> None:
        super().__init__(reason)
        self.kind = RefusalKind.TEMPORARY if retry else kind
        self.retry = self.kind is not RefusalKind.MISSING


class Message(
    msgspec.Struct, frozen=True, tag_field="t", array_like=True, forbid_unknown_fields=True
):
    """Base class of all messages."""


class FileRequest(Message, frozen=True):
    """Base class of requests about a version of a file."""

    ino: _Ino
    version: _Version


class Hello(Message, frozen=True, tag=1):
    """First message in each direction."""

    version: int
    cluster: _Name
    node: _Name

    def check(self, peer: AnyMessage) -> Hello:
        """Returns the first message of a peer if it belongs to the same cluster. Raises ProtocolError."""
        if isinstance(peer, Refusal):
            raise ProtocolError(peer.reason)
        if not isinstance(peer, Hello):
            raise ProtocolError(f"peer sends {type(peer).__name__} before Hello")
        if peer.version != self.version:
            raise ProtocolError(
                f"node {peer.node} uses protocol version {peer.version}, this node {self.version}: run the same "
                "version of ckptfs on all nodes"
            )
        if peer.cluster != self.cluster:
            raise ProtocolError(
                f"node {peer.node} belongs to cluster {peer.cluster}, not {self.cluster}"
            )
        if peer.node == self.node:
            raise ProtocolError(f"peer has the name of this node: {peer.node}")
        return peer


class Refusal(Message, frozen=True, tag=2):
    """Rejects the client in place of a Hello. *retry* is always false, but release 0.9.0 requires the field."""

    reason: _Text
    retry: bool


class Done(Message, frozen=True, tag=3):
    """Confirms a request. *is_complete*: if not, the client should ask again."""

    is_complete: bool = True


class Describe(FileRequest, frozen=True, tag=4):
    """Asks for the checksums of a version of a file. Answered by Description."""


class Description(Message, frozen=True, tag=5):
    """Checksums of each block of *block_bytes* of a file (fs.storage.checksums)."""

    size_bytes: _Size
    block_bytes: Annotated[int, msgspec.Meta(ge=MIN_BLOCK_BYTES, le=MAX_FILE_BYTES)]
    blocks: Annotated[bytes, msgspec.Meta(max_length=MAX_BLOCKS * DIGEST_BYTES)]

    def __post_init__(self) -> None:
        if len(self.blocks) != -(-self.size_bytes // self.block_bytes) * DIGEST_BYTES:
            raise ValueError("the number of checksums does not match the size")


class Fetch(FileRequest, frozen=True, tag=6):
    """Asks for a range of a version of a file. Answered by Chunk."""

    offset: _Size
    size_bytes: _ChunkSize


class Chunk(Message, frozen=True, tag=7):
    """Announces *size_bytes* bytes. If they are of a file, the receiver verifies them with the block's checksum."""

    size_bytes: _ChunkSize


class ReportDamage(FileRequest, frozen=True, tag=10):
    """Reports that the receiver's copy of a file does not match its checksums. Answered by Done."""


class AwaitBlock(FileRequest, frozen=True, tag=14):
    """Asks for an answer as soon as the receiver has a block that it is downloading.

    Answered by Done, which is not complete while the download continues.
    """

    offset: _Size


class RunCommand(Message, frozen=True, tag=15):
    """Asks the publishing node to run a command for a user of the sender. Answered by Chunk.

    *command* is a line of the control socket (mount.protocol.wire), and so is the answer.
    """

    command: Annotated[bytes, msgspec.Meta(max_length=MAX_COMMAND_BYTES)]
    uid: _Id
    groups: Annotated[tuple[_Id, ...], msgspec.Meta(max_length=MAX_GROUPS)]


class FetchSmall(Message, frozen=True, tag=16):
    """Asks for whole files of at most SMALL_FILE_BYTES, by inode and version. Answered by a Chunk of `SmallFile`s."""

    files: Annotated[list[tuple[_Ino, _Version]], msgspec.Meta(max_length=MAX_SMALL_FILES)]


class SmallFile(msgspec.Struct, frozen=True, array_like=True):
    """Contents of a file, and the checksum that the sender has recorded for them."""

    data: Annotated[bytes, msgspec.Meta(max_length=SMALL_FILE_BYTES)]
    whole: _Digest


def decode_small_files(body: bytes | memoryview, count: int) -> list[SmallFile | None]:
    """Decodes the answer to a request for *count* files. None: not sent. Raises ProtocolError."""
    try:
        files = msgspec.msgpack.decode(body, type=list[SmallFile | None])
    except (msgspec.DecodeError, RecursionError) as error:
        raise ProtocolError(f"invalid list of files: {error}") from None
    if len(files) != count:
        raise ProtocolError(f"sent {len(files)} files instead of {count}")
    return files


class Rejection(Message, frozen=True, tag=17):
    """Rejects a request. *reason* is only for people."""

    kind: RefusalKind
    reason: _Text


class PreviousRequest(Message, frozen=True, tag=19):
    """Asks which previous copy of a file the receiver has (replicator.replicas.fallback.offers)."""

    previous_of: _Ino


class ProgressRequest(Message, frozen=True, tag=20):
    """Asks whether the queue with a copy advances (replicator.replicas.queue_progress)."""

    queued_inode: _Ino


class HoldRequest(Message, frozen=True, tag=21):
    """Says which versions the node *reader* has open, and which no longer (replicator.replicas.hold_requests)."""

    reader: _Name
    hold: list[tuple[_Ino, _Version]]
    release: list[tuple[_Ino, _Version]]


class CopySource(msgspec.Struct, frozen=True):
    """An object in the store."""

    key: str
    etag: str
    size_bytes: _Size


class FileOrder(msgspec.Struct, frozen=True):
    """Asks for all parts of a version in a multipart upload. Without an *upload_id*, it asks only for checksums.

    *whole*: the checksum of the file. *may_have_parts*: an earlier order may have uploaded some.
    *meta*: begin a multipart upload with these metadata and the checksums. *stores_table*: put the piece table into
    the store, instead of reporting it. *source*: copy the parts from this object. Release 0.8.0 ignores that, and
    uploads them if it has the version.
    """

    ino: _Ino
    version: _Version
    whole: bytes = b""
    key: str = ""
    upload_id: str = ""
    part_bytes: Annotated[int, msgspec.Meta(ge=1, le=MAX_PART_BYTES)] = MAX_PART_BYTES
    may_have_parts: bool = False
    meta: dict[str, str] = {}
    stores_table: bool = False
    source: CopySource | None = None
    run: tuple[str | None, bool] = (None, False)  # a fs.fair_limiter.Run

    @property
    def id(self) -> int:
        """The same number for the same work, whichever node orders it."""
        work = self.ino, self.version, self.key, self.upload_id
        return xxhash.xxh3_64_intdigest(msgspec.msgpack.encode(work))


class Poll(Message, frozen=True, tag=22):
    """Gives *new* orders, and asks about all *wanted* ones (replicator.writeback.cluster.order_messages).

    The other orders of *sender* end. *halvings*: see fs.storage.pace. *retries_now*: a user wants failed requests
    repeated at once.
    """

    sender: str
    wanted: Annotated[list[int], msgspec.Meta(max_length=MAX_ORDERS)]
    new: list[FileOrder]
    halvings: Halvings = 0.0
    retries_now: bool = False


class FetchRange(Fetch, frozen=True, tag=23):
    """A Fetch of more than MAX_CHUNK_BYTES. Answered by LongChunk."""

    size_bytes: _RangeSize


class LongChunk(Chunk, frozen=True, tag=24):
    """A Chunk that the receiver passes on while it arrives."""

    size_bytes: _RangeSize


class WhoHasBlocks(FileRequest, frozen=True, tag=25):
    """Asks a broker from which node to read blocks (replicator.replicas.broker). Answered by ReadBlocksFrom.

    They are *count* neighbouring blocks of MIN_BLOCK_BYTES, and begin at *offset*.
    """

    offset: _Size
    count: _BlockCount


class ReadBlocksFrom(Message, frozen=True, tag=26):
    """*node* has the first *count* blocks, or is downloading them. None: read them from the source."""

    node: _Name | None
    count: _BlockCount


class CopyEarly(Message, frozen=True, tag=27):
    """Offers *files* that a node of 0.9.0 is still writing. The answer lists the accepted ones: none."""

    sender: _Name
    files: list[object]
    is_paused: bool


class SnapshotStep(enum.IntEnum):
    PAUSE = 0
    TAKE = 1
    KEEP = 2
    END = 3


class SnapshotOrder(Message, frozen=True, tag=28):
    """One step of an order for snapshots of open files (fs.posix.snapshots)."""

    id: _Version
    step: SnapshotStep
    files: Annotated[list[_Ino], msgspec.Meta(max_length=MAX_SNAPSHOTS)] = []
    edited: Annotated[list[_Ino], msgspec.Meta(max_length=MAX_SNAPSHOTS)] = []


class CopySynced(Message, frozen=True, tag=29):
    """Asks a holder for the copy of a version that an fsync on *sender* waits for (replicas.fallback.sync_order)."""

    sender: _Name
    ino: _Ino
    version: _Version


class PiecesRequest(Message, frozen=True, tag=30):
    """Asks the sender of CopySynced for the checksums of the file's pieces (replicator.replicas.fallback.pieces)."""

    pieces_of: _Ino


class ArrivedChecksum(Message, frozen=True, tag=31):
    """Asks for the checksum that a block of another program's file had when it arrived (fs.cache.sources)."""

    ino: _Ino
    version: _Version
    offset: _Size


class ReachesEtcd(Message, frozen=True, tag=32):
    """Asks whether the receiver can read from etcd now, so that its processes can save."""


# Each is answered by a Chunk with one value in msgpack.
Question = (
    PreviousRequest
    | ProgressRequest
    | HoldRequest
    | Poll
    | CopyEarly
    | SnapshotOrder
    | CopySynced
    | PiecesRequest
    | ArrivedChecksum
    | ReachesEtcd
)
AnyMessage = (
    Hello | Refusal | Done | Describe | Description | Fetch | Chunk
    | ReportDamage | AwaitBlock | RunCommand | FetchSmall
    | Rejection | FetchRange | LongChunk | WhoHasBlocks | ReadBlocksFrom | Question
)  # fmt: skip
_decoder = msgspec.msgpack.Decoder(AnyMessage)


def encode(message: AnyMessage) -> bytes:
    """Encodes a message with its frame. Only its length is checked."""
    data = msgspec.msgpack.encode(message)
    if len(data) > MAX_MESSAGE_BYTES:
        raise ValueError(f"{type(message).__name__} of {len(data)} bytes")
    return FRAME.pack(MAGIC, len(data), xxhash.xxh3_64_intdigest(data)) + data


def take_message(received: bytearray) -> AnyMessage | None:
    """Removes the first message from the received bytes; None: it is not complete. Raises ProtocolError."""
    head = bytes(received[: FRAME.size])
    if not MAGIC.startswith(head[: len(MAGIC)]):
        raise ProtocolError(f"peer is not a ckptfs node: it sent {head[: len(MAGIC)]!r}")
    if len(head) < FRAME.size:
        return None
    _, length, checksum = FRAME.unpack(head)
    if length > MAX_MESSAGE_BYTES:
        raise ProtocolError(f"message of {length} bytes exceeds the limit of {MAX_MESSAGE_BYTES}")
    data = bytes(received[FRAME.size : FRAME.size + length])
    if len(data) < length:
        return None
    if xxhash.xxh3_64_intdigest(data) != checksum:
        raise ProtocolError("message was damaged in transit")
    del received[: FRAME.size + length]
    try:
        message: AnyMessage = _decoder.decode(data)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        raise ProtocolError(f"invalid message: {error}") from None
    return message
