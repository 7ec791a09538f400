"""Serves files to other nodes.

Invariants:
- Only the requested version of a file is sent, as far as the server knows: the file is completely cached, has this
  version, and was not written since. Writes through a memory mapping are not visible here. They change the checksum, so
  the receiver rejects the data. The server does not refuse files that are merely mapped, because the writer may be
  waiting in fsync for the replica.
- Versions of a growing log are prefixes of its backing file (fs.metadata.logs), and are served while it is written.
- For a patch, the version GROWING is whatever a file has now. The receiver verifies it later.
- Peers can read only regular files, by inode number.
- Files that are only partly cached are served, too: each block as soon as it is verified.
- Resources are bounded: MAX_LINKS connections with one request at a time each. A new connection replaces the one that
  was idle for longest.
- Clients that have not authenticated do not count against MAX_LINKS. They have AUTHENTICATION_S to do so, and
  MAX_UNAUTHENTICATED connections. When these are used up, a new client replaces the oldest one from the address that
  has the most.
- Held versions (fs.cache.pins) are served also if their files are deleted or rewritten.
- A file waits for its hashing only behind files of a similar size. The hashing of a deleted version stops.
- The hashing for a large replica or an upload waits during a save. That for a reader does not.
- Uploads yield while large replicas are sent, unless the bandwidth limit leaves room for both.
- Every request is answered soon. If the checksums of a file are not known yet, the answer is a refusal with *retry*.
"""

import contextlib
import logging
import math
import os
import socket
import stat
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Container, Iterator
from dataclasses import replace
from weakref import WeakKeyDictionary

import msgspec
import trio

from fs.cache.downloads.fetcher import Fetcher
from fs.metadata.object_table import ObjectTable
from fs.storage.checksums import MIN_BLOCK_BYTES, Digests, digest, hash_file
from fs.storage.size_classes import hashing_limiters
from fs.threads import run_in_thread
from fs.types import InodeNumber
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.model.content_versions import age_s
from replicator.cluster.transport import messages
from replicator.cluster.transport.lateness import LATE_S
from replicator.cluster.transport.link import Link
from replicator.cluster.transport.messages import (
    MAX_TEXT,
    AnyMessage,
    ProtocolError,
    RefusalKind,
    Refused,
)
from replicator.cluster.transport.part_upload import PartSender
from replicator.cluster.transport.peer_client import BLOCK_WAIT_S
from replicator.priority import PeerPriority
from replicator.replicas.broker import BlockKey, Broker

log = logging.getLogger("ckptfs.peers")

MAX_LINKS = 512
MAX_COUNTED = 4096  # files whose sent bytes are remembered
MAX_UNAUTHENTICATED = 256  # a handshake of 0.1 s survives 2,500 new connections a second
AUTHENTICATION_S = 5.0
REFUSAL_LOG_S = 60.0  # minimum time between log lines about refused connections
IDLE_S = 300.0  # shorter than firewalls remember a connection
HASH_ANSWER_S = LATE_S / 2  # so that a node that is hashing does not look silent
HASH_CHECK_S = 0.5  # between checks whether the version still exists
UNKNOWN_S = 5.0  # an older file of which a node knows nothing was deleted
PIECE_BYTES = MIN_BLOCK_BYTES  # sent at a time; each piece costs the event loop
MAX_PIECES, PIECES_S = 32, 0.2  # a fast link gets as many pieces at once as it takes in this time
FIRST_PIECES = 4
COPY_BYTES = 4 << 20  # a request of this size is taken for a part of a whole copy
PIECES_PER_S = 16  # with a bandwidth limit: small pieces, so that all readers make progress
MIN_PIECE_BYTES = 64 << 10
INLINE_BYTES = 64 << 10  # hashed without a thread, and sent in one write with their header
URGENT_BYTES = 1 << 20  # smaller transfers end before a pause of the uploads could help
BROKEN = (EOFError, OSError, ProtocolError, trio.BrokenResourceError, trio.TooSlowError)


async def _refuse_command(message: messages.RunCommand) -> bytes | None:
    return None


async def _no_pause() -> None:
    """Cannot be cancelled, so the hashing begins also if the time for an answer is over."""


async def _refuse_question(question: messages.Question) -> object:
    raise Refused("this node answers no questions")


class PeerServer:
    """Answers the requests of other nodes.

    *accept* authenticates a client (`Link.accept`).
    *broker* knows which node has a block. *blocks* has the blocks of partly cached files.
    *rate_bytes_s*: bandwidth limit (0: none).
    *on_damage* is called with the inode and version of a file that another node reports as damaged.
    *on_command* runs a command of another node, and returns None if this node does not publish.
    *on_question* returns the answer to a question, or raises Refused.
    *is_replicating* returns whether a node fetches a file as one of its holders, and not for a reader.
    *wait_for_save*: see replicator.save_pause.
    """

    def __init__(
        self,
        inodes: Inodes,
        accept: Callable[[trio.SocketStream], Awaitable[Link]],
        broker: Broker,
        blocks: Fetcher,
        sender: PartSender | None = None,
        *,
        rate_bytes_s: float = 0.0,
        on_damage: Callable[[int, int], None] = lambda ino, version: None,
        on_command: Callable[[messages.RunCommand], Awaitable[bytes | None]] = _refuse_command,
        on_question: Callable[[messages.Question], Awaitable[object]] = _refuse_question,
        is_replicating: Callable[[str, int], bool] = lambda node, ino: True,
        wait_for_save: Callable[[], Awaitable[None]] = _no_pause,
    ) -> None:
        self.wait_for_save = wait_for_save
        self._is_replicating = is_replicating
        self._on_question = on_question
        self._on_command = on_command
        self.rate_bytes_s = rate_bytes_s
        self._on_damage = on_damage
        self._broker = broker
        self._blocks = blocks
        self._sender = sender
        self._priority = PeerPriority() if sender is None else sender.priority
        self._kept = inodes.kept
        self._is_written = inodes.is_written
        self._previous_logs = inodes.previous_logs
        self._index = inodes.index
        self._open_files = inodes.open_files
        self._accept = accept
        self._digests = ObjectTable(inodes.index)
        self._held = inodes.open_files.pins.held
        self._hash_limiters = hashing_limiters()
        self._hashing: dict[tuple[int, int], trio.Event] = {}
        self._links = trio.CapacityLimiter(MAX_LINKS)
        self._idle: OrderedDict[Link, trio.CancelScope] = OrderedDict()
        self._sending: dict[trio.CancelScope, str] = {}  # the receivers of files
        self._unauthenticated: dict[trio.CancelScope, str] = {}  # addresses, the oldest first
        self._refusal_logged_s = -math.inf
        self.sent_bytes = 0
        self._sent_by_file: OrderedDict[int, int] = OrderedDict()
        self._next_send_s = 0.0
        self._pieces: WeakKeyDictionary[Link, int] = WeakKeyDictionary()

    async def run(
        self,
        listener: trio.SocketListener,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Accepts connections until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            await trio.serve_listeners(self._serve, [listener])

    # connections

    async def _serve(self, stream: trio.SocketStream) -> None:
        """Serves one connection. Errors end this connection only."""
        try:
            link = await self._authenticate(stream)
            if link is None:
                return
            if not self._links.available_tokens and self._idle:
                _, scope = self._idle.popitem(last=False)
                scope.cancel()
            async with self._links:
                await self._serve_requests(link)
        except BROKEN as error:
            log.info("connection from another node ended: %s", error.__cause__ or error)
        except Exception:
            log.exception("connection from another node failed")
        finally:
            with trio.CancelScope(shield=True):
                await trio.aclose_forcefully(stream)

    async def _authenticate(self, stream: trio.SocketStream) -> Link | None:
        """Checks that the client is the node that it claims to be. Returns None if it is refused."""
        address = str(stream.socket.getpeername()[0])
        if len(self._unauthenticated) >= MAX_UNAUTHENTICATED:
            most, _ = Counter(self._unauthenticated.values()).most_common(1)[0]
            oldest = next(scope for scope, of in self._unauthenticated.items() if of == most)
            del self._unauthenticated[oldest]
            oldest.cancel()
        reason = "authentication timed out"
        with trio.move_on_after(AUTHENTICATION_S) as scope:
            self._unauthenticated[scope] = address
            try:
                # allocate no TLS buffers for silent clients
                if not await stream.socket.recv(1, socket.MSG_PEEK):
                    return None  # a probe
                return await self._accept(stream)
            except BROKEN as error:
                reason = str(error.__cause__ or error)
            finally:
                self._unauthenticated.pop(scope, None)
        if trio.current_time() > self._refusal_logged_s + REFUSAL_LOG_S:
            log.warning("refused a connection from %s: %s", address, reason)
            self._refusal_logged_s = trio.current_time()
        return None

    async def _serve_requests(self, link: Link) -> None:
        while True:
            with trio.move_on_after(IDLE_S) as scope:
                self._idle[link] = scope
                try:
                    message = await link.receive()
                except EOFError, trio.BrokenResourceError:
                    return  # the client has closed an idle connection
                finally:
                    self._idle.pop(link, None)
            if scope.cancelled_caught:
                return  # also if another client needs the connection
            try:
                answer = await self._answer(link, message)
            except Refused as error:
                answer = messages.Rejection(error.kind, str(error)[:MAX_TEXT])
            del message  # an idle connection keeps no request
            if answer is not None:
                await link.send(answer)
            if self._links.statistics().tasks_waiting:
                return

    # requests

    async def _answer(self, link: Link, message: AnyMessage) -> AnyMessage | None:
        """Returns the answer to a request; None: it has been sent. Raises Refused."""
        if isinstance(message, messages.WhoHasBlocks):
            # the broker knows files by their number in the cluster
            block = BlockKey(message.ino, message.version, message.offset)
            named = self._broker.name_reader_of_many(block, message.count, link.peer)
            return messages.ReadBlocksFrom(*named)
        if isinstance(message, messages.Question | messages.RunCommand | messages.FetchSmall):
            body = await self._body_for(message)
            await link.send(messages.Chunk(len(body)), body)
            return None
        if not isinstance(message, messages.FileRequest):
            raise ProtocolError(f"unexpected request: {type(message).__name__}")
        ino, version = self._index.node_ids.node(message.ino), message.version
        if isinstance(message, messages.Fetch):
            await self._send_range(link, ino, message)
            return None
        if isinstance(message, messages.Describe):
            return await self._describe(link, ino, version)
        if isinstance(message, messages.AwaitBlock):
            return await self._await_block(ino, version, message.offset)
        if isinstance(message, messages.ReportDamage):
            self._on_damage(ino, version)
        return messages.Done()

    async def _body_for(
        self, message: messages.Question | messages.RunCommand | messages.FetchSmall
    ) -> bytes:
        """Returns the encoded answer to a request. Raises Refused."""
        if isinstance(message, messages.FetchSmall):
            return msgspec.msgpack.encode([self._read_small(*file) for file in message.files])
        if not isinstance(message, messages.RunCommand):
            return msgspec.msgpack.encode(await self._on_question(message))
        if (output := await self._on_command(message)) is None:
            raise Refused("this node is not the elected node", retry=True)
        return output

    @contextlib.contextmanager
    def _open(self, ino: int, version: int) -> Iterator[tuple[int, int]]:
        """Opens a version of a file; yields the descriptor and the size. Raises Refused if it cannot be read now."""
        fd, size = self._find(ino, version)
        try:
            yield fd, size
        finally:
            self._open_files.arena.reclaimer.close(fd)

    def _find(self, ino: int, version: int) -> tuple[int, int]:
        snapshot = self._open_files.pins.snapshots.get(self._index.version_id(ino, version))
        if snapshot is not None and not snapshot.is_lost:
            return os.dup(snapshot.fd), snapshot.attr.size
        kept = self._held.open(self._index.version_id(ino, version))
        if kept is None:
            kept = self._kept.open(ino, version)
        if kept is not None:
            return kept, self._held.size_of(self._index.version_id(ino, version), kept)
        previous = self._previous_logs.readable(self._index.node_ids.ino(ino), version)
        if previous is not None:
            return os.open(self._previous_logs.path(previous), os.O_RDONLY), previous.size
        attr = self._index.attr(ino)
        if attr is None or attr.version < version:
            is_coming = attr is not None or age_s(version) < UNKNOWN_S
            raise Refused("this node does not know the file yet", retry=is_coming)
        if not stat.S_ISREG(attr.mode):
            raise Refused("not a regular file")
        size = self._open_files.logs.size_of(attr, version)
        if size is None:
            size = attr.size
            is_unchanged = ino not in self._open_files.logs and self._kept.is_unchanged_since(
                version, attr
            )
            if not attr.cached or not is_unchanged:
                raise Refused(f"version {version} of the file is not on this node")
            if self._open_files.has_writers(ino) and self._is_written(attr):
                if self._index.version_id(ino, version) in self._held.read:
                    self._open_files.missed[ino] = version
                raise Refused("the file is being written", retry=True)
        try:
            return self._open_files.arena.open(ino, os.O_RDONLY), size
        except FileNotFoundError:
            raise Refused("the file is no longer on this node") from None

    def _require_unchanged(self, ino: int, version: int, fd: int) -> None:
        """Raises Refused unless *fd* still has a version. A saved version moves to another file before a change."""
        with self._open(ino, version) as (now_fd, _):
            fstat = self._open_files.arena.fstat
            if not os.path.samestat(fstat(fd), fstat(now_fd)):
                raise Refused("the file was overwritten meanwhile", retry=True)

    def _read_small(self, number: InodeNumber, version: int) -> messages.SmallFile | None:
        """Returns a whole small file. None: the client has to ask for it alone, as with a bandwidth limit."""
        ino = self._index.node_ids.node(number)
        try:
            with self._open(ino, version) as (fd, size):
                if self.rate_bytes_s or not 0 < size <= messages.SMALL_FILE_BYTES:
                    return None
                if self._open_files.arena.is_in_store(fd):
                    return None
                data = os.pread(fd, size, 0)
                self._require_unchanged(ino, version, fd)
        except OSError, Refused:
            return None
        if len(data) < size:
            return None
        if (digests := self._known_digests(ino, version)) is None:
            digests = Digests(size, MIN_BLOCK_BYTES, digest(data))
            self._remember_digests(ino, version, digests)
        self._count_sent(ino, size)
        return messages.SmallFile(data, digests.whole)

    async def _await_block(self, ino: int, version: int, offset: int) -> messages.Done:
        with trio.move_on_after(BLOCK_WAIT_S):
            if await self._blocks.await_block(ino, version, offset):
                return messages.Done()
            raise Refused("the block is not on this node")
        return messages.Done(is_complete=False)

    async def checksums(self, number: InodeNumber, version: int) -> Digests:
        """Returns the checksums of a version with its piece table, however long the hashing takes. Raises Refused."""
        ino = self._index.node_ids.node(number)
        if self._known_digests(ino, version) is None:
            await self.wait_for_save()
        with self._open(ino, version):
            if self._known_digests(ino, version) is None:
                await self._compute_digests(ino, version)
        if (known := self._known_digests(ino, version)) is None:
            raise Refused("its checksums are not known yet", retry=True)
        return replace(known, pieces=self._digests.piece_table(known))

    async def upload_part(self, order: messages.FileOrder, number: int) -> str:
        """Uploads one part of a local version to the object store, and returns its ETag. Raises as PartSender.send."""
        ino = self._index.node_ids.node(order.ino)
        if self._sender is None:
            raise Refused("this node has no store")
        with self._open(ino, order.version) as (fd, size):
            if known := self._known_digests(ino, order.version):
                known = replace(known, pieces=self._digests.piece_table(known))
            etag = await self._sender.send(order, number, fd, size, known)
            self._require_unchanged(ino, order.version, fd)
        return etag

    def _known_digests(self, ino: int, version: int) -> Digests | None:
        return self._digests.digests(ino, version) or self._kept.digests(ino, version)

    def _remember_digests(self, ino: int, version: int, digests: Digests) -> None:
        attr = self._index.attr(ino)
        if attr is not None and attr.version == version:
            with self._index.transaction():
                self._digests.set_digests(ino, version, digests)
            return
        with self._index.transaction():
            self._digests.set_piece_table(digests, digests.pieces)
        self._kept.note_digests(ino, version, replace(digests, pieces=b""))

    async def _describe(self, link: Link, ino: int, version: int) -> messages.Description:
        with self._open(ino, version) as (_, size):
            digests = self._known_digests(ino, version)
        if digests is None:
            # repeated requests would pause the uploads for as long as the hashing takes
            new_bytes = 0 if (ino, version) in self._hashing else size
            is_read = self._index.version_id(ino, version) in self._held.read
            with trio.move_on_after(HASH_ANSWER_S) as waiting:
                if (
                    new_bytes > URGENT_BYTES
                    and not is_read
                    and self._is_replicating(link.peer, ino)
                ):
                    await self.wait_for_save()
                with self._before_uploads(link, ino, new_bytes):
                    await self._compute_digests(ino, version)
            digests = self._known_digests(ino, version)
            if digests is None and waiting.cancelled_caught:
                raise Refused("its checksums are not known yet", RefusalKind.HASHING)
        if digests is None:
            raise Refused("its checksums cannot be computed now", retry=True)
        return messages.Description(digests.size, digests.block_bytes, digests.blocks)

    async def _compute_digests(self, ino: int, version: int) -> None:
        """Waits until the checksums of a file are computed.

        This continues in the background if the wait is cancelled.
        """
        key = ino, version
        if key not in self._hashing:
            if len(self._hashing) >= MAX_LINKS or self._known_digests(ino, version) is not None:
                return
            self._hashing[key] = trio.Event()
            self._nursery.start_soon(self._store_digests, ino, version)
        await self._hashing[key].wait()

    async def _store_digests(self, ino: int, version: int) -> None:
        try:
            with self._open(ino, version) as (fd, size):
                if size <= INLINE_BYTES:
                    digests, _ = hash_file(fd, size)
                else:
                    digests = await self._hash_in_turn(ino, version, fd, size)
                self._require_unchanged(ino, version, fd)
            self._remember_digests(ino, version, digests)
        except (OSError, EOFError, Refused) as error:
            log.info("cannot compute the checksums of inode %d: %s", ino, error)
        except Exception:
            log.exception("cannot compute the checksums of inode %d", ino)
        finally:
            self._hashing.pop((ino, version)).set()

    async def _hash_in_turn(self, ino: int, version: int, fd: int, size: int) -> Digests:
        """Hashes a large file. Raises Refused as soon as its version no longer exists."""

        def compute() -> Digests:
            return hash_file(fd, size, stop=lambda: has_ended)[0]

        async def watch() -> None:
            with contextlib.suppress(OSError, Refused), watching:
                while True:
                    await trio.sleep(HASH_CHECK_S)
                    self._require_unchanged(ino, version, fd)
            hashing.cancel()

        has_ended, hashing, watching = False, trio.CancelScope(), trio.CancelScope()
        self._nursery.start_soon(watch)
        try:
            with hashing:
                limiter = self._hash_limiters.of(size)
                return await run_in_thread(compute, limiter=limiter, abandon_on_cancel=True)
            raise Refused("the file was deleted or overwritten meanwhile")
        finally:
            has_ended = True
            watching.cancel()

    async def _send_range(self, link: Link, ino: int, wanted: messages.Fetch) -> None:
        """Sends a range of a file.

        A writer that replaces the file meanwhile creates another backing file. The receiver detects writes in place by
        the checksum.
        """
        offset, count = wanted.offset, wanted.size_bytes
        if wanted.version == messages.GROWING:
            await self._send_growing(link, ino, offset, count)
            return
        with self._blocks.lend(ino, wanted.version, offset, count) as partly_cached:
            if partly_cached is not None:
                await self._send_file(link, ino, partly_cached, offset, count)
                return
        with self._open(ino, wanted.version) as (fd, size):
            if offset + count <= size:
                await self._send_file(link, ino, fd, offset, count)
                return
        # the piece table follows the last byte (fs.storage.piece_tables)
        digests = self._known_digests(ino, wanted.version)
        table = b"" if digests is None else self._digests.piece_table(digests)
        if (offset, count) != (size, len(table)):
            raise Refused("the range exceeds the end of the file")
        await link.send(messages.Chunk(count), table)

    async def _send_growing(self, link: Link, ino: int, offset: int, count: int) -> None:
        attr, arena = self._index.attr(ino), self._open_files.arena
        if attr is None or not attr.cached or self._open_files.stamp(ino) is None:
            raise Refused("the file is not on this node")
        with arena.opened(ino, os.O_RDONLY) as fd:
            if offset + count > os.fstat(fd).st_size:
                raise Refused("the range exceeds the end of the file")
            await self._send_file(link, ino, fd, offset, count)

    async def _send_file(self, link: Link, ino: int, fd: int, offset: int, count: int) -> None:
        arena = self._open_files.arena
        if count <= INLINE_BYTES and not (self.rate_bytes_s or arena.is_in_store(fd)):
            data = os.pread(fd, count, offset)
            if len(data) < count:
                raise EOFError(f"the file ends {count - len(data)} bytes early")
            await link.send(messages.Chunk(count), data)
            self._count_sent(ino, count)
            return
        kind = messages.LongChunk if count > messages.MAX_CHUNK_BYTES else messages.Chunk
        await link.send(kind(count))
        end, is_urgent = offset + count, self._is_urgent(link, ino, count)
        before_uploads = self._priority.serving_peer if is_urgent else contextlib.nullcontext
        while offset < end:
            piece = await self._limit_rate(
                min(end - offset, self._pieces.get(link, FIRST_PIECES) * PIECE_BYTES)
            )
            began_s = trio.current_time()
            with before_uploads(), self._while_member(link.peer):
                await link.send_file(fd, offset, piece)
            if piece >= PIECE_BYTES:
                each_s = (trio.current_time() - began_s) * PIECE_BYTES / piece
                self._pieces[link] = math.ceil(PIECES_S / max(each_s, PIECES_S / MAX_PIECES))
            offset += piece
            self._count_sent(ino, piece)
            if is_urgent:
                rest_bytes = arena.fstat(fd).st_size - self.sent_bytes_of(ino)
                expects_more = min(count, rest_bytes) >= COPY_BYTES
                self._priority.note_request(ino, piece, expects_more=expects_more)

    @contextlib.contextmanager
    def _while_member(self, node: str) -> Iterator[None]:
        with trio.CancelScope() as scope:
            self._sending[scope] = node
            try:
                yield
            finally:
                del self._sending[scope]
        if scope.cancelled_caught:
            raise EOFError(f"node {node} has left the cluster")

    def members_changed(self, members: Container[str]) -> None:
        """Ends the sends to nodes that have died. Until their time limit, a deleted file would keep its memory."""
        for scope, node in self._sending.items():
            if node not in members:
                scope.cancel()

    def _count_sent(self, ino: int, size_bytes: int) -> None:
        self.sent_bytes += size_bytes
        self._sent_by_file[ino] = self._sent_by_file.pop(ino, 0) + size_bytes
        if len(self._sent_by_file) > MAX_COUNTED:
            self._sent_by_file.popitem(last=False)

    def _is_urgent(self, link: Link, ino: int, size_bytes: int) -> bool:
        """Returns whether a pause of the uploads would complete a replica sooner."""
        if size_bytes < URGENT_BYTES or self.rate_bytes_s or self._sender is None:
            return False
        return self._is_replicating(link.peer, ino)

    def _before_uploads(
        self, link: Link, ino: int, size_bytes: int
    ) -> contextlib.AbstractContextManager[None]:
        if not self._is_urgent(link, ino, size_bytes):
            return contextlib.nullcontext()
        return self._priority.serving_peer()

    def sent_bytes_of(self, ino: int) -> int:
        """Returns how many bytes of a file were sent recently."""
        return self._sent_by_file.get(ino, 0)

    async def _limit_rate(self, wanted_bytes: int) -> int:
        """Waits until the bandwidth limit allows more data, and returns how many of *wanted_bytes*."""
        if not self.rate_bytes_s:
            return wanted_bytes
        count = int(min(wanted_bytes, max(MIN_PIECE_BYTES, self.rate_bytes_s / PIECES_PER_S)))
        send_s = max(trio.current_time(), self._next_send_s)
        self._next_send_s = send_s + count / self.rate_bytes_s
        await trio.sleep_until(send_s)
        return count
