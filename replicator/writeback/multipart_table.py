"""Table of unfinished multipart uploads, so that a crash leaves none behind.

Invariant: an entry exists from before the store is asked to start an upload until the upload is known to be completed
or aborted. An entry without an upload ID means that the answer was lost. An upload that the store lists under that key,
and did not list before, may then be ours (`own_orphans`).
"""

import contextlib
import json
import logging
from collections.abc import Callable, Iterable
from typing import NamedTuple

import trio

from fs.metadata.database import Index
from fs.storage.base import ObjectStore, PendingUpload, StoreRefused

log = logging.getLogger("ckptfs.ledger")

MAX_CLOCK_SKEW_NS = 15 * 60 * 10**9  # the most that S3 accepts


class UploadEntry(NamedTuple):
    """One upload. *before*: IDs of the uploads that existed under the key before; None if they could not be listed."""

    id: int
    key: str
    ino: int
    version: int
    whole: bytes
    part_bytes: int
    before: list[str] | None
    begun_ns: int
    upload_id: str | None


class MultipartTable:
    """A table in *index*. Each change is a transaction."""

    def __init__(self, index: Index) -> None:
        self._index = index
        self._db = index.db
        self.changed = (
            trio.Event()
        )  # an upload has got its ID, or has ended; its reader replaces it

    def entries(self) -> list[UploadEntry]:
        """Returns all unfinished uploads, oldest first."""
        return self._select("")

    def of_key(self, key: str) -> list[UploadEntry]:
        """Returns the unfinished uploads to a key, oldest first."""
        return self._select("WHERE key=?", key)

    def get(self, entry_id: int) -> UploadEntry | None:
        return next(iter(self._select("WHERE id=?", entry_id)), None)

    def ids(self) -> list[int]:
        """Returns the IDs of all entries, oldest first."""
        return [row[0] for row in self._db.execute("SELECT id FROM upload ORDER BY id")]

    def upload_ids(self) -> set[str | None]:
        """Returns the IDs that the store has given to the uploads."""
        return {row[0] for row in self._db.execute("SELECT upload_id FROM upload")}

    def keys_by_upload(self) -> dict[str, str]:
        return dict(self._db.execute("SELECT upload_id,key FROM upload WHERE upload_id!=''"))

    def _select(self, condition: str, *values: int | str) -> list[UploadEntry]:
        rows = self._db.execute(
            "SELECT id,key,ino,version,whole,part_bytes,before,begun_ns,upload_id"
            f" FROM upload {condition} ORDER BY id",
            values,
        )
        return [UploadEntry._make((*row[:6], json.loads(row[6]), *row[7:])) for row in rows]

    def count(self) -> int:
        """Returns the number of unfinished uploads."""
        return int(self._db.execute("SELECT count(*) FROM upload").fetchone()[0])

    def begin(
        self,
        key: str,
        ino: int,
        version: int,
        whole: bytes,
        part_bytes: int,
        before: list[str] | None,
        now_ns: int,
        upload_id: str | None = None,
    ) -> UploadEntry:
        """Adds an entry before an upload is started, or for one that another node has started."""
        with self._index.transaction():
            cursor = self._db.execute(
                "INSERT INTO upload(key,ino,version,whole,part_bytes,before,begun_ns,upload_id)"
                " VALUES(?,?,?,?,?,?,?,?)",
                (key, ino, version, whole, part_bytes, json.dumps(before), now_ns, upload_id),
            )
        self.changed.set()
        assert cursor.lastrowid is not None
        return UploadEntry(
            cursor.lastrowid, key, ino, version, whole, part_bytes, before, now_ns, upload_id
        )

    def set_upload_id(self, entry_id: int, upload_id: str) -> None:
        """Records the upload ID that the store returned."""
        with self._index.transaction():
            self._db.execute("UPDATE upload SET upload_id=? WHERE id=?", (upload_id, entry_id))
        self.changed.set()

    def abandon(self, entry_id: int) -> None:
        """Lets `AbandonedUploads` abort an upload: no file has inode 0."""
        with self._index.transaction():
            self._db.execute("UPDATE upload SET ino=0 WHERE id=?", (entry_id,))

    def record_parts(self, entry_id: int, etags: dict[int, str]) -> None:
        """Records uploaded parts by number."""
        with self._index.transaction():
            rows = ((entry_id, number, etag) for number, etag in etags.items())
            self._db.executemany("INSERT OR REPLACE INTO part VALUES(?,?,?)", rows)

    def parts(self, entry_id: int) -> dict[int, str]:
        """Returns the ETags of the uploaded parts by number."""
        rows = self._db.execute("SELECT number,etag FROM part WHERE upload=?", (entry_id,))
        return dict(rows.fetchall())

    def discard(self, entry: UploadEntry) -> bool:
        """Removes an entry, unless it has changed. Returns whether it was removed."""
        if self.get(entry.id) != entry:
            return False
        with self._index.transaction():
            self.remove(entry.id)
        return True

    def remove(self, entry_id: int) -> None:
        """Removes the entry of a completed or aborted upload. Call inside a transaction."""
        self._db.execute("DELETE FROM part WHERE upload=?", (entry_id,))
        self._db.execute("DELETE FROM upload WHERE id=?", (entry_id,))
        self.changed.set()


def own_orphans(entry: UploadEntry, listed: Iterable[PendingUpload]) -> list[str]:
    """Returns the ID of the upload that was started for *entry*, as a list; empty if that is not certain.

    Another node may upload to the same key. So an upload is not ours if it existed before, is older than the request,
    or is one of several candidates.
    """
    if entry.before is None:
        return []
    candidates = [
        found.upload_id
        for found in listed
        if found.upload_id not in entry.before
        and found.started_ns is not None
        and found.started_ns >= entry.begun_ns - MAX_CLOCK_SKEW_NS
    ]
    return candidates if len(candidates) == 1 else []


def list_upload_ids(store: ObjectStore, key: str) -> list[str] | None:
    """Returns the IDs of the unfinished uploads to *key*; None if listing them is not allowed."""
    try:
        return [found.upload_id for found in store.uploads(key)]
    except StoreRefused:  # uploads may be allowed even if listing them is not
        return None


def start_once[*Ts](
    store: ObjectStore, entry: UploadEntry, begin: Callable[[*Ts], str]
) -> Callable[[*Ts], str]:
    """Wraps *begin*, which starts an upload, for retries: first aborts the upload of an attempt without an answer."""
    asked = False

    def call(*args: *Ts) -> str:
        nonlocal asked
        if asked and entry.before is not None:
            # uploads may be allowed even if listing and aborting them is not
            with contextlib.suppress(StoreRefused):
                for upload_id in own_orphans(entry, store.uploads(entry.key)):
                    store.abort(entry.key, upload_id)
                    log.info("the upload of %s was started twice; aborted the first one", entry.key)
        asked = True
        return begin(*args)

    return call
