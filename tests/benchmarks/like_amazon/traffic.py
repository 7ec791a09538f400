"""Figures of the requests that a bucket has served. Pure."""

import math
from collections.abc import Iterable
from dataclasses import dataclass

WRITES = "put_object", "copy_object", "complete_multipart_upload"
OVERLAP_S = 0.002  # the client can have an answer before the server has noted its end


@dataclass
class Served:
    """One request. Times are monotonic. *size_bytes*: of its body, the source of its copy, or its range."""

    operation: str
    key: str
    began_s: float
    ended_s: float = math.inf
    status: int = 0
    size_bytes: int = 0


def depth(log: Iterable[Served], until_s: float) -> int:
    """Returns the length of the longest chain of requests that do not overlap, of those that begin before *until_s*."""
    length, free_s = 0, -math.inf
    for request in sorted(log, key=lambda request: request.ended_s):
        if free_s - OVERLAP_S <= request.began_s < until_s:
            length, free_s = length + 1, request.ended_s
    return length


def fetched_bytes(log: Iterable[Served]) -> int:
    return sum(request.size_bytes for request in log if request.operation == "get_object")


def arrival_s(log: Iterable[Served], keys: Iterable[str]) -> float | None:
    """Returns when the last of the keys was written; None if one has not been written."""
    written_s = {
        request.key: request.ended_s
        for request in log
        if request.operation in WRITES and request.status == 200
    }
    last_s = max(written_s.get(key, math.inf) for key in keys)
    return last_s if last_s < math.inf else None
