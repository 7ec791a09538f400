"""After the loss of all nodes, fixed names are of one save, or `status` warns. On the virtual clock."""

import io
import itertools
import zipfile
from functools import partial

import pytest

from fs.errors import CkptfsError
from fs.storage.base import SPARE
from fs.storage.manifests import manifest_key
from mount.cli.checkpoints.run_text import headline
from mount.node.warnings import keeper_warnings
from replicator.writeback.manifests.store_side import SafeStore
from tests.cluster.simulation.ledger import tree_of
from tests.cluster.simulation.stories import Story, saves
from tests.replicator.saves.recovery.simulated.test_evidence import (
    COMMIT,
    DIRECTORIES,
    META,
    PAIR,
    PARTS,
    ranks,
)
from tests.replicator.saves.recovery.simulated.test_last_saves import ALONE, second_node
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.commands import status_of
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow

OWN_COMMITS = "rank0/a.pt rank0/meta.json 1:rank1/a.pt 1:rank1/meta.json"
ABOVE = "G/net.pt 1:D/net.pt meta.json"
LAYOUTS = {
    "parts": (PARTS, []),
    "one process": ("model/w.pt 1s optim/w.pt", []),
    "two files in each": ("actor/a.pt actor/b.pt critic/a.pt critic/b.pt", []),
    "weights above the ranks": (f"model.pt {DIRECTORIES}", []),
    "eight ranks": (ranks(8, "rank@/a.pt"), []),
    "a commit for each rank": (OWN_COMMITS, COMMIT),
    "a commit above": (ABOVE, COMMIT),
}


async def replace_node(cluster, node):
    node.power_off()
    await cluster.sleep(5)
    cluster.store.plan.clear()
    node = await cluster.add()
    await cluster.sleep(3)
    return node


def doubts(node):
    return [text for text in keeper_warnings(node.parts, "run") if "the last save stays" in text]


@pytest.mark.parametrize(
    ("name", "pause_s"),
    mostly_long([("parts", 700), *((name, 10) for name in LAYOUTS)], ("parts", 10)),
)
def test_parts_are_of_one_save_wherever_their_upload_ends(name, pause_s):
    words, rules = LAYOUTS[name]
    calls, outcomes = [], []

    async def story(answered, cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves(words, pause_s=pause_s)} |")
        cluster.store.plan.calls.clear()
        cluster.store.plan.fail(times=-1, skip=answered)
        await job.play(f"{words} 8s")
        calls[:] = cluster.store.plan.calls
        new = await tree_of(node)
        tree = await tree_of(node := await replace_node(cluster, node))
        assert tree in (job.wanted, new), answered
        assert not doubts(node) and not (await status_of(node, "run")).problems
        outcomes.append(tree == new)

    run(partial(story, 10_000), **ALONE, rules=rules)
    for answered, call in enumerate(list(calls)):
        if call.operation in ("put", "complete"):
            run(partial(story, answered), **ALONE, rules=rules)
    assert outcomes[:2] == [True, False] and outcomes[-1]


@pytest.mark.parametrize(
    "words",
    [
        "step_#/w.pt 1s ema/w.pt",
        "ema/w.pt 1s step_#/w.pt",
        "gen/step_#.pt 1s disc/step_#.pt",
        "gen/step_#/w.pt 1s 1:disc/step_#/w.pt",
    ],
)
@pytest.mark.long
@pytest.mark.usefixtures("_forced_cuts")
def test_a_save_that_lacks_another_series_is_not_called_safe(words):
    calls, outcomes = [], []

    async def story(answered, cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves(words)} |")
        cluster.store.plan.calls.clear()
        cluster.store.plan.fail(times=-1, skip=answered)
        await job.play(saves(words, [4], 8))
        calls[:] = cluster.store.plan.calls
        new = await tree_of(node)
        is_whole = await tree_of(node := await replace_node(cluster, node)) in (job.wanted, new)
        claim, _ = headline(await status_of(node, "run", reads=True))
        outcomes.append((is_whole, claim.startswith("safe")))

    run(partial(story, 10_000), **ALONE)
    for answered, call in enumerate(list(calls)):
        if call.operation in ("put", "complete"):
            run(partial(story, answered), **ALONE)
    assert outcomes[0] == (True, True)
    assert (False, False) in outcomes and (False, True) not in outcomes


LOAD = "<actor/a.pt 1:<critic/a.pt 10s"
RESUMED = f"!0 1:!0 2:!0 9s {ranks(2, '<rank@/a.pt')} 9s"
SHARDS = f"{ranks(2, 'optim_rank@.pt')} meta.json"
STORIES = {
    "a part alone": (f"{saves(PARTS)} | actor/a.pt", []),
    "a part after a long pause": (f"{saves(PARTS, pause_s=700)} | actor/a.pt", []),
    "an open part": (f"{saves(PARTS)} | {PARTS}... 30s", []),
    "one rank has committed": (f"{saves(OWN_COMMITS)} | rank0/a.pt rank0/meta.json", COMMIT),
    "a new rank": (f"{saves(SHARDS)} | {ranks(3, 'optim_rank@.pt')}", COMMIT),
    "an export": (f"{saves(META)} | +export.pt model.pt", COMMIT),
    "fewer ranks": (f"{saves(ranks(3, 'rank@/a.pt'))} {RESUMED} {DIRECTORIES} |", []),
    "a late part": (f"{saves(PARTS)} actor/a.pt 20s 1:critic/a.pt |", []),
    "half a save after a late part": (
        f"{saves(PARTS)} actor/a.pt 7s 1:critic/a.pt 20s | actor/a.pt",
        [],
    ),
    "a late part and its commit": (f"{saves(ABOVE)} G/net.pt 20s 1:D/net.pt meta.json |", COMMIT),
    "a final part": (f"{saves(PARTS)} actor/a.pt !0 1:!0 9s |", []),
    "torn after a final part": (f"{saves(PARTS)} actor/a.pt !0 1:!0 20s {LOAD} | actor/a.pt~", []),
    "a sweep": (f"{saves('0/a.pt 1:1/a.pt')} 0/a.pt |", []),
    "two runs": (f"{saves('lr_1/a.pt 1:lr_2/a.pt')} lr_1/a.pt |", COMMIT),
    "a rarer part": (f"{saves('actor/a.pt 10s ' + PARTS)} actor/a.pt |", []),
    "a part that is no longer saved": (f"{saves(PARTS)} {saves('actor/a.pt')} |", []),
}


@pytest.mark.parametrize("name", STORIES)
@pytest.mark.usefixtures("_forced_cuts")
def test_a_new_mount_undoes_half_a_save_and_nothing_else(name):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{STORIES[name][0]} 2s")
        before, previews = await tree_of(node), (await node.ask("preview", "run")).jobs
        node = await replace_node(cluster, node)
        assert await tree_of(node) == job.wanted
        assert not doubts(node)
        outcomes = [preview.outcomes[-1] for preview in previews]
        assert before == job.wanted or any(one.is_undone or one.is_warning for one in outcomes)

    run(story, **ALONE, rules=STORIES[name][1])


@pytest.mark.parametrize("has_waited", [False, True])
@pytest.mark.parametrize(
    "words",
    [f"{saves(PAIR)} model.pt", f"{saves(PARTS)} actor/a.pt !kill 1:!kill"],
    ids=["file", "part"],
)
@pytest.mark.usefixtures("_forced_cuts")
def test_a_mixture_that_stays_is_not_called_safe(words, has_waited):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{words} 60s |")
        if has_waited:
            await node.parts.keeper.accept("run")
            await cluster.sleep(2)
        node = await replace_node(cluster, node)
        assert await tree_of(node) == job.wanted
        assert len(doubts(node)) == (not has_waited)
        assert bool((await status_of(node, "run")).problems) == (not has_waited)

    run(story, **ALONE)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (PARTS, f"{LOAD} | actor/a.pt"),
        (ranks(3, "rank@/a.pt"), f"{ranks(2, '<rank@/a.pt')} 10s {DIRECTORIES} |"),
    ],
    ids=["half a save", "fewer ranks"],
)
@pytest.mark.parametrize("is_clean", [False, True])
def test_the_parts_of_a_resumed_job_are_known_from_the_mount_before(first, second, is_clean):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(saves(first))
        if is_clean:
            await node.ask("wait", timeout_s=30)
        job.nodes = [node := await replace_node(cluster, node)]
        job._processes.clear()
        await job.play(f"{second} 3s")  # the upload ends after 1.3 to 2.3 s
        node = await replace_node(cluster, node)
        assert {key: await node.read(key) for key in job.wanted} == job.wanted

    run(story, **ALONE)


@pytest.mark.usefixtures("_forced_cuts")
def test_rollback_brings_back_the_save_that_the_warning_names():
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves(PAIR)} | model.pt 60s")
        node = await replace_node(cluster, node)
        assert "`ckptfs rollback run/optim.pt`" in doubts(node)[0]
        await node._call(partial(node.parts.keeper.bring_back, "run/optim.pt", is_dry_run=False))
        assert await tree_of(node) == job.wanted

    run(story, **ALONE)


@pytest.mark.parametrize("last", ["", "actor/a.pt"])
@pytest.mark.usefixtures("_forced_cuts")
def test_manifests_that_lag_by_several_saves_give_no_mixture(monkeypatch, last):
    async def never(*arguments):
        return False

    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves(PARTS)} |")
        with monkeypatch.context() as patch:
            patch.setattr(SafeStore, "is_due", never)
            await job.play(f"{saves(PARTS)} {last or '|'} 2s")
            node.power_off()
        assert await tree_of(await cluster.add()) == job.wanted

    run(story, **ALONE)


@pytest.mark.parametrize("name", ["metrics.db-journal", "metrics.db-wal", "metrics.duckdb.wal"])
@pytest.mark.parametrize("is_usual", [False, True])
def test_the_journal_of_a_database_is_kept_with_no_save(name, is_usual):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        save = f"last.pt {name}=x 0.5s -{name}"
        await job.play(f"{saves(save if is_usual else 'last.pt')} {save} 20s |")
        assert (await tree_of(await replace_node(cluster, node))).keys() == job.wanted.keys()

    run(story, **ALONE)


@pytest.mark.parametrize("failures", [1, 60])
@pytest.mark.usefixtures("_forced_cuts")
def test_an_error_between_two_parts_leaves_no_mixture(monkeypatch, failures):
    reassign, calls = SafeStore.reassign, itertools.count()

    async def fail_after_the_first(*arguments):
        if 0 < next(calls) <= failures:
            raise CkptfsError("the store does not answer")
        await reassign(*arguments)

    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves(ranks(4, 'rank@/a.pt'))} | {ranks(3, 'rank@/a.pt')} 2s")
        monkeypatch.setattr(SafeStore, "reassign", fail_after_the_first)
        node = await replace_node(cluster, node)
        await cluster.sleep(failures)
        assert await tree_of(node) == job.wanted
        assert next(calls) > failures and len(doubts(node)) == (failures > 1)

    run(story, **ALONE)


OPENED = "state.json 0.3s last.pt"
CONFIGURED = "actor/s.json 0.3s actor/a.pt critic/s.json 0.3s critic/a.pt"
STEP_FILES = {
    "a handler saves soon": f"{saves(OPENED)} {OPENED} 4s | {OPENED}...",
    "a handler saves at once": f"{saves(OPENED)} {OPENED} 0.8s | {OPENED}...",
    "it is updated once": f"{saves(OPENED)} {OPENED} | 0.3s state.json 9s {OPENED}...",
    "slow weights": f"{saves(OPENED)} | {OPENED}... 700s",
    "a temporary name": f"{saves(OPENED + '.tmp last.pt.tmp>last.pt')} | {OPENED}.tmp...",
    "parts": f"{saves(CONFIGURED)} | {CONFIGURED}...",
    "a whole save": f"{saves(OPENED)} {OPENED} |",
    "an edit": f"{saves(OPENED)} 1:state.json 1:!0 |",
    "an export": f"{saves(OPENED)} state.json final.pt 9s |",
    "half an export": f"{saves(OPENED)} state.json | 0.3s final.pt.tmp... 20s",
    "it comes last": f"{saves('last.pt 0.3s state.json')} | last.pt...",
    "its update ends the job": f"{saves(OPENED)} {OPENED} 3s state.json 9s |",
}


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("name", mostly_long(list(STEP_FILES), "a handler saves soon", "an edit"))
@pytest.mark.usefixtures("_forced_cuts")
def test_the_step_file_of_the_next_save_is_no_part_of_a_checkpoint(name, is_lost):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        words = STEP_FILES[name]
        if name == "it is updated once" and not is_lost:  # the record has the updated text
            words = words.replace("| 0.3s state.json", "0.3s state.json |")
        await job.play(f"{words} 2s {'' if is_lost else '!kill 9s'}")
        tree = await tree_of(node := await replace_node(cluster, node))
        assert {key: tree[key] for key in tree if not key.endswith(".tmp")} == job.wanted
        assert len(doubts(node)) == (
            name in ("an edit", "half an export", "its update ends the job")
        )

    run(story, **ALONE)


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("rest", mostly_long(["a wait", "700s"], "a wait"))
def test_a_step_file_stays_in_its_checkpoint_while_the_next_save_has_it_open(rest, is_lost):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(saves(OPENED))
        await (node.ask("wait", "run") if rest == "a wait" else job.play(rest))
        await job.play("3s |")
        handle = await (process := job._process(0)).begin("run/state.json", b"4444")
        await cluster.sleep(2)
        await process.close(handle)
        await job.play(f"0.3s last.pt... 2s {'' if is_lost else '!kill 9s'}")
        tree = await tree_of(await replace_node(cluster, node))
        assert not {key for key, _ in tree.items() ^ job.wanted.items()}

    run(story, **ALONE)


BEGINNINGS = {
    "overwrite": "",
    "remove": "-state.json 0.2s",
    "back up": "state.json>state.json.bak 0.2s",
}


@pytest.mark.parametrize("end", mostly_long(["2s", "700s", "2s !kill 9s"], "2s"))
@pytest.mark.parametrize("rest", mostly_long(["a new mount", "a wait", "700s"], "a new mount"))
@pytest.mark.parametrize("beginning", BEGINNINGS)
def test_a_step_file_returns_however_the_next_save_replaces_it(beginning, rest, end):
    words = f"{BEGINNINGS[beginning]} {OPENED}"

    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{OPENED} 10s {saves(words)}")
        await (job.play(rest) if rest == "700s" else node.ask("wait", "run"))
        if rest == "a new mount":
            job = Story(cluster, node := await replace_node(cluster, node))
        await job.play(f"<state.json <last.pt 9s | {words}... {end}")
        tree = await tree_of(await replace_node(cluster, node))
        assert all(tree.get(key) == job.wanted[key] for key in ("run/state.json", "run/last.pt"))

    run(story, **ALONE)


@pytest.mark.parametrize("is_new_mount", [False, True])
@pytest.mark.parametrize(
    "words", mostly_long(["-state.json", "state.json>old.json"], "state.json>old.json")
)
def test_a_step_file_that_a_user_has_removed_leaves_the_store(words, is_new_mount):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves(OPENED)} !0")
        await node.ask("wait", "run")
        node = await replace_node(cluster, node) if is_new_mount else node
        job = Story(cluster, node)
        await job.play(f"{words} !0 5s |")
        assert not (await node.ask("wait", timeout_s=30.0)).timed_out
        assert not cluster.store.list(SPARE, deep=True).objects
        assert await tree_of(await replace_node(cluster, node)) == job.wanted

    run(story, **ALONE)


def test_a_step_file_returns_in_a_run_that_was_written_without_ckptfs():
    async def story(cluster):
        cluster.store.put("run/state.json", b"0001", {})
        cluster.store.put("run/last.pt", Story(cluster)._contents("last.pt"), {})
        await cluster.sleep(100)
        job = Story(cluster, await cluster.add())
        await job.play("<state.json <last.pt 9s")
        job._process(0).note_load("run/last.pt")
        await job.check(f"| {OPENED}... 2s !kill 9s")

    run(story, **ALONE)


@pytest.mark.parametrize("weights", mostly_long(["last.pt", "net.params"], "net.params"))
@pytest.mark.parametrize("end", mostly_long(["!kill 9s", "!lost"], "!lost"))
@pytest.mark.parametrize("beginning", mostly_long(list(BEGINNINGS), "overwrite"))
def test_a_step_file_returns_in_a_new_cluster(beginning, end, weights):
    whole = f"state.json 0.3s {weights}"
    words = f"{BEGINNINGS[beginning]} {whole}"

    async def story(cluster):
        await Story(cluster, node := await cluster.add()).play(f"{whole} 10s {saves(words)} !0")
        await node.ask("wait", "run")
        node.power_off()
        cluster.etcd.lose_data()
        other = await cluster.add()
        await cluster.elected()
        job = Story(cluster, await cluster.add())
        await job.play(f"<state.json <{weights} 9s | {words}... 2s {end}")
        await cluster.sleep(4 * LEASE_S)
        tree = await tree_of(other)
        assert all(tree.get(key) == job.wanted[key] for key in ("run/state.json", f"run/{weights}"))

    run(story, has_store=True)


@pytest.mark.parametrize("end", mostly_long(["!0", "!kill"], "!kill"))
def test_an_evaluator_keeps_the_scores_that_it_overwrites_beside_weights(end):
    async def story(cluster):
        cluster.store.put("run/scores.json", b"0001", {})
        cluster.store.put("run/last.pt", Story(cluster)._contents("last.pt"), {})
        await cluster.sleep(100)
        job = Story(cluster, node := await cluster.add())
        await job.play("<last.pt 9s")
        job._process(0).note_load("run/last.pt")
        await job.check(f"{saves('scores.json')} | {end} 9s")
        assert await tree_of(node := await replace_node(cluster, node)) == job.wanted
        assert not doubts(node)

    run(story, **ALONE)


def test_small_files_without_weights_cost_one_request_and_are_no_series():
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play("a.json b.json 9s")
        node = await replace_node(cluster, node)
        read, keys = cluster.store.read, []
        cluster.store.read = lambda key, *rest: keys.append(key) or read(key, *rest)
        await Story(cluster, node).play(saves("a.json b.json"))
        assert keys.count(manifest_key("run/*")) == 1
        assert not node.parts.keeper.book.series

    run(story, **ALONE)


@pytest.mark.long
@pytest.mark.parametrize("later", ["", "last.pt 10s last.pt 10s"], ids=["no save", "two saves"])
def test_a_database_that_stays_open_keeps_its_rows_when_a_save_is_undone(later):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"1:metrics.db=old 1:!0 {saves('last.pt')}")
        handle = await job._process(0).begin("run/metrics.db", b"new rows")
        await node._call(lambda: node.parts.vfs.fsync(handle))
        await job.play(f"700s {later} 100s | last.pt~ 2s")
        tree = await tree_of(await replace_node(cluster, node))
        assert tree["run/metrics.db"] == b"new rows"
        assert not {key for key, _ in tree.items() ^ job.wanted.items()}

    run(story, **ALONE)


@pytest.mark.parametrize("answer", ["state.json 1s", saves(OPENED)], ids=["corrected", "saved"])
@pytest.mark.usefixtures("_forced_cuts")
def test_a_save_is_not_safe_until_its_warning_is_answered(answer):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves(OPENED + ' 2:other/a.pt')} 1:state.json 1:!0 2s")
        node = await replace_node(cluster, node)
        await Story(cluster, node).play("notes.txt=x 1s")
        (problem,) = (await status_of(node, "run")).problems
        assert "run/state.json is newer than the weights" in problem
        assert not (await status_of(node, "run/other")).problems
        await Story(cluster, node).play(answer)
        assert not (await status_of(node, "run")).problems

    run(story, **ALONE)


@pytest.mark.long
@pytest.mark.parametrize("answered", range(12))
def test_a_step_file_without_its_weights_is_undone_or_warned_of(answered):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves(OPENED)} |")
        cluster.store.plan.fail(times=-1, skip=answered)
        await job.play(f"{OPENED} 8s")
        new = await tree_of(node)
        tree = await tree_of(node := await replace_node(cluster, node))
        assert len(doubts(node)) == (tree not in (job.wanted, new))

    run(story, **ALONE)


@pytest.mark.long
@pytest.mark.parametrize("name", STEP_FILES)
@pytest.mark.usefixtures("_forced_cuts")
def test_a_step_file_matches_its_weights_after_the_loss_of_a_cluster(name):
    async def story(cluster):
        job = Story(cluster, await second_node(cluster))
        await job.play(f"{STEP_FILES[name]} 4s")
        for node in cluster.reachable():
            node.power_off()
        cluster.etcd.lose_data()
        await cluster.sleep(3 * LEASE_S)
        node = await cluster.add()
        await cluster.sleep(3 * LEASE_S)
        tree = await tree_of(node)
        assert {key: data for key, data in tree.items() if ".tmp" not in key} == job.wanted

    run(story, has_store=True)


@pytest.mark.long
@pytest.mark.parametrize("child_does", ["save", "load", "train"])
@pytest.mark.usefixtures("_forced_cuts")
def test_a_fork_may_begin_the_weights_of_a_step_file(child_does):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves(OPENED)} | !0")
        await (parent := Process(node)).write("run/state.json", b"4")
        child = Process(node, parent)
        if child_does == "load":
            await child.read("run/last.pt")
        await cluster.sleep(60 if child_does == "train" else 0.3)
        await child.begin("run/last.pt", b"half")
        await cluster.sleep(2)
        edit = {} if child_does == "save" else {"run/state.json": b"4"}
        assert await tree_of(await replace_node(cluster, node)) == job.wanted | edit

    run(story, **ALONE)


def cut_archive():
    """Returns a torn file of torch that is larger than the whole files of a story."""
    with zipfile.ZipFile(archive := io.BytesIO(), "w") as writer:
        writer.writestr("archive/data.pkl", bytes(200_000))
    return archive.getvalue()[:150_000]


@pytest.mark.parametrize("name", ["last.pt", "step_#.pt", "step_#/model.pt"])
@pytest.mark.parametrize("down_s", mostly_long([0, 3600], 3600))
def test_a_new_mount_undoes_a_torn_file_of_the_usual_size(name, down_s):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves(name)} |")
        await Process(node).write(f"run/{name.replace('#', '4')}", cut_archive())
        await cluster.sleep(3)
        node.power_off()
        await cluster.sleep(down_s)
        assert await tree_of(await replace_node(cluster, node)) == job.wanted

    run(story, **ALONE)


@pytest.mark.parametrize("last", ["whole", "torn", "missing"])
@pytest.mark.usefixtures("_forced_cuts")
def test_a_torn_copy_does_not_decide_on_a_new_mount(last):
    torn = cut_archive()

    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves('model.pt optim.pt')} | model.pt")
        await Process(node).write("run/copy.pt", torn)
        if last == "torn":
            await Process(node).write("run/optim.pt", torn)
        await job.play({"whole": "optim.pt !0 | 3s", "torn": "3s", "missing": "| 3s"}[last])
        tree = await tree_of(node := await replace_node(cluster, node))
        assert tree == job.wanted | {"run/copy.pt": torn}
        assert len(doubts(node)) == (last == "missing")

    run(story, **ALONE)


def test_whatif_does_not_warn_of_a_save_that_is_undone():
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.check(f"{saves('model.pt optim.pt')} | model.pt optim.pt... !kill 20s")
        (preview,) = (await node.ask("preview", "run")).jobs
        assert not preview.outcomes[-1].is_warning

    run(story, **ALONE)
