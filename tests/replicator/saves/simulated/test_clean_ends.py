"""After a clean end the store lacks what the job has deleted. Without that proof the file stays, and is named."""

import os
import random

import pytest

from fs.writers.journal import MAX_ENDED
from tests.cluster.simulation.ledger import tree_of
from tests.cluster.simulation.stories import Story, saves
from tests.replicator.saves.recovery.simulated.test_last_saves import ALONE
from tests.replicator.writeback.simulated.test_cuts_of_the_store import (
    after_a_finished_job,
    append_to,
    stored,
)
from tests.support.tiers import by_tier
from tests.support.virtual.cluster import run
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow
LAYOUTS = (
    "a.pt b.pt c.pt",
    "a.pt b.params state.json",
    "step_#/a.pt step_#/b.pt step_#/state.json",
    "a_step_#.pt b_step_#.pt",
)


def of_run(cluster):
    return {key: data for key, data in stored(cluster).items() if key.startswith("run/")}


async def change(rng, process, serial):
    """Changes a file without saving it anew, or removes it."""
    keys = sorted(await tree_of(process.node))
    key, how = rng.choice(keys), rng.choice(["append", "truncate", "rename", "move", "remove"])
    directory, _, name = key.rpartition("/")
    if how == "append":
        await append_to(key, process)
    elif how == "truncate":
        await process.truncate(key, rng.choice([5, 2_000_000]))
    elif how == "rename":
        await process.rename(key, f"{directory}/{rng.choice('abxy')}.{name.partition('.')[2]}")
    elif how == "move" and directory != "run":
        await process.rename(directory, f"run/step_{10 + serial}")
    elif len(keys) > 1:
        await process.remove(key)
    return how, key


def trial(seed):
    """Lets processes change the files of a finished job, and end well."""
    rng, done = random.Random(seed), []

    async def story(cluster):
        node, _ = await after_a_finished_job(cluster, rng.choice(LAYOUTS))
        process = Process(node)
        for serial in range(rng.randint(2, 7)):
            done.append(await change(rng, process, serial))
            await cluster.sleep(rng.choice([0.01, 0.01, 0.3, 3, 20]))
            if rng.random() < 0.4:  # the next command of a script
                await process.exit()
                process = Process(node)
        await process.exit()
        await cluster.sleep(0.1)
        files, lines = await tree_of(node), (await node.umount()).undeleted
        left = sorted(of_run(cluster).keys() - files.keys())
        assert files.items() <= of_run(cluster).items(), done
        assert bool(left) == bool(lines), (done, left, lines)
        assert all(line.split()[0].rstrip(":") in left for line in lines), (done, left, lines)
        # A file that comes from another series has no recorded start in its new one.
        has_crossed = any(how == "rename" and "_step_" in key for how, key in done)
        assert has_crossed or not lines, (done, lines)

    return run(story, seed=seed, **({"has_store": True} if seed % 3 == 2 else ALONE))


@pytest.mark.parametrize("seed", range(by_tier(6, 200)))
def test_a_clean_end_frees_all_that_editors_have_deleted(seed):
    trial(seed)


async def end_of(cluster, node):
    await cluster.sleep(3)
    return "\n".join((await node.umount()).undeleted)


@pytest.mark.parametrize("has_partner", [False, True])
@pytest.mark.parametrize(
    ("status", "why"),
    [
        (9, "killed by SIGKILL"),
        (None, "unknown status"),
        ("runs", "finished"),
        ("hidden", "finished"),
    ],
)
def test_a_file_stays_and_is_named_unless_its_editors_end_well(status, why, has_partner):
    async def story(cluster):
        node, files = await after_a_finished_job(cluster, "a.pt b.pt c.pt")
        editor, partner = Process(node), Process(node)
        # the calls of a node have no record, like those from another PID namespace
        fh = await (node if status == "hidden" else editor).open("run/a.pt", os.O_APPEND)
        node.append(fh, b"x")
        if has_partner:
            await append_to("run/b.pt", partner)
        await (node.close_file if status == "hidden" else editor.close)(fh)
        await cluster.sleep(1)
        await partner.remove("run/c.pt")
        await partner.exit()
        if status in (9, None):
            await editor.exit(status)
        line = await end_of(cluster, node)
        assert line.startswith("run/c.pt: deleted, but stays") and why in line
        assert {*files.values()} <= {*stored(cluster).values()}

    run(story, **ALONE)


@pytest.mark.parametrize("edit", ["truncate", "rename", "open"])
def test_an_editor_does_not_vouch_for_half_a_save_of_an_earlier_mount(edit):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves('a.pt b.pt c.pt')} | a.pt 90s")
        node.power_off()
        await cluster.sleep(5)
        process = Process(node := await cluster.add())
        await cluster.sleep(5)
        if edit == "truncate":
            await process.truncate("run/a.pt", 5)
        elif edit == "rename":
            await process.rename("run/a.pt", "run/x.pt")
        else:
            await process.close(await process.open("run/a.pt", 0))
        await process.remove("run/b.pt")
        await process.exit()
        assert "finished its save" in await end_of(cluster, node)
        assert {*job.wanted.values()} <= {*stored(cluster).values()}

    run(story, **ALONE)


def test_the_end_of_a_job_counts_after_its_own_wait():
    async def story(cluster):
        node, _ = await after_a_finished_job(cluster, "a.pt b.pt")
        await append_to("run/a.pt", job := Process(node))
        await job.remove("run/b.pt")
        await node.ask("wait", "run", timeout_s=60.0)
        await cluster.sleep(300)
        await job.exit()
        assert not (await node.umount()).undeleted
        assert list(of_run(cluster)) == ["run/a.pt"]

    run(story, **ALONE)


def test_editors_push_no_writer_out_of_the_record():
    async def story(cluster):
        await Story(cluster, node := await cluster.add()).play("a.pt tokens.bin !0 1s")
        (writer,) = (known := node.parts.keeper.book.writers).ids()
        for _ in range(2 * MAX_ENDED):  # the workers of a data loader map a file
            await (worker := Process(node)).close(await worker.open("run/tokens.bin", 0))
            await worker.kill()
        await cluster.sleep(3)
        assert writer in known.ids() and len(known.ids()) == MAX_ENDED

    run(story, **ALONE)
