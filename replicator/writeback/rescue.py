"""Copies the files that the store lacks into a folder of the store, for a node that stops without etcd.

Invariants:
- The node cannot know whether its cluster lives on. So it needs no claim, creates objects only in the folder, and
  deletes none. It replaces only its own copy of a file that was still open.
- All nodes of a cluster use the same folder, so that the shards of a save meet there. A node copies its replicas too,
  because the other holder may be dead, or may rely on this one.
- Indexes, pointers, empty markers and symlinks follow the other files of this node.
- The folder is private: the directories above a file may have kept other users from it.
- A version counts as stored only if the store has shown it, or has had it (replicator.writeback.leftover_files).
"""

import contextlib
import hashlib
import os
import stat
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

import msgspec
import trio

from fs.checkpoints.kinds import POINTER, STATE, kind_of
from fs.checkpoints.names import ASIDE
from fs.errors import CkptfsError
from fs.metadata.bucket_entries import read_object
from fs.metadata.database import Index
from fs.policy.rules import PersistMode, Policy
from fs.storage.base import (
    ABSENT,
    KeyTaken,
    Meta,
    ObjectChanged,
    ObjectMissing,
    ObjectStore,
    StoreError,
)
from fs.storage.body import FileBody
from fs.storage.checksums import Digests, hash_file
from fs.storage.object_metadata import metadata_of, parse_metadata
from fs.storage.part_requests import PartRequests
from fs.threads import for_each, in_slices, run_in_thread
from fs.types import Attr
from replicator.cluster.cluster_state import Identity
from replicator.cluster.joining import NUMBER_BITS
from replicator.cluster.names.model.content_versions import arena_of
from replicator.writeback.context import TransferContext
from replicator.writeback.leftover_files import UNNAMED, LeftoverFiles, LeftVersion, folder_for
from replicator.writeback.transfer.multipart import part_bytes_for
from replicator.writeback.transfer.proof import head_or_none

NOTE = "rescued"
DAMAGED = ".damaged"  # ends the name of a file that does not match its checksum
POLL_S, RETRY_S = 0.1, 2.0
UNWANTED_S = 30.0  # a stop has several drains in a row, and a large file may outlast each

type Version = tuple[int, int | None]  # a node id, and the version; None for an open file
type StartTask = Callable[[Callable[[], Awaitable[None]]], None]


class _Copy(NamedTuple):
    """An object in the folder. *state*: the size and the mtime of its file. *is_whole*: closed and intact."""

    key: str
    etag: str
    state: tuple[int, int]
    is_whole: bool


class _Parts(NamedTuple):
    """The first *size* bytes of the open file *fd*, with the checksum of each part."""

    fd: int
    size: int
    part_bytes: int
    checksums: list[bytes]

    def body(self, number: int) -> FileBody:
        offset = (number - 1) * self.part_bytes
        length = min(self.part_bytes, self.size - offset)
        return FileBody(self.fd, offset, length, self.checksums[number - 1])


def recorded_versions(index: Index) -> set[Version] | None:
    """Returns the versions that the last drain has found in the store; None if that drain had etcd."""
    versions: set[Version] | None = msgspec.json.decode(
        index.note(NOTE) or b"null", type=set[Version] | None
    )
    return versions


class Rescue:
    """Rescues the own files and the replicas of the node *identity*. *store*: without the check of the claim.

    `problem`: why a file is not copied yet. `sent_parts` does not count a repeated part again.
    """

    def __init__(
        self,
        transfer: TransferContext,
        store: ObjectStore,
        policy: Policy,
        identity: Identity,
        is_replica: Callable[[Attr], bool],
        start_task: StartTask,
    ) -> None:
        self._transfer = transfer
        self._store = store
        self._policy = policy
        self._start_task = start_task
        self._identity = identity
        self._is_replica = is_replica
        self._folder = folder_for(identity.cluster_id) + "/"
        self._limiter = trio.CapacityLimiter(transfer.caller.limiter.total_tokens)
        self._parts = PartRequests(store, self._limiter)
        self._running: trio.CancelScope | None = None
        self._has_folder = self._confirms = False
        self._wanted: list[LeftVersion] = []
        self._copies: dict[tuple[Version, str], _Copy] = {}  # by the path in the folder
        self._stored: dict[Version, bool] = {}  # whether only the folder has it
        self._sent: set[tuple[str, int]] = set()
        self.problem = ""

    @property
    def url(self) -> str:
        return self._store.url(self._folder)

    @property
    def copied_files(self) -> int:
        return len(self._copies)

    @property
    def sent_parts(self) -> int:
        return len(self._sent)

    def left(self) -> list[LeftVersion]:
        """Returns the versions of the last search of which the store has no whole copy."""
        return [one for one in self._wanted if (one.node, one.version) not in self._stored]

    def has(self, attr: Attr) -> bool:
        """Returns whether the store has the contents of a file, in the folder or elsewhere."""
        is_open = self._transfer.open_files.has_writers(attr.ino)
        return not is_open and (attr.ino, attr.version) in self._stored

    def has_copied(self, attr: Attr) -> bool:
        return self._stored.get((attr.ino, attr.version), False)

    def record(self, *, is_cut_off: bool) -> None:
        """Records the result of a drain for `recorded_versions`."""
        index, versions = self._transfer.index, set(self._stored) if is_cut_off else None
        with contextlib.suppress(CkptfsError, OSError):  # a full index must not end the drain
            if versions != recorded_versions(index):
                with index.transaction():
                    index.set_note(NOTE, msgspec.json.encode(versions))

    async def finish(self, *, confirm: bool) -> None:
        """Returns when the store has all files. If it is cancelled, the copies go on for a moment.

        *confirm*: also copy the files whose objects are missing by now.
        """
        own = None
        while own is None or own.cancelled_caught:  # by a pause of this process
            await self._follow()  # it may have missed the newest files
            own = self._running = trio.CancelScope()
            self._confirms = confirm
            self._start_task(partial(self._run, own))
            await self._follow()

    async def copy_ended(self) -> list[LeftVersion]:
        """Makes one attempt for an arena that no worker has. Returns the contents that the store has now.

        Empty files and symlinks go only with others. Raises StoreError.
        """
        files = LeftoverFiles(self._transfer.arena.root, self._transfer.index, self._store)
        contents = [one for one in files.versions() if one.size and self._is_wanted(one)]
        if contents and not await self._copy_rest(set()):
            raise StoreError(self.problem or "another node has written the same file")
        return contents

    async def _follow(self) -> None:
        while self._running is not None:
            self._running.deadline = trio.current_time() + UNWANTED_S
            await trio.sleep(POLL_S)

    async def _run(self, scope: trio.CancelScope) -> None:
        done: set[Version] = set()
        self._has_folder = False
        with scope:
            while not await self._copy_rest(done):  # noqa: ASYNC110
                await trio.sleep(RETRY_S)
            self.problem = ""
        self._running = None

    async def _copy_rest(self, done: set[Version]) -> bool:
        """Copies each version that is not *done*, and adds it there. Returns whether none has failed."""
        files = LeftoverFiles(self._transfer.arena.root, self._transfer.index, self._store)
        self._transfer.paths.invalidate()
        try:
            versions = in_slices(files.versions())
            self._wanted = [one async for one in versions if self._is_wanted(one)]
        except (CkptfsError, OSError) as error:  # a file was deleted meanwhile
            self.problem = str(error)
            return False
        left = [one for one in self._wanted if (one.node, one.version) not in done]
        failed: list[LeftVersion] = []

        async def copy(contents: LeftVersion) -> None:
            try:
                await self._copy(files, contents)
            except (CkptfsError, OSError, EOFError) as error:
                if not isinstance(error, KeyTaken):  # the other holder was faster
                    self.problem = str(error)
                failed.append(contents)
            else:
                done.add((contents.node, contents.version))

        # The newest files go first, since the node may be killed. So the current last.pt gets its plain name too.
        left.sort(key=lambda one: -one.mtime_ns)
        for is_marker in (False, True):
            for is_retired in (False, True):
                kind = is_marker, is_retired
                group = [one for one in left if (_marks_save(one), one.is_retired) == kind]
                await for_each(group, copy, int(self._limiter.total_tokens))
            if any(one.version is not None for one in failed):
                break  # .metadata must not announce a missing shard
        else:
            try:
                await for_each(self._symlinks(), self._copy_link, int(self._limiter.total_tokens))
            except (CkptfsError, OSError) as error:
                self.problem = str(error)
                return False
        return not failed

    def _symlinks(self) -> list[tuple[str, Attr]]:
        """Returns the symlinks that this node has made, by path."""
        index, paths = self._transfer.index, self._transfer.paths
        rows = index.db.execute("SELECT ino FROM inode WHERE target IS NOT NULL").fetchall()
        return [
            (path, attr)
            for (node,) in rows
            if int(index.node_ids.ino(node)) >> NUMBER_BITS == self._identity.number
            and (attr := index.attr(node))
            and stat.S_ISLNK(attr.mode)
            for path in filter(self._may_upload, paths.current_keys(node))
        ]

    async def _copy_link(self, symlink: tuple[str, Attr]) -> None:
        """Copies a symlink such as `latest`, unless the store has it. Raises StoreError."""
        path, attr = symlink
        target, key = self._transfer.index.target(attr.ino) or b"", self._folder + path
        for candidate in (path, key, f"{key}.conflict-{hashlib.sha256(target).hexdigest()[:8]}"):
            info, stored = None, None
            with contextlib.suppress(ObjectMissing):
                info, stored = await self._call(read_object, self._store, candidate)
            if stored == target:
                return
            if info is None and candidate != path:
                await self._make_folder()
                meta = metadata_of(attr, None, target)
                etag = await self._call(self._store.put, candidate, target, meta, ABSENT)
                self._copies[(attr.ino, 0), path] = _Copy(candidate, etag, (0, 0), True)
                return

    def _is_wanted(self, contents: LeftVersion) -> bool:
        if contents.keys and not any(map(self._may_upload, contents.keys)):
            return False
        if contents.is_retired:
            return contents.size > 0
        attr = self._transfer.index.attr(contents.node)
        if attr is None or not (attr.nlink or contents.keys):
            return False  # deleted, but still open
        if contents.version is None or self._transfer.open_files.has_writers(attr.ino):
            return contents.size > 0
        # A mere reader is not told of deletions, so its cache has the saves that a job has long rotated.
        is_holder = arena_of(attr.version) == self._identity.number or self._is_replica(attr)
        return is_holder and bool(contents.size or contents.keys)

    def _may_upload(self, key: str) -> bool:
        is_excluded = self._policy.rule_for(key).persist.mode is PersistMode.NEVER
        return not is_excluded and ASIDE not in key.split("/")

    async def _copy(self, files: LeftoverFiles, contents: LeftVersion) -> None:
        """Brings one version to the store, unless that has it. Raises StoreError, OSError, EOFError."""
        version = contents.node, contents.version
        if self._confirms:
            infos = [await self._call(head_or_none, self._store, key) for key in contents.recorded]
            recorded = [info.key for info in infos if info and info.size == contents.size]
            contents = contents._replace(recorded=recorded)
        # a node with a mere replica may have copied the same bytes without their name
        if await self._call(files.is_stored, contents, self._folder if contents.keys else None):
            self._stored[version] = False
            return
        self._stored.pop(version, None)
        if not files.has_store:
            raise StoreError(f"{self._store.describe()} does not answer")
        if self._transfer.open_files.has_writers(contents.node) and not contents.is_retired:
            contents = contents._replace(version=None, digests=None)
        paths = list(filter(self._may_upload, files.keys_of(contents))) or [""]
        copies = [await self._copy_to(path, contents) for path in paths]
        if all(copy.is_whole for copy in copies):
            self._stored[version] = True

    async def _copy_to(self, path: str, contents: LeftVersion) -> _Copy:
        """Copies a version to a path in the folder, or beside it. "": the file has no known path."""
        name, state = ((contents.node, contents.version), path), (contents.size, contents.mtime_ns)
        if (earlier := self._copies.get(name)) is not None:
            info = await self._call(head_or_none, self._store, earlier.key)
            if info is None or info.etag != earlier.etag:
                del self._copies[name]
                earlier = None
            elif earlier.state == state:
                return earlier
        with contents.paths[0].open("rb") as file:
            fd, sizes = file.fileno(), self._transfer.sizes
            part_bytes = max(sizes.part_bytes, sizes.file_part_bytes)
            part_bytes = part_bytes_for(self._transfer, contents.size, part_bytes)
            digests, sums = await run_in_thread(
                partial(hash_file, fd, contents.size, part_bytes=part_bytes)
            )
            status = os.fstat(fd)
            if contents.version is not None and state != (status.st_size, status.st_mtime_ns):
                raise ObjectChanged(f"{path or 'a file'} has changed meanwhile")
            is_damaged = contents.digests not in (None, digests)
            if earlier is None:
                key, etag = await self._find_key(path and path + DAMAGED * is_damaged, digests)
            else:
                key, etag = earlier.key, ABSENT
            if etag == ABSENT:
                meta = metadata_of(self._attr_of(contents), digests)
                expect = ABSENT if earlier is None else earlier.etag
                await self._make_folder()
                parts = _Parts(fd, contents.size, part_bytes, sums or [b""])
                etag = await self._upload(key, parts, meta, expect)
        is_whole = contents.version is not None and not is_damaged
        self._copies[name] = copy = _Copy(key, etag, state, is_whole)
        return copy

    async def _find_key(self, path: str, digests: Digests) -> tuple[str, str]:
        """Returns a key that has these contents, with its ETag, or a free one, with ABSENT."""
        checksum = digests.whole.hex()
        key = self._folder + (path or f"{UNNAMED}/{checksum}")
        # another node, or an earlier stop, may have brought another version of last.pt
        for candidate in (key, f"{key}.conflict-{checksum[:8]}"):
            if (info := await self._call(head_or_none, self._store, candidate)) is None:
                return candidate, ABSENT
            if parse_metadata(info.meta, info.size).digests == digests:
                return candidate, info.etag
        raise ObjectChanged(f"{self._store.url(key)} has other contents; move it away")

    def _attr_of(self, contents: LeftVersion) -> Attr:
        attr = self._transfer.index.attr(contents.node) or _private(stat.S_IFREG | 0o600)
        return attr._replace(mtime_ns=contents.mtime_ns, version=contents.version or 0)

    async def _make_folder(self) -> None:
        """Creates the folder, or takes it from another user. A mode that its owner has chosen stays."""
        if self._has_folder:
            return
        info = await self._call(head_or_none, self._store, self._folder)
        if info is None or parse_metadata(info.meta, info.size).uid != os.geteuid():
            attr = _private(stat.S_IFDIR | 0o700)._replace(mtime_ns=self._transfer.arena.now_ns())
            await self._call(self._store.put, self._folder, b"", metadata_of(attr, None))
        self._has_folder = True

    async def _upload(self, key: str, parts: _Parts, meta: Meta, expect: str) -> str:
        """Creates an object, and returns its ETag once the store shows it."""
        store, etags = self._store, dict[int, str]()

        async def send(number: int, put: Callable[[FileBody], str]) -> None:
            etags[number] = await self._parts.send(put, partial(parts.body, number))
            self._sent.add((key, number))

        async def send_part(number: int) -> None:
            await send(number, partial(store.put_part, key, upload_id, number))

        if len(parts.checksums) == 1:
            await send(1, lambda body: store.put(key, body, meta, expect))
            etag = etags[1]
        else:
            upload_id = await self._call(store.start, key, meta, parts.part_bytes)
            try:
                numbers = range(1, len(parts.checksums) + 1)
                await for_each(numbers, send_part, int(self._limiter.total_tokens))
                uploaded = sorted(etags.items())
                etag = await self._call(store.complete, key, upload_id, uploaded, expect)
            except BaseException:
                with trio.move_on_after(RETRY_S, shield=True), contextlib.suppress(StoreError):
                    await self._call(store.abort, key, upload_id)
                raise
        if (await self._call(store.head, key)).etag != etag:
            raise ObjectChanged(f"{store.url(key)} has changed meanwhile")
        return etag

    async def _call[*Ts, T](self, request: Callable[[*Ts], T], *args: *Ts) -> T:
        return await run_in_thread(request, *args, abandon_on_cancel=True, limiter=self._limiter)


def _marks_save(contents: LeftVersion) -> bool:
    """Returns whether a file may say that others are complete, as .metadata, latest and _SUCCESS do."""
    return not contents.size or any(kind_of(key) in (POINTER, STATE) for key in contents.keys)


def _private(mode: int) -> Attr:
    return Attr(0, mode, 1, os.geteuid(), os.getegid(), 0, 0, 0, 0, 0, 0, 0)
