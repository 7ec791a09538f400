"""`status` says "safe" only of a save that loads, and `wait` accepts only a finished one. On the virtual clock."""

import pickle

import pytest

from mount.cli.checkpoints.run_text import advice, facts, headline
from tests.cluster.simulation.ledger import tree_of
from tests.cluster.simulation.stories import Story, saves
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import run
from tests.support.virtual.commands import rows_of, status_of
from tests.support.virtual.network import STORE

pytestmark = pytest.mark.slow

WEIGHTS = pickle.dumps(bytes(100_000))
STEP = "step_#/model.pt step_#/optim.pt"
NODES = pytest.mark.parametrize("nodes", mostly_long([1, 3], 1))


def play(story, nodes=1, **settings):
    async def with_job(cluster):
        await story(Story(cluster, *[await cluster.add() for _ in range(nodes)]))

    run(with_job, has_store=True, **settings, **({"cluster": ""} if nodes == 1 else {}))


async def says(node):
    return headline(await status_of(node, "run", reads=True))[0]


async def is_safe(node):
    return (await says(node)).startswith("safe")


async def new_mount(job, *, is_orderly=False):
    for node in job.nodes:
        await node.umount() if is_orderly else node.power_off()
    await job.cluster.sleep(120)
    node = await job.cluster.add(cluster="")
    await node.walk()
    await job.cluster.sleep(10)
    return node


# pointers

# the name and the text of a pointer beside step_1/ and step_2/, and whether it misleads a job
POINTERS = [
    ("latest", "step_3", True),
    ("latest", "step_2\n", False),
    ("latest", "step_20", True),
    ("latest", "", True),
    ("latest", "3", True),
    ("latest", "2", False),
    ("latest", "final", True),
    ("latest", "/elsewhere/run/step_2", False),
    ("latest", "/elsewhere/run/step_3", True),
    ("latest_checkpointed_iteration.txt", "3", True),
    ("last_epoch.txt", "7", False),
    ("last_checkpoint", "run/step_3/model.pt", True),
    ("latest.json", '{"path": "step_3", "loss": 0.5}', True),
    ("latest.json", '{"path": "step_2", "loss": 0.5}', False),
    ("latest.json", '{"loss": 0.5, "host": "gpu17"}', False),
    ("resume.json", '{"path": "step_3"}', True),
    ("evaluated.txt", "step_0", False),
    ("best.txt", "step_3", False),
    ("init_from.txt", "/other/step_9000", False),
    ("latest", "/nonexistent/old/step_2", True),  # the virtual mount lies there
    ("latest@", "step_3", True),
    ("last.ckpt@", "step_2/model.pt", False),
    ("last.ckpt@", "step_3/model.pt", True),
]


@pytest.mark.parametrize(("name", "text", "is_wrong"), mostly_long(POINTERS, *POINTERS[:2]))
def test_a_pointer_is_followed(name, text, is_wrong):
    async def story(job):
        await job.play(f"{saves(STEP, [1, 2])} !0")
        node, key = job.nodes[0], f"run/{name.rstrip('@')}"
        await (node.symlink(text, key) if "@" in name else node.write(key, text.encode()))
        await node.ask("wait")
        status = await status_of(node, "run", reads=True)
        assert bool(status.bad_pointer) == is_wrong
        if "@" in name:
            return  # on the virtual clock, any symlink may leave the run
        assert await is_safe(node) != is_wrong
        assert status.in_store.name == "step_2" and bool(status.problems) == is_wrong
        assert ("nothing" in dict(facts(status))["at risk"]) != is_wrong

    play(story)


# proof


@NODES
def test_a_copy_is_not_vouched_for_until_the_job_saves(nodes):
    async def story(job):
        for name in ("model.pt", "optim.pt"):
            job.cluster.store.put(f"run/step_1/{name}", WEIGHTS, {})
        await job.nodes[0].ask("restore", "", imports=True)
        await job.play("<step_1/model.pt 200s")
        await job.nodes[0].ask("wait")
        for node in job.nodes[-1], await new_mount(job, is_orderly=True):
            assert not node.is_alive or "cannot tell" in await says(node)
        status, (row,) = await status_of(node, "run"), await rows_of(node, "run")
        assert status.in_store.name == "step_1" and row.complete and row.unproven
        assert "not seen" in next(advice(status, None, "run", uploads_fail=False))
        await Story(job.cluster, node).play(saves(STEP, [2]))
        assert await is_safe(node)

    play(story, nodes)


@NODES
@pytest.mark.parametrize(
    "save", mostly_long([STEP, "model.pt optim.pt", "actor/a.pt critic/a.pt"], STEP)
)
def test_a_manifest_vouches_for_a_save_on_a_new_mount(nodes, save):
    async def story(job):
        await job.play(saves(save, range(1, 6)))
        assert await is_safe(job.nodes[-1])
        node = await new_mount(job)
        assert await is_safe(node)
        assert not any(row.unproven for row in await rows_of(node, "run"))

    play(story, nodes)


@pytest.mark.parametrize(("ranks", "is_complete"), [("02", False), ("12", False), ("01", True)])
def test_a_gap_among_the_ranks_of_a_copy_shows(ranks, is_complete):
    async def story(cluster):
        for step, own in ((1, "012"), (2, ranks)):
            for rank in own:
                cluster.store.put(f"run/step_{step}/rank_{rank}.pt", WEIGHTS, {})
        cluster.store.put("run/step_2/commit_success.txt", b"ok", {})
        node = await cluster.add()
        assert (await rows_of(node, "run"))[-1].complete == is_complete
        assert not await is_safe(node)

    run(story, has_store=True, cluster="")


@pytest.mark.parametrize(
    ("end", "is_proven"), [("", False), ("70s", True), ("!0", True), ("!kill 70s", False)]
)
def test_a_first_save_needs_a_sign_of_its_end(end, is_proven):
    async def story(job):
        await job.play(f"step_1/model.pt 10s {end} 10s")
        assert await is_safe(job.nodes[0]) == is_proven
        assert await is_safe(await new_mount(job, is_orderly="!" in end)) == is_proven

    play(story)


# the words of a save, and a file that is deleted after the last one
DELETIONS = [
    ("model.pt optim.pt state.json", "state.json"),
    ("step_#/model.pt last.ckpt", "last.ckpt"),
    ("step_#/model.pt latest=step_#", "latest"),
    ("actor/a.pt critic/a.pt state.json", "state.json"),
]


@pytest.mark.parametrize(("save", "name"), mostly_long(DELETIONS, DELETIONS[0]))
def test_a_file_that_is_deleted_beside_a_save_is_missed(save, name):
    async def story(job):
        await job.play(f"{saves(save, range(1, 5))} !0 10s")
        await job.nodes[0].umount()
        job.nodes = ()
        job.cluster.store.delete(f"run/{name}")
        status = await status_of(await new_mount(job), "run", reads=True)
        assert status.unproven == f"run/{name} was deleted since"

    play(story)


def test_a_pruned_checkpoint_is_not_vouched_for():
    async def story(job):
        await job.play(f"{STEP} !0 10s -step_#/optim.pt !0 700s".replace("#", "1"))
        assert not await is_safe(job.nodes[0])
        assert not await is_safe(await new_mount(job, is_orderly=True))

    play(story)


def test_a_declared_save_does_not_wait_for_its_open_copy():
    async def story(job):
        await job.play(
            f"{saves(STEP + ' latest=step_#', pause_s=30)} step_4/model.pt step_4/optim.pt"
        )
        await job.play("latest=step_4 best/model.pt... 8s")
        assert job.cluster.store.read("run/latest", 99)[0] == b"step_4"

    play(story)


def test_one_new_directory_of_two_ranks_is_not_safe():
    async def story(job):
        await job.play(
            f"{saves('rank_0/a.pt 1:rank_1/a.pt')} !0 1:!0 9s <rank_0/a.pt 1:<rank_1/a.pt 20s"
        )
        await job.play("rank_0/a.pt")
        await job.nodes[0].ask("wait", "run", timeout_s=15.0)
        await job.play("10s")
        assert not await is_safe(job.nodes[0])
        await job.play("1:rank_1/a.pt 20s")
        assert await is_safe(job.nodes[0]) and await is_safe(await new_mount(job))

    play(story)


@pytest.mark.parametrize(("end", "is_proven"), [("", False), ("!0 1:!0", False), ("next", True)])
def test_the_doubt_about_fewer_ranks_ends_with_proof(end, is_proven):
    old, new = (
        f"step_#/rank_0.pt 1:step_#/rank_1.pt {more} latest=step_#"
        for more in ("2:step_#/rank_2.pt", "")
    )

    async def story(job):
        await job.play(
            f"{saves(old)} !0 1:!0 2:!0 9s <step_3/rank_0.pt 1:<step_3/rank_1.pt {saves(new, [4])}"
        )
        await job.play(saves(new, [5]) if end == "next" else f"{end} 10s")
        assert await is_safe(job.nodes[0]) == is_proven
        assert await is_safe(await new_mount(job)) == is_proven

    play(story)


# waits

# the first and the second half of a save
HALVES = {
    "directories of ranks": ("rank_0/a.pt", "1:rank_1/a.pt 2:rank_2/a.pt meta.json"),
    "files of ranks": ("rank_0.pt", "1:rank_1.pt 2:rank_2.pt"),
    "numbered": ("step_#/rank_0.pt", "1:step_#/rank_1.pt"),
    "parts of two processes": ("actor/a.pt", "1:critic/a.pt"),
    "parts of one process": ("actor/a.pt", "critic/a.pt"),
}


@NODES
@pytest.mark.parametrize("goes_on", mostly_long([True, False], True))
@pytest.mark.parametrize("name", mostly_long(list(HALVES), *list(HALVES)[:2]))
def test_a_wait_inside_a_save_accepts_nothing(name, goes_on, nodes):
    first, rest = HALVES[name]

    async def story(job):
        await job.play(f"{saves(f'{first} {rest}', pause_s=20)} | {saves(first, [4], 0)}")
        assert not (await job.nodes[-1].ask("wait", "run", timeout_s=15.0)).timed_out
        for node in job.nodes:
            node.cut(STORE)
        await job.play(saves(rest, [4], 1) if goes_on else "")
        node = await new_mount(job)
        # The wait has stored half of one series, and no mark says that the save has gone on.
        stays = name in ("files of ranks", "numbered")
        assert (await tree_of(node) != job.wanted) == stays
        assert not (stays and await is_safe(node))

    play(story, nodes)


def test_a_save_that_goes_on_after_a_wait_was_not_finished():
    async def story(job):
        await job.play(f"{saves('model.pt optim.pt', pause_s=20)} | model.pt")
        await job.nodes[0].ask("wait", "run")
        await job.play("optim.pt... 1s")
        (series,) = job.nodes[0].parts.keeper.book.series.values()
        assert series.record.accepted_ns < series.history.saves[-1].last_ns

    play(story)


def test_a_wait_after_a_smaller_save_of_all_ranks_accepts_it():
    async def story(job):
        await job.play(f"{saves('a_0.pt b_0.pt 1:a_1.pt 1:b_1.pt')} a_0.pt 1:a_1.pt")
        await job.nodes[0].ask("wait", "run")
        await job.check("| !kill 1:!kill")

    play(story)


# stored files


@pytest.mark.parametrize("count", mostly_long([1, 2, 3, 4], 3))
@pytest.mark.parametrize("name", mostly_long(["step_#.pt", "adapter_#.pt"], "adapter_#.pt"))
def test_a_torn_file_does_not_replace_a_stored_one(name, count):
    async def story(job):
        await job.play(saves(f"{name} recipe_state.pt", range(1, count + 1), 20))
        stored = job.cluster.store.read("run/recipe_state.pt", 1 << 20)[0]
        assert stored == await job.nodes[0].read("run/recipe_state.pt")
        await job.play(f"{saves(name + ' 1s recipe_state.pt...', [count + 1], 3)} !kill 200s")
        assert await job.nodes[0].read("run/recipe_state.pt") == stored
        assert job.cluster.store.read("run/recipe_state.pt", 1 << 20)[0] == stored

    play(story)


@pytest.mark.long
@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("name", ["w_#.bin", "lora_#/a.pt"])
def test_a_torn_file_after_a_possible_result_is_not_safe(name, count):
    async def story(job):
        await job.play(saves(f"{name} recipe_state.pt", range(1, count + 1), 20))
        await job.check(f"{saves(name + ' 1s recipe_state.pt...', [count + 1], 3)} !kill")
        await job.play("200s")
        assert await says(job.nodes[0]) == "no complete save"

    play(story)


@pytest.mark.long
@pytest.mark.xfail(
    strict=True, raises=AssertionError, reason="w_4.bin may be a result, despite the declaration"
)
def test_a_declared_save_with_weights_of_an_unknown_name_is_undone():
    async def story(job):
        usual = saves("w_#.bin recipe_state.pt meta.json", pause_s=20)
        await job.check(f"{usual} | w_4.bin 1s recipe_state.pt... 3s !kill")

    play(story, rules=[{"path": "run", "commit": "meta.json"}])
