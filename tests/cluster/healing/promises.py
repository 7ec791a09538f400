"""Which saves ckptfs has called safe, and which of these promises still hold within the failure model."""

import time
from collections.abc import Iterable
from dataclasses import dataclass, field


@dataclass
class Promise:
    """*lost*: the places that have since lost their RAM, or were away for long."""

    step: int
    tier: str
    lost: set[int]
    made_s: float = field(default_factory=time.monotonic)

    def holds(self) -> bool:
        return self.tier == "durable" or len(self.lost) <= 1


class Promises:
    def __init__(self) -> None:
        self._made: list[Promise] = []
        self._away: set[int] = set()

    def add(self, step: int, tier: str) -> None:
        self._made.append(Promise(step, tier, set(self._away)))

    def lose(self, places: Iterable[int]) -> None:
        """Also counts against the promises that are made until `heal`: ckptfs may not know of the loss yet."""
        self._away.update(places)
        for promise in self._made:
            promise.lost |= self._away

    def heal(self) -> None:
        self._away.clear()

    def durable_step(self) -> int:
        return max((one.step for one in self._made if one.tier == "durable"), default=0)

    def check_resume(self, step: int, began_s: float) -> None:
        """Checks the step from which a job resumes that was started at *began_s*."""
        for one in reversed(self._made):
            if one.made_s < began_s and one.holds():
                assert step >= one.step, (
                    f"the job resumes from step {step}, but step {one.step} was called {one.tier} "
                    f"{began_s - one.made_s:.0f} s before its start; places lost since: {sorted(one.lost)}"
                )
