"""Finds the processes that must not go on in the next cluster of their node.

Their locks and their newest saves have ended with the old cluster. Such a job would point `latest` at a save that is
set aside, or delete the last one that the store has.
"""

import contextlib
import time
from collections.abc import Iterator

import msgspec

from fs.fuse.callers import ProcessTable
from fs.fuse.exits import is_running
from fs.metadata.database import Index
from fs.posix import fences, locks, record_locks
from fs.posix.fences import Fence, ProcessId, holders_of
from fs.posix.lock_queue import Claim
from fs.types import InodeNumber
from fs.writers import journal
from fs.writers.rivals import without_step
from fs.writers.writes import Write, Writer

REASON = "its {} ended with the node's earlier cluster; end the process"


def fences_for(index: Index) -> list[Fence]:
    """Returns the fences that stand in the index of an arena without a worker, and those for its savers and lockers."""
    processes = ProcessTable(dict)
    standing = msgspec.json.decode(index.note(fences.NOTE) or b"[]", type=list[Fence])
    # The locks ended with the cluster, so no release will lift a fence.
    found = [msgspec.structs.replace(fence, lock=None) for fence in standing]
    for writer, has_saved in _writers(index):
        # A job that has only loaded looks like an evaluator, until it writes such weights.
        names = frozenset(() if has_saved else map(without_step, writer.loaded))
        if (has_saved or names) and is_running(writer) and (process := processes.find(writer.pid)):
            reason = REASON.format("saves have" if has_saved else "weights have")
            found.append(Fence({process}, writer.uid, reason, names=names, seen_ns=time.time_ns()))
    for pid, parent, uid, number, since in set(_locks(index)):
        holders = holders_of(processes, pid, parent, number, since)
        found.append(Fence(holders, uid, REASON.format("lock has"), since))
    # The processes of other PID namespaces count as one, whose fence would never end.
    return [fence for fence in found if ProcessId(0) not in fence.processes]


def _writers(index: Index) -> list[tuple[Writer, bool]]:
    """Returns the processes in the journal, and whether each has saved weights."""
    writers, have_changes = {}, set()
    for name, value in index.notes(journal.NOTE).items():
        with contextlib.suppress(ValueError, msgspec.MsgspecError):  # a row of no process
            number, _, row = journal.decode_row(name, value)
            if isinstance(row, Writer):
                writers[number] = row
            is_save = isinstance(row, Write) and row.is_data
            if is_save or (isinstance(row, Writer) and row.edits):
                have_changes.add(number)
    return [(writer, number in have_changes) for number, writer in writers.items()]


def _locks(index: Index) -> Iterator[tuple[int, int, int, InodeNumber, int]]:
    """Yields the process, its parent, its user, the file and the time of each granted lock."""
    for value in index.notes(locks.NOTE).values():
        claim = msgspec.msgpack.decode(value, type=Claim)
        yield claim.pid, claim.parent, claim.uid, claim.number, claim.since
    for number, value in index.notes(record_locks.NOTE).items():
        saved = msgspec.msgpack.decode(value, type=record_locks.SavedLocks)
        for lock in saved.ranges:
            yield lock.pid, 0, lock.uid, InodeNumber(int(number)), saved.since
