"""Reads the end of the write-ahead log of a stopped member of etcd, and commits it or a copy.

A member writes each entry before it acknowledges it, but the commit index only with a later entry. And
--force-new-cluster drops the entries after that index. After a kill, these include acknowledged changes.

Invariants:
- Of a majority of the members, the one with the highest `position` has every acknowledged change (Raft's rule for
  elections). Its other entries are requests without an answer, which may take effect.
- A commit only adds one record. etcd verifies the checksums of all records when it opens the log.
"""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from replicator.cluster.etcd_messages import InvalidMessage, MessageType

# record.proto and raft.proto of etcd
_RECORD = MessageType(type=(1, int), crc=(2, int), data=(3, bytes))
_ENTRY = MessageType(term=(2, int), index=(3, int))
_STATE = MessageType(term=(1, int), vote=(2, int), commit=(3, int))
ENTRY_TYPE, STATE_TYPE = 2, 3
WORD = 8  # a record follows a word with its length and padding, and fills whole words
WAL, SNAPSHOTS = "member/wal", "member/snap"


class _Record(NamedTuple):
    """*end*: its offset in its file. *crc*: of the data of all records so far."""

    end: int
    type: int
    crc: int
    data: bytes


def _crc32c(data: bytes, crc: int) -> int:
    crc ^= 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def _newest_first(path: Path) -> Iterator[_Record]:
    """Yields the records of one file, except a last one that a kill has cut off."""
    with path.open("rb") as file:
        frames: list[tuple[int, int, int]] = []
        while size := int.from_bytes((word := file.read(WORD))[: WORD - 1], "little"):
            frames.append((file.tell(), size, file.seek(size + (word[-1] & 7), os.SEEK_CUR)))

        def read(start: int, size: int, end: int) -> _Record:
            if end > os.fstat(file.fileno()).st_size:
                raise InvalidMessage("a record is truncated")
            fields = _RECORD.decode(os.pread(file.fileno(), size, start))
            return _Record(
                end, fields.get("type", 0), fields.get("crc", 0), fields.get("data", b"")
            )

        if len(frames) > 1:
            try:
                last = read(*frames[-1])
                is_whole = last.crc == _crc32c(last.data, read(*frames[-2]).crc)
            except InvalidMessage:
                is_whole = False
            if not is_whole:
                frames.pop()
        yield from (read(*frame) for frame in reversed(frames))


class RaftLog:
    """The log in the data directory *path*. Raises OSError, ValueError.

    `position`: term and index of its last entry.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._files = sorted((path / WAL).glob("*.wal"))
        last: dict[int, _Record] = {}  # by type, the newest first
        for record in (record for file in reversed(self._files) for record in _newest_first(file)):
            last.setdefault(record.type, record)
            if ENTRY_TYPE in last and STATE_TYPE in last:
                break
        else:
            raise ValueError(f"{path}: the log of etcd has no entry")
        self._end = next(iter(last.values()))
        self._state: dict[str, Any] = _STATE.decode(last[STATE_TYPE].data)
        entry = _ENTRY.decode(last[ENTRY_TYPE].data)
        # the commit index is the higher one after a snapshot from the leader
        index = max(entry.get("index", 0), self._state.get("commit", 0))
        self.position: tuple[int, int] = entry.get("term", 0), index

    def shrink(self) -> None:
        """Frees the 128 MB that etcd has reserved for later records."""
        os.truncate(self._files[-1], self._end.end)
        for spare in (self._path / WAL).glob("*.tmp"):
            spare.unlink()

    def copy_committed(self, target: Path) -> None:
        """Creates a data directory on the same filesystem, in which all entries are committed."""
        target.mkdir(mode=0o700)
        shutil.copytree(self._path / SNAPSHOTS, target / SNAPSHOTS)
        (target / WAL).mkdir(mode=0o700)
        *full, tail = self._files
        for path in full:
            os.link(path, target / WAL / path.name)
        self._write_committed(target / WAL / tail.name)

    def commit(self) -> None:
        """Commits all entries. Only for a member that goes on alone."""
        temporary = self._path / WAL / "committed.tmp"  # etcd ignores this suffix
        try:
            self._write_committed(temporary)
            temporary.replace(self._files[-1])
        finally:
            temporary.unlink(missing_ok=True)

    def _write_committed(self, target: Path) -> None:
        term, index = self.position
        state = self._state | {"term": max(term, self._state.get("term", 0)), "commit": index}
        data = _STATE.encode(state)
        record = _RECORD.encode(
            {"type": STATE_TYPE, "crc": _crc32c(data, self._end.crc), "data": data}
        )
        padding = -len(record) % WORD
        word = len(record).to_bytes(WORD - 1, "little") + bytes([padding and 0x80 | padding])
        with self._files[-1].open("rb") as old, target.open("wb") as new:
            new.writelines((old.read(self._end.end), word, record, bytes(padding)))
            new.flush()
            os.fsync(new.fileno())
