"""Holds the keys that sign requests, renews them, and judges whether a lack of valid keys is temporary.

Invariants:
- Keys are used until others replace them. So a source that fails does no harm while S3 accepts the last keys.
- A source that is silent or overloaded is like a silent store: time never makes that a refusal.
- Any other lack of valid keys is a refusal after PATIENCE_S, or at once if it cannot pass by itself.
- Each error names the source of the keys, and none shows them.
"""

import enum
import math
import threading
import time
from collections.abc import Callable
from typing import NamedTuple

from fs.storage.base import StoreError, StoreRefused

PATIENCE_S = 15.0
# Loading keys may run a program or ask a service: do not do it for every call.
RENEW_EVERY_S = 2.0
RENEW_EARLY_EVERY_S = 60.0  # in the last 15 minutes of keys that S3 still accepts
MAX_VAIN_RENEWALS = 3  # in a row; then S3 does not accept any keys of this source


class KeysUnavailable(StoreError):
    """This process has no valid keys for now. Another process may have some."""


class KeysPending(KeysUnavailable):
    """The same, and within PATIENCE_S it has keys or gets a refusal."""


class KeysRefused(StoreRefused):
    """This machine gets no valid keys until a person acts."""


class KeySource(NamedTuple):
    """Where keys come from. *name* follows "credentials from". *is_fixed*: a process never gets others from it."""

    name: str
    remedy: str
    is_fixed: bool = False


class Keys(NamedTuple):
    """*secrets*: in the form that the signer needs. *expire_soon*: tells whether a renewal is due."""

    secrets: object
    source: KeySource
    expire_soon: Callable[[], bool]


class Outlook(enum.Enum):
    """Whether a failure of a source may pass."""

    SILENT = enum.auto()  # a service does not answer, or is overloaded
    UNKNOWN = enum.auto()  # for example, a program has failed
    LASTING = enum.auto()  # a person has to act


class SourceFailure(NamedTuple):
    """Why no keys could be loaded. *text* has the source, the cause and the remedy."""

    text: str
    outlook: Outlook


class Credentials:
    """The keys of one client, for all its threads. *load* asks the sources; the first time at once."""

    def __init__(
        self, load: Callable[[], Keys | SourceFailure], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._load = load
        self._clock = clock
        self._lock = threading.Lock()
        self.keys: Keys | None = None
        self._failure: SourceFailure | None = None  # of the last load
        self._loaded_s = -math.inf
        self._lacking_since_s = math.inf
        self._vain_renewals = 0
        self._renew()

    def for_request(self) -> Keys:
        """Returns the keys to sign with. Raises KeysUnavailable or KeysRefused if there have never been any."""
        if self.keys is None:
            with self._lock:
                self._renew()
                if self.keys is None:
                    assert self._failure is not None
                    is_lasting = self._failure.outlook is Outlook.LASTING
                    raise self._error_kind(is_lasting=is_lasting)(self._failure.text)
        elif self.keys.expire_soon() and self._lock.acquire(blocking=False):
            try:  # the other threads go on with the old keys
                self._renew(is_early=True)
            finally:
                self._lock.release()
        return self.keys

    def note_success(self) -> None:
        """Notes that S3 has accepted a request."""
        self._lacking_since_s, self._vain_renewals = math.inf, 0

    def after_wrong(self, used: Keys) -> str:
        """Loads the keys again, because a person may have corrected them. Returns a hint for the refusal."""
        with self._lock:
            if self.keys is used:
                self._renew()
        return f"check the credentials from {used.source.name}"

    def after_expiry(self, used: Keys, answer: str) -> StoreError:
        """Renews keys that S3 has called expired in the *answer*. Returns the error to raise."""
        source = used.source
        text = f"{answer}; the credentials from {source.name} have expired"
        with self._lock:
            if self.keys is used:
                self._renew()
                self._vain_renewals += self.keys is not used
            is_vain = self._vain_renewals > MAX_VAIN_RENEWALS
            if self.keys is not used and not is_vain:
                return StoreError(f"{text}; loading new ones")
            kind = self._error_kind(is_lasting=source.is_fixed or is_vain)
            if self._failure is not None:
                return kind(f"{text}; {self._failure.text}")
        return kind(f"{text}; {source.remedy if kind is KeysRefused else 'loading new ones'}")

    def _error_kind(self, *, is_lasting: bool) -> type[StoreError]:
        """Returns the type of the error for a lack of valid keys, and counts its time."""
        if self._failure is not None and self._failure.outlook is Outlook.SILENT:
            self._lacking_since_s = math.inf
            return KeysUnavailable
        now_s = self._clock()
        self._lacking_since_s = min(self._lacking_since_s, now_s)
        # A request can come between two loads, so only a load after the patience proves the failure.
        has_lasted = self._loaded_s - self._lacking_since_s >= PATIENCE_S
        return KeysRefused if is_lasting or has_lasted else KeysPending

    def _renew(self, *, is_early: bool = False) -> None:
        """Loads the keys, unless that was just done. *is_early*: the present ones are still valid."""
        if self._clock() - self._loaded_s < (RENEW_EARLY_EVERY_S if is_early else RENEW_EVERY_S):
            return
        loaded = self._load()
        self._loaded_s = self._clock()
        if isinstance(loaded, SourceFailure):
            self._failure = loaded
            return
        self._failure = None
        if self.keys is not None and loaded.secrets == self.keys.secrets:
            return
        # while a file is being rewritten, the chain may lead to another identity, such as the instance's
        if self.keys is not None and is_early and loaded.source != self.keys.source:
            return
        self.keys, self._lacking_since_s = loaded, math.inf
