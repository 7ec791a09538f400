"""Versions of files are unique and sorted by time, with any number of arenas."""

import time

import pytest

from replicator.cluster.joining import MAX_ARENAS
from replicator.cluster.names.model.content_versions import (
    age_s,
    arena_of,
    next_version,
    version_above,
)

ARENAS = (1, 4096, 4097, MAX_ARENAS - 1)


def test_versions_are_unique_and_ordered(monkeypatch: pytest.MonkeyPatch) -> None:
    closed_ns = time.time_ns()
    monkeypatch.setattr(time, "time_ns", lambda: closed_ns)
    first = [next_version(arena, 0) for arena in ARENAS]
    assert [arena_of(version) for version in first] == list(ARENAS)
    again = [next_version(arena, max(first)) for arena in ARENAS]  # the clock has not advanced
    assert again == [version_above(arena, first[0]) for arena in ARENAS]
    closed_ns += 1_000_000
    later = [next_version(arena, 0) for arena in ARENAS]
    versions = first + again + later
    assert versions == sorted(set(versions))
    assert age_s(later[0]) < 0.001 <= age_s(first[0])


def test_versions_fit_into_63_bits_until_2090(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time_ns", lambda: 3_786_912_000_000_000_000)  # 2090-01-01
    assert next_version(MAX_ARENAS - 1, 0) < 1 << 63
