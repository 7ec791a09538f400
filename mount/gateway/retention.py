"""Deletes old steps in the background: with a thousand ranks, that takes longer than a save should wait."""

import logging
import threading
from concurrent.futures import Future, ThreadPoolExecutor, wait

from fs.errors import CkptfsError
from mount.gateway.shards import Shards

log = logging.getLogger("ckptfs.gateway")

WAIT_S = 0.5


class StepRetention:
    """Applies the retention of the namespaces in *shards*, one at a time."""

    def __init__(self, shards: Shards) -> None:
        self._shards = shards
        self._thread = ThreadPoolExecutor(1, "retention")
        self._lock = threading.Lock()
        self._last: dict[str, Future[None]] = {}

    def apply(self, name: str) -> None:
        """Deletes the old steps of a namespace. Waits for that for at most `WAIT_S`."""
        with self._lock:
            self._last = {other: run for other, run in self._last.items() if not run.done()}
            if (queued := self._last.get(name)) is not None:
                queued.cancel()  # unless it has begun
            run = self._last[name] = self._thread.submit(self._drop, name)
        wait([run], WAIT_S)

    def close(self) -> None:
        """Waits for all deletions."""
        self._thread.shutdown()

    def _drop(self, name: str) -> None:
        try:
            self._shards.drop_old_steps(name)
        except (CkptfsError, OSError) as error:  # the save itself has succeeded
            log.error("%s: cannot delete old steps: %s", name, error)
        except Exception:  # a future would hide it
            log.exception("%s: cannot delete old steps", name)
