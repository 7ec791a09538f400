"""Random system calls on a few shared names, for tests.support.linearisability."""

import random
from typing import Any, NamedTuple


class Choice(NamedTuple):
    """Which calls to make. *weights*: by name of the call."""

    weights: dict[str, int]
    files: tuple[str, ...]
    directories: tuple[str, ...] = ()


READS = {"read": 6, "stat": 3, "listdir": 2}
NAMES = {"unlink": 3, "link": 2, "rename": 4, "replace": 4}
DIRECTORIES = {"mkdir": 3, "rmdir": 2}
# These write in place. Until the close, other processes of the same node see the new data.
IN_PLACE = {"create": 3, "write": 4, "overwrite": 3}
FILES_ONLY = Choice(READS | NAMES | IN_PLACE, ("a", "b", "c"))
WITH_DIRECTORIES = Choice(
    READS | NAMES | DIRECTORIES | IN_PLACE, ("a", "b", "d/a", "d/b", "e/a"), ("d", "e", "d/s")
)


class RandomCalls:
    """The calls of one process. No two of all processes write the same bytes."""

    def __init__(self, process: str, choice: Choice, seed: object) -> None:
        self.chance = random.Random(f"{seed} {process}")
        self._process = process
        self._choice = choice
        self._count = 0

    def next(self) -> tuple[str, tuple[Any, ...]]:
        """Returns the name and arguments of the next call."""
        names, weights = zip(*self._choice.weights.items(), strict=True)
        (name,) = self.chance.choices(names, weights)
        return name, self._arguments(name)

    def _arguments(self, name: str) -> tuple[Any, ...]:
        pick, (_, files, directories) = self.chance.choice, self._choice
        self._count += 1
        data = b"%s-%d" % (self._process.encode(), self._count)
        match name:
            case "listdir":
                return (pick(("", *directories)),)
            case "mkdir" | "rmdir":
                return (pick(directories),)
            case "stat" | "unlink" | "read":
                return (pick(files + directories),)
            case "write":
                # only in the root, because the close would create a removed directory again
                return pick([path for path in files if "/" not in path]), data
            case "create" | "overwrite" | "replace":
                return pick(files), data
            case "link":
                return pick(files), pick(files)
        if directories and self.chance.random() < 0.4:
            return tuple(self.chance.sample(directories, 2))
        old = pick(files)
        return old, pick([path for path in files + directories if path != old])
