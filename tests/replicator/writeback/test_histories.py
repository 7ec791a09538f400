"""Random histories of training jobs: after each request, the object store must be consistent for its readers.

A failing history prints its seed. To make it repeatable, histories run in a process with a fixed hash seed:
`PYTHONHASHSEED=0 python -m tests.replicator.writeback.test_histories FIRST_SEED COUNT`.
"""

import functools
import os
import random
import subprocess
import sys
import tempfile
import traceback
from collections import Counter
from pathlib import Path

import pytest
import trio

from fs.policy.rules import Rule
from fs.storage.base import OWNER_KEY, ObjectStore
from fs.storage.directory.store import DirectoryStore
from tests.support.nodes.history import PART, History
from tests.support.nodes.memory_store import MemoryStore
from tests.support.nodes.training_jobs import JOBS, save_dcp, shortcut
from tests.support.tiers import by_tier

REPOSITORY = Path(__file__).parents[3]
INTERVAL_S = 1.0
MODULE = "tests.replicator.writeback.test_histories"
SEEDS = by_tier(6, 10)  # try thousands after a change of the publisher


def make_store(kind: str, directory: Path) -> ObjectStore:
    if kind == "memory":
        return MemoryStore(min_part_bytes=1)
    (directory / "store").mkdir()
    store = DirectoryStore(str(directory / "store"))
    store.put(OWNER_KEY, b"", {})  # it shows which intents are the mount's own
    return store


def run_history(seed: int, kind: str, series_order: int = 0) -> Counter[str]:
    """Runs the history of a seed. Returns its counters."""
    rng = random.Random(seed)
    persist = rng.choice(["always"] * 5 + ["latest", "every 2nd", "every 2s"])
    with tempfile.TemporaryDirectory() as path:
        history = History(
            seed,
            Path(path),
            make_store(kind, Path(path)),
            rule=None if persist == "always" else Rule("**", persist),
            room_bytes=rng.choice([1 << 60, 1 << 60, 30 * PART, 15 * PART]),
            request_s=rng.choice([0, 0.01, 0.1, 0.5]),
            failures=rng.choice([0, 0, 0.02, 0.2]),
            crashes=rng.choice([0, 0, 0.01, 0.05]),
        )
        history.simulation.series_order.seed(series_order)
        bases = rng.sample(["", "run-a", "run-b", "team/run-c"], rng.randint(1, 3))
        jobs = [functools.partial(rng.choice(JOBS), history, base) for base in bases]
        if rng.random() < 0.3:
            jobs.append(functools.partial(shortcut, history, ""))
        try:
            history.run(*jobs)
        except BaseException:
            print(*history.steps, f"seed {seed}, {kind} store", sep="\n")
            raise
    return history.counts


def _run_python(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *arguments],
        cwd=REPOSITORY,
        env=os.environ | {"PYTHONHASHSEED": "0"},
        capture_output=True,
        text=True,
    )


@pytest.mark.slow
def test_a_reader_sees_complete_checkpoints() -> None:
    done = _run_python("-m", MODULE, "0", str(SEEDS))
    assert not done.returncode, done.stdout + done.stderr


@pytest.mark.long
def test_a_marker_that_arrives_after_a_crash_leaves_before_its_shards() -> None:
    # In about one order in ten, a cut replaces a target of which the store has only the shards.
    code = f"import {MODULE} as m\nfor order in range(100): m.run_history(1, 'memory', order)"
    done = _run_python("-c", code)
    assert not done.returncode, done.stderr


async def _train(history: History, keep: int, lags: list[int]) -> None:
    """Saves a checkpoint per interval. Appends to *lags* by how many checkpoints the object store is behind."""
    for step in range(1, 41):
        await save_dcp(history, f"run/step_{step}", 2)
        await history.write("run/latest.tmp", names=(f"step_{step}",))
        await history.rename("run/latest.tmp", "run/latest")
        if step > keep:
            await history.remove(f"run/step_{step - keep}")
        await trio.sleep(INTERVAL_S)
        latest = history.objects.get("run/latest")
        durable = int(latest.names[0].removeprefix("step_")) if latest else 0
        lags.append(step - durable)


@pytest.mark.long
@pytest.mark.parametrize(
    ("persist", "keep", "slowness"), [("always", 1, 6), ("always", 3, 3), ("latest", 1, 3)]
)
def test_the_newest_durable_checkpoint_advances(
    tmp_path: Path, persist: str, keep: int, slowness: int
) -> None:
    """Each upload takes *slowness* times as long as the interval between two checkpoints."""
    lags: list[int] = []
    requests = 12  # for each checkpoint, one after the other
    history = History(
        slowness,
        tmp_path,
        MemoryStore(min_part_bytes=1),
        rule=Rule("**", persist),
        request_s=slowness * INTERVAL_S / requests,
    )
    history.run(functools.partial(_train, history, keep, lags))
    assert max(lags) <= 2 * slowness + 2, lags


def main(first: int, count: int) -> int:
    """Runs *count* histories on each kind of store. Returns how many failed."""
    total: Counter[str] = Counter()
    for seed in range(first, first + count):
        for kind in ("memory", "directory"):
            try:
                total += run_history(seed, kind)
            except Exception:
                total["failed histories"] += 1
                traceback.print_exc()
    print(f"{2 * count} histories:", dict(total))
    return total["failed histories"]


if __name__ == "__main__":
    sys.exit(bool(main(*map(int, sys.argv[1:]))))
