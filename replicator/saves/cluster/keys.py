"""The keys and records in etcd that protect checkpoints. Each value is packed by fs.checkpoints.records.

    keeper/<series id>         SeriesRecord, or the head of a large one (replicator.saves.cluster.large_records)
    keeper-parts/<series id>/  the parts of a large record
    keeper/notes               KeeperNotes
    keeper/members             the arenas whose loss would start a recovery: name and address by number
    keeper/followed            exists once the manifests of an earlier mount have been followed
    hold/<arena>/<series id>   list of Hold: the versions that the keeper wants this arena to hold
    hold/<arena>/<id>+<n>      further pages of a long list; each has its own answer
    hold/<arena>/uploads       the same for large files whose parts are being uploaded
    held/<arena>/<series id>   HoldReport: the arena's answer
    writing/<arena>            list of OpenWriter; it outlives the arena's lease
    editing/<arena>            list of Editor; it ends with the lease
    ended/<arena>              list of Ending: how its last writers have ended; it outlives the lease too
    journal/<arena>/<row>      a row of its journal of writers (fs.writers.journal), not packed; it also outlives it
    dead                       list of DeadNode (replicator.saves.cluster.dead_nodes)
    vacant/files/<node>        Vacancy: a lost node's part of the newest checkpoints
    vacant/open/<hash>         OpenVacancy, until another node takes the place of that node
    vacant/news                empty; written after new vacancies
    prefetch/<use>             empty; written when a job reads or saves during its prefetch

Without the last part, the functions below return the common beginning of all such keys.
"""

import logging

import msgspec

from fs.checkpoints.records import UnreadableRecord, VersionId, unpack
from replicator.cluster.etcd import Kv

log = logging.getLogger("ckptfs.keeper")

KEEPER, HOLD, HELD, WRITING, ENDED = b"keeper/", b"hold/", b"held/", b"writing/", b"ended/"
VACANCY_FILES, VACANCY_OPEN, VACANCY_NEWS = b"vacant/files/", b"vacant/open/", b"vacant/news"
PREFETCH_NEWS = b"prefetch/"
PARTS = b"keeper-parts/"
MEMBERS, UPLOADS = "members", "uploads"


class Hold(msgspec.Struct, frozen=True, array_like=True):
    """A version to hold. *sources*: arenas that may have it. *twin*: a held version with the same contents."""

    id: VersionId
    size: int
    sources: tuple[int, ...] = ()
    twin: VersionId | None = None
    key: str = ""  # replicator.saves.cluster.held_names; earlier releases ignore it


class HoldReport(msgspec.Struct, frozen=True, array_like=True):
    """Which of the wanted versions an arena holds, and which it lacks."""

    held: frozenset[VersionId] = frozenset()
    missing: frozenset[VersionId] = frozenset()


EDITING = b"editing/"


def record_key(record_id: str) -> bytes:
    return KEEPER + record_id.encode()


def arena_key(kind: bytes, arena: int, series: str = "") -> bytes:
    return kind + b"%05x/" % arena + series.encode()


def parse_arena_key(key: bytes) -> tuple[int, str]:
    """Returns the arena and the series of an `arena_key`."""
    _, arena, series = key.decode().split("/", 2)
    return int(arena, 16), series


def value_of[T](kind: type[T], kv: Kv) -> T | None:
    """Returns the record of a key; None if it was deleted or is invalid."""
    try:
        return None if kv.value is None else unpack(kind, kv.value)
    except UnreadableRecord as error:
        log.error("etcd: ignoring %r: %s", kv.key, error)
        return None
