"""A recovery leaves whole files in place if it can, keeps the others, and warns until the next save."""

import pytest

from mount.node.warnings import keeper_warnings
from tests.cluster.simulation.stories import Story, saves
from tests.replicator.saves.recovery.simulated.test_evidence import STEP, play
from tests.replicator.saves.recovery.simulated.test_last_saves import ALONE
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import run

pytestmark = pytest.mark.slow


TRAINER = "step_#/model.pt step_#/optim.pt step_#/trainer_state.json"
RANKS = "step_#/rank_0.pt 1:step_#/rank_1.pt latest=step_#"
STORIES = {
    # they stay
    "a best file before a torn save": f"{saves('best_#.pt step_#.pt')} | +best_4.pt step_4.pt... !kill",
    "an overwritten best file": f"{saves('best.pt last.pt')} | +best.pt last.pt... !kill",
    "a best file before a rewritten save": f"{saves('epoch_#.pt latest=# 2s best_#.pt epoch_#.pt latest=#')} "
    "epoch_4.pt latest=4 2s best_4.pt | epoch_4.pt... !kill",
    "a save before a torn best file": f"{saves('last.pt best_#.pt')} last.pt | best_4.pt... !kill",
    "predictions": f"{saves('out/preds_#.pkl last.pt')} | +out/preds_4.pkl last.pt... !kill",
    "a final model": f"{saves(TRAINER)} step_4/model.pt 10s !1",
    "a final model, and then a kill": f"{saves(TRAINER)} step_4/model.pt 10s !kill",
    "a final model without a marker": f"{saves(STEP)} step_4/model.pt 10s !1",
    # they would make a broken save look complete or newest
    "a best file inside a torn save": f"{saves('step_#/best.pt step_#/a.pt')} | step_4/best.pt step_4/a.pt... !kill",
    "half a best model": f"{saves('best/a.pt best/b.pt')} | best/a.pt best/b.pt... !kill",
    "a model just before the death": f"{saves(TRAINER)} | step_4/model.pt 2s !1",
    "a model before a usual pause": f"{saves(TRAINER.replace(' ', ' 8s '))} | step_4/model.pt 10s !1",
    "one rank's model": f"{saves(RANKS)} | step_4/rank_0.pt 10s !1 1:!1",
    "shards without their index": f"{saves('step_#/__0_0.distcp step_#/.metadata=#')} | step_4/__0_0.distcp 10s !1",
}


@pytest.mark.parametrize("name", mostly_long(list(STORIES), *list(STORIES)[::4]))
def test_a_whole_file_moves_only_if_it_would_mislead(name):
    play(STORIES[name], "alone")


@pytest.mark.parametrize("is_new_mount", mostly_long([False, True], False))
def test_whole_weights_stay_aside_until_they_have_a_successor(monkeypatch, is_new_mount):
    monkeypatch.setattr("replicator.saves.recovery.expiry.ASIDE_NS", 20 * 10**9)
    with_average = "step_#/ema.pt step_#/model.pt"

    async def story(cluster):
        node = await cluster.add()
        await Story(cluster, node).play(
            f"{saves(with_average)} step_4/ema.pt step_4/model.pt... !kill 5s"
        )
        if is_new_mount:
            await node.umount()
            node = await cluster.add()
        job = Story(cluster, node)
        await job.play(saves("step_#/model.pt", (4, 5, 6), 70))
        (folder,) = await node.listdir(".ckptfs-aside")
        assert cluster.store.read(f".ckptfs-aside/{folder}run/step_4/ema.pt", 1 << 20)[0]
        await job.play(saves(with_average, (7, 8), 70))
        assert await node.listdir(".ckptfs-aside") == []

    run(story, **ALONE)


WARNED = {
    "steps": (f"{saves('step_#.pt')} step_4.pt... !kill", "step_3.pt", "step_4.pt 10s"),
    "two series": (
        "step_1.pt 10s step_2.pt 10s epoch_3.pt 10s step_4.pt... !kill",
        "epoch_3.pt",
        "step_4.pt 10s",
    ),
    "unknown names": (
        f"{saves('#/a.pt #/b.pt', (1, 2))} 3/a.pt 3/b.pt... !kill",
        "2",
        saves("#/a.pt #/b.pt", [3]),
    ),
}


@pytest.mark.parametrize("name", mostly_long(list(WARNED), "steps"))
def test_one_warning_names_the_save_to_load_until_the_next(name):
    words, loaded, next_save = WARNED[name]

    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{words} 90s")
        (warning,) = keeper_warnings(node.parts, "")
        assert f"it resumes from run/{loaded}" in warning
        await job.play(next_save)
        assert not keeper_warnings(node.parts, "")

    run(story, **ALONE)


def test_the_warning_ends_with_the_next_save_itself(monkeypatch):
    """Otherwise it would outlive a keeper that dies before it tidies."""
    monkeypatch.setattr("replicator.saves.keeper.TIDY_S", 3600)
    test_one_warning_names_the_save_to_load_until_the_next("steps")
