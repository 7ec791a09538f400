"""Decides which older contents take the place of lost files. Pure.

Invariants:
- Files that must fit each other form a *unit*, which goes back wholly or not at all: a database with its sidecars, or
  the files of one save. A log, a table that is changed in place, and a small file without a save stand alone.
- Only a version that has replaced other contents goes back. A new file does not become a deleted one of its name.
- A file whose fsyncs have waited for a copy goes back to that copy, whatever its name: a power cut could do the same.
- The keeper alone brings back checkpoints that it knows by name: they can span directories and nodes.
"""

import bisect
import itertools
import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from fs.checkpoints.kinds import BESIDE_SAVES, LOG, POINTER, WEIGHTS, Suffix, kind_of
from fs.checkpoints.names import is_rank_directory
from fs.metadata.sidecars import WRITE_AHEAD_LOGS, database_of
from fs.metadata.usage import FileUse, usage_in
from fs.types import InodeNumber
from fs.writers.writes import Write, role_in_job
from replicator.cluster.names.model.content_versions import arena_of, closed_ns
from replicator.cluster.names.model.records import Record
from replicator.cluster.names.model.version_origins import Origin
from replicator.cluster.names.old_versions.previous_copies import PreviousCopy, goes_on

BURST_GAP_NS = 5 * 10**9  # between the files of one save, whichever processes write them
SAVE_GAP_NS = 60 * 10**9  # between large files of one process, or of several ranks
SHORTEST_PAUSE_NS = 2 * 10**9  # between two saves, if the successor of a copy is unknown


class File(NamedTuple):
    """A regular file. *is_numbered*: it belongs to a numbered checkpoint. *write*: from the record of writers."""

    key: str
    record: Record
    is_numbered: bool = False
    write: Write | None = None

    @property
    def name(self) -> bytes:
        """Its whole path."""
        return self.key.encode(errors="surrogatepass")

    @property
    def closed_ns(self) -> int:
        return closed_ns(self.record.version)

    @property
    def began_ns(self) -> int:
        """When its writer opened it. A file that was synced in between may have been open for days."""
        is_written_at_once = self.record.origin == Origin.REPLACED and not self.record.is_fallback
        return self.write.began_ns if self.write and is_written_at_once else self.closed_ns

    @property
    def is_log(self) -> bool:
        """Whether its writer only appended."""
        return self.record.is_log

    @property
    def use(self) -> FileUse:
        """A version that does not build on the one before it may be a save, whatever that one was."""
        return usage_in(self.record.xattrs) if goes_on(self.record) else FileUse.NONE

    @property
    def is_data(self) -> bool:
        return kind_of(self.key, self.record.size, in_save=True) is WEIGHTS

    @property
    def is_named_like_a_save(self) -> bool:
        kind = kind_of(self.key, may_point=True)
        is_table = Suffix.HDF5.fits(self.key) or Suffix.BUNDLE.fits(self.key)
        is_weights = kind is WEIGHTS and not is_table
        return self.is_numbered or is_weights or self.is_of_rank or kind is POINTER

    @property
    def is_of_rank(self) -> bool:
        return any(map(is_rank_directory, self.key.split("/")[:-1]))

    @property
    def may_be_of_a_save(self) -> bool:
        origin, is_weights = self.record.origin, kind_of(self.key) is WEIGHTS
        if Origin.EDITED in origin:  # a job can save into mapped arrays
            return Suffix.ARRAY.fits(self.key) or (is_weights and not Suffix.HDF5.fits(self.key))
        if self.is_log or self.is_numbered or kind_of(self.key, use=self.use) in BESIDE_SAVES:
            return False
        return Origin.REPLACED in origin or (not origin and is_weights)  # 0.3.0 records no origin

    @property
    def may_fall_back(self) -> bool:
        if self.is_log or database_of(self.name):
            return True
        if Origin.EDITED in self.record.origin:
            return not (self.may_be_of_a_save and self.is_of_rank)
        is_of_save = self.is_named_like_a_save and kind_of(self.key) is not LOG
        return FileUse.OUTPUT in self.use or (bool(self.record.origin) and not is_of_save)


class Offer(NamedTuple):
    """Older contents of a file. *source*: the key of a replica or an object; "" for a copy on this node.

    *is_synced*: they are no older than the last fsync that has waited for a copy.
    """

    copy: PreviousCopy
    source: str = ""
    is_synced: bool = False

    @property
    def closed_ns(self) -> int:
        return self.copy.closed_ns or closed_ns(self.copy.version)


class Unit(NamedTuple):
    """Files that go back together. *is_database*: the first is one, and the others are its sidecars."""

    files: list[File]
    is_database: bool = False


# by inode: the contents that a file gets; None: none
Contents = Mapping[InodeNumber, Offer | None]


def find_units(files: Iterable[File]) -> list[Unit]:
    """Divides the files of a directory, and their mates (replicator.replicas.fallback.mates)."""
    by_name = {file.name: file for file in files}
    databases: dict[bytes, Unit] = {}
    for name, file in by_name.items():
        if (database := database_of(name)) and database in by_name and not database_of(database):
            unit = databases.setdefault(database, Unit([by_name[database]], is_database=True))
            unit.files.append(file)
    units, rewritten = list(databases.values()), []
    for name, file in by_name.items():
        if name in databases or database_of(name) in databases:
            continue
        if file.may_be_of_a_save:
            rewritten.append(file)
        else:
            units.append(Unit([file]))
    return units + _find_saves(rewritten)


def _find_saves(files: list[File]) -> list[Unit]:
    """Groups files by the times of their writes, such as actor.npy, critic.npy and step.json."""
    large = sorted((file for file in files if file.is_data), key=lambda file: file.began_ns)
    save_of = {file.key: [file] for file in large}
    latest: dict[object, File] = {}  # of all files (None), by process, and by role
    for file in large:
        # A slow save has longer gaps: within one process, and between ranks (part_0.npy, part_1.npy).
        process = file.write.writer if file.write else arena_of(file.record.version)
        gaps_ns = {None: BURST_GAP_NS, process: SAVE_GAP_NS, role_in_job(file.key): SAVE_GAP_NS}
        for tie, gap_ns in gaps_ns.items():
            before = latest.get(tie, file)
            save, own = save_of[before.key], save_of[file.key]
            if save is not own and file.began_ns - before.closed_ns <= gap_ns:
                save += own
                save_of |= {member.key: save for member in own}
            latest[tie] = max(before, file, key=lambda one: one.closed_ns)
    ends_ns = list(itertools.accumulate((file.closed_ns + BURST_GAP_NS for file in large), max))
    for file in (file for file in files if not file.is_data):
        at = bisect.bisect_left(ends_ns, file.closed_ns)
        is_near = at < len(large) and large[at].began_ns - BURST_GAP_NS <= file.closed_ns
        save_of[file.key] = save_of[large[at].key] if is_near else []
        save_of[file.key].append(file)
    return [Unit(save) for key, save in save_of.items() if key == save[0].key]


def plan_synced(files: Iterable[File], lost: Contents) -> Contents:
    """Returns the offers that need not fit other files, because they have all synced bytes of their own."""
    return {
        file.record.ino: offer
        for file in files
        if (offer := lost.get(file.record.ino)) is not None
        and offer.is_synced
        and (goes_on(file.record) or offer.closed_ns >= file.closed_ns)
    }


def plan_unit(unit: Unit, lost: Contents) -> Contents:
    """Returns the changes after which no file of a unit is lost, or none. *lost*: the newest offer for each."""
    if unit.is_database:
        return _plan_database(unit.files[0], unit.files[1:], lost)
    offers = {ino: offer for ino, offer in lost.items() if offer is not None}
    if len(offers) < len(lost):
        return {}
    if len(unit.files) > 1 and not _is_one_save(unit.files, offers):
        return {}
    return offers


def _is_one_save(files: list[File], offers: Mapping[InodeNumber, Offer]) -> bool:
    """Returns whether all contents that would result are nearer to each offer than to its successor.

    If actor.npy of save 5 is lost, that of save 4 does not fit critic.npy of save 5.
    """
    newest_ns = max(offer.closed_ns for offer in offers.values()) if offers else 0
    for file in files:
        if (record := file.record).ino not in offers:
            newest_ns = max(newest_ns, record.mtime_ns if record.is_fallback else file.closed_ns)
    for file in files:
        if (offer := offers.get(file.record.ino)) is not None:
            guessed_ns = min(file.closed_ns, offer.closed_ns + SHORTEST_PAUSE_NS)
            if newest_ns > (offer.closed_ns + (offer.copy.replaced_ns or guessed_ns)) // 2:
                return False
    return True


def _plan_database(database: File, sidecars: list[File], lost: Contents) -> Contents:
    """Empties each sidecar that is not known to fit the database. A database that was synced is whole without them."""
    record = database.record
    older = lost.get(record.ino)
    if record.ino in lost and older is None:
        return {}
    plan: dict[InodeNumber, Offer | None] = {} if older is None else {record.ino: older}
    if older is not None and (older.copy.size, older.copy.mtime_ns) == (
        record.size,
        record.mtime_ns,
    ):
        older = None  # it was only closed again
    for sidecar in sidecars:
        ino = sidecar.record.ino
        if _were_synced_together((database, sidecar), lost):
            plan |= {ino: lost[ino]} if ino in lost else {}
        elif ino in lost:
            offer = lost[ino]
            fits = offer and _fits(sidecar, offer.copy.mtime_ns, offer.closed_ns, record, older)
            plan[ino] = offer if fits else None
        elif older and not _fits(
            sidecar, sidecar.record.mtime_ns, sidecar.closed_ns, record, older
        ):
            plan[ino] = None
    return plan


def _were_synced_together(files: Iterable[File], lost: Contents) -> bool:
    """Returns whether the contents that would result were all current at one instant, and the lost ones synced."""
    since_ns, until_ns = 0, math.inf
    for file in files:
        offer = lost.get(file.record.ino)
        if file.record.is_fallback or (file.record.ino in lost and not (offer and offer.is_synced)):
            return False
        since_ns = max(since_ns, (offer or file).closed_ns)
        if offer is not None and offer.closed_ns < file.closed_ns:
            is_next = file.record.follows(offer.copy.version)
            until_ns = min(until_ns, file.closed_ns if is_next else offer.copy.replaced_ns)
    return since_ns < until_ns


def _fits(sidecar: File, mtime_ns: int, at_ns: int, database: Record, older: Offer | None) -> bool:
    """Returns whether a write-ahead log was written and published while the database had its resulting contents."""
    if not sidecar.name.endswith(WRITE_AHEAD_LOGS):
        return False  # an older journal would undo a part of a finished transaction
    if older is None:
        # a database that has gone back is older than the logs of its lost versions
        return mtime_ns > (
            closed_ns(database.version) if database.is_fallback else database.mtime_ns
        )
    return mtime_ns > older.copy.mtime_ns and at_ns < older.copy.replaced_ns
