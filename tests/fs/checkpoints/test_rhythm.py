"""Seeded jobs with regular saves. From the third on, a cut is due after each save and never inside one."""

import itertools
import random

import pytest

from fs.checkpoints.rhythm import Rhythm

SETTLE_S = 60.0


def changes_of(rng):
    """Yields the save, the time, the key and the checkpoint of each change. None: it is small."""
    pause_s = rng.choice([10, 90, 1800])
    folder, is_known = rng.choice([("", False), ("step_{}/", True), ("snap{}/", False)])
    parts = rng.sample(["model", "optim", "ema"], rng.randint(1, 3))
    names = [f"{part}_rank{rank}.pt" for part in parts for rank in range(rng.randint(1, 4))]
    names = ["state.json"] * rng.randint(0, 1) + names + ["done"] * rng.randint(0, 1)
    gaps_s = [rng.choice([0.01, 0.3, min(20, pause_s / 5) * (name != "done")]) for name in names]
    now_s = 0.0
    for save in range(1, 7):
        now_s += pause_s
        for name, gap_s in zip(names, gaps_s, strict=True):
            now_s += gap_s * rng.uniform(0.9, 1.1)
            checkpoint = folder.format(save) * is_known if name.endswith(".pt") else None
            yield save, now_s, folder.format(save) + name, checkpoint


@pytest.mark.parametrize("first", [0, 200])
def test_cuts_lie_between_saves(first):
    for seed in range(first, first + 200):
        rhythm = Rhythm(0, SETTLE_S)
        for (save, now_s, key, checkpoint), later in itertools.pairwise(
            changes_of(random.Random(seed))
        ):
            if checkpoint is None:
                rhythm.note_small(key, now_s)
            else:
                rhythm.note_weights(key, checkpoint, now_s)
            until_s = rhythm.unfinished_until_s()
            assert until_s <= now_s + SETTLE_S, seed
            if save >= 3:
                assert until_s > later[1] if later[0] == save else until_s <= now_s, (seed, key)


@pytest.mark.parametrize("stall_s", [1.0, 4.5])
@pytest.mark.parametrize("late", ["optim.pt", "state.json"])
def test_a_stall_between_fixed_names_is_no_pause(late, stall_s):
    rhythm, now_s = Rhythm(0, SETTLE_S), 0.0
    for save, pause_s in enumerate([8, 8, 8, 0.2, 8, 8], 1):
        now_s += pause_s
        for key in ("model.pt", "optim.pt", "state.json"):
            now_s += stall_s if (save, key) == (3, late) else 0.01
            if save > 2 and key != "model.pt":
                assert rhythm.unfinished_until_s() > now_s, (save, key)
            if key.endswith(".pt"):
                rhythm.note_weights(key, "", now_s)
            else:
                rhythm.note_small(key, now_s)
        assert rhythm.saves == save
    assert rhythm.unfinished_until_s() <= now_s
