"""Passes the list of a lost node's checkpoint files from the keeper to the node that replaces it.

Invariants:
- A vacancy is a hint. Nothing depends on it, and etcd deletes it after KEEP_S.
- A new node with the name of the lost one gets its vacancy. At most one node with another name gets it: one that
  has started after the checkpoint was saved, while no live node has the name.
- A new node reads one list and a bounded number of other keys, however many nodes were lost.
"""

import uuid
from collections.abc import Collection, Iterable

import msgspec
import trio

from fs.checkpoints.records import SavedFile, pack, series_id
from fs.checkpoints.save import Save
from replicator.cluster.etcd import Etcd, Txn, below
from replicator.cluster.names.model.content_versions import arena_of, closed_ns
from replicator.cluster.schema import node_key
from replicator.saves.book import KeptSeries
from replicator.saves.cluster.keys import VACANCY_FILES, VACANCY_NEWS, VACANCY_OPEN, value_of

KEEP_S = 3600
MAX_FILES = 10_000  # of a vacancy, which is one value in etcd
SAME_JOB_NS = 600 * 10**9  # a job may save several series, such as weights and optimizer
REVIEW_S = 1.0
CLAIM_ATTEMPTS = 20


class Vacancy(msgspec.Struct, frozen=True, array_like=True):
    """The files that a lost node wrote for the newest checkpoints: key and version of each."""

    node: str
    files: tuple[tuple[str, int], ...]


class OpenVacancy(msgspec.Struct, frozen=True, array_like=True):
    """A lost node that no other has replaced yet. *saved_ns*: when it closed the last of its files."""

    node: str
    saved_ns: int


def part_of(arena: int, saves: Iterable[Save]) -> list[SavedFile]:
    """Returns the files that an arena has written for the latest of *saves*, the newest save first. Pure."""
    written = [(save.saved_ns, files) for save in saves if (files := _written_in({arena}, save))]
    written.sort(key=lambda each: -each[0])
    recent = (files for saved_ns, files in written if saved_ns >= written[0][0] - SAME_JOB_NS)
    return [file for files in recent for file in files][:MAX_FILES]


def _written_in(arenas: Collection[int], save: Save) -> list[SavedFile]:
    files = save.listing.files.values()
    return [file for file in files if file.has_bytes and arena_of(file.version) in arenas]


async def _saves_to_resume(dead: Collection[int], found: Iterable[KeptSeries]) -> list[Save]:
    """Returns the newest save of each series that lost arenas have written, as the recovery has left it."""
    written = [
        series
        for series in found
        if any(_written_in(dead, save) for save in series.history.saves)
        or any(arena_of(file.version) in dead for file in series.record.files())
    ]
    with trio.move_on_after(REVIEW_S):
        for series in written:
            while series.needs_review or series.lock.locked():
                await series.reviewed.next.wait()
    return [
        max(saves, key=lambda save: save.saved_ns)
        for series in written
        if (saves := series.history.current.values())
    ]


class Vacancies:
    """The vacancies in *etcd*. All methods raise EtcdError."""

    def __init__(self, etcd: Etcd) -> None:
        self._etcd = etcd

    async def announce(self, dead: dict[int, str], found: Iterable[KeptSeries]) -> None:
        """Records the parts that lost nodes (names by arena) had in recovered series."""
        saves, lease = await _saves_to_resume(dead, found), 0
        for arena, node in sorted(dead.items()):
            if files := part_of(arena, saves):
                lease = lease or await self._etcd.grant(KEEP_S)
                vacancy = Vacancy(node, tuple((file.key, file.version) for file in files))
                txn = Txn().put(VACANCY_FILES + node.encode(), pack(vacancy), lease)
                offer = OpenVacancy(node, max(closed_ns(file.version) for file in files))
                await self._etcd.txn(txn.put(_open_key(node), pack(offer), lease))
        if lease:
            await self._etcd.txn(Txn().put(VACANCY_NEWS, b"", lease))

    async def take(self, node: str) -> Vacancy | None:
        """Takes the vacancy of an earlier node with this name."""
        key = VACANCY_FILES + node.encode()
        txn = Txn().require_present(key).get(key).delete(key).delete(_open_key(node))
        return await self._read(txn)

    async def take_any(self, started_ns: int) -> Vacancy | None:
        """Takes a vacancy that no other node has taken, for a node that has started at a time."""
        first, end = below(VACANCY_OPEN)
        for _ in range(CLAIM_ATTEMPTS):
            start = (
                first + uuid.uuid4().hex.encode()
            )  # nodes that start together try different ones
            txn = Txn().get(start, end, limit=1).get(first, start, limit=1)
            kv = next((kv for kvs in (await self._etcd.txn(txn)).found for kv in kvs), None)
            offer = None if kv is None else value_of(OpenVacancy, kv)
            if kv is None or offer is None or offer.saved_ns > started_ns:
                break
            node = offer.node
            claim = Txn().require_revision(kv.key, kv.revision).require_absent(node_key(node))
            vacancy = await self._read(claim.delete(kv.key).get(VACANCY_FILES + node.encode()))
            if vacancy is not None:
                return vacancy
            # the node has returned, or another one was faster
            await self._etcd.txn(Txn().require_revision(kv.key, kv.revision).delete(kv.key))
        return None

    async def _read(self, txn: Txn) -> Vacancy | None:
        found = (await self._etcd.txn(txn)).found
        return next((value_of(Vacancy, kv) for kvs in found for kv in kvs), None)


def _open_key(node: str) -> bytes:
    return VACANCY_OPEN + series_id(node).encode()
