"""Each kind of evidence from both sides, with a real keeper. On the virtual clock."""

import re

import pytest

from mount.node.reports.status import checkpoints_status
from mount.node.warnings import keeper_warnings
from replicator.writeback.manifests.store_side import SafeStore
from tests.cluster.simulation.ledger import tree_of
from tests.cluster.simulation.stories import Story, saves
from tests.replicator.replicas.simulated.test_lost_versions import edit
from tests.replicator.saves.recovery.simulated.test_first_looks import look
from tests.replicator.saves.recovery.simulated.test_last_saves import ALONE, second_node
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import run
from tests.support.virtual.commands import rows_of, status_of
from tests.support.virtual.network import PEERS
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow

PAIR, STEP = "model.pt optim.pt", "step_#/model.pt step_#/optim.pt"
RANKS = "model_0.pt 1:model_1.pt"
DIRECTORIES, PARTS = "rank0/a.pt 1:rank1/a.pt", "actor/a.pt 1:critic/a.pt"
SHARD = "step_#/rank_@.pt"
COMMIT = [{"path": "run", "commit": "meta*.json"}]
PLACES = pytest.mark.parametrize("place", mostly_long(["alone", "cluster"], "alone"))


def ranks(count, name):
    return " ".join(f"{rank}:{name}".replace("@", str(rank)) for rank in range(count))


def resumed(count, own, first="", last=""):
    """Four ranks save three times, and *count* ranks load the last save."""
    old = saves(f"{first} {ranks(4, own)} {last}")
    reads = " ".join(ranks(count, f"<{name}") for name in (*first.split(), own)).replace("#", "3")
    return f"{old} {ranks(4, '!0')} 5s {reads} 5s"


def shrunk(own, first="", last="", after_s=20):
    new = saves(f"{first} {ranks(2, own)} {last}", [4], after_s)
    return f"{resumed(2, own, first, last)} {new} !kill 1:!kill"


GROWN = f"{saves(ranks(2, SHARD))} !0 1:!0 5s {ranks(4, '<step_3/rank_0.pt')} 9s"
STORIES = {
    # no mixture
    "actor and critic": f"{saves('actor.pt 1:critic.pt')} | actor.pt 1:critic.pt... 1:!kill 1s !0",
    "a directory for each rank": f"{saves(DIRECTORIES)} | {DIRECTORIES}... 9s 1:!kill !kill",
    "a part whose writer hangs": f"{saves(PARTS)} | {PARTS}... 1:!kill 60s !1",
    "the step file of another process": f"{saves('s.json 1:a.pt')} | s.json 1:a.pt... !kill 1:!kill",
    "the step file of another job": f"{saves('v.pt s.json 0.8s 1:c.pt')} v.pt s.json 0.8s | 1:c.pt... 1:!kill",
    "a status file": f"{saves('s.json 3s s.json 3s s.json 1:a.pt')} s.json | 1:a.pt... 1:!kill",
    "a late optimizer": f"{saves('a.pt 2s 1:optim.pt')} | a.pt 2s 1:optim.pt... 1:!kill 1s !kill",
    "an early step file": f"{saves('s.json 3s a.pt', pause_s=30)} | s.json 3s a.pt... !kill",
    "two seeds": f"{saves('seed_0.pt 1:seed_1.pt')} | +seed_0.pt !0 1:seed_1.pt... 1:!kill",
    "another job": f"{saves('vit.pt 3s 1:cnn.pt')} | +vit.pt 3s 1:cnn.pt... 1:!kill !0",
    # finished work
    "fewer states": shrunk("step_#/rng_@.pt", STEP, after_s=1),
    "fewer fixed states": shrunk("rng_@.pt", PAIR),
    "fewer replicas": shrunk("step_#/rank_@.pt"),
    "fewer with a tracker": shrunk("step_#/rank_@.pt", last="latest=step_#", after_s=1),
    "fewer with a last file": shrunk("step_#/rank_@.pt", last="step_#/info.json", after_s=1),
    "ranks that go on alone": f"{saves(ranks(3, SHARD))} 2:!kill 20s {saves(ranks(2, SHARD), [4])} !kill 1:!kill",
    "fewer ranks, then torn": f"{resumed(2, 'model_@.pt')} {RANKS} 30s | model_0.pt 2s 1:model_1.pt... !kill 1:!kill",
    "more ranks": f"{GROWN} {saves(ranks(4, SHARD), [4], 1)} {ranks(4, '!kill')}",
    "more ranks, one torn": f"{saves(RANKS)} !0 1:!0 5s {ranks(3, '<model_0.pt')} 9s | {RANKS} 2s "
    f"2:model_2.pt... {ranks(3, '!kill')}",
    "readers without files": f"{GROWN} {saves(ranks(2, SHARD), [4], 1)} 3:!kill {ranks(3, '!kill')}",
    "the final weights of the job before": f"{saves(PAIR)} model.pt !0 9s <model.pt <optim.pt 9s | {PAIR}... !kill",
    "workers with a counter": "m_0.pkl 1:m_1.pkl 9s m_2.pkl 1:m_3.pkl 9s m_4.pkl 1:m_5.pkl 9s m_6.pkl !kill 1:!kill",
    "the index of a quick shard": "t_1.bin t_1.idx t_2.bin 0.3s t_2.idx | t_3.bin... !kill",
    "the index of a shard": "t_1.bin t_1.idx 2s t_2.bin 0.1s t_2.idx | t_3.bin... !kill",
    "workers that drift": "m_0_1.pkl 2s 1:m_1_1.pkl 9s m_0_2.pkl 4s 1:m_1_2.pkl 7s m_0_3.pkl 1s !kill 1:!kill",
    "a validation": f"{saves(STEP + ' 12s step_#/fid.pkl')} {saves(STEP, [4], 2)} !kill",
    "a validation of a long job": f"{saves(STEP + ' 6s step_#/fid.pkl', range(20), 8)} {saves(STEP, [20], 2)} !kill",
    # certain
    "named like data": f"{saves('dense.pt 3s embeddings.pt')} | dense.pt 3s embeddings.pt... !kill",
    "only data names": f"{saves('emb_0.pt emb_1.pt')} | emb_0.pt emb_1.pt... !kill",
    "beside a new name": f"{saves(PAIR)} | +final.pt {PAIR}... !kill",
    "a new name inside": f"{saves(STEP)} | step_4/ema.pt step_4/model.pt... !kill",
    "long before the end": f"{saves('last.pt')} | last.pt~ 700s !kill",
    "without a load": f"{saves(PAIR)} !0 5s | {PAIR}... !kill",
    "a step without a load": f"{saves(STEP)} !0 9s | step_4/model.pt step_4/optim.pt... !kill",
    "renamed under its job": f"{saves('a/m.pt a/o.pt')} 1:a>b 1:!0 9s | b/m.pt b/o.pt... !kill",
    "the name of a handler": f"{saves('step_#.pt')} | step_4_interrupted.pt... !kill",
    "names with hashes": "ckpt-1-ab.pt 9s ckpt-2-fe.pt 9s | ckpt-3-cd.pt... !kill",
    "a resumed job with hashes": "ckpt-1-ab.pt 9s !0 <ckpt-1-ab.pt 9s | ckpt-2-fe.pt... !kill",
    "a torn export": f"{saves(PAIR)} {PAIR} | final.pkl... !kill",
    "a first save": "step_1.pt... !kill |",
    "rows in an open file": f"{saves(PAIR)} tokens.bin=rows... !kill |",
    "torn predictions": f"{saves('last.pt 9s preds_#.pkl')} last.pt 9s | preds_4.pkl... !kill",
    "close to a save": f"{saves(PAIR)} {PAIR} 0.2s | {PAIR}... !kill",
    "close to a step": f"{saves(STEP)} {saves(STEP, [4], 0)} | step_5/model.pt... !kill",
    "close to a number": f"{saves('#/a.pt #/b.pt')} 4/a.pt 4/b.pt | 5/a.pt... !kill",
    "close to a first number": "1/model.pt 1/b.pt | 2/model.pt... !kill",
    "close to a second save": f"{PAIR} 2s {PAIR} 1s | {PAIR}... !kill",
    "close to another series": f"{saves('last.pt')} epoch_4.pt | last.pt... !kill",
    # declared by a framework
    "no tracker": f"{saves(STEP + ' latest=step_#')} | {saves(STEP, [4], 90)} !1",
    "a final model without its tracker": f"{saves(STEP + ' latest=step_#')} step_4/model.pt 90s !1",
    "no tracker, on purpose": f"{saves(STEP + ' latest=step_#')} step_4/model.pt 90s !0",
    "an export before the tracker": f"{saves(STEP + ' latest=step_#')} {saves(STEP, [4])} final.pt latest=step_4 !1",
    "a tracker": f"{saves(STEP + ' latest=step_#')} step_4/model.pt latest=step_4 !kill",
    "the tracker of another process": f"{saves(STEP + ' latest=step_#')} {saves(STEP + ' 1:latest=step_#', [4])} !kill",
}
# Only habits speak against what follows "|".
# Only a number tells these ranks from two runs, of which one has finished.
ENDED_WELL = {
    "a rank ends well": f"{saves(RANKS)} {RANKS}... 1s 1:!kill !0",
    "a rank has ended well before": f"{saves(RANKS)} model_0.pt !0 1:model_1.pt... 1s 1:!kill",
    "a slow rank": f"{saves('a_0.pt s.json 2s 1:a_1.pt')} a_0.pt s.json 2s 1:a_1.pt... 1:!kill !0",
    "numbered parts": f"{saves('0/a.pt 1:1/a.pt')} 0/a.pt 1:1/a.pt... 1:!kill 2s !0",
    "resumed ranks": f"{resumed(2, 'model_@.pt')} {RANKS}... 1s 1:!kill !0",
}
DOUBTED = {
    "a directory without its rank": f"{saves(DIRECTORIES)} | rank0/a.pt 1s 1:!kill 90s !kill",
    "a moved run": f"{saves('a/x.pt a/y.pt')} !0 1:a>b 1:!0 9s <b/x.pt <b/y.pt 9s | b/x.pt !kill",
    "a rank without a file": f"{resumed(4, 'step_#/rank_@.pt')} | {ranks(3, 'step_4/rank_@.pt')} "
    f"1s 3:!kill 20s {ranks(3, '!kill')}",
    "one of them is missing": f"{saves(ranks(3, SHARD))} 2:!kill 20s | step_4/rank_0.pt 1:!kill 20s !kill",
    "more ranks, one missing": f"{GROWN} | {saves(ranks(3, SHARD), [4], 1)} 3:!kill {ranks(3, '!kill')}",
    "a first average": f"{saves(PAIR)} | +ema.pt model.pt !kill",
    "a slow optimizer": f"{saves('step_#/model.pt 12s step_#/optim.pt')} | step_4/model.pt 8s !kill",
}
META = f"{PAIR} meta.json"
WITH_COMMIT = {
    "a smaller save": f"{saves(META)} model.pt meta.json !1",
    "a slow exit": f"{saves(META)} | model.pt 700s !1",
    "all but the commit": f"{saves(META)} | {PAIR} 70s !kill",
    "a torn commit": f"{saves(META)} | {META}... 9s !kill",
    "an unknown status": f"{saves(META)} | model.pt !unknown",
    "a good end": f"{saves(META)} model.pt !0",
    "the second save": "model.pt 9s optim.pt meta.json 9s | model.pt 20s !1",
    "a late commit": f"{saves(PAIR + ' 8s meta.json')} | {PAIR} 7s !kill",
    "an export": f"{saves(META)} final.pt 9s !kill",
    "a copy by hand": f"{saves(META)} 1:model.pt 1:!1",
    "files after the commit": f"{saves(META + ' ema.pt 3s loss.json')} !kill",
    "a resumed job": f"{saves(META)} !0 <model.pt <optim.pt 9s | model.pt 70s !1",
    "a resumed job commits": f"{saves(META)} !0 <model.pt <optim.pt 9s model.pt meta.json !1",
    "after a smaller save": f"{saves(META)} model.pt meta.json 9s | {PAIR} 20s !1",
    "deleted first": f"{saves('-meta.json ' + META)} | -meta.json model.pt 20s !1",
    "in the checkpoint": f"{saves(STEP + ' step_#/meta.json')} -step_1 -step_2 | -step_3 {saves(STEP, [4])} !1",
    "above the checkpoint": f"{saves(STEP + ' meta.json')} | {saves(STEP, [4])} !1",
    "numbered commits": f"{saves('a_#.pt meta_#.json')} | a_4.pt 20s !1",
    "of an older save": f"{saves(STEP + ' step_#/meta.json')} | step_4/model.pt 1:+step_3/meta.json 9s !1",
    "of a sweep": f"{saves('a/last.pt a/meta.json')} | a/last.pt 2s 1:+meta.json 9s !kill",
    "torn after it": f"{saves(META + ' 5s out_#.pt')} {META} 5s | out_4.pt... !kill",
    "two jobs": f"{saves('v.pt meta_v.json 3s 1:c.pt 1:meta_c.json')} v.pt meta_v.json 3s | 1:c.pt... 1:!kill",
    "a rotation": f"{saves(STEP + ' step_#/meta.json')} -step_1 -step_2 !kill",
    "by another process": f"{saves(PAIR + ' 1:meta.json')} | model.pt 20s !1",
    "committed by another process": f"{saves(PAIR + ' 1:meta.json')} model.pt 1:meta.json !1",
    "two directories": f"{saves('x/a.pt 3s 1:y/b.pt meta.json')} | x/a.pt 20s 1:!kill !0",
    "one for each directory": f"{saves(DIRECTORIES + ' ' + ranks(2, 'rank@/meta.json'))} | "
    "rank0/a.pt rank0/meta.json 20s 1:!kill !kill",
    "a step file of another process": f"{saves('s.json 1:a.pt meta.json')} | s.json 1:a.pt... !kill 1:!kill",
    "two failed saves": f"{saves(STEP + ' meta.json')} | {saves('step_#/model.pt', (4, 5))} !1",
    "a job that never commits": f"{saves(PAIR)} !kill",
    "a job that has stopped committing": f"{saves(META)} {saves(PAIR)} !kill",
}


def play(text, place, **settings):
    async def story(cluster):
        node = await (cluster.add() if place == "alone" else second_node(cluster))
        await Story(cluster, node).check(text)

    run(story, **(ALONE if place == "alone" else {}), **settings)


def play_doubted(text, place):
    """Nothing moves, and the rollback of the warning brings back the files before "|"."""

    async def story(cluster):
        job = Story(cluster, await (cluster.add() if place == "alone" else second_node(cluster)))
        await job.play(f"{text} 20s")
        node = cluster.nodes[0]
        assert not node.parts.keeping.notes.reports
        assert await tree_of(node) != job.wanted
        assert (await status_of(node, "run")).problems
        warnings = str(keeper_warnings(node.parts, "run"))
        offer = re.search(r"the save lacks .*? run `ckptfs rollback (\S+)`", warnings)
        assert offer, warnings
        if "step_" in offer[1]:
            # The command moves later steps by itself, without the keeper.
            assert re.findall(r"step_\d+", offer[1]) == re.findall(r"step_\d+", max(job.wanted))
            assert any(key.startswith(offer[1]) for key in job.wanted)
            return
        await node.ask("bring_back", offer[1])
        await cluster.sleep(5)
        assert job.wanted.items() <= (await tree_of(node)).items()

    run(story, **(ALONE if place == "alone" else {}))


@PLACES
@pytest.mark.parametrize("name", mostly_long(list(DOUBTED), *list(DOUBTED)[::2]))
def test_a_habit_moves_nothing_and_offers_a_rollback(name, place, request):
    if name == "a directory without its rank":
        reason = "rank0/ looks whole by itself, so the warning has no rollback to offer"
        request.applymarker(pytest.mark.xfail(reason=reason, strict=True, raises=AssertionError))
    play_doubted(DOUBTED[name], place)


@PLACES
@pytest.mark.parametrize(
    ("text", "rules"),
    [
        (f"{saves(PAIR)} {PAIR}~ 15s out/final.pt out/config.json 9s | !kill", []),
        (f"{saves(META)} model.pt final.pt 9s | !kill", COMMIT),
    ],
    ids=["torn", "no commit"],
)
def test_a_broken_save_stays_if_an_export_has_followed_it(text, rules, place):
    async def story(cluster):
        job = Story(cluster, await (cluster.add() if place == "alone" else second_node(cluster)))
        await job.check(text)
        warnings = keeper_warnings(cluster.nodes[0].parts, "run")
        assert re.search(r"has finished \S*final.pt since", str(warnings))
        assert (await status_of(cluster.nodes[0], "run")).problems

    run(story, **(ALONE if place == "alone" else {}), rules=rules)


@PLACES
def test_a_trial_of_a_sweep_goes_back_when_it_starts_again(place):
    async def story(cluster):
        job = Story(cluster, await (cluster.add() if place == "alone" else second_node(cluster)))
        await job.play(f"{saves('0/a.pt 1:1/a.pt')} | +0/a.pt 1:1/a.pt... 1:!kill 15s")
        node = job.nodes[0]
        assert await tree_of(node) != job.wanted
        await look(cluster, node, "run/1/")
        assert await tree_of(node) == job.wanted

    run(story, **(ALONE if place == "alone" else {}))


@PLACES
@pytest.mark.parametrize("name", mostly_long(list(STORIES), *list(STORIES)[::2]))
def test_the_strongest_evidence_decides(name, place):
    play(STORIES[name], place)


@PLACES
@pytest.mark.parametrize("name", mostly_long(list(ENDED_WELL), *list(ENDED_WELL)[::2]))
def test_the_weights_of_a_process_that_has_ended_well_stay(name, place):
    play(ENDED_WELL[name].replace("...", "... |"), place)


@PLACES
@pytest.mark.parametrize("name", mostly_long(list(WITH_COMMIT), *list(WITH_COMMIT)[:9]))
def test_a_commit_ends_a_save(name, place):
    play(WITH_COMMIT[name], place, rules=COMMIT)


@pytest.mark.long
@pytest.mark.parametrize("place", ["alone", "cluster"])
@pytest.mark.parametrize("name", ["two directories", "one for each directory"])
def test_a_review_just_after_an_end_frees_no_checkpoint(name, place):
    for seed in range(1, 10):
        play(WITH_COMMIT[name], place, rules=COMMIT, seed=seed)


@pytest.mark.long
@pytest.mark.parametrize("last", ["x/a.pt 20s !0 1:!0", "x/a.pt !0 1:!0"])
def test_a_final_save_without_its_commit_is_uploaded(last):
    async def story(cluster):
        node = await cluster.add()
        await Story(cluster, node).play(f"{saves('x/a.pt 3s 1:y/b.pt meta.json')} {last} 30s")
        assert cluster.store._objects["run/x/a.pt"].data == (await tree_of(node))["run/x/a.pt"]
        series = node.parts.keeper.book.series["run/x/*"]
        assert [series.record.store.safe] == series.history.candidates()

    run(story, **ALONE, rules=COMMIT)


def test_a_save_without_its_commit_goes_with_its_node():
    play(f"{saves(META)} | {PAIR} 70s !lost", "cluster", rules=COMMIT)


@pytest.mark.parametrize("names", [PAIR, STEP, "x/w.pt y/w.pt"])
def test_only_a_committed_save_is_safe(names):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves(names + ' meta.json')} | {saves(names, [4])}")
        assert "not complete" in (await status_of(node, "run")).problems[0]
        node.power_off()
        node = await cluster.add()
        assert await tree_of(node) == job.wanted
        await Story(cluster, node).play(saves(names.split()[0] + " meta.json", [4]))
        assert not (await status_of(node, "run")).problems

    run(story, **ALONE, rules=COMMIT)


def test_a_smaller_committed_save_stays_complete_after_a_recovery_and_on_a_new_mount():
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        usual = saves(f"{STEP} step_#/meta.json")
        await job.check(f"{usual} step_4/model.pt step_4/meta.json 5s | step_5/model.pt !kill")
        assert not any(row.problem for row in await rows_of(node, "run"))
        await node.umount()
        assert not any(row.problem for row in await rows_of(await cluster.add(), "run"))

    run(story, **ALONE, rules=COMMIT)


def test_a_run_that_was_renamed_inside_a_save_is_not_safe():
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves('a/x.pt a/y.pt a/meta.json')} a/x.pt 1s 1:a>b 1:!0 1s !kill 90s")
        assert "not complete" in (await status_of(node, "run/b")).problems[0]

    run(story, **ALONE, rules=COMMIT)


@pytest.mark.parametrize("rules", [[], COMMIT], ids=["guessed", "declared"])
def test_a_busy_keeper_takes_no_mixture_for_a_save(rules):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(saves(META))
        async with node.parts.keeper.book.series["run/*"].lock:
            await job.play(f"{META} 5s model.pt")
        await job.play("3s")
        assert "not complete" in (await status_of(node, "run")).problems[0]
        await job.play("optim.pt meta.json 3s")
        assert not (await status_of(node, "run")).problems

    run(story, **ALONE, rules=rules)


@pytest.mark.parametrize(
    ("last", "rules"),
    [("", []), (f"{PAIR}...", []), ("", COMMIT), ("model.pt", COMMIT)],
    ids=["whole", "torn", "committed", "no commit"],
)
@pytest.mark.usefixtures("_forced_cuts")
def test_a_new_mount_takes_no_mixture_for_a_save(monkeypatch, rules, last):
    async def never(*arguments):
        return False

    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves(META)} |")
        with monkeypatch.context() as patch:
            patch.setattr(SafeStore, "is_due", never)  # the manifest lags behind the objects
            await job.play(f"{META} 10s {last or '|'} 2s")
            node.power_off()
        await cluster.sleep(5)
        assert await tree_of(await cluster.add()) == job.wanted

    run(story, **ALONE, rules=rules)


@pytest.mark.parametrize("text", ["step_#", "#"])
def test_an_emptied_tracker_names_a_save_that_a_busy_keeper_has_not_seen(text):
    async def story(cluster):
        job, save = Story(cluster, node := await cluster.add()), f"{STEP} latest={text}"
        await job.play(saves(save))
        async with node.parts.keeper.book.series_of("run/step_1/model.pt").lock:
            await job.play(f"{saves(save, [4], 1)} | {saves(STEP, [5], 0)} latest=5... !kill")
        await cluster.sleep(3)
        assert await tree_of(node) == job.wanted

    run(story, **ALONE)


def test_a_symlink_that_ends_the_first_save_of_a_resumed_job_is_no_empty_file():
    async def story(cluster):
        job = Story(cluster, await cluster.add())
        for step, start in enumerate(
            ["", "10s", "10s !0 5s <step_2/model.pt <step_2/optim.pt 5s"], 1
        ):
            await job.play(f"{start} {saves(STEP, [step], 0)}")
            await job._process(0).symlink(f"step_{step}", "run/latest.tmp")
            await job.play("latest.tmp>latest")
        await job.play("!kill 3s")
        assert "step_3/" in await job.nodes[0].listdir("run")

    run(story, **ALONE)


def test_an_early_rank_is_not_safe_and_a_look_waits_for_its_recovery():
    async def story(cluster):
        node, other = await second_node(cluster), cluster.nodes[0]
        job = Story(cluster, node, other)
        await job.play(f"{saves(DIRECTORIES)} | rank0/a.pt 3s")
        assert "not complete" in (await status_of(other, "run")).problems[0]
        await job.play("1:rank1/a.pt... 1s")
        node.kill()
        await job.play("1:!kill")
        await look(cluster, other, "run/rank0/")
        assert await tree_of(other) == job.wanted

    run(story)


def test_lost_changes_in_place_go_back_beside_a_numbered_save():
    async def story(cluster):
        job = Process(node := await second_node(cluster))
        other = Process(cluster.nodes[0])
        for step in (1, 2, 3, 4):
            before, data = await tree_of(node), bytes([step]) * 140_000
            if step == 4:
                node.cut(PEERS)
            await (job.write if step < 4 else job.begin)(f"run/step_{step}.pt", data)
            for rank, process in enumerate((job, other)):
                key = f"patched/optim_{rank}.pt"
                await (process.write(key, data) if step == 1 else edit(process.node, key, data))
            await cluster.sleep(5)
        node.power_off()
        await cluster.sleep(60)
        assert await tree_of(cluster.nodes[0]) == before

    run(story)


def test_a_part_becomes_safe_with_the_others_or_with_its_next_save():
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(saves(PARTS))
        keeper = node.parts.keeper
        cluster.nursery.start_soon(cluster.keep_timers_exact)  # else each request can take a slack
        for word, is_safe in (
            ("actor", False),
            ("1:critic", True),
            ("actor", False),
            ("actor", True),
        ):
            await job.play(f"{word}/a.pt 0.5s")
            safe = keeper.book.series["run/actor/*"].record.store.safe
            assert (safe.files == (keeper.names.find("run/actor/a.pt"),)) == is_safe
            await job.play("9s" * is_safe)

    run(story, **ALONE)


@pytest.mark.parametrize(
    ("usual", "last", "is_undone", "is_warning"),
    [
        (STEP, "", False, False),
        (STEP, "step_4/model.pt", True, False),
        (PAIR, PAIR + "...", True, False),
        (PAIR, "model.pt 30s", True, False),
        (PAIR, "model.pt 90s", False, True),
        ("x/a.pt y/a.pt", "x/a.pt", True, False),
    ],
)
def test_whatif_foretells_a_new_mount(usual, last, is_undone, is_warning):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves(usual)} | {last} 2s")
        (preview,) = (await node.ask("preview", "run")).jobs
        outcome = preview.outcomes[-1]
        assert (outcome.is_undone, outcome.is_warning) == (is_undone, is_warning)
        node.power_off()
        assert (await tree_of(await cluster.add()) != job.wanted) == is_warning

    run(story, **ALONE)


def test_the_save_of_fewer_ranks_becomes_safe():
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(shrunk("step_#/rng_@.pt", STEP, after_s=8).partition(" !kill")[0])
        status = await status_of(node, "run")
        assert (status.in_store.name, status.problems) == ("step_4", [])

    run(story, **ALONE)


@pytest.mark.parametrize(
    ("last", "reason", "is_warning"),
    [
        (f"{META} !kill", "the save has all its usual files", False),
        ("model.pt 20s !1", 'if meta.json ends each save, `commit = "meta.json"`', True),
        ("1:-model.pt model.pt optim.pt... !kill", "may be meant to stay away", True),
    ],
)
def test_the_reason_for_no_reaches_log_and_status(caplog, last, reason, is_warning):
    async def story(cluster):
        job = Story(cluster, node := await second_node(cluster))
        await job.play(f"{saves(META)} {last} 5s")
        (refusal,) = checkpoints_status(node.parts)["not_undone"]
        assert reason in refusal["reason"]
        assert any(reason in text for text in keeper_warnings(node.parts, "run")) == is_warning
        assert sum(refusal["reason"] in line for line in cluster.log) == 1
        await job.play(saves(META))
        assert not checkpoints_status(node.parts)["not_undone"]

    caplog.set_level("INFO", "ckptfs.keeper")
    run(story)


@pytest.mark.parametrize("end", ["!kill", "!lost"])
@pytest.mark.parametrize(
    "last", ["step_4/model.pt", *(f"step_4/model.pt step_4/optim.pt{end}" for end in ("", "..."))]
)
def test_whatif_foretells_the_recovery(last, end):
    async def story(cluster):
        other = await second_node(cluster)
        job = Story(cluster, node := cluster.nodes[0])
        await job.play(saves(STEP))
        cluster.network.bytes_per_s = 1000
        await job.play(f"{last} 1s")
        (preview,) = (await other.ask("preview", "run")).jobs
        assert [(one.pid, one.node) for one in preview.processes] == [(4711, node.name)]
        assert [path.rpartition("/")[2] for path in preview.paths] == PAIR.split()
        assert not (await node.ask("preview", "run", uid=1000)).jobs
        assert "step_4/" in await node.listdir("run")
        outcome = preview.outcomes[end == "!lost"]
        await job.play(f"{end} 60s")
        reports = other.parts.keeping.notes.reports
        assert outcome.is_undone == bool(reports) == (end == "!lost" or "..." in last)
        for report in reports:
            assert (report.path, list(report.paths)) == (outcome.path, outcome.paths)
            assert outcome.reason in report.cause

    run(story)


def test_the_recoveries_of_many_jobs_run_together():
    async def story(cluster):
        job = Story(cluster, node := await second_node(cluster))
        save = " ".join(f"{n}:{name}/#/a.pt" for n, name in enumerate("klmnopqrstuv"))
        await job.play(f"{saves(save, (1, 2))} | {save.replace('#/a.pt', '3/a.pt...')} 1s")
        node.kill()
        assert sum([await look(cluster, cluster.nodes[0], f"run/{name}/") for name in "kv"]) < 2
        assert await tree_of(cluster.nodes[0]) == job.wanted

    run(story)


REMOVALS = {
    "the only file": f"{saves('last.pt')} 1:-last.pt 1:!0",
    "by a process that lives on": f"{saves('last.pt')} 1:-last.pt",
    "one of two files": f"{saves(PAIR)} 1:-optim.pt 1:!0",
    "the newest": f"{saves(STEP)} 1:-step_3 1:!0",
    "the newest with a tracker": f"{saves(STEP + ' latest=step_#')} 1:-step_3 1:!0",
    "all steps": f"{saves(STEP)} 1:-step_1 1:-step_2 1:-step_3 1:!0",
    "of a job that deletes first": "step_1/a.pt 9s -step_1 step_2/a.pt 9s -step_2 step_3/a.pt 9s 1:-step_3 1:!0",
    "after a look at it": f"{saves('last.pt')} 1:<last.pt 1:-last.pt 1:!0",
}


@pytest.mark.parametrize("name", REMOVALS)
def test_a_removed_checkpoint_stays_away_after_a_cancel(name):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        cluster.nursery.start_soon(cluster.keep_timers_exact)
        await job.play(f"{REMOVALS[name]} 10s | !kill")
        node.power_off()
        assert (await tree_of(await cluster.add())).keys() == job.wanted.keys()

    run(story, **ALONE)
