"""A recovery leaves the files as if the whole job had died a little earlier, or changes nothing."""

import re

import pytest

from mount.node.warnings import keeper_warnings
from tests.cluster.simulation.ledger import tree_of
from tests.cluster.simulation.stories import Story, saves
from tests.replicator.saves.recovery.simulated.test_first_looks import look
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.commands import status_of
from tests.support.virtual.network import PEERS, STORE

pytestmark = pytest.mark.slow

ALONE = {"cluster": "", "has_store": True}
PAIR, STEP = "model.pt optim.pt", "step_#/model.pt step_#/optim.pt"
KILL = "!kill 1:!kill 2:!kill"


class Launched(Story):
    """All processes have the id of one job in their environment."""

    def _process(self, number):
        process = super()._process(number)
        process.node.parts.core.own_files.journal.note_launchers(process.pid, (1,))
        return process


def table(stories):
    return pytest.mark.parametrize("name", mostly_long(list(stories), *list(stories)[::3]))


def last(words):
    return words.replace("#", "4")


def rotating(name, steps=(1, 2, 3)):
    """Saves, and then deletes the save before."""
    old = [f"-{name}".replace("#", str(step - 1)) * (step > steps[0]) for step in steps]
    return " ".join(saves(f"{name} {one}", [step]) for step, one in zip(steps, old, strict=True))


EXPORTING = "_a/step_#/model.pt _a/latest=step_# step_#_hf/config.json 0.5s step_#_hf/model.pt"
GO_BACK = {
    "a state that is written twice": f"{saves('s.json 1s s.json a.pt', pause_s=3)} | s.json 1s s.json a.pt... !kill",
    "an early state and a late one": f"{saves('s.json 4s a.pt s.json', pause_s=30)} | s.json 4s a.pt... !kill",
    "an early state after a resume": f"{saves('s.json 3s a.pt', pause_s=30)} !0 <a.pt 30s | s.json 3s a.pt... !kill",
    "a state after a long validation": f"{saves('a.pt 40s s.json', pause_s=5)} | a.pt... !kill",
    "a file under its temporary name": f"{saves('a.tmp a.tmp>a.pt b.tmp b.tmp>b.pt')} | a.tmp a.tmp>a.pt +b.tmp !kill",
    "an output before each save": f"{saves('out_#.bin last.pt')} out_4.bin | last.pt... !kill",
    "frames before each save": f"{saves('frames_#.h5 ' + STEP)} frames_4.h5 | {last(STEP)}... !kill",
    "the twin of a whole save": f"{saves('epoch_#.ckpt last.ckpt')} epoch_4.ckpt "
    "| last.ckpt... !kill",
    "the numbered twin of a whole save": f"{saves('last.pt epoch_#.pt')} last.pt | epoch_4.pt... !kill",
    "the history of a finished trial": f"{saves('lr_#/model.pt lr_#/history.pkl')} lr_4/model.pt "
    "| lr_4/history.pkl... !kill",
    "weights named after a history": f"{saves('history_encoder.pt head.pt')} | history_encoder.pt head.pt... !kill",
    "an export after the pointer": f"{saves(EXPORTING)} _a/step_4/model.pt _a/latest=step_4 "
    "| step_4_hf/config.json 0.5s step_4_hf/model.pt... !kill",
    "torn predictions after a final model": f"{saves(PAIR + ' preds_#.pkl')} model.pt | preds_4.pkl... !kill",
    "a torn best file after a final model": f"{saves(PAIR + ' best.pt')} model.pt | best.pt... !kill",
    "room for the next save": f"{rotating('step_#.pt')} | -step_3.pt step_4.pt... !kill",
    "a job that always deletes first": f"a.pt 10s {saves('-a.pt a.pt')} | -a.pt a.pt... !kill",
    "a job with a pace of its own": f"{saves('x/a.pt 2s 1:y/b.pt 2s 1:y/b.pt 4s 1:y/b.pt', pause_s=3)} "
    "| x/a.pt... 1s 1:+y/b.pt !kill 1:!kill",
    "a trial that has ended well": f"{saves('lr_1/a.pt 1:lr_2/a.pt')} | lr_1/a.pt... 1:+lr_2/a.pt 1:!0 !kill",
    "a step file that is written five times": f"{saves('step.json 1s ' * 5 + 'a.pt', pause_s=30)} "
    f"| {'step.json 1s ' * 5} a.pt... !kill",
    "a status file at its own pace": f"{saves('status.json 4s ' * 5 + 'a.pt', pause_s=4)} "
    f"{'status.json 4s ' * 5} | a.pt... !kill",
    "an actor long before its critic": f"{saves('x/a.pt 20s 1:y/b.pt', pause_s=30)} | x/a.pt... !kill 1:!kill",
    "a report of the crash": f"{saves('last.pt')} | last.pt~ +crash.json !1",
    "two trials that are both torn": f"{saves('lr_1/a.pt 1:lr_2/a.pt')} | lr_1/a.pt... 1:lr_2/a.pt... !kill 1:!kill",
}


@table(GO_BACK)
def test_the_job_returns_to_its_latest_moment(name):
    async def story(cluster):
        await Story(cluster, await cluster.add()).check(GO_BACK[name])

    run(story, **ALONE)


BACKUP = "backup/last.h5 backup/epoch.json"
STAY = {
    "a deleted trial": f"{rotating('step_#.pt')} -step_3.pt 3s step_1.pt... !kill",
    "a deleted trial, at once": f"{rotating('step_#.pt')} -step_3.pt step_1.pt... !kill",
    "a finished fold": f"{saves(BACKUP)} -backup 1s fold_1.keras 3s backup/last.h5... !kill",
    "a deleted fixed name": f"{saves('last.pt')} -last.pt last.pt... !kill",
    "trials of one save": f"{saves('last.pt 1s -last.pt')} last.pt... !kill",
    "a scored fold": f"{saves('a.pt 30s <a.pt score_#.json -a.pt')} a.pt... !kill",
    "the best model of a fold": f"{saves('best.h5 5s best.h5 5s -best.h5', pause_s=5)} best.h5... !kill",
    "a finished stage": f"{saves('ckpt_#.pt')} stage1_final.pt -ckpt_1.pt -ckpt_2.pt -ckpt_3.pt 5s ckpt_4.pt... !kill",
    "a run that has ended well": f"{saves('0/a.pt 1:1/a.pt')} 0/a.pt !0 1s 1:1/a.pt... 1:!kill",
    "a second final model": f"final.pt !0 {saves(PAIR)} model.pt final.pt optim.pt... !kill",
    "the final model of a launched neighbour": f"{saves('x/a.pt 1:y/a.pt')} "
    "x/a.pt... 1:y/a.pt 1:y/final.pt !kill 1:!kill",
    "a removed output": f"{saves('model.pt')} !0 9s 1:-model.pt 2:^1 2s 2:model.pt... 2:!kill 1:!1",
    "a result after the first file": f"{saves(PAIR)} model.pt out_1.bin optim.pt... !kill",
    "weights or a result": f"{saves('qz_#.h5 a.pt')} qz_4.h5 a.pt... !kill",
    "a state in the middle of the pause": f"s.json {saves('a.pt 5s s.json', pause_s=5)} a.pt... !kill",
    "two processes in step": f"{saves('x/a.pt 1:y/b.pt')} x/a.pt 1:y/b.pt... !kill 1:!kill",
    "a critic long after its actor": f"{saves('x/a.pt 20s 1:y/b.pt', pause_s=30)} x/a.pt 20s 1:y/b.pt... !kill 1:!kill",
    "a critic that reads its actor": f"{saves('x/a.pt 1:<x/a.pt 1:y/b.pt')} x/a.pt 1:<x/a.pt 1:y/b.pt... !kill 1:!kill",
    "a step file at its own pace": f"{saves('step.json 4s ' * 5 + 'a.pt', pause_s=4)} "
    f"{'step.json 4s ' * 5} a.pt... !kill",
    "a small result after the first file": f"{saves('model.pt table_#.json optim.pt')} "
    "model.pt table_4.json optim.pt... !kill",
    "two seeds in step": f"{saves('seed_0/a.pt 1:seed_1/a.pt')} seed_0/a.pt 1:seed_1/a.pt... !kill 1:!kill",
}


@table(STAY)
def test_nothing_moves_without_a_harmless_moment(name):
    kind = Launched if "seeds" in name or "launched" in name else Story

    async def story(cluster):
        job = kind(cluster, node := await cluster.add())
        await job.play(re.sub(r"(( (\d+:)?!\w+)+)$", r" |\1 20s", STAY[name]))
        assert await tree_of(node) == job.wanted
        assert (await status_of(node, "run")).problems

    run(story, **ALONE)


@pytest.mark.parametrize("after_s", mostly_long([0, 1, 60], 1))
@pytest.mark.parametrize(("words", "command"), [(PAIR, "model.pt"), (STEP, "step_3")])
def test_a_final_model_stays_and_can_be_rolled_back(words, command, after_s):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves(words)} | {last(words).split()[0]} {after_s}s")
        final = await tree_of(node)
        await job.play("!1 900s")
        assert await tree_of(node) == final and (await status_of(node, "run")).problems
        assert f"`ckptfs rollback run/{command}`" in str(keeper_warnings(node.parts, "run"))
        node.power_off()
        node = await cluster.add()
        assert await tree_of(node) == final
        if words == PAIR:
            await node.ask("bring_back", "run/model.pt")
            assert await tree_of(node) == job.wanted

    run(story, **ALONE)


def test_the_next_job_can_roll_back_a_doubtful_save():
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves(PAIR)} | model.pt !kill 3s")
        await node.ask("wait")  # as at the end of `ckptfs run`
        node.power_off()
        await cluster.sleep(5000)
        await (node := await cluster.add()).ask("bring_back", "run/model.pt")
        assert await tree_of(node) == job.wanted

    run(story, **ALONE)


SAVERS = {
    "fixed names": "qa/w.pt 1:zb/w.cpt.pt 2:m/k.pt",
    "pointers": "qa/step_#/w.pt qa/latest=step_# 1:zb/step_#/w.pt 1:zb/latest=step_# 2:m/step_#/k.pt",
    "in turn": "qa/w.pt 2s 1:zb/v.pt 2s 2:m/k.pt",
    "a driver": "1:driver/where.json qa/step_#/w.pt 2:m/step_#/k.pt",
}


@table(SAVERS)
def test_all_processes_of_a_launcher_go_back(name):
    async def story(cluster):
        words = SAVERS[name]
        job = Launched(cluster, await cluster.add())
        await job.check(f"{saves(words)} | {last(words)}... {KILL}")

    run(story, **ALONE)


@pytest.mark.parametrize("hang_s", mostly_long([2, 200], 200))
@pytest.mark.parametrize("kind", [Story, Launched])
def test_no_actor_is_ahead_of_its_lost_critic(kind, hang_s):
    words = "qa/step_#/w.pt qa/latest=step_# 1:zb/step_#/w.pt 1:zb/latest=step_#"

    async def story(cluster):
        other, *nodes = [await cluster.add() for _ in range(3)]
        await (job := kind(cluster, *nodes)).play(f"{saves(words)} |")
        nodes[1].cut(PEERS, STORE)
        await job.play(f"{last(words)} 1:!lost {hang_s}s !kill {3 * LEASE_S}s")
        tree, warnings = await tree_of(other), str(keeper_warnings(other.parts, "run"))
        if kind is Launched:
            assert tree == job.wanted
            return
        assert (tree["run/zb/latest"], tree["run/zb/step_4/w.pt"]) in [
            (b"step_4", None),
            (None, None),
        ]
        assert "rollback run/zb/step_3" in warnings and "rollback run/qa/step_3" in warnings

    run(story, has_store=True)


@pytest.mark.parametrize("kind", [Story, Launched])
def test_a_failed_trial_resumes_beside_the_others(kind):
    async def story(cluster):
        job = kind(cluster, node := await cluster.add())
        await job.play(f"{saves('lr_1/a.pt 1:lr_2/a.pt')} | 1:+lr_2/a.pt lr_1/a.pt... !kill")
        assert await look(cluster, node, "run/lr_1/") < 5
        assert await tree_of(node) == job.wanted

    run(story, **ALONE)


DELETED = {
    "a fold": f"{saves(BACKUP)} -backup fold_1.keras 8s",
    "a small result": f"{saves(BACKUP)} -backup fold_1.json 8s",
    "a result first": f"{saves(BACKUP)} fold_1.keras -backup 40s",
    "beside its result": f"{saves('last.pt')} -last.pt fold_1.pt 8s",
    "a numbered trial": f"{rotating('step_#.pt')} -step_3.pt results.json 8s",
    "a log": f"{rotating('step_#.pt')} -step_3.pt result.json 25s",
}


@table(DELETED)
def test_the_store_loses_what_a_job_has_deleted_on_purpose(name):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{DELETED[name]} |")
        node.power_off()
        assert await tree_of(await cluster.add()) == job.wanted

    run(story, **ALONE)


@pytest.mark.parametrize(("critic", "lag_s"), [("ppo_critic", 0), ("ppo_critic", 0.6), ("zq", 2)])
def test_top_directories_in_step_reach_the_store_together(critic, lag_s):
    async def story(cluster):
        job = Story(cluster, await cluster.add())
        actor, other = job._process(0), job._process(1)
        for step in (1, 2, 3, 4):
            for process, top in (actor, "ppo"), (other, critic):
                await cluster.sleep(lag_s)
                fh = await process.begin(f"{top}/step_{step}/model.pt", bytes([step]) * 140_000)
                await cluster.sleep(10 if (step, top) == (4, critic) else 0.5)
                if (step, top) == (4, critic):
                    assert cluster.store.read("ppo/latest", 99)[0] == b"step_3"
                await process.close(fh)
                await process.write(f"{top}/latest", b"step_%d" % step)
            await cluster.sleep(20)
        assert cluster.store.read("ppo/latest", 99)[0] == b"step_4"

    run(story, **ALONE)


@pytest.mark.parametrize("killed_s", [2, 20])
def test_the_state_of_a_driver_returns_with_the_save_of_its_lost_worker(killed_s):
    state = "run/experiment_state.json"

    async def story(cluster):
        first, other, lost = [await cluster.add() for _ in range(3)]
        job = Story(cluster, first, lost)
        for step in (1, 2, 3, 4):
            await job.play("3s" if step < 4 else "9s |")
            if step == 4:
                lost.cut(PEERS, STORE)
            await job.play(f"1:t/checkpoint_{step}/model.pt 0.1s")
            await job.play(f"-t/checkpoint_{step - 1}" * (step > 1))
            await job._process(0).write(state, b"%d" % step * 5000)  # too long for the record
        await job.play(f"1s 1:!lost {killed_s}s !kill {3 * LEASE_S}s")
        assert await tree_of(other) == job.wanted
        assert cluster.store.read(state, 5000)[0] == job.wanted[state]

    run(story, has_store=True)


def test_a_lost_file_cannot_be_opened():
    async def story(cluster):
        other, *_, lost = [await cluster.add() for _ in range(3)]
        lost.cut(PEERS, STORE)
        await Story(cluster, lost).play(f"data.params !0 !lost {3 * LEASE_S}s")
        with pytest.raises(OSError, match="no copy of"):  # a read says "no reachable copy"
            await other.read("run/data.params")

    run(story, has_store=True)


def test_the_first_save_of_a_job_that_fine_tunes_waits_for_no_loaded_file():
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job._process(1).write("base/encoder.pt", bytes(2 << 20))
        await job.play("1:!0 100s")
        await job._process(0).read("base/encoder.pt")
        await job.play("20s head.pt 15s")
        assert cluster.store.read("run/head.pt", 1 << 20)[0] == await node.read("run/head.pt")

    run(story, **ALONE)
