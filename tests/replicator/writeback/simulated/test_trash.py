"""The trash: what it takes, what a restore brings back, and when it is emptied. On the virtual clock."""

import contextlib
import errno
import os
import stat
from pathlib import Path

import pytest

from fs.errors import CkptfsError
from fs.storage.base import StoreFailed, StoreRefused
from fs.storage.intents import INTENTS
from fs.storage.trash import TRASH, trash_folder
from mount.protocol.errors import Denied
from replicator.writeback.switching import trashing
from tests.mount.simulated.test_all_runs import names_of, table
from tests.replicator.writeback.simulated.trash_stories import (
    ALICE,
    APART_S,
    BOB,
    ROOT,
    play,
    play_seed,
    steps_in,
)
from tests.support.virtual.timing import AmazonTiming
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow

STORES = pytest.mark.parametrize("is_directory", [False, True], ids=["bucket", "directory"])
RUN = "runs/a"


def weights(step):
    return b"%8d" % step * 10_000


async def train(team, *steps, keep=2, top=RUN):
    job, saved = Process(team.node), []
    for step in steps:
        await job.write(f"{top}/step_{step}/model.pt", weights(step))
        await job.write(f"{top}/step_{step}/_SUCCESS", b"")
        saved.append(step)
        if len(saved) > keep:
            await job.remove(f"{top}/step_{saved.pop(0)}")
        await team.cluster.sleep(3)
    await job.exit()
    await team.wait()


async def rm(team, *paths, op=ROOT):
    process = Process(team.node)
    for path in paths:
        await process.remove(path, op)
    await process.exit()


@STORES
@pytest.mark.parametrize(
    "seed", [0, 3, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(4, 60))]
)
def test_random_stories_lose_and_revive_nothing(seed, is_directory):
    play_seed(seed, is_directory=is_directory)


def test_a_new_publisher_does_not_divide_a_deletion():
    play_seed(116, is_directory=False)


@pytest.mark.long
@pytest.mark.parametrize(
    ("seed", "is_directory"),
    [
        (140, False),
        (154, False),
        (202, True),
        (207, True),
        (1032, False),
        (1055, False),
        (2060, True),
        (3058, False),
    ],
)
def test_stories_that_have_found_faults(seed, is_directory):
    play_seed(seed, is_directory=is_directory)


@STORES
def test_a_deleted_run_returns_whole(is_directory):
    async def story(team):
        node = team.node
        await train(team, 1, 2, 3)
        await node.makedirs(f"{RUN}/empty", 0o750, ALICE)
        await node.write(f"{RUN}/poetry.lock", b"locked", ALICE)
        await node.write(f"{RUN}/train.log", b"step 3\n")
        await node.symlink("step_3", f"{RUN}/latest")
        await node.link(f"{RUN}/step_3/model.pt", "best.pt")
        await team.wait()
        before, paths = await team.files(), await node.walk()
        await rm(team, RUN)
        await team.wait()
        assert team.keys() == ["best.pt"]
        assert await team.listed() == [RUN, f"{RUN}/step_2", f"{RUN}/step_3"]
        await team.replace_all()
        assert (await team.node.ask("restore", RUN)).files == len(before) - 1
        assert (await team.files(), await team.node.walk()) == (before, paths)
        empty = await team.node.stat(f"{RUN}/empty")
        assert (empty.uid, stat.S_IMODE(empty.mode)) == (ALICE.uid, 0o750)
        await team.wait()
        assert team.in_trash() == team.keys(INTENTS) == []

    play(story, is_directory=is_directory)


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_restored_run_is_among_the_runs(nodes):
    async def story(team):
        await train(team, 1, 2)
        await rm(team, RUN)
        await team.wait()
        await team.node.ask("restore", RUN)
        await team.cluster.sleep(4)
        assert names_of((await table(team.node))[0][RUN]) == ["step_2"] * 3

    play(story, nodes=nodes)


@STORES
def test_the_file_of_another_program_returns_as_it_was(is_directory):
    def add_to(store):
        if is_directory:
            Path(os.fsdecode(store._root), "old.txt").write_bytes(b"x")
        else:
            store.put("old.txt", b"x", {})

    async def story(team):
        add_to(team.cluster.store)
        await team.replace_all()
        before = await team.files()
        await rm(team, "old.txt")
        await team.wait()
        assert (await team.node.ask("restore", "old.txt")).files == 1
        assert (await team.files(), team.in_trash()) == (before, [])

    play(story, is_directory=is_directory)


def test_the_routine_of_a_job_gets_no_trash():
    async def story(team):
        await train(team, 1, 2, 3, 4, keep=1)
        job = Process(team.node)
        for number in range(3):
            await job.write("runs/b/ckpt.tmp/model.pt", weights(number))
            await job.remove("runs/b/ckpt")
            await job.rename("runs/b/ckpt.tmp", "runs/b/ckpt")
            await job.write(f"runs/c/best_0.{number}1.pt", weights(number))
            await job.remove(f"runs/c/best_0.{number - 1}1.pt")
            await job.remove("runs/d/last.pt")
            await job.write("runs/d/last.pt", weights(number))
            for name, data in ("STOP", b""), ("job.lock", b"17"), ("a.json.tmp", b"{}"):
                await job.write(f"runs/{name}", data)
                await team.wait()
                await job.remove(f"runs/{name}")
        await job.rename("runs/d", "runs/e")
        await job.exit()
        await team.wait()
        assert team.in_trash() == []

    play(story)


def test_a_slow_rm_is_not_taken_for_a_rotation():
    async def story(team):
        await train(team, 1, 2, 3, keep=3)
        before, process = await team.files(), Process(team.node)
        for path in (*(f"{RUN}/step_{step}" for step in (1, 2, 3)), RUN):
            await process.remove(path)
            await team.cluster.sleep(1.5)
        await process.exit()
        await team.node.ask("restore", RUN)
        assert await team.files() == before

    play(story)


def test_a_restore_undoes_only_the_latest_deletion():
    async def story(team):
        await train(team, 1, 2, 3, keep=3)
        await rm(team, f"{RUN}/step_3")  # it has diverged
        await team.wait()
        await team.cluster.sleep(APART_S)
        await rm(team, RUN)
        assert (await team.node.ask("restore", RUN)).earlier == 2
        with pytest.raises(CkptfsError, match="restored already"):
            await team.node.ask("restore", RUN)
        assert steps_in(await team.files(), RUN) == [1, 2]

    play(story)


def test_a_person_who_removes_an_older_checkpoint_can_undo_it():
    async def story(team):
        await train(team, 1, 2)
        before = await team.files()
        for _ in range(2):  # in a directory, a restored file is the same object as before
            await rm(team, f"{RUN}/step_1")
            await team.wait()
            await team.node.ask("restore", f"{RUN}/step_1")
        assert await team.files() == before

    play(story, is_directory=True)


@pytest.mark.parametrize("earlier", [[20], []], ids=["second", "first"])
@pytest.mark.parametrize(("retain", "nodes"), [(None, 1), ("all", 1), (None, 2)])
def test_a_checkpoint_removed_during_the_next_save_stays_away(retain, nodes, earlier):
    async def story(team):
        await train(team, *earlier, 30)
        await Process(team.node).begin(f"{RUN}/step_40/model.pt", weights(40))
        await rm(team, f"{RUN}/step_30")
        await team.cluster.sleep(120)
        await team.replace_all()
        assert steps_in(await team.files(), RUN) == earlier
        assert f"{RUN}/step_30" in await team.listed()

    play(story, retain=retain, nodes=nodes)


@pytest.mark.parametrize("deleter", ["the job", "its script", "rm before the save"])
def test_a_checkpoint_that_makes_room_for_the_next_one_returns(deleter):
    async def story(team):
        script = Process(team.node) if deleter == "its script" else None
        job = Process(team.node, script)
        for step in (20, 30):
            await job.write(f"{RUN}/step_{step}/model.pt", weights(step))
            await job.write(f"{RUN}/step_{step}/_SUCCESS", b"")
            await team.wait()
        if deleter == "rm before the save":
            await rm(team, f"{RUN}/step_30")
        await job.begin(f"{RUN}/step_40/model.pt", weights(40))
        if deleter != "rm before the save":
            process = Process(team.node, script) if script else job
            await process.remove(f"{RUN}/step_30")
            if script:
                await process.exit()
        await team.cluster.sleep(120)
        await team.replace_all()
        assert steps_in(await team.files(), RUN) == [20, 30]

    play(story)


@pytest.mark.parametrize("end", ["new nodes", "rm -r"])
def test_a_rotated_save_of_a_final_model_stays_deleted(end):
    async def story(team):
        job = Process(team.node)
        for step in (10, 20):
            await job.write(f"{RUN}/step_{step}/model.pt", weights(step))
            await job.write(f"{RUN}/step_{step}/_SUCCESS", b"")
            await team.wait()
        await job.write(f"{RUN}/final.safetensors", weights(21))
        await job.exit()
        await team.wait()
        await team.cluster.sleep(APART_S)
        job = Process(team.node)
        await job.write(f"{RUN}/step_30/model.pt", weights(30))
        await job.write(f"{RUN}/step_30/_SUCCESS", b"")
        await team.wait()
        await job.remove(f"{RUN}/step_20")
        if end == "new nodes":
            await job.exit()
            await team.wait()
            await team.replace_all()
        else:  # the job still runs, so the keeper holds step_20
            await team.cluster.sleep(APART_S)
            await rm(team, RUN)
            await job.exit()
            await team.wait()
            await team.node.ask("restore", RUN)
        assert steps_in(await team.files(), RUN) == [10, 30]

    play(story)


def test_the_file_of_a_colleague_stays_in_the_trash():
    async def story(team):
        node = team.node
        await node.makedirs("a", 0o777, ALICE)
        await node.write("a/model.pt", weights(1), ALICE)
        await node.write("a/eval.json", b"{}", BOB)
        await team.wait()
        before = await team.files()
        await rm(team, "a", op=ALICE)
        answer = await node.ask("restore", "a", ALICE.uid)
        assert (answer.files, answer.skipped, [*await team.files()]) == (1, 1, ["a/model.pt"])
        await node.ask("restore", "a")
        assert await team.files() == before

    play(story)


def test_a_restore_neither_replaces_nor_mixes():
    async def story(team):
        node = team.node
        await node.write(f"{RUN}/step_2/rank_7.pt", weights(7))
        await train(team, 1, 2)
        await rm(team, RUN)
        await node.write(f"{RUN}/step_2/model.pt", b"newer")
        answer = await node.ask("restore", RUN)
        assert (answer.files, answer.skipped) == (2, 3)
        assert await node.walk(f"{RUN}/step_2/") == [f"{RUN}/step_2/model.pt"]
        assert await node.read(f"{RUN}/step_2/model.pt") == b"newer"
        with pytest.raises(CkptfsError, match="--to"):
            await node.ask("restore", f"{RUN}/step_2")
        await node.ask("restore", f"{RUN}/step_2", to=b"old")
        assert await node.read("old/model.pt") == weights(2)

    play(story)


@STORES
def test_only_the_owner_sees_restores_and_erases(is_directory):
    async def story(team):
        node = team.node
        await node.makedirs("mine", 0o700, ALICE)
        await node.write("mine/notes.txt", b"secret", ALICE)
        await node.write("mine/gift.txt", b"out of reach", BOB)
        await team.wait()
        await rm(team, "mine", op=ALICE)
        await team.wait()
        assert (await team.listed(uid=ALICE.uid), await team.listed(uid=BOB.uid)) == (["mine"], [])
        for path in ("mine", "mine/notes.txt", "mine/gift.txt"):
            with pytest.raises(Denied):
                await node.ask("restore", path, BOB.uid, to=b"his")
        with pytest.raises(CkptfsError, match="none of your files"):
            await node.ask("restore", "", BOB.uid, erases=True)
        if is_directory:
            assert team.cluster.store.status(trash_folder(team.cluster.store)).st_mode & 0o77 == 0
        assert (await node.ask("restore", "mine", ALICE.uid, erases=True)).files == 1
        assert (await node.ask("restore", "mine", erases=True)).files == 1
        assert team.in_trash() == []

    play(story, is_directory=is_directory)


def test_no_file_returns_into_the_directory_of_another_user():
    async def story(team):
        await team.node.makedirs("mine", 0o700, ALICE)
        await team.node.write("mine/notes.txt", b"secret", ALICE)
        await team.wait()
        await rm(team, "mine", op=ALICE)
        await team.wait()
        await team.node.makedirs("mine", 0o777, BOB)
        for path in ("mine", "mine/notes.txt"):
            with pytest.raises(CkptfsError, match="another owner"):
                await team.node.ask("restore", path, ALICE.uid)
        assert await team.files() == {}

    play(story)


@pytest.mark.parametrize(("retain", "stays"), [(None, False), ("30d", True), ("last 1", True)])
def test_the_trash_expires_unless_a_rule_retains_it(retain, stays):
    async def story(team):
        await train(team, 1, 2)
        await team.node.write(f"{RUN}/model.safetensors", weights(9))
        await team.wait()
        await rm(team, RUN)
        await team.wait()
        await team.replace_all(rules=[])  # removing a rule deletes nothing
        await team.cluster.sleep(40)
        assert len(await team.listed()) == 3
        await team.cluster.sleep(40)
        assert bool(team.in_trash()) == stays
        if stays:
            await team.node.ask("restore", RUN)
            assert steps_in(await team.files(), RUN) == ([2] if retain == "last 1" else [1, 2])
            assert await team.node.read(f"{RUN}/model.safetensors") == weights(9)

    play(story, retain=retain, trash_s=60)


@pytest.mark.parametrize("kind", ["trash_s = 0", "a job", "a job with a rule"])
def test_some_mounts_have_no_trash(kind):
    async def story(team):
        team.cluster.is_job = "job" in kind
        await team.replace_all()
        await train(team, 1)
        await rm(team, RUN)
        await team.wait()
        assert (team.keys(), bool(team.in_trash())) == ([], "rule" in kind)

    play(story, retain="all" if "rule" in kind else None, trash_s=60 * ("job" in kind))


def test_every_third_checkpoint_is_a_milestone():
    async def story(team):
        await train(team, 10, 20, 30, 40, keep=1)
        await team.replace_all()
        await train(team, 50, 60, 70, 80, keep=1)
        await rm(team, f"{RUN}/step_30", f"{RUN}/step_40")
        await team.wait()
        assert steps_in(dict.fromkeys(team.keys()), RUN) == [30, 60, 80]

    play(story, retain="every 3rd")


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("obstacle", ["every 4th", "latest", "slow store", "outage"])
def test_milestones_count_saves_that_are_not_uploaded(obstacle, nodes):
    async def story(team):
        store, job = team.cluster.store, Process(team.node)
        if obstacle == "outage":
            await team.cluster.sleep(5)
            store.plan.fail("put", times=-1)
        elif obstacle != "every 4th":
            store.limits = store.limits._replace(min_part_bytes=1)
            for transfer in (node.parts.uploads.transfer for node in team.nodes):
                transfer.sizes = type(transfer.sizes)(16 << 10, 8 << 10)  # only parts are slow
            team.cluster.network.timing = AmazonTiming(store, team.cluster.clock, 0, 5e6, 1 << 10)
        for step in range(1, 12):
            await job.write(f"{RUN}/step_{step}/model.pt", weights(step))
            await job.write(f"{RUN}/step_{step}/_SUCCESS", b"")
            await job.remove(f"{RUN}/step_{step - 1}")
            await team.cluster.sleep(3)
        await job.exit()
        store.plan.clear()
        await team.wait()
        assert await team.listed() == [f"{RUN}/step_{step}" for step in (3, 6, 9)]
        assert team.in_trash() == []
        for step in 3, 6, 9:
            await team.node.ask("restore", f"{RUN}/step_{step}")
            assert await team.node.read(f"{RUN}/step_{step}/model.pt") == weights(step)

    persist = obstacle if obstacle in ("every 4th", "latest") else "always"
    play(story, nodes=nodes, rules=[{"path": "runs", "retain": "every 3rd", "persist": persist}])


@STORES
@pytest.mark.parametrize(
    "requests", [pytest.param(n, marks=[pytest.mark.long] * (n % 12 != 6)) for n in range(1, 40)]
)
def test_all_nodes_are_lost_during_a_deletion(requests, is_directory, monkeypatch):
    monkeypatch.setattr(trashing, "FEW_FILES", 1)

    async def story(team):
        await train(team, 1, 2)
        before, left = await team.files(), [requests]

        def count():
            left[0] -= 1
            if not left[0]:
                team.node.power_off()

        await rm(team, RUN)
        team.cluster.on_store_request = count
        await team.cluster.sleep(20)
        team.cluster.on_store_request = lambda: None
        await team.replace_all()
        found = await team.files()
        # The last safe checkpoint leaves a moment after the others.
        assert steps_in(found, RUN) in ([], [2], [1, 2])
        assert len(found) == 2 * len(steps_in(found, RUN)), "no checkpoint is torn"
        with contextlib.suppress(CkptfsError):  # if nothing was deleted
            await team.node.ask("restore", RUN)
        assert await team.files() == before

    play(story, is_directory=is_directory)


def test_a_slow_copy_delays_no_upload_and_revives_nothing(monkeypatch):
    monkeypatch.setattr(trashing, "FEW_BYTES", 1)

    async def story(team):
        await train(team, 110, 120)
        before = await team.files()
        team.cluster.store.plan.fail("copy", times=-1)
        await rm(team, RUN)
        await team.cluster.sleep(5)
        await team.node.write(f"{RUN}/step_10/model.pt", weights(10))
        await team.wait(f"{RUN}/step_10")
        assert steps_in(dict.fromkeys(team.keys()), RUN) == [10, 110, 120]
        team.node.power_off()
        team.cluster.store.plan.clear()
        await team.replace_all()
        assert steps_in(await team.files(), RUN) == [10]
        with pytest.raises(CkptfsError, match="would resume from step_1"):
            await team.node.ask("restore", RUN)
        await team.node.ask("restore", RUN, to=b"runs/old")
        copies = await team.files("runs/old/")
        assert {key.replace("runs/old", RUN): file for key, file in copies.items()} == before

    play(story)


def test_a_bucket_that_refuses_copies_has_a_trash():
    async def story(team):
        await train(team, 1)
        before = await team.files()
        team.cluster.store.plan.fail("copy", error=StoreRefused("no copies"), times=-1)
        await rm(team, RUN)
        await team.node.ask("restore", RUN)
        assert await team.files() == before

    play(story)


def test_a_full_store_empties_the_trash_from_the_oldest(monkeypatch):
    async def story(team):
        store, put = team.cluster.store, team.cluster.store.put
        for name in "abc":
            await team.node.write(f"{name}.pt", weights(0))
            await team.wait()
            await rm(team, f"{name}.pt")
            await team.wait()

        def put_if_room(key, body, *arguments):
            used = sum(one.size for one in store.list(TRASH + "/", deep=True).objects)
            if len(body) > 10_000 and used > 200_000:
                raise StoreFailed(os.strerror(errno.EDQUOT))
            return put(key, body, *arguments)

        monkeypatch.setattr(store, "put", put_if_room)
        await team.node.write("d.pt", weights(0))
        await team.wait()
        assert await team.listed() == ["b.pt", "c.pt"]

    play(story)


@pytest.mark.long
@pytest.mark.xfail(
    reason="a new worker does not know when it was rotated", strict=True, raises=AssertionError
)
def test_a_restored_run_lacks_the_checkpoint_that_a_rule_had_retained():
    play_seed(4580, is_directory=True, is_traced=False)
