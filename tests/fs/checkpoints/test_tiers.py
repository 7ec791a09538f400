"""Which checkpoint a tier gets next."""

import trio

from fs.checkpoints.records import TierRecord, WholeSave, replace
from fs.checkpoints.tiers import choose_target
from tests.fs.checkpoints.scripted import saved_file

ONE, TWO, THREE = (WholeSave(f"step_{n}", n, (saved_file(f"step_{n}/a.pt", n),)) for n in (1, 2, 3))


def target(tier, candidates, *, lost=(), skipped=(), has_newer=True):
    async def can_copy(checkpoint):
        return checkpoint not in lost

    async def is_due(checkpoint):
        return checkpoint not in skipped

    chosen = trio.run(
        lambda: choose_target(
            tier, candidates, can_copy=can_copy, is_due=is_due, has_newer=has_newer
        )
    )
    assert chosen.safe == tier.safe
    return chosen.target


def test_newest_checkpoint_that_is_due_becomes_the_target():
    assert target(TierRecord(ONE), [THREE, TWO, ONE]) == THREE
    assert target(TierRecord(ONE), [THREE, TWO, ONE], skipped=[THREE]) == TWO
    assert target(TierRecord(ONE), [THREE, TWO, ONE], skipped=[THREE], lost=[TWO]) is None


def test_deleted_target_is_finished_unless_it_is_lost():
    assert target(TierRecord(ONE, TWO), [THREE]) == TWO
    assert target(TierRecord(ONE, TWO), [THREE], lost=[TWO]) == THREE


def test_target_takes_in_files_that_were_added():
    grown = replace(TWO, files=(*TWO.files, saved_file("step_2/b.pt", 9)))
    assert target(TierRecord(ONE, TWO), [THREE, grown]) == grown


def test_safe_checkpoint_does_not_lose_its_pointer():
    one, two = (replace(each, pointers=(saved_file("latest"),)) for each in (ONE, TWO))
    assert target(TierRecord(one), [two, ONE], skipped=[two]) is None
    assert target(TierRecord(one), [TWO, ONE]) == TWO


def test_older_checkpoint_follows_only_if_none_is_newer():
    assert target(TierRecord(TWO), [ONE]) is None
    assert target(TierRecord(TWO), [ONE], has_newer=False) == ONE
