"""Copies the parts of a large object side by side.

Amazon S3 copies 55 to 85 MB/s for each request, which is less than a node uploads.

Invariants:
- All copies of a store together have at most `MAX_REQUESTS` running. They take turns, so a long one stops no other.
- A part that meets a temporary error is repeated alone. Among a thousand parts, some always do.
"""

import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from fs.storage.base import StoreError, is_silence

MAX_REQUESTS = 64
RETRY_BOUNDS_S = 0.2, 0.4, 0.8  # of the random pause before each further attempt


class PartCopier:
    """Runs the requests that copy parts, for one store."""

    def __init__(self) -> None:
        self._free = threading.Semaphore(MAX_REQUESTS)

    def run(self, copy_part: Callable[[int], str], count: int) -> list[tuple[int, str]]:
        """Copies the parts 1 to *count*, and returns their numbers and ETags. Blocks. Raises the first error."""
        copies: list[Future[str]] = []
        has_failed = threading.Event()

        def end(copy: Future[str]) -> None:
            if copy.exception() is not None:
                has_failed.set()
            self._free.release()

        with ThreadPoolExecutor(MAX_REQUESTS, thread_name_prefix="ckptfs-copy") as pool:
            while len(copies) < count and not has_failed.is_set():
                self._free.acquire()
                try:
                    copies.append(pool.submit(_with_retries, copy_part, len(copies) + 1))
                except RuntimeError as error:  # the system cannot start another thread
                    self._free.release()
                    raise StoreError(f"cannot copy a part: {error}") from error
                copies[-1].add_done_callback(end)
        return [(number, copy.result()) for number, copy in enumerate(copies, 1)]


def _with_retries(copy_part: Callable[[int], str], number: int) -> str:
    for bound_s in RETRY_BOUNDS_S:
        try:
            return copy_part(number)
        except StoreError as error:
            if not is_silence(error):
                raise
        time.sleep(random.uniform(0, bound_s))
    return copy_part(number)
