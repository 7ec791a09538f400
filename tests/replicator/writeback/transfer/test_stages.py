"""Tests that small files are uploaded, copied and deleted side by side, and markers in their order."""

import random
import threading
from functools import partial

import pytest
import trio
import trio.testing

from fs.fair_limiter import FairLimiter
from replicator.writeback.transfer.stages import (
    MAX_STEPS,
    ObjectStep,
    in_batches,
    in_stages,
    run_stage,
)
from tests.replicator.writeback.test_publisher import SMALL, WatchedStore, small_store
from tests.support.nodes.durable_node import MIB, DurableNode, contents, run
from tests.support.waiting import DEADLINE_S


def step(key, size=4096, *, is_pointer=False, inos=None, run=None):
    return ObjectStep(key, size, is_pointer, inos or (hash(key),), run)


def keys_of(stages):
    return [[each.key for each in stage] for stage in stages]


def test_markers_and_pointers_follow_their_files():
    steps = [
        step("s/a.pt", 2 * MIB),
        step("s/b.pt", 2 * MIB),
        step("s/rank0"),
        step("s/rank0.done", 0),
        step("s/trainer_state.json"),
        step("s/rank1"),
        step("s/report"),
        step("latest", 1, is_pointer=True),
    ]
    assert keys_of(in_stages(steps, MIB)) == [
        ["s/a.pt", "s/b.pt"],
        ["s/rank0", "s/rank1"],
        ["s/rank0.done"],
        ["s/trainer_state.json"],
        ["s/report"],
        ["latest"],
    ]


def test_directories_of_ranks_go_together():
    steps = [step(f"s/rank{rank}/{name}") for rank in range(100) for name in ("model", "optim")]
    assert [len(stage) for stage in in_stages(steps, MIB)] == [100, 99, 1]


@pytest.mark.parametrize("seed", range(20))
def test_stages_keep_the_order_that_matters(seed):
    rng = random.Random(seed)
    steps = [
        step(
            "/".join([*rng.choices("ab", k=rng.randrange(3)), f"f{number}"]),
            rng.choice([0, 4096, 2 * MIB]),
            is_pointer=rng.random() < 0.05,
            inos=(rng.randrange(100), rng.randrange(100)),
        )
        for number in range(rng.randrange(80))
    ]

    def rank(each):
        return each.is_pointer, each.size <= MIB, -each.key.count("/")

    steps.sort(key=rank)
    stages = in_stages(steps, MIB)
    at = {each.key: number for number, stage in enumerate(stages) for each in stage}
    assert sorted(key for keys in keys_of(stages) for key in keys) == sorted(at)
    assert at.keys() == {each.key for each in steps}
    for position, later in enumerate(steps):
        beside = (rank(later), later.key.rpartition("/")[0])
        is_last = later.size <= MIB and all(
            (rank(each), each.key.rpartition("/")[0]) != beside for each in steps[position + 1 :]
        )
        for earlier in steps[:position]:
            is_marked = is_last and (rank(earlier), earlier.key.rpartition("/")[0]) == beside
            if rank(earlier) != rank(later) or later.is_pointer or is_marked:
                assert at[earlier.key] < at[later.key]
            elif not set(earlier.inos).isdisjoint(later.inos):
                assert at[earlier.key] != at[later.key]


def test_batches_are_bounded():
    stages = in_stages([step(f"f{number}") for number in range(2 * MAX_STEPS + 500)], MIB)
    assert [sum(map(len, batch)) for batch in in_batches(stages)] == [MAX_STEPS, MAX_STEPS, 500]


def test_an_error_lets_running_steps_end_and_starts_no_other():
    ended = []

    async def work(number):
        await trio.sleep(1 if number == 1 else 2)
        if number == 1:
            raise KeyError(number)
        ended.append(number)

    async def main():
        extra = FairLimiter(2)
        with pytest.raises(KeyError):
            await run_stage([step(str(n), run=partial(work, n)) for n in range(9)], extra)
        assert extra.borrowed_tokens == 0

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert sorted(ended) == [0, 2]


def test_a_stage_that_hangs_stops_no_other():
    async def main():
        extra = FairLimiter(2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_stage, [step("a", run=trio.sleep_forever)] * 9, extra)
            await trio.testing.wait_all_tasks_blocked()
            assert extra.borrowed_tokens == 2
            with trio.move_on_after(10):
                await run_stage([step("b", run=partial(trio.sleep, 1))] * 3, extra)
            assert trio.current_time() == 3
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_small_files_are_put_copied_and_deleted_side_by_side(tmp_path):
    """The store answers a request for a file only when three others are in flight too."""
    store, together, met = small_store(), threading.Barrier(4, timeout=DEADLINE_S), []

    def seen(operation, key):
        if key.endswith(".txt") and together.wait() == 0:
            met.append(operation)

    async def main():
        node = DurableNode(tmp_path, WatchedStore(store, seen), sizes=SMALL)
        await node.mkdir("run")
        await node.mkdir("run/old")
        for name in ("a.txt", "b.txt", "c.txt", "d.txt"):
            await node.write(f"run/old/{name}", bytes(4096))
        await node.write("run/old/written-last", b"")
        async with node.running():
            await node.drained()
            await node.rename("run/old", "run/new")
            await node.drained()
        assert contents(store) == await node.tree()
        node.close()

    run(main)
    assert met == ["put", "copy", "delete"]
