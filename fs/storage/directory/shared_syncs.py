"""Lets the files that are completed side by side in one directory share its fsync (group commit).

Invariant: a caller returns only after a successful fsync that began after its rename.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from fs.storage.directory.tree import sync_parent

GATHER_S = 0.5


@dataclass
class _Group:
    changed: threading.Condition = field(default_factory=threading.Condition)
    expected: set[object] = field(default_factory=set)
    syncing: threading.Lock = field(default_factory=threading.Lock)
    renamed: int = 0
    synced: int = 0


class SharedSyncs:
    """The directories in which files are about to appear."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._groups: WeakValueDictionary[str, _Group] = WeakValueDictionary()

    @contextlib.contextmanager
    def expecting(self, prefix: str) -> Iterator[Callable[[bytes], None]]:
        """Announces a rename into a directory. Yields the function that then makes the new path durable."""
        with self._lock:
            group = self._groups.setdefault(prefix, _Group())
        caller = object()

        def arrive() -> None:
            group.expected.discard(caller)
            group.changed.notify_all()

        def sync(path: bytes) -> None:
            with group.changed:
                number = group.renamed = group.renamed + 1
                arrive()
                group.changed.wait_for(lambda: not group.expected, GATHER_S)
            with group.syncing:
                if group.synced < number:
                    renamed = group.renamed
                    sync_parent(path)
                    group.synced = renamed

        group.expected.add(caller)
        try:
            yield sync
        finally:
            with group.changed:
                arrive()
