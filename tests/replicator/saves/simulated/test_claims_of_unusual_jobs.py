"""Jobs whose markers, pointers and ranks could mislead `status`, `wait` or a recovery. On the virtual clock."""

import pytest

from tests.cluster.simulation.ledger import tree_of
from tests.cluster.simulation.stories import saves
from tests.replicator.saves.simulated.test_claims import is_safe, new_mount, play, says
from tests.support.virtual.commands import rows_of

pytestmark = [pytest.mark.slow, pytest.mark.long]

KILL = "!kill 1:!kill 2:!kill"


def rules_with(commit):
    return [{"path": "run", "commit": commit}] if commit else []


def ranks(count, words):
    numbers = range(count) if isinstance(count, int) else count
    return " ".join(
        f"{rank}:{word}".replace("@", str(rank)) for rank in numbers for word in words.split()
    )


async def changed(job, node=None):
    """Returns the keys that differ from those at the "|" of a story."""
    found = await tree_of(node or job.nodes[0])
    return sorted(key for key in found | job.wanted if found.get(key, 0) != job.wanted.get(key, 0))


async def resumed(job, shard, marker):
    """Three ranks save three times, are killed, and resume."""
    loads = ranks(3, "<" + shard.replace("#", "3"))
    await job.play(f"{saves(f'{ranks(3, shard)} {marker}')} {KILL} 9s {loads} 20s |")


@pytest.mark.parametrize("end", ["!kill", "STATE... !kill", "lost"])
@pytest.mark.parametrize("state", ["recipe_state.pt", "replay_buffer.pkl"])
def test_state_after_the_marker_is_undone_or_doubted(state, end):
    async def story(job):
        await job.play(saves(f"step_#/model.pt latest=step_# 0.5s {state}", pause_s=20))
        await job.play("| step_4/model.pt latest=step_4 0.5s")
        node = job.nodes[0]
        if end == "lost":
            await job.play(f"{state}... 20s")
            node = await new_mount(job)
        else:
            await job.play(f"{end.replace('STATE', state)} 70s")
        if end == "!kill":  # only a habit says that the state is missing
            assert await changed(job) == ["run/latest", "run/step_4/model.pt"]
            assert not await is_safe(node)
        else:
            assert not await changed(job, node), await says(node)

    play(story)


@pytest.mark.parametrize("shard", ["rank_@.pt", "rank_@/a.pt", "step_#/rank_@.pt"])
def test_two_ranks_that_end_well_do_not_vouch_for_a_third(shard):
    async def story(job):
        await resumed(job, shard, "meta.json=#")
        await job.play(f"{ranks(2, shard)} meta.json=# !0 1:!0 2:!kill 70s".replace("#", "4"))
        is_undone = not await changed(job)
        assert is_undone or not await is_safe(job.nodes[0])
        assert is_undone or not await is_safe(await new_mount(job))

    play(story, rules=rules_with("meta.json"))


@pytest.mark.parametrize("home", ["", "step_#/"])
def test_one_done_file_after_a_resume_stays_and_is_not_safe(home):
    """The job may as well have resumed with one rank."""

    async def story(job):
        await resumed(job, f"{home}rank_@.pt", ranks(3, f"{home}done_@=#"))
        await job.play(f"{home}rank_0.pt {home}done_0=4 | {KILL} 70s".replace("#", "4"))
        assert not await changed(job) and not await is_safe(job.nodes[0])

    play(story, rules=rules_with("done_*"))


@pytest.mark.parametrize("home", ["", "step_#/"])
def test_one_smaller_save_long_ago_hides_no_late_rank(home):
    def save(count, steps):
        end = "latest=step_#" if home else "meta.json=#"
        return saves(f"{ranks(count, home + 'rank_@.pt')} {end}", steps)

    async def story(job):
        await job.play(f"{save(1, [0])} {save(3, range(1, 9))} | {save(2, [9])} {KILL} 70s")
        assert not await changed(job)

    play(story, rules=rules_with("" if home else "meta.json"))


def test_a_save_of_every_second_rank_stays_complete():
    async def story(job):
        await job.play(
            f"{saves(ranks(4, 'step_#/rank_@.pt') + ' latest=step_#')} {KILL} 3:!kill 9s"
        )
        await job.play(f"{ranks(4, '<step_3/rank_@.pt')} 20s")
        await job.play(f"{ranks([0, 2, 4, 6], 'step_4/rank_@.pt')} latest=step_4 70s")
        assert await is_safe(job.nodes[0])
        node = await new_mount(job, is_orderly=True)
        assert not [row.problem for row in await rows_of(node, "run") if row.problem]
        assert await is_safe(node)

    play(story)


def test_an_early_part_of_a_killed_save_is_not_safe():
    async def story(job):
        await job.play(saves("optim_#.pt 8s step_#/model.pt latest=step_#", pause_s=60))
        await job.play("| optim_4.pt 8s step_4/model.pt... !kill 70s")
        assert not await changed(job)

    play(story)


@pytest.mark.parametrize(
    ("save", "name", "text"),
    [
        ("step_#/model.pt", "latest.json", '{"epoch": 1}'),
        ("model.pt optim.pt", "latest.json", '{"epoch": 3}'),
        ("model.pt optim.pt", "latest", "3"),
        ("model.pt optim.pt", "current_epoch.txt", "3/10"),
        ("model.pt optim.pt", "last_checkpoint.txt", "2027-01-04"),
    ],
)
def test_a_counter_is_no_bad_pointer(save, name, text):
    async def story(job):
        await job.play(saves(save))
        await job.nodes[0].write(f"run/{name}", text.encode())
        await job.play("!0 70s")
        assert await is_safe(job.nodes[0]), await says(job.nodes[0])

    play(story)


@pytest.mark.parametrize(
    ("extra", "removed"),
    [
        ("heartbeat.json", "heartbeat.json"),
        ("export_#.safetensors latest=step_#", "export_3.safetensors"),
    ],
)
def test_a_run_that_has_tidied_up_is_safe_on_a_new_mount(extra, removed):
    async def story(job):
        await job.play(f"{saves(f'step_#/model.pt step_#/optim.pt {extra}')} -{removed} !0 70s")
        assert await is_safe(job.nodes[0])
        node = await new_mount(job, is_orderly=True)
        assert await is_safe(node), await says(node)

    play(story)


def test_a_report_is_no_stand_in_for_its_checkpoint():
    async def story(job):
        await job.play(saves("step_#/model.pt latest=step_# 5s eval_step_#.json"))
        await job.play("!0 70s -step_3/model.pt -step_3 70s")
        assert not await is_safe(job.nodes[0])

    play(story)


def test_a_wait_inside_the_first_resumed_save_accepts_nothing():
    async def story(job):
        await resumed(job, "rank_@.pt", "")
        await job.play("rank_0.pt")
        await job.nodes[0].ask("wait", "run", timeout_s=60.0)
        await job.play(f"{KILL} 70s")
        assert await changed(job) == ["run/rank_0.pt"]
        assert not await is_safe(job.nodes[0])

    play(story)


def test_a_file_that_an_exception_has_torn_is_held_back():
    async def story(job):
        await job.play(saves("adapter_#.pt recipe_state.pt", pause_s=20))
        assert await is_safe(job.nodes[0])
        stored = job.cluster.store.read("run/recipe_state.pt", 1 << 20)[0]
        await job.play("| adapter_4.pt 1s recipe_state.pt~ 20s")
        during = job.cluster.store.read("run/recipe_state.pt", 1 << 20)[0]
        await job.play("!1 200s")
        after = job.cluster.store.read("run/recipe_state.pt", 1 << 20)[0]
        seen = len(during), during == stored, len(after), after == stored, await changed(job)
        assert seen == (len(stored), True, len(stored), True, []), (seen, await says(job.nodes[0]))

    play(story)


@pytest.mark.parametrize(
    ("resume", "savers", "blamed"),
    [
        ("", [0, 2], "run/step_4/rank_1.pt"),
        (
            f"{KILL} 9s {ranks(2, '<step_3/rank_@.pt')} 20s",
            [0],
            "further files like run/step_4/rank_0.pt",
        ),
    ],
    ids=["same job", "fewer ranks"],
)
def test_a_warning_blames_only_a_file_that_is_missing(resume, savers, blamed):
    async def story(job):
        await job.play(f"{saves(ranks(3, 'step_#/rank_@.pt'))} {resume} |")
        await job.play(
            f"{ranks(savers, 'step_4/rank_@.pt')} {ranks(2 if resume else 3, '!kill')} 70s"
        )
        assert f"the save lacks {blamed};" in "".join(job.cluster.log)

    play(story)
