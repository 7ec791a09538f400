"""Checks that the object store still has the uploaded objects, and uploads missing ones again.

Invariants:
- An object is present if its ETag, or its size and checksums, are the recorded ones.
- An object that another program has replaced is never overwritten. A file of a save that ckptfs uploaded then counts
  as not uploaded. Any other file is merely outdated until the mount follows, and may be evicted.
- If a program deletes its own object from a bucket, that is never undone. About the deletion of another,
  replicator.writeback.others.bucket_watch decides.
- Listings are used to confirm many objects with one request. An object counts as missing only after a HEAD request.
- The last copy in RAM is evicted only after the store has confirmed the object. If the store does not answer, the
  record in the metadata database is enough, so that writers never wait for the network.
"""

import itertools
import logging
import stat
import threading
import time
from collections.abc import Collection, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple, Protocol

import trio
import trio.lowlevel

from fs.checkpoints.kinds import OF_SAVE, POINTER, kind_of
from fs.checkpoints.names import recognise
from fs.metadata.object_table import ObjectTable, StoredObject
from fs.storage.base import (
    ObjectInfo,
    ObjectMissing,
    ObjectStore,
    StoreError,
    StoreRefused,
    as_directory,
)
from fs.storage.object_metadata import MAX_VERSION
from fs.threads import run_in_thread
from fs.types import PROVISIONAL, Attr, Source
from replicator.writeback.context import TransferContext
from replicator.writeback.transfer.confirmations import not_confirmed_by_listing
from replicator.writeback.transfer.proof import KnownObject, is_from_ckptfs, unless_touched

log = logging.getLogger("ckptfs.tier")

MAX_HEAD_REQUESTS = 16  # at the same time
HEADS_AT_ONCE = 4 * MAX_HEAD_REQUESTS  # whose answers are applied together
OBJECTS_AT_ONCE = 1000  # the size of one page of an S3 listing
ANSWER_TIMEOUT_S = 10.0  # how long an eviction waits for the store
UNREACHABLE_TIMEOUT_S = 1.0  # the same, if the store did not answer the previous time
RETRY_S = 0.3
TRUST_S = 30.0  # how long evictions rely on the records after the store did not answer
POLL_INTERVAL_S = 2.0
CHECK_PAUSE_FACTOR = 20  # pause after a check of all objects, as a multiple of its duration
REMOVED_S, MAX_REMOVED = 3600.0, 10_000  # how long commands tell of deletions, and of how many
_REMOVED_WARNING = (
    "deleted files: {}, which ckptfs had uploaded, and another program has deleted from the store{}; "
    "if that was not intended, check the lifecycle rules of the bucket"
)
_LOST_WARNING = (
    "lost files: {}, missing from the store and from all nodes{}; "
    "restore the objects, or delete the files"
)


class CheckResult(NamedTuple):
    """Keys of objects that are *missing* or were replaced, and errors for objects whose state is *unknown*."""

    missing: set[str]
    unknown: dict[str, StoreError]


def is_beside_saves(row: StoredObject) -> bool:
    """Returns whether an object is a regular file whose name and size show no part of a save."""
    kind = kind_of(row.key, row.size, in_save=recognise(row.key) is not None)
    return stat.S_ISREG(row.mode) and kind not in OF_SAVE


def find_changed(
    store: ObjectStore, objects: Sequence[StoredObject]
) -> dict[str, ObjectInfo | StoreError]:
    """Returns the store's answers for those *objects* that do not have the recorded ETag. Blocks."""
    return _ask_for_each(store, not_confirmed_by_listing(store, objects), threading.Event())


def _ask_for_each(
    store: ObjectStore, left: Sequence[StoredObject], is_unreachable: threading.Event
) -> dict[str, ObjectInfo | StoreError]:
    """Like `find_changed`, with HEAD requests alone. Sends no more of them once *is_unreachable* is set."""
    if not left:
        return {}

    def head(found: StoredObject) -> ObjectInfo | StoreError:
        if is_unreachable.is_set():
            return StoreError(f"{store.url(found.key)}: the store does not answer")
        try:
            return unless_touched(store, found, store.head(found.key))
        except StoreError as error:
            if not isinstance(error, ObjectMissing | StoreRefused):
                is_unreachable.set()
            return error

    with ThreadPoolExecutor(min(len(left), MAX_HEAD_REQUESTS), "ckptfs-check") as pool:
        try:
            answers = list(pool.map(head, left))
        except RuntimeError:  # the system cannot start another thread
            answers = list(map(head, left))
    return {
        found.key: answer
        for found, answer in zip(left, answers, strict=True)
        if isinstance(answer, StoreError) or answer.etag != found.etag
    }


def has_same_contents(
    objects: ObjectTable, found: StoredObject, answer: ObjectInfo | StoreError
) -> bool:
    """Returns whether an object has the recorded contents under a new ETag, as after a copy or re-encryption."""
    return isinstance(answer, ObjectInfo) and KnownObject.of(objects, found).matches(answer)


def is_updated_by_its_owner(
    objects: ObjectTable, found: StoredObject, answer: ObjectInfo | StoreError
) -> bool:
    """Returns whether a replaced object never had contents that were saved through ckptfs, which adds checksums."""
    is_foreign = objects.digests(found.ino, found.version) is None
    return isinstance(answer, ObjectInfo) and stat.S_ISREG(found.mode) and is_foreign


class ObjectRecords(Protocol):
    """Keeps the records of objects, for one mount or for a cluster."""

    def is_publisher(self) -> bool:
        """Returns whether this node uploads, and so is responsible for checking all objects."""

    def is_elsewhere(self, ino: int, version: int) -> bool:
        """Returns whether another node has this version of a file, so that an eviction need not ask the store."""

    def renew(self, stored: StoredObject) -> None:
        """Records an object of which only the ETag has changed."""

    def upload_again(self, stored: StoredObject) -> None:
        """Uploads a file whose object is missing."""


class StoreActivity(Protocol):
    """The requests of this node to the object store."""

    def is_changing(self, key: str) -> bool:
        """Returns whether a change of a key is in progress, which makes the store's answer meaningless."""

    async def follows(self, stored: StoredObject) -> bool:
        """Returns whether the mount takes over that another program has changed or deleted an object."""

    async def look_up(self, inos: Sequence[int]) -> None:
        """Finds out which nodes still have files."""

    def refusals(self) -> int:
        """Returns how many requests the store has refused so far."""


class ObjectCheck:
    """Checks the objects recorded in *transfer*."""

    def __init__(
        self, transfer: TransferContext, records: ObjectRecords, activity: StoreActivity
    ) -> None:
        self.requeued = 0  # objects that were to be uploaded again
        self._store = transfer.store
        self._is_bucket = as_directory(transfer.store) is None
        self._transfer = transfer
        self._objects = transfer.objects
        self._activity = activity
        self._records = records
        self._trusts_until_s = float("-inf")
        self._timeout_s = ANSWER_TIMEOUT_S
        self._is_due = False  # an object was missing, so others may be missing too
        self._lost: dict[str, StoredObject] = {}
        self._outdated: dict[str, StoredObject] = {}
        self._removed_s: dict[str, float] = {}

    async def check(
        self, objects: Collection[StoredObject], *, repairs: bool = True
    ) -> CheckResult:
        """Checks objects in the store. Missing ones are uploaded again if a node has their contents.

        Without *repairs*, an object that a bucket lacks only ceases to count as uploaded.
        """
        checked = CheckResult(set(), {})
        wanted = [
            found for found in objects if found.etag and not self._activity.is_changing(found.key)
        ]
        for start in range(0, len(wanted), OBJECTS_AT_ONCE):
            batch = wanted[start : start + OBJECTS_AT_ONCE]
            await self._check_batch(batch, checked, repairs=repairs)
        return checked

    async def _check_batch(
        self, batch: list[StoredObject], checked: CheckResult, *, repairs: bool
    ) -> None:
        """Applies the answers as they come, so that a check which is cut short keeps its findings."""
        store, is_unreachable = self._store, threading.Event()
        left = await run_in_thread(not_confirmed_by_listing, store, batch, abandon_on_cancel=True)
        for found in set(batch).difference(left):
            await self._evaluate(found, None, checked, repairs=repairs)
        left.reverse()  # the files of a directory before itself
        for start in range(0, len(left), HEADS_AT_ONCE):
            some = left[start : start + HEADS_AT_ONCE]
            ask = partial(_ask_for_each, store, some, is_unreachable)
            if answers := await run_in_thread(ask, abandon_on_cancel=True):
                # a record must stay if all nodes have evicted its file
                await self._activity.look_up([one.ino for one in some if one.key in answers])
            for found in some:
                await self._evaluate(found, answers.get(found.key), checked, repairs=repairs)

    async def _evaluate(
        self,
        found: StoredObject,
        answer: ObjectInfo | StoreError | None,
        checked: CheckResult,
        *,
        repairs: bool,
    ) -> None:
        """Adds an answer of `find_changed` to *checked*, and uploads the object again if it is missing."""
        if answer is None:
            self._lost.pop(found.key, None)
            self._outdated.pop(found.key, None)
        elif self._objects.get(found.key) != found or self._activity.is_changing(found.key):
            return  # the file changed during the request
        elif isinstance(answer, ObjectInfo) and has_same_contents(self._objects, found, answer):
            self._lost.pop(found.key, None)
            self._records.renew(found._replace(etag=answer.etag))
        elif isinstance(answer, ObjectInfo | ObjectMissing) and await self._activity.follows(found):
            return  # a user has removed STOP, which must not return
        elif self._is_outdated(found, answer):
            self._outdated[found.key] = found
        elif isinstance(answer, ObjectInfo | ObjectMissing):
            if isinstance(answer, ObjectInfo):
                with self._transfer.index.transaction():
                    self._objects.mark_replaced(found)
            checked.missing.add(found.key)
            is_deleted = self._is_bucket and isinstance(answer, ObjectMissing)
            if self._is_theirs(found) or await self._is_remainder(found):
                self._lost[found.key] = found  # until its name goes
            elif is_deleted and not repairs and not self._is_evicted(found):
                if self._records.is_publisher():
                    self._outdated[found.key] = found
            else:
                self._is_due |= not (self._is_bucket and self.lacks(found))
                self._outdated.pop(found.key, None)
                await self._restore(found)
        elif found.version == PROVISIONAL and isinstance(answer.__cause__, PermissionError):
            return  # a colleague's private file, of which the mount knows only the name
        else:
            checked.unknown[found.key] = answer

    def _is_outdated(self, found: StoredObject, answer: ObjectInfo | StoreError) -> bool:
        """Returns whether the change of an object costs the mount nothing that it has saved."""
        is_edited = isinstance(answer, ObjectInfo) and not is_from_ckptfs(answer)
        is_covered = (directory := as_directory(self._store)) and directory.is_covered
        if is_edited and not is_covered and is_beside_saves(found) and self._has_name(found):
            return True  # a user has changed config.yaml
        if not self._is_bucket:
            return is_updated_by_its_owner(self._objects, found, answer)
        if isinstance(answer, ObjectMissing):  # STOP has gone; missing weights must fail `wait`
            is_of_save = kind_of(found.key, in_save=recognise(found.key) is not None) in OF_SAVE
            return self._is_theirs(found) and not is_of_save
        if not isinstance(answer, ObjectInfo) or not self._has_name(found):
            return False
        if found.names and kind_of(found.key, may_point=True) is POINTER:
            return True  # a conflict would keep the next saves from moving `latest`
        if stat.S_ISLNK(found.mode):
            return found.is_foreign
        if self._transfer.remote is not None:
            return found.version < MAX_VERSION  # the versions that a cluster saves are larger
        source = self._transfer.arena.sources.of(found.ino, found.version)
        return found.is_foreign or source is Source.STORE

    def _is_theirs(self, found: StoredObject) -> bool:
        """Returns whether a file or a symlink shows an object that another program has put into a bucket."""
        return self._is_bucket and found.is_foreign and self._has_name(found)

    async def _is_remainder(self, found: StoredObject) -> bool:
        """Returns whether a file is a small one of a checkpoint whose weights neither a bucket nor a node has.

        If trainer_state.json returned alone, the job would try to resume from it.
        """
        group = recognise(found.key) if self._is_bucket and self._is_named_file(found) else None
        if group is None or found.is_data:
            return False
        rows = itertools.islice(self._objects.below(group.entry + "/"), OBJECTS_AT_ONCE)
        weights = [row for row in rows if row.is_data]
        await self._activity.look_up([row.ino for row in weights])
        if not (weights and self._records.is_publisher() and all(map(self._is_evicted, weights))):
            return False
        asked = [row for row in weights if not self.lacks(row)][:MAX_HEAD_REQUESTS]
        answers = await run_in_thread(find_changed, self._store, asked, abandon_on_cancel=True)
        return all(isinstance(answers.get(row.key), ObjectMissing) for row in asked)

    def _is_evicted(self, found: StoredObject) -> bool:
        """Returns whether no live node has a regular file."""
        attr, remote = self._transfer.index.attr(found.ino), self._transfer.remote
        is_evicted = attr is not None and stat.S_ISREG(attr.mode) and not attr.cached
        return is_evicted and (remote is None or not remote.has(found.ino))

    def _is_named_file(self, found: StoredObject) -> bool:
        return stat.S_ISREG(found.mode) and self._has_name(found)

    def _has_name(self, found: StoredObject) -> bool:
        """Returns whether the mount has a file or a symlink for an object."""
        attr = self._transfer.paths.find(found.key)
        is_here = self._records.is_publisher()  # other nodes know only the names that they use
        is_file_or_link = stat.S_ISREG(found.mode) or stat.S_ISLNK(found.mode)
        return is_file_or_link and (attr is not None or not is_here)

    async def _restore(self, found: StoredObject) -> None:
        url = self._store.url(found.key)
        if self._is_evicted(found) and not await self._has_other_object(found):
            if found.key not in self._lost:
                log.error("%s is missing from the store, and no node has a copy", url)
            self._lost[found.key] = found
            return
        self._lost.pop(found.key, None)
        if self._objects.get(found.key) == found:
            log.warning("%s was deleted or replaced in the store; it counts as not uploaded", url)
            self.requeued += 1
            self._records.upload_again(found)

    async def _has_other_object(self, found: StoredObject) -> bool:
        """Returns whether the object store has the same contents under another name of the file."""
        others = [
            each
            for each in self._objects.of(found.ino)
            if each.key != found.key and each.version == found.version
        ]
        if not others:
            return False
        changed = await run_in_thread(find_changed, self._store, others, abandon_on_cancel=True)
        return len(changed) < len(others)

    def lost(self, keys: Iterable[str]) -> list[str]:
        """Returns those of *keys* that neither the object store nor any node has."""
        return sorted(self._lost.keys() & set(keys))

    def lacks(self, stored: StoredObject) -> bool:
        """Returns whether a check has shown that the store lacks an object, which nevertheless keeps its record."""
        # Either table may still have an earlier file of that name.
        checked = filter(None, (self._lost.get(stored.key), self._outdated.get(stored.key)))
        return any((one.ino, one.etag) == (stored.ino, stored.etag) for one in checked)

    def may_repair(self, stored: StoredObject) -> bool:
        """Returns whether a check without repairs has missed an object of ckptfs that a node has."""
        return self._outdated.get(stored.key) == stored and not stored.is_foreign

    def lacking(self, path: str) -> list[StoredObject]:
        """Returns the first such objects at or below a key."""
        below = f"{path}/".lstrip("/")
        keys = (key for key in self._lost | self._outdated if f"{key}/".startswith(below))
        objects = map(self._objects.get, itertools.islice(keys, OBJECTS_AT_ONCE))
        return list(filter(self.lacks, filter(None, objects)))

    def count_lacking(self) -> int:
        """Counts such objects. Each call forgets some whose files were deleted or uploaded since."""
        for checked in (self._lost, self._outdated):
            for key in list(itertools.islice(checked, OBJECTS_AT_ONCE)):
                if (stored := self._objects.get(key)) is None or not self.lacks(stored):
                    del checked[key]
        return len(self._lost.keys() | self._outdated.keys())

    @property
    def has_missed(self) -> bool:
        """Whether a check has found that the store lacks an object."""
        return bool(self.requeued or self._lost or self._outdated)

    # eviction

    async def confirmed(self, files: Sequence[Attr]) -> set[int]:
        """Returns the inodes of those *files* that may be evicted from this node."""
        objects = {
            attr.ino: [
                found for found in self._objects.of(attr.ino) if found.version == attr.version
            ]
            for attr in files
            if not self._records.is_elsewhere(attr.ino, attr.version)
        }
        inos = {attr.ino for attr in files}
        if not objects or trio.current_time() < self._trusts_until_s:
            return inos
        left = [each for found in objects.values() for each in found]
        unconfirmed_keys: set[str] = set()
        reason = "no answer"
        with trio.move_on_after(self._timeout_s):
            while left:
                checked = await self.check(left, repairs=False)
                unconfirmed_keys |= checked.missing
                unconfirmed_keys |= {
                    key for key, error in checked.unknown.items() if isinstance(error, StoreRefused)
                }
                left = [
                    each for each in left if each.key in checked.unknown.keys() - unconfirmed_keys
                ]
                if left:
                    reason = str(checked.unknown[left[0].key])
                    await trio.sleep(RETRY_S)
        self._timeout_s = UNREACHABLE_TIMEOUT_S if left else ANSWER_TIMEOUT_S
        if left:
            log.warning(
                "the store is unreachable; evicting uploaded files without asking it: %s", reason
            )
            self._trusts_until_s = trio.current_time() + TRUST_S
        return inos - {
            ino
            for ino, found in objects.items()
            if any(each.key in unconfirmed_keys for each in found)
        }

    # all objects

    async def run(self) -> None:
        """Checks all objects whenever one was missing, or a directory has refused a request.

        replicator.writeback.others.bucket_watch notices by itself that a bucket was replaced, or that a lost object is
        back.
        """
        refusals = self._activity.refusals()
        while True:
            await trio.sleep(POLL_INTERVAL_S)
            has_refused = not self._is_bucket and self._activity.refusals() != refusals
            if not (self._records.is_publisher() and (self._is_due or has_refused)):
                continue
            refusals, self._is_due = self._activity.refusals(), False
            began_s = trio.current_time()
            if await self._check_all():
                await trio.sleep(CHECK_PAUSE_FACTOR * (trio.current_time() - began_s))
            else:
                self._is_due = True

    async def _check_all(self) -> bool:
        """Checks every recorded object. Returns False if the store stopped answering."""
        after = ""
        while page := self._objects.page(after, OBJECTS_AT_ONCE):
            after = page[-1].key
            if (await self.check(page, repairs=False)).unknown:
                return False
        for key, found in list(self._lost.items()):
            if self._objects.get(key) != found:
                del self._lost[key]
        return True

    def note_removed(self, key: str) -> None:
        """Notes that a file which ckptfs had uploaded has lost its name, because its object was deleted."""
        self._removed_s[key] = time.monotonic()
        if len(self._removed_s) > MAX_REMOVED:
            del self._removed_s[next(iter(self._removed_s))]

    def removal_warnings(self, path: str, *, with_name: bool) -> list[str]:
        """Returns a warning if such files at or below a path have gone lately, and have not returned."""
        since_s, below = time.monotonic() - REMOVED_S, f"{path}/".lstrip("/")
        self._removed_s = {key: at_s for key, at_s in self._removed_s.items() if at_s > since_s}
        keys = [key for key in self._removed_s if f"{key}/".startswith(below)]
        missing = [key for key in keys if self._objects.get(key) is None]
        return self._warning(_REMOVED_WARNING, missing, with_name=with_name)

    def warnings(self, *, with_name: bool) -> list[str]:
        """Returns the warning of `ckptfs status` about lost files, if any. *with_name*: it names the first."""
        self.count_lacking()
        return self._warning(_LOST_WARNING, self._lost, with_name=with_name)

    def _warning(self, text: str, keys: Collection[str], *, with_name: bool) -> list[str]:
        if not keys:
            return []
        first = f" (the first: {self._store.url(min(keys))})" if with_name else ""
        return [text.format(len(keys), first)]
