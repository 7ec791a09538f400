"""Keeps this node's part of the record of writers (fs.writers.writes), and passes it on to the keeper.

A row is a process ("<number>/") or one of its changes ("<number>/<serial>").

Invariants:
- The rows of a process are stored and sent only once it has to do with weights, so that `tar x` costs nothing.
  Of any other process that has changed files in place, one row says so after its end.
- Stored rows are in the index, which survives the worker. A full index fails no system call.
- Requests can overtake each other. A row has arrived only if no request with an older value of it was still running.
- A process keeps its last KEPT_SAVES saves, and at most MAX_WRITES changes. Processes that have ended make room first.
"""

import contextlib
import itertools
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.checkpoints.learning import is_named_like_state
from fs.checkpoints.names import is_staged, recognise
from fs.checkpoints.records import Ending, replace
from fs.metadata.database import Index
from fs.types import InodeNumber, Source
from fs.writers.bursts import saves_of
from fs.writers.writes import NODE_LOST, SECOND_NS, FileRead, Kind, Write, Writer, role_in_job

NOTE = "writer:"
MOUNTED = "mounted"  # the name of a row that only a killed mount leaves behind
MAX_ENDED, MAX_ROWS = 64, 4096  # of a node
MIN_WRITES, MAX_WRITES, MAX_LOADED = 32, 512, 16  # of a process
KEPT_SAVES = KEPT_VERSIONS = 5
MAX_KEY_LENGTH = 1024
MAX_OPEN_KEYS, MAX_EDITS, MAX_CHANGED = 16, 4, 64
CLOSE_NS = 250 * 10**6  # the transaction of a close has taken its row along by then
RECENT_DEATH_NS = 120 * 10**9  # the last keeper may not have handled such a one
EntryId = tuple[int, int]  # the number of a process, and a serial


class Rows(NamedTuple):
    """The rows of one request; None: deleted. *clock*: orders it among the changes of the journal."""

    values: Mapping[str, bytes | None]
    clock: int


@dataclass(eq=False)
class _Process:
    writer: Writer
    writes: dict[int, Write] = field(default_factory=dict)
    is_stored: bool = False
    is_shared: bool = False  # the keeper gets its rows
    trim_at: int = 0


class Journal:
    """The processes that write in the arena *arena*. *on_end* gets the end of each one that the keeper knows."""

    def __init__(
        self, index: Index, arena: int, now_ns: Callable[[], int], on_end: Callable[[Ending], None]
    ) -> None:
        self.arena = arena
        self.now_ns = now_ns
        self._index = index
        self._on_end = on_end
        self._processes: dict[int, _Process] = {}
        self._unsent: dict[str, int] = {}  # the clock at which each row became unsent
        self._closed_ns: dict[str, int] = {}  # the unsent rows that say that a file is closed
        self._clock = self._serial = 0
        self.outdated: set[str] = set()  # rows without which the keeper may draw a wrong conclusion
        self.died_ns = 0  # the last end of a process that is not known to have ended well
        self.failed_ns = 0  # the last end of one that is known to have died
        self.has_gaps = True  # the keeper may have rows that were deleted here

    def load(self, *, is_new_mount: bool, is_running: Callable[[Writer], bool]) -> None:
        """Reads the rows of earlier workers. The writers of an earlier mount have lost it."""
        interrupted, was_killed = set(), self._index.note(NOTE + MOUNTED) is not None
        query = "SELECT key,value FROM note WHERE key GLOB ? ORDER BY key"
        for key, value in self._index.db.execute(query, (NOTE + "*",)).fetchall():
            try:
                number, serial, row = decode_row(key.removeprefix(NOTE), value)
                if isinstance(row, Writer):
                    self._processes[number] = _Process(row, is_stored=True)
                elif row is not None:
                    self._processes[number].writes[serial] = row
                self._serial = max(self._serial, number, serial)
            except ValueError, KeyError, msgspec.MsgspecError:
                self._store(key.removeprefix(NOTE), None)
        self._store(MOUNTED, b"")
        for number, process in list(self._processes.items()):
            if process.writer.id[0] != self.arena:
                self.forget(number)
            elif is_new_mount and not process.writer.ended_ns:
                ended_ns = self._with_writes(process).active_ns
                self._update(process, ended_ns=ended_ns, status=NODE_LOST)
                # A process that lives can write its next file, but cannot close an old one.
                has_open = _has_open_weights(process.writes)
                if was_killed and (has_open or not is_running(process.writer)):
                    interrupted.add(number)
        for number, process in self._processes.items():
            if process.writes or process.writer.edits or _is_mere_editor(process):
                self._share(process)
            if number in interrupted and process.is_shared:
                self._report_end(process, self.now_ns())
            elif (
                process.writer.status > 0
                and self.now_ns() - process.writer.ended_ns < RECENT_DEATH_NS
            ):
                self._report_end(process, process.writer.ended_ns)

    def note_unmount(self) -> None:
        """Tells the next mount that this one has interrupted no save."""
        self._store(MOUNTED, None)

    # processes

    def __contains__(self, number: int) -> bool:
        return number in self._processes

    def writer(self, number: int) -> Writer:
        return self._processes[number].writer

    def running(self) -> list[Writer]:
        return [one.writer for one in self._processes.values() if not one.writer.ended_ns]

    def writers(self) -> list[Writer]:
        """Returns all processes with their changes."""
        return list(map(self._with_writes, self._processes.values()))

    def has_saved(self, number: int) -> bool:
        return number in self._processes and self._processes[number].is_shared

    def begin(self, pid: int, name: str, born_ns: int, parent: int = 0, uid: int = 0) -> int:
        """Adds a process, and returns its number. *parent*: such a number."""
        number = self._serial = max(self._serial + 1, self.now_ns())
        parent_id = (self.arena, parent) if parent else None
        self._processes[number] = _Process(
            Writer((self.arena, number), pid, name, born_ns, parent_id, uid=uid)
        )
        return number

    def note_load(self, number: int, key: str) -> None:
        """Notes that a process reads weights. Of too many kinds, the first and the last ones stay."""
        process = self._processes.get(number)
        if process is None or len(key) > MAX_KEY_LENGTH or key in process.writer.loaded:
            return
        loaded = list({role_in_job(one): one for one in (*process.writer.loaded, key)}.values())
        if len(loaded) > MAX_LOADED:
            del loaded[MAX_LOADED // 2]
        process.is_stored = True
        self._update(process, loaded=tuple(loaded))

    def note_read(self, number: int, key: str, mtime_ns: int) -> None:
        """Notes when a process that has not saved yet opens or closes weights."""
        process = self._processes.get(number)
        if process is None or key not in process.writer.loaded:
            return
        if any(write.is_data for write in process.writes.values()):
            return
        others = set(process.writer.loaded) - {key}
        reads = [read for read in process.writer.reads if read.key in others]
        role = role_in_job(key)
        sources = (read.source for read in process.writer.reads if role_in_job(read.key) == role)
        reads.append(FileRead(key, mtime_ns, self.now_ns(), max(sources, default=Source.UNKNOWN)))
        self._set_reads(process, reads)
        if not process.is_shared and _may_be_of_rank(key) and "#" in role:
            # The keeper must know a resumed rank before the others end their first save without it.
            self._share(process)
            self.outdated.add(_name_of(number, 0))

    def note_source(self, number: int, key: str, source: Source) -> None:
        """Notes where the weights of a `note_read` have come from."""
        process, role = self._processes.get(number), role_in_job(key)
        if process is None or any(write.is_data for write in process.writes.values()):
            return
        reads = list(process.writer.reads)
        for at, read in enumerate(reads):
            if read.source < source and role_in_job(read.key) == role:
                reads[at] = replace(read, source=source)
                self._set_reads(process, reads)

    def _set_reads(self, process: _Process, reads: list[FileRead]) -> None:
        process.writer = replace(process.writer, reads=tuple(reads))
        if process.is_shared:
            self._write_row(process, 0, process.writer)

    def note_launchers(self, number: int, launchers: tuple[int, ...]) -> None:
        """Notes the ids of the job that a process belongs to."""
        if launchers and (process := self._processes.get(number)) is not None:
            self._update(process, launchers=launchers)

    def note_edit(self, edit: Write, *, is_open: bool) -> None:
        """Notes that a process opens or closes weights that it may change in place."""
        if (process := self._processes.get(edit.writer[1])) is None:
            return
        edits = [one for one in process.writer.edits if one.ino != edit.ino] + [edit] * is_open
        self._update(process, edits=tuple(edits[-MAX_EDITS:]))
        self._share(process)

    def note_change(self, number: int, ino: InodeNumber, mtime_ns: int) -> None:
        """Notes that a process is about to change a file in a way that has no entry. *mtime_ns*: of the file."""
        process = self._processes.get(number)
        if process is not None and ino not in dict(changed := process.writer.changed):
            self._update(process, changed=(*changed, (ino, mtime_ns))[-MAX_CHANGED:])

    def end(self, number: int, status: int | None) -> None:
        """Notes the end of a process. *status*: as wait(2) returns it; None if it is unknown."""
        process = self._processes.get(number)
        if process is not None and status and any(map(_may_be_of_rank, process.writer.loaded)):
            self._share(process)
        if process is None or not process.is_shared or (status == 0 and self._only_reads(process)):
            self.forget(number)
            if process is not None and process.writer.changed:
                self._keep_editor(process.writer, status)
            return
        self._processes[number] = self._processes.pop(number)
        self._update(
            process, ended_ns=self.now_ns(), status=status or 0, is_status_unknown=status is None
        )
        if not process.writer.has_ended_well:
            self.died_ns = process.writer.ended_ns
        if process.writer.has_died:
            self.failed_ns = process.writer.ended_ns
        self._report_end(process, process.writer.ended_ns)
        self._make_room()

    def _keep_editor(self, writer: Writer, status: int | None) -> None:
        """Records the end of a process that has saved nothing. Without parent and loads, it belongs to no job."""
        alone = replace(writer, parent=None, loaded=(), reads=(), ended_ns=self.now_ns())
        ended = replace(alone, status=status or 0, is_status_unknown=status is None)
        self._share(self._processes.setdefault(writer.id[1], _Process(ended)))
        self.outdated.add(_name_of(writer.id[1], 0))  # no transaction may follow
        self._make_room()

    def _only_reads(self, process: _Process) -> bool:
        """Returns whether a process has loaded weights, and neither it nor a child has anything else in the record."""
        if process.writes or not process.writer.reads:
            return False
        return not any(one.writer.parent == process.writer.id for one in self._processes.values())

    def _report_end(self, process: _Process, at_ns: int) -> None:
        number, status = process.writer.id[1], process.writer.status
        files = [write for write in process.writes.values() if write.kind is Kind.FILE]
        inos = frozenset(write.ino for write in files if status or write.is_data)
        open_keys = tuple(write.key for write in files if write.is_open)[-MAX_OPEN_KEYS:]
        if status or inos or any(map(_is_about_weights, process.writes.values())):
            roles = {write.role for write in files}
            has_loaded = not roles.isdisjoint(map(role_in_job, process.writer.loaded))
            may_be_undone = status or has_loaded or len(saves_of(files, recognise)) > 1
            writer = number if may_be_undone else 0
            self._on_end(Ending(self.arena, at_ns, bool(status), inos, open_keys, writer))

    def forget(self, number: int) -> None:
        if (process := self._processes.pop(number, None)) is not None:
            for serial in (*process.writes, 0):
                self._write_row(process, serial, None)

    def _update(self, process: _Process, **changes: object) -> None:
        process.writer = replace(process.writer, **changes)
        self._write_row(process, 0, process.writer)

    def _with_writes(self, process: _Process) -> Writer:
        return replace(process.writer, writes=tuple(process.writes.values()))

    def _parent_of(self, process: _Process) -> _Process | None:
        return self._processes.get(process.writer.parent[1]) if process.writer.parent else None

    # changes

    def add(self, write: Write) -> EntryId:
        self._serial += 1
        entry = write.writer[1], self._serial
        process = self._processes.get(entry[0])
        if process is not None and len(write.key) + len(write.source) <= MAX_KEY_LENGTH:
            if len(process.writes) >= max(process.trim_at, 2 * MIN_WRITES):
                self._trim(process)
            process.writes[entry[1]] = write
            self.set(entry, write)
        return entry

    def get(self, entry: EntryId) -> Write | None:
        process = self._processes.get(entry[0])
        return None if process is None else process.writes.get(entry[1])

    def set(self, entry: EntryId, write: Write | None) -> None:
        """Changes an entry, or removes it."""
        process, serial = self._processes.get(entry[0]), entry[1]
        if process is None or serial not in process.writes:
            return
        if process.is_shared and process.writes[serial].is_open and write and not write.is_open:
            self._closed_ns.setdefault(_name_of(*entry), self.now_ns())
        if write is None:
            del process.writes[serial]
        else:
            process.writes[serial] = write
        if process.is_shared:
            self._write_row(process, serial, write)
        elif write is not None and self._may_be_of_save(process, write):
            self._share(process)

    def hurry(self, entry: EntryId) -> None:
        """Sends an entry although no transaction follows."""
        if self.has_saved(entry[0]):
            self.outdated.add(_name_of(*entry))

    def entries_of(self, number: int) -> list[tuple[EntryId, Write]]:
        writes = self._processes[number].writes if number in self._processes else {}
        return [((number, serial), write) for serial, write in writes.items()]

    def _may_be_of_save(self, process: _Process, write: Write) -> bool:
        parent = self._parent_of(process)
        is_helper = parent is not None and parent.is_shared and len(process.writes) < MIN_WRITES
        if write.kind is Kind.MOVE and write.key.endswith("/"):
            return True  # replicator.writeback.switching.moves repeats it in the store
        if process.writer.launchers and _rewrites_state(process.writes.values(), write):
            return True  # the driver of a job records each checkpoint of its workers
        return bool(
            _is_about_weights(write) or process.writer.loaded or is_helper or recognise(write.key)
        )

    def _share(self, process: _Process) -> None:
        for one in (self._parent_of(process), process):
            if one is not None and not one.is_shared:
                one.is_stored = one.is_shared = True
                self._write_row(one, 0, one.writer)
                for serial, write in one.writes.items():
                    self._write_row(one, serial, write)

    # limits

    def _trim(self, process: _Process) -> None:
        writes = list(process.writes.values())
        kept = set(_worth_keeping(writes) if process.is_shared else writes[-MIN_WRITES:])
        self._drop(process, [serial for serial, one in process.writes.items() if one not in kept])
        process.trim_at = len(process.writes) * 3 // 2
        self._make_room()

    def _drop(self, process: _Process, serials: list[int]) -> None:
        """Removes entries. Their weights remain a precedent, as if the process had loaded them."""
        number, dropped = process.writer.id[1], [process.writes[serial] for serial in serials]
        for serial in serials:
            self.set((number, serial), None)
        for key in list({one.role: one.key for one in dropped if one.is_data}.values())[
            -MAX_LOADED:
        ]:
            self.note_load(number, key)

    def _make_room(self) -> None:
        processes = self._processes.values()
        ended = [process for process in processes if process.writer.ended_ns]
        deaths = [one for one in ended if one.writer.has_died and not _is_mere_editor(one)]
        ended.sort(key=deaths[-MAX_ENDED // 2 :].__contains__)  # a recovery may still need these
        ended.sort(key=lambda one: one.writer.has_died if _is_mere_editor(one) else 2)
        for process in ended[:-MAX_ENDED]:
            self.forget(process.writer.id[1])
        while sum(len(process.writes) for process in processes if process.is_shared) > MAX_ROWS:
            largest = max(
                processes, key=lambda one: len(one.writes) * (1 + bool(one.writer.ended_ns))
            )
            self._drop(largest, list(largest.writes)[: (len(largest.writes) + 1) // 2])
            largest.trim_at = 0

    # rows

    def _write_row(self, process: _Process, serial: int, row: Writer | Write | None) -> None:
        name = _name_of(process.writer.id[1], serial)
        if process.is_stored:
            self._store(name, None if row is None else msgspec.msgpack.encode(row))
        if process.is_shared:
            self._note_unsent(name)
            if len(self._unsent) > 4 * MAX_ROWS:  # etcd has been unreachable for long
                self._unsent, self._closed_ns, self.outdated = {}, {}, set()
                self.send_again()
                self.has_gaps = True

    def _store(self, name: str, value: bytes | None) -> None:
        with contextlib.suppress(sqlite3.OperationalError):
            if value is None:
                self._index.db.execute("DELETE FROM note WHERE key=?", (NOTE + name,))
            else:
                self._index.set_note(NOTE + name, value)

    def _value_of(self, name: str) -> bytes | None:
        number, serial, _ = decode_row(name, None)
        process = self._processes.get(number)
        row = process and (process.writes.get(serial) if serial else process.writer)
        return None if row is None else msgspec.msgpack.encode(row)

    @property
    def backlog(self) -> int:
        return len(self._unsent)

    @property
    def is_misleading(self) -> bool:
        """Whether the keeper may take a closed file for open. After fsync(2), a close has no transaction of its own."""
        now_ns = self.now_ns()
        oldest_ns = next(iter(self._closed_ns.values()), now_ns)
        return bool(self.outdated) or now_ns - oldest_ns > CLOSE_NS

    def unsent(self, limit: int) -> Rows:
        """Returns rows that the keeper may lack, the newest first."""
        names = itertools.islice(reversed(self._unsent), limit)
        return Rows({name: self._value_of(name) for name in names}, self._clock)

    def settle(self, rows: Rows, *, has_arrived: bool) -> None:
        """Notes the end of a request, also of one whose outcome is unknown."""
        for name, value in rows.values.items():
            if value != self._value_of(name):
                self._note_unsent(name)
                self.outdated.add(name)
            elif has_arrived and self._unsent.get(name, 0) <= rows.clock:
                self._unsent.pop(name, None)
                self._closed_ns.pop(name, None)
                self.outdated.discard(name)

    def _note_unsent(self, name: str) -> None:
        self._clock += 1
        self._unsent.pop(name, None)
        self._unsent[name] = self._clock

    def send_again(self) -> None:
        for number, process in self._processes.items():
            for serial in (*process.writes, 0) if process.is_shared else ():
                self._note_unsent(_name_of(number, serial))

    def remove_strays(self, names: Iterable[str]) -> None:
        """Sends the deletion of those rows that the keeper has, and that no longer exist."""
        for name in names:
            with contextlib.suppress(ValueError):
                if self._value_of(name) is None:
                    self._note_unsent(name)
        self.has_gaps = False


def _is_mere_editor(process: _Process) -> bool:
    """Returns whether the record has a process only because of `Journal.note_change`."""
    writer = process.writer
    return bool(writer.ended_ns and writer.changed) and not (
        process.writes or writer.edits or writer.loaded
    )


def _is_about_weights(write: Write) -> bool:
    return kind_of(write.key, write.size, in_save=True) is WEIGHTS


def _rewrites_state(writes: Iterable[Write], write: Write) -> bool:
    """Returns whether a process replaces a file that it has itself written a while ago."""
    until_ns = write.began_ns - SECOND_NS
    earlier = (one for one in writes if one.key == write.key and one.ended_ns < until_ns)
    return write.replaced_ns is not None and any(earlier)


def _may_be_of_rank(key: str) -> bool:
    """Returns whether the reader of a file may be a rank that has resumed, and no worker of a data loader."""
    return recognise(key) is not None or "rank" in key or is_named_like_state(key)


def _name_of(number: int, serial: int) -> str:
    return f"{number:x}/{serial:x}" if serial else f"{number:x}/"


def decode_row(name: str, value: bytes | None) -> tuple[int, int, Writer | Write | None]:
    """Returns the number of a row's process, its serial or 0, and its contents. Raises ValueError, MsgspecError."""
    number, serial = (int(part or "0", 16) for part in name.split("/"))
    if value is None:
        return number, serial, None
    if serial:
        return number, serial, msgspec.msgpack.decode(value, type=Write)
    return number, serial, msgspec.msgpack.decode(value, type=Writer)


def open_inodes_in(index: Index) -> set[InodeNumber]:
    """Returns the files that the recorded processes of an arena have not closed."""
    inos = set()
    for (value,) in index.db.execute("SELECT value FROM note WHERE key GLOB ?", (NOTE + "*/?*",)):
        with contextlib.suppress(msgspec.MsgspecError):
            write = msgspec.msgpack.decode(value, type=Write)
            inos.update([write.ino] * write.is_open)
    return inos


def _worth_keeping(writes: list[Write]) -> list[Write]:
    """Returns the changes of the last saves. Many files of one kind, such as samples, do not push out the others."""
    saves = saves_of(writes, recognise) if len(writes) <= MAX_WRITES else []
    since_ns = saves[-KEPT_SAVES].began_ns if len(saves) > KEPT_SAVES else 0
    since_ns = min(since_ns, writes[-MIN_WRITES].began_ns)
    versions: Counter[tuple[Kind, str]] = Counter()
    kinds: Counter[tuple[Kind, str]] = Counter()
    ages = {}
    for write in reversed(writes):
        versions[write.kind, write.key] += 1
        kinds[write.kind, write.role] += 1
        is_recent = (
            write.began_ns >= since_ns and versions[write.kind, write.key] <= 2 * KEPT_VERSIONS
        )
        if is_recent or write.is_open:
            ages[write] = 0 if write.is_open else kinds[write.kind, write.role]
    return sorted(ages, key=ages.__getitem__)[:MAX_WRITES]


def _has_open_weights(writes: dict[int, Write]) -> bool:
    """Returns whether an open file may hold weights, judging by its name or its earlier versions."""
    roles, last = {one.role for one in writes.values() if one.is_data}, max(writes, default=0)
    return any(
        one.is_open and (one.role in roles or (serial == last and is_staged(one.key)))
        for serial, one in writes.items()
    )
