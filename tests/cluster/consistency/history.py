"""The calls of all clients, and the outages, on the monotonic clock that all machines share.

Each process appends two JSON lines for a call to one file outside the mount: one before the call, and one after it.
"""

import contextlib
import errno
import itertools
import json
import math
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

CALLS_PER_CLIENT = 100_000


@dataclass
class Operation:
    """One call, or a few that belong together, such as open, write and close.

    *number*: unique in a history. A write uses it as its contents. *node*: one boot of a machine.
    *name*: a path in the mount. *error*: the name of an errno. An operation that has failed or has not ended may
    take effect at any time, unless the error is an answer, such as EEXIST.
    """

    number: int
    node: str
    kind: str
    name: str
    began_s: float
    ended_s: float = math.inf
    value: Any = None
    error: str = ""

    @property
    def is_ok(self) -> bool:
        return self.ended_s < math.inf and not self.error

    def precedes(self, other: Operation) -> bool:
        return self.is_ok and self.ended_s < other.began_s

    def __str__(self) -> str:
        result = self.error or ("" if self.value is None else f"{self.value!s:.40}")
        times = f"{self.began_s:.2f} to {self.ended_s:.2f}"
        return f"[{self.kind} {self.name} {result}, number {self.number} on {self.node}, {times}]"


@dataclass(frozen=True)
class Outage:
    """A fault, until the cluster is whole again. *nodes* may have counted as dead.

    *struck_s*: the fault was complete by then. *replaced_s*: etcd had started anew by then, from one copy, or as
    that of a new cluster (*is_new_cluster*).
    """

    nodes: frozenset[str]
    began_s: float
    struck_s: float
    ended_s: float
    replaced_s: float = math.inf
    is_new_cluster: bool = False


@dataclass
class History:
    """*stored*: when the bucket was first seen to have the effect of an operation, by its number."""

    operations: dict[int, Operation] = field(default_factory=dict)
    outages: list[Outage] = field(default_factory=list)
    stored: dict[int, float] = field(default_factory=dict)

    def of(self, *kinds: str) -> list[Operation]:
        return [one for one in self.operations.values() if one.kind in kinds]


class Recorder:
    """Writes the operations of one process."""

    def __init__(self, path: Path, client: int, node: str) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        self._numbers = itertools.count(client * CALLS_PER_CLIENT)
        self._node = node

    @contextlib.contextmanager
    def record(self, kind: str, name: str, value: Any = None) -> Iterator[Operation]:
        """Records the block as an operation. An OSError ends the block, and becomes the operation's error."""
        operation = Operation(next(self._numbers), self._node, kind, name, time.monotonic())
        operation.value = value
        self._write(operation)
        try:
            yield operation
        except OSError as error:
            operation.error = errno.errorcode[error.errno]
        operation.ended_s = time.monotonic()
        self._write(operation)

    def _write(self, operation: Operation) -> None:
        os.write(self._file, json.dumps(vars(operation)).encode() + b"\n")


def read_operations(path: Path, offset: int = 0) -> tuple[list[Operation], int]:
    """Returns the records from *offset* on, and the next offset. A later record of a number replaces the earlier."""
    with path.open("rb") as file:
        file.seek(offset)
        lines = [line for line in file if line.endswith(b"\n")]
    return [Operation(**json.loads(line)) for line in lines], offset + sum(map(len, lines))
