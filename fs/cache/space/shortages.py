"""Remembers for some minutes that a writer has lacked memory, so that `ckptfs status` can still report it."""

import time
from typing import Literal, NamedTuple

from fs.cache.room import Room

SHOWN_S = 300.0

Outcome = Literal["waited", "overflowed", "failed"]


class Shortage(NamedTuple):
    """Files needed at least *needed_bytes*, and had *room*."""

    at_s: float
    room: Room
    needed_bytes: int


class Shortages:
    """The latest shortage with each outcome."""

    def __init__(self) -> None:
        self._latest: dict[Outcome, Shortage] = {}

    def note(self, outcome: Outcome, room: Room, needed_bytes: int) -> None:
        if (before := self.recent().get(outcome)) is not None:
            needed_bytes = max(needed_bytes, before.needed_bytes)
        self._latest[outcome] = Shortage(time.monotonic(), room, needed_bytes)

    def recent(self) -> dict[Outcome, Shortage]:
        since_s = time.monotonic() - SHOWN_S
        return {outcome: last for outcome, last in self._latest.items() if last.at_s > since_s}
