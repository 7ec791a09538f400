"""Knows which files have had the same size in the last saves. Pure.

A passthrough file cannot move between RAM and the local disk, so its size must be known before it is written. Similar
files (fs.cache.file_sizes) do not prove that: rank 0 may write ten times as much as the other ranks.

Invariant: only files of the same *role* count. Their paths differ in the step, and not in any other whole number.
"""

import re
from collections import OrderedDict

from fs.cache.file_sizes import LARGE_BYTES, MARGIN, without_random_parts

ROLES_KEPT, SAVES_KEPT = 4096, 16

_STEP = re.compile(r"(?<![a-z])((?:step|iter|iteration|epoch|ep|batch|ba)[-_=.]?)\d+", re.I)
# checkpoint-5/ and ckpt_500.pt are saves, but ckpt_5.pt may be the file of a rank
_CHECKPOINT = re.compile(r"((?:checkpoint|ckpt)[-_=.]?)(?:\d+(?=.*/)|\d{3,})", re.I)
_METRIC = re.compile(r"(?<==)\d+\.\d+")


def role_of(path: str) -> str:
    """Returns a path without its step: "step_#/rank_3.pt" for "step_20/rank_3.pt"."""
    role, steps = _STEP.subn(r"\1#", without_random_parts(path))
    return _METRIC.sub("#", role if steps else _CHECKPOINT.sub(r"\1#", role, count=1))


class SteadySizes:
    """The sizes of each role in its last saves."""

    def __init__(self) -> None:
        self._roles: OrderedDict[str, tuple[str, list[int]]] = OrderedDict()  # with the last path

    def learn(self, path: str, size_bytes: int) -> None:
        """Records the final size of a file."""
        role, save = role_of(path), without_random_parts(path)
        if not path or (size_bytes < LARGE_BYTES and role not in self._roles):
            return
        last_save, sizes = self._roles.pop(role, ("", []))
        if save == last_save and role != path:  # last.ckpt is a new save each time, step_5.pt not
            size_bytes = max(size_bytes, sizes.pop())
        self._roles[role] = save, [*sizes, size_bytes][-SAVES_KEPT:]
        if len(self._roles) > ROLES_KEPT:
            self._roles.popitem(last=False)

    def size_of(self, path: str) -> int | None:
        """Returns the largest size of a large file, if it had about that size in both of the last two saves."""
        _, sizes = self._roles.get(role_of(path), ("", []))
        if len(sizes) < 2 or min(sizes[-2:]) * MARGIN < max(*sizes, LARGE_BYTES):
            return None
        return max(sizes)
