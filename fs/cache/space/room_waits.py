"""Decides until when a call waits for room in a full arena."""

import math
from collections.abc import Awaitable, Callable

import trio

ASK_S = 5.0
EVICTED_S = 20.0  # after the last upload, its file is confirmed and evicted by then


class RoomWaits:
    """Prolongs all waits while *expects_room* returns True. Without that function, each keeps its deadline."""

    def __init__(self, expects_room: Callable[[], Awaitable[bool]] | None) -> None:
        self._expects_room = expects_room
        self._until_s = -math.inf if expects_room is None else math.inf
        self._has_waiters = False

    def end_s(self, deadline_s: float) -> float:
        """Returns when a call gives up. It must ask again and again while it waits."""
        self._has_waiters = True
        return max(deadline_s, self._until_s)

    async def run(self) -> None:
        """Asks while calls wait, until cancelled."""
        while self._expects_room is not None:
            self._has_waiters = False
            await trio.sleep(ASK_S)
            if self._has_waiters and not await self._expects_room():
                self._until_s = min(self._until_s, trio.current_time() + EVICTED_S)
            else:
                self._until_s = math.inf
