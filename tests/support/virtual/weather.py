"""The ordinary troubles of Amazon S3, which the generated jobs meet by default."""

import random
from collections.abc import Callable

from fs.storage.base import StoreError

SLOW_DOWN, ERROR_IN_200 = 0.02, 0.05  # shares of the requests
TOKEN_S, RENEWAL_S = 240.0, 1.0  # shorter than real tokens last, so that each job meets an expiry
COPY_BYTES_PER_S = 70e6


class AmazonWeather:
    """Decides which requests fail. It has its own random numbers, so a job is the same without it."""

    def __init__(self, seed: object, now_s: Callable[[], float]) -> None:
        self._rng = random.Random(f"weather {seed}")
        self._now_s = now_s
        self._offset_s = self._rng.uniform(RENEWAL_S, TOKEN_S / 2)

    def before(self, operation: str) -> None:
        """Raises the error of a request that the store does not execute."""
        if (self._now_s() + self._offset_s) % TOKEN_S < RENEWAL_S:
            raise StoreError(f"{operation}: ExpiredToken (HTTP 400)")
        if self._rng.random() < SLOW_DOWN:
            raise StoreError(f"{operation}: SlowDown Please reduce your request rate. (HTTP 503)")
        self.after(operation)

    def after(self, operation: str) -> None:
        """Raises the error that follows the head of a long answer. The store may have executed the request."""
        if operation in ("complete", "copy", "copy_part") and self._rng.random() < ERROR_IN_200:
            raise StoreError(f"{operation}: InternalError (HTTP 200)")
