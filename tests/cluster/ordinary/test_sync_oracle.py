"""The oracle accepts each power cut of a bare directory, and notices each kind of loss."""

import os
import random

import pytest

from tests.cluster.generated.trees import UNREADABLE, read_directory
from tests.cluster.ordinary import player
from tests.cluster.ordinary.bare import after_calls
from tests.cluster.ordinary.oracle import SyncOracle
from tests.cluster.ordinary.programs import REWRITE, Program, ProgramCall

SEEDS = [range(25), pytest.param(range(25, 600), marks=pytest.mark.long)]
CALLS = [
    ProgramCall("open", "old", fd=3, flags=REWRITE | os.O_SYNC),
    ProgramCall("write", "old", fd=3, data=b"old"),
    ProgramCall("open", "data", fd=4, flags=REWRITE),
    ProgramCall("write", "data", fd=4, data=b"aaaa"),
    ProgramCall("fsync", "data", fd=4),
    ProgramCall("unlink", "old"),
    ProgramCall("open", "done", fd=5, flags=REWRITE),
    ProgramCall("write", "data", fd=4, offset=2, data=b"bbbb"),
    ProgramCall("rename", "data", target="moved"),
]


@pytest.mark.parametrize(
    ("found", "floor", "rule"),
    [
        ({}, 0, None),
        ({}, 2, "floor"),
        ({"old": b"old", "data": b"aa"}, 0, None),
        ({"data": b"aa"}, 0, "order"),  # the deletion has survived
        ({"done": b""}, 0, "order"),
        ({"done": b"", "data": UNREADABLE}, 0, "order"),
        ({"done": b"", "data": b"aa\0\0"}, 0, "order"),
        ({"done": b"", "data": b"aaaa", "old": b"old"}, 7, None),
        ({"done": b"", "data": b"aaaa"}, 8, "floor"),
        ({"done": b"", "data": b"aaab\0b"}, 0, None),
        ({"done": b"", "moved": b"aaaa"}, 0, None),
        ({"moved": b"aaa"}, 0, "order"),
        ({"data": b"\0\0bbbb"}, 0, "order"),
        ({"data": b"bbbb"}, 0, "bytes"),
        ({"data": b"aabbbbb"}, 0, "bytes"),
    ],
)
def test_examples(found, floor, rule):
    violation = SyncOracle(CALLS, floor).judge(found)
    assert (violation and violation.rule) == rule


@pytest.mark.parametrize(
    ("found", "has_returned"),
    [
        ({"old": b"old", "data": b"aaaa"}, False),
        ({"old": b"old", "data": b"aaaa", "done": b""}, True),
        ({"data": b"aaaa", "done": b""}, False),
        ({"data": b"aaaa", "moved": b"aaaa"}, True),
    ],
)
def test_a_removed_name_must_not_return(found, has_returned):
    assert bool(SyncOracle(CALLS).judge_returns(found)) == has_returned


@pytest.mark.parametrize("seeds", SEEDS)
def test_power_cut_of_a_bare_directory_is_right(seeds):
    rng = random.Random(0)

    def some(dirty):
        return [
            (at, data[: rng.choice((len(data), rng.randint(1, len(data))))])
            for at, data in dirty
            if rng.random() < 0.5
        ]

    for seed in seeds:
        calls = Program(seed, has_sqlite=seed % 2).calls
        for _ in range(4):
            floor, cut = sorted(rng.choices(range(len(calls) + 1), k=2))
            found = after_calls(calls[:cut], some, floor)
            assert SyncOracle(calls, floor).judge(found) is None, (seed, floor, cut)
            assert SyncOracle(calls, floor).judge_returns(found) is None, (seed, floor, cut)


@pytest.mark.parametrize("seeds", SEEDS)
def test_change_ahead_of_any_synced_file_is_wrong(seeds):
    checked = 0
    for seed in seeds:
        calls = Program(seed).calls
        syncs = [n for n, call in enumerate(calls) if call.kind in ("fsync", "msync")]
        for number in random.Random(seed).sample(syncs, min(3, len(syncs))):
            later = ProgramCall("open", "later", fd=1, flags=REWRITE)
            oracle = SyncOracle([*calls[: number + 1], later])
            found = after_calls(calls[:number], lambda dirty: [])
            if found != after_calls(calls[: number + 1], lambda dirty: []):
                assert oracle.judge(found) is None, (seed, number)
                assert oracle.judge(found | {"later": b""}).rule == "order", (seed, number)
                checked += 1
    assert checked > len(seeds)


@pytest.mark.parametrize("seed", range(8))
def test_real_calls_leave_the_files_of_the_model(seed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    program = player.real_program(seed)
    with player.RealCalls() as calls:
        for call in program.calls:
            calls.make(call)
        found = player.with_rows(program, read_directory(tmp_path))
    assert {path: one for path, one in found.items() if path[-1] != "/"} == after_calls(
        program.calls
    )
    oracle = SyncOracle(program.calls, len(program.calls))
    assert oracle.judge(found) is None
    for path in program.paths["database"]:
        torn = player.with_rows(program, found | {path: (tmp_path / path).read_bytes()[:-4096]})
        assert oracle.judge(torn).rule == "bytes"
