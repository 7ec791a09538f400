"""Notes when saves become the safe checkpoints of the replicas and of the store."""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple
from weakref import WeakKeyDictionary

from fs.checkpoints.records import SavedFile, WholeSave, replace
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.history.events import MountHistory
from replicator.saves.history.places import directories_up, home_of

MAX_WAITING = 256
REPLICATED, DURABLE = "replicated_ns", "durable_ns"  # fields of SaveEvent


class _SafeSave(NamedTuple):
    """The save whose last weights are *file* has become safe in a tier."""

    tier: str
    at_ns: int
    file: SavedFile
    size: int


class SafeTimes:
    """Watches *book* for the saves after *since_ns*. *has_replicas*: whether a key gets a copy on another node."""

    def __init__(
        self, book: SeriesBook, since_ns: int, has_replicas: Callable[[str], bool]
    ) -> None:
        self._book = book
        self._since_ns = since_ns
        self._has_replicas = has_replicas
        # the last safe checkpoint of each tier, and the newest mtime so far
        self._last: WeakKeyDictionary[KeptSeries, dict[str, tuple[WholeSave | None, int]]]
        self._last = WeakKeyDictionary()
        self._waiting: deque[_SafeSave] = deque(maxlen=MAX_WAITING)

    def look(self, now_ns: int) -> None:
        """Notes the checkpoints that have become safe since the last call."""
        for series in self._book.series.values():
            last, record = self._last.setdefault(series, {}), series.record
            for tier, safe in ((REPLICATED, record.ram.safe), (DURABLE, record.store.safe)):
                before, newest_ns = last.get(tier, (None, self._since_ns))
                if safe is not None and safe is not before:
                    newest_ns = self._note(tier, safe, newest_ns, now_ns)
                last[tier] = safe, newest_ns

    def _note(self, tier: str, safe: WholeSave, newest_ns: int, now_ns: int) -> int:
        carried = set(safe.carried)
        weights = [file for file in safe.files if file.is_data and file.key not in carried]
        file = max(weights, key=lambda file: file.mtime_ns, default=None)
        if file is None or file.mtime_ns <= newest_ns:
            return newest_ns  # a recovery has brought it back, or it has got an eval.json
        if tier == DURABLE or self._has_replicas(file.key):
            # the record of writers can lack files of a process that writes thousands
            size = sum(file.size for file in weights) if safe.label else 0
            self._waiting.append(_SafeSave(tier, now_ns, file, size))
        return file.mtime_ns

    def record(self, history: MountHistory, give_up_before_ns: int) -> set[str]:
        """Adds the times to their saves, as far as these are measured. Returns the directories of the runs."""
        changed, waiting = set(), list(self._waiting)
        self._waiting.clear()
        for arrival in waiting:
            file = arrival.file
            for directory in directories_up(home_of(file.key, self._book.group_of)):
                run = history.runs.get((directory, file.uid))
                if run is not None and (at := run.save_at(file.mtime_ns)) is not None:
                    size = max(arrival.size, run.saves[at].size)
                    times = {arrival.tier: arrival.at_ns}
                    run.saves[at] = replace(run.saves[at], size=size, **times)
                    changed.add(directory)
                    break
            else:
                if arrival.at_ns >= give_up_before_ns:
                    self._waiting.append(arrival)
        return changed
