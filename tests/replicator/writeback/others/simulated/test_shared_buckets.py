"""Colleagues, the AWS command line and lifecycle rules change a bucket beside a job. On the virtual clock."""

import pytest

from fs.storage.base import StoreRefused
from mount.cli.checkpoints.run_text import headline
from mount.control.handlers.queries import do_confirm
from mount.node.commands.job import Job
from mount.protocol.permissions import Caller, caller
from mount.protocol.requests import ConfirmRequest
from tests.replicator.saves.simulated.test_users_apart import ALICE, BOB, access_of
from tests.replicator.saves.simulated.test_users_apart import MOUNTS as KINDS
from tests.replicator.writeback.others.simulated.test_bucket_watch import (
    MINUTE_S,
    MOUNTS,
    WEIGHTS,
    files_of,
    is_called_complete,
    look,
    objects_of,
    play,
    requests_in,
    requests_of_root,  # noqa: F401
)
from tests.replicator.writeback.others.simulated.test_deleted_objects import (
    keys_in,
    newest,
    row_of,
    save,
)
from tests.replicator.writeback.simulated import test_inherited_owners as owners
from tests.support.virtual.cluster import run
from tests.support.virtual.commands import status_of
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow

SHARDS = ("a.pt", "b.pt")
THEIR_RUN = [f"run/step_{step}/{name}" for step in (1, 2) for name in SHARDS]
HUGE = [f"data/{folder}/{number}" for folder in range(20) for number in range(50)]  # 100 pages


def upload(cluster, *keys, data=WEIGHTS):
    for key in keys:
        cluster.store.put(key, data, {})


def aws_cp(cluster, source, key):
    """`aws s3 cp` within a bucket keeps the metadata."""
    data, info = cluster.store.read(source, 1 << 24)
    cluster.store.put(key, data, info.meta)


def aws_rm(cluster, prefix):
    for key in list(cluster.store._objects):
        if key.startswith(prefix):
            cluster.store.delete(key)


async def is_vouched_for(node, path):
    """Returns whether `ls` says "yes" of a checkpoint, or `status` calls it safe."""
    directory, _, name = path.rpartition("/")
    row, status = await row_of(node, path), await status_of(node, directory)
    is_safe = headline(status)[0].startswith("safe") and status.newest.name == name
    return is_safe or (row.complete and not row.unproven)


# deletions


@MOUNTS
def test_a_copy_within_the_bucket_stays_deleted(nodes):
    async def story(cluster, members):
        await save(members[-1], "run/step_1")
        for name in SHARDS:
            aws_cp(cluster, f"run/step_1/{name}", f"fork/step_1/{name}")
        await cluster.sleep(MINUTE_S)
        await files_of(members[-1])
        aws_rm(cluster, "fork/")
        await cluster.sleep(2 * MINUTE_S)
        assert keys_in(cluster, "fork/") == []

    play(story, nodes)


@MOUNTS
@pytest.mark.parametrize("step", ["nothing", "chown"])
@pytest.mark.long
def test_a_run_of_another_tool_stays_deleted(nodes, step):
    async def story(cluster, members):
        upload(cluster, *THEIR_RUN)
        await cluster.sleep(MINUTE_S)
        if step == "chown":
            await owners.chown_tree(cluster, members[-1], "run/", ALICE.uid)
            await members[-1].ask("wait")
        await files_of(members[-1])
        await cluster.sleep(MINUTE_S)
        aws_rm(cluster, "run/")
        await cluster.sleep(MINUTE_S)
        if nodes > 1:
            members[0].power_off()
        await cluster.sleep(MINUTE_S)
        assert keys_in(cluster, "run/") == []
        assert await files_of(members[-1]) == {}

    play(story, nodes)


@MOUNTS
@pytest.mark.parametrize("step", [1, 2], ids=["older", "newest"])
@pytest.mark.parametrize("is_ours", [True, False], ids=["ours", "theirs"])
def test_a_checkpoint_without_an_expired_shard_is_not_complete(nodes, step, is_ours):
    async def story(cluster, members):
        if is_ours:
            await save(members[-1], "run/step_1", "run/step_2")
            for node in members:
                await node.ask("evict", "run", recursive=True)
        else:
            upload(cluster, *THEIR_RUN)
            await cluster.sleep(MINUTE_S)
            await members[-1].walk()
            await cluster.sleep(MINUTE_S)
        assert await newest(members[-1]) == "step_2"
        cluster.store.delete(f"run/step_{step}/b.pt")
        await cluster.sleep(2 * MINUTE_S)
        assert not await is_vouched_for(members[-1], f"run/step_{step}")
        assert step == 1 or not await is_called_complete(members[-1], "run/step_2")

    play(story, nodes)


@MOUNTS
def test_an_old_checkpoint_can_be_pruned_but_not_lose_a_rank(nodes):
    async def story(cluster, members):
        names = ("optimizer.pt", "rank_0.pt", "rank_1.pt")
        await save(members[-1], "run/step_1", "run/step_2", names=names)
        for node in members:
            await node.ask("evict", "run", recursive=True)
        for name in names[:2]:
            cluster.store.delete(f"run/step_1/{name}")
        await cluster.sleep(MINUTE_S)
        assert await members[-1].listdir("run/step_1") == list(names[1:])
        assert not await is_called_complete(members[-1], "run/step_1")
        cluster.store.delete("run/step_1/rank_1.pt")
        await cluster.sleep(MINUTE_S)
        assert await members[-1].listdir("run/step_1") == []

    play(story, nodes)


@MOUNTS
def test_a_deleted_checkpoint_does_not_return_without_its_weights(nodes):
    """The weights were evicted, and the small files were not. The Trainer takes the highest number."""

    async def story(cluster, members):
        for step in 1, 2:
            job = Process(members[-1])
            await job.write(f"run/checkpoint-{step}/model.pt", WEIGHTS)
            await job.write(f"run/checkpoint-{step}/trainer_state.json", b"{}")
            await job.exit()
            await members[-1].ask("wait")
            await cluster.sleep(20)
        for node in members:
            await node.ask("evict", "run/checkpoint-2/model.pt")
        aws_rm(cluster, "run/checkpoint-2/")
        await cluster.sleep(2 * MINUTE_S)
        assert keys_in(cluster, "run/checkpoint-2/") != ["run/checkpoint-2/trainer_state.json"]

    play(story, nodes)


@MOUNTS
@pytest.mark.long
def test_a_stop_file_that_the_job_removes_stays_away(nodes):
    async def story(cluster, members):
        for text in (b"1", b"2"):
            upload(cluster, "run/STOP", data=text)
            await cluster.sleep(MINUTE_S)
            assert await members[-1].read("run/STOP") == text
            await members[-1].remove("run/STOP")
            await members[-1].ask("wait")
        assert objects_of(cluster) == {}

    play(story, nodes)


@MOUNTS
@pytest.mark.long
def test_a_pointer_that_is_set_back_in_the_bucket_stays(nodes):
    async def story(cluster, members):
        upload(cluster, *THEIR_RUN)
        upload(cluster, "run/latest", data=b"step_2")
        await cluster.sleep(MINUTE_S)
        await files_of(members[-1])
        await cluster.sleep(MINUTE_S)
        upload(cluster, "run/latest", data=b"step_1")
        await cluster.sleep(MINUTE_S)
        job = Process(members[-1])
        await job.write("run/step_3/a.pt", WEIGHTS)
        await job.begin("run/step_3/b.pt", WEIGHTS[:100])
        await job.kill()
        await cluster.sleep(2 * MINUTE_S)
        assert await members[-1].read("run/latest") == b"step_1"
        assert objects_of(cluster)["run/latest"] == b"step_1"

    play(story, nodes)


@MOUNTS
@pytest.mark.long
def test_a_retained_checkpoint_that_has_expired_is_not_offered(nodes):
    async def story(cluster):
        node = [await cluster.add() for _ in range(nodes)][-1]
        await save(node, "run/step_1", "run/step_2")
        await node.remove("run/step_1")
        await node.ask("wait")
        await cluster.sleep(MINUTE_S)
        assert keys_in(cluster, "run/step_1/")
        aws_rm(cluster, "run/step_1/")
        await cluster.sleep(3 * MINUTE_S)
        assert await requests_in(cluster, MINUTE_S) <= 30
        assert not keys_in(cluster, "run/step_1/")
        assert "step_1" not in repr(await node.ask("retained"))

    rules = [{"path": "**", "retain": "all"}]
    run(story, has_store=True, rules=rules, **({} if nodes > 1 else {"cluster": ""}))


@MOUNTS
@pytest.mark.parametrize("pause_s", [0, MINUTE_S], ids=["unseen", "followed"])
def test_the_next_save_moves_a_pointer_that_a_colleague_has_set(nodes, pause_s):
    async def story(cluster, members):
        for step in 1, 2, 3:
            if step == 3:
                upload(cluster, "run/latest", data=b"step_1")
                await cluster.sleep(pause_s)
                assert await members[-1].read("run/latest") == b"step_%d" % (1 if pause_s else 2)
            await members[-1].write(f"run/step_{step}/a.pt", WEIGHTS)
            await members[-1].write("run/latest", b"step_%d" % step)
            assert not (await members[-1].ask("wait", timeout_s=MINUTE_S)).timed_out
        assert objects_of(cluster)["run/latest"] == b"step_3"

    play(story, nodes)


# copies


@MOUNTS
def test_a_mount_that_begins_during_a_copy_does_not_call_it_complete(nodes):
    async def story(cluster):
        upload(cluster, "run/step_1/rank_0.pt")
        node = [await cluster.add() for _ in range(nodes)][-1]
        await node.walk()
        await cluster.sleep(5)
        assert not await is_vouched_for(node, "run/step_1")

    run(story, has_store=True, **({} if nodes > 1 else {"cluster": ""}))


@pytest.mark.long
def test_an_interrupted_copy_stays_incomplete_after_an_election():
    async def story(cluster, members):
        upload(cluster, "run/step_1/a.pt")
        await cluster.sleep(2)
        begun = cluster.store.start("run/step_1/b.pt", {}, 5 << 20)
        await cluster.sleep(2 * MINUTE_S)
        cluster.store.abort("run/step_1/b.pt", begun)  # Ctrl-C
        await cluster.sleep(MINUTE_S)
        assert not await is_called_complete(members[-1], "run/step_1")
        members[0].power_off()
        await cluster.sleep(2 * MINUTE_S)
        assert not await is_vouched_for(members[-1], "run/step_1")

    play(story, 3)


@MOUNTS
def test_a_copy_of_a_saved_checkpoint_waits_for_its_large_file(nodes):
    """`aws s3 cp --recursive` within the bucket, and then a new mount for the forked job."""

    async def story(cluster):
        first = await cluster.add("first", cluster="")
        await save(first, "run/step_1")
        await first.umount()
        aws_cp(cluster, "run/step_1/a.pt", "fork/step_1/a.pt")
        await cluster.sleep(2)
        cluster.store.start("fork/step_1/b.pt", {}, 5 << 20)
        kind = {} if nodes > 1 else {"cluster": ""}
        node = [await cluster.add(**kind) for _ in range(nodes)][-1]
        await node.walk()
        await cluster.sleep(MINUTE_S)
        assert not await is_vouched_for(node, "fork/step_1")

    run(story, has_store=True)


@MOUNTS
def test_restore_by_one_user_does_not_end_the_copy_of_another(nodes):
    async def story(cluster, members):
        node = members[-1]
        await node.makedirs("alice", 0o700, ALICE)
        await node.ask("wait")
        await node.walk()
        upload(cluster, "alice/run/step_1/rank_0.pt")
        while not await node.stat("alice/run/step_1/rank_0.pt"):
            await cluster.sleep(1)
        assert not await is_called_complete(node, "alice/run/step_1")
        upload(cluster, "bob.txt")
        await node.ask("restore", "", uid=BOB.uid, imports=True)
        assert not await is_called_complete(node, "alice/run/step_1")

    play(story, nodes)


@MOUNTS
def test_a_save_over_an_abandoned_copy_counts(nodes):
    async def story(cluster, members):
        node = members[-1]
        await save(node, "run/step_1")
        upload(cluster, "run/step_2/a.pt")
        upload(cluster, "run/step_2/README.md", data=b"from the old cluster")
        await cluster.sleep(2)
        begun = cluster.store.start("run/step_2/merged.pt", {}, 5 << 20)
        await cluster.sleep(MINUTE_S)
        cluster.store.abort("run/step_2/merged.pt", begun)
        await save(node, "run/step_2")
        await cluster.sleep(5 * MINUTE_S)
        assert await newest(node) == "step_2", (await row_of(node, "run/step_2")).problem

    play(story, nodes)


@MOUNTS
def test_a_checkpoint_that_is_uploaded_over_a_saved_one_is_no_complete_mixture(nodes):
    async def story(cluster, members):
        await save(members[-1], "run/step_1", "run/step_2")
        for node in members:
            await node.ask("evict", "run", recursive=True)
        upload(cluster, "run/step_2/a.pt")
        await cluster.sleep(2)
        cluster.store.start("run/step_2/b.pt", {}, 5 << 20)
        await cluster.sleep(2 * MINUTE_S)
        assert await members[-1].read("run/step_2/a.pt") == WEIGHTS
        assert not await is_called_complete(members[-1], "run/step_2")

    play(story, nodes)


@MOUNTS
def test_a_checkpoint_that_is_uploaded_over_a_loaded_one_is_no_mixture(nodes):
    """The job has saved both shards. One is evicted, and the other is still in RAM."""

    async def story(cluster, members):
        await save(members[-1], "run/step_1", "run/step_2")
        for node in members:
            await node.ask("evict", "run/step_2/a.pt")
        upload(cluster, "run/step_2/a.pt", "run/step_2/b.pt")
        await cluster.sleep(2 * MINUTE_S)
        if await newest(members[-1]) == "step_2":
            is_new = [await members[-1].read(f"run/step_2/{name}") == WEIGHTS for name in SHARDS]
            assert is_new[0] == is_new[1]

    play(story, nodes)


# requests and large buckets


@MOUNTS
@pytest.mark.long
def test_unreadable_checkpoints_cost_few_requests(nodes):
    """A colleague uploads eight checkpoints with her own key of KMS."""

    async def story(cluster, members):
        await members[-1].walk()
        await members[-1].makedirs("run")
        await members[-1].ask("wait")
        for step in range(8):
            key = f"run/step_{step}.pt" if nodes == 1 else f"run/step_{step}/a.pt"
            upload(cluster, key)
            cluster.store.plan.fail("head", error=StoreRefused("AccessDenied"), times=-1, key=key)
        await cluster.sleep(30 * MINUTE_S)
        assert await requests_in(cluster, 2 * MINUTE_S) / 2 <= 30

    play(story, nodes)


@MOUNTS
@pytest.mark.long
def test_a_job_finds_the_checkpoint_that_was_uploaded_five_minutes_ago(nodes):
    async def story(cluster, members):
        node = members[-1]
        await node.walk()
        await save(node, *(f"runs/{name}/step_1" for name in "abcde"))
        await node.makedirs("runs/a/logs")
        await cluster.sleep(MINUTE_S)
        upload(cluster, *(f"runs/a/step_9/{name}" for name in SHARDS))
        await cluster.sleep(5 * MINUTE_S)
        await look(node, "runs/a/")
        assert "step_9/" in await node.listdir("runs/a")

    play(story, nodes, HUGE)


@MOUNTS
@pytest.mark.long
def test_the_last_file_of_a_copy_shows_in_a_large_run(nodes):
    async def story(cluster, members):
        node = members[-1]
        await node.walk()
        await save(node, *(f"run/step_{step}" for step in range(1, 6)))  # more than a page
        upload(cluster, "run/step_9/a.pt")
        await cluster.sleep(2)
        begun = cluster.store.start("run/step_9/b.pt", {}, 5 << 20)
        await cluster.sleep(MINUTE_S)
        await node.walk()
        await cluster.sleep(MINUTE_S)
        etag = cluster.store.put_part("run/step_9/b.pt", begun, 1, WEIGHTS)
        cluster.store.complete("run/step_9/b.pt", begun, [(1, etag)])
        await cluster.sleep(3 * MINUTE_S)
        await look(node, "run/")
        await look(node, "run/step_9/")
        assert await node.listdir("run/step_9") == list(SHARDS)

    play(story, nodes, HUGE)


@MOUNTS
@pytest.mark.parametrize("has_neighbour", [True, False], ids=["neighbour", "control"])
def test_a_job_finds_its_run_beside_one_that_has_just_started(nodes, has_neighbour):
    """Two jobs start together. The first makes its directory, and the second looks for its uploaded run."""

    async def story(cluster, members):
        node = members[-1]
        await node.walk()
        await cluster.sleep(2 * MINUTE_S)
        upload(cluster, *(f"users/me/run/step_9/{name}" for name in SHARDS))
        await cluster.sleep(5 * MINUTE_S)
        if has_neighbour:
            await node.makedirs("users/me/other")
        assert await look(node, "users/me/run")

    play(story, nodes, [*HUGE, "users/me/old"])


def test_a_user_hears_of_a_copy_on_a_node_that_has_not_seen_it():
    async def story(cluster, members):
        upload(cluster, "run/step_1/a.pt")
        await cluster.sleep(15)

        async def confirm():
            caller.set(Caller(BOB.uid))
            job = Job()
            answer = await do_confirm(members[-1].parts, ConfirmRequest(b"run"), job)
            return answer, job._filtered

        answer, sent_unchanged = await members[-1]._call(confirm)
        assert answer is sent_unchanged and answer.damaged[0].paths == ["run/step_1/a.pt"]

    play(story, 3)


# owners


@KINDS
@pytest.mark.parametrize("change", [{"mode": 0o755}, {"uid": BOB.uid}], ids=["chmod", "chown"])
def test_a_private_file_stays_so_if_its_directory_is_opened(kind, change):
    async def story(cluster):
        node = await owners.cold_start(cluster, kind)
        await node.makedirs("alice", 0o700, ALICE)
        await owners.wait(node)
        upload(cluster, "alice/keys.json")
        await cluster.sleep(MINUTE_S)
        shown = await access_of(node, "alice/keys.json")
        await owners.change(node, "alice", **change)
        await owners.wait(node)
        node = await owners.cold_start(cluster, kind)
        assert await access_of(node, "alice/keys.json") == shown == (ALICE.uid, ALICE.gid, 0o600)

    owners.play(story, kind, ())


@KINDS
def test_owner_helps_after_a_first_try_without_it(kind):
    async def story(cluster):
        node = await owners.cold_start(cluster, kind)
        await node.write("run/.write_test", b"1", ALICE)
        await owners.wait(node)
        await node.remove("run/.write_test", ALICE)
        await owners.wait(node)
        node = await owners.cold_start(cluster, kind, owner=str(ALICE.uid))
        assert (await access_of(node, "run/latest"))[0] == ALICE.uid

    owners.play(story, kind)


@KINDS
def test_a_private_directory_outlives_the_expiry_of_its_object(kind):
    """A lifecycle rule expires the oldest object first, which is that of the directory."""

    async def story(cluster):
        node = await owners.cold_start(cluster, kind)
        await node.makedirs("alice", 0o700, ALICE)
        await node.write("alice/notes.txt", b"secret", ALICE)
        await owners.wait(node)
        cluster.store.delete("alice/")
        await cluster.sleep(5 * MINUTE_S)
        await node.umount()
        node = await owners.cold_start(cluster, kind)
        assert await access_of(node, "alice") == (ALICE.uid, ALICE.gid, 0o700)

    owners.play(story, kind, ())


@KINDS
@pytest.mark.long
def test_a_file_follows_its_object_after_a_chmod(kind):
    async def story(cluster):
        node = await owners.cold_start(cluster, kind)
        await owners.change(node, "run/best.pt", mode=0o600)
        await owners.wait(node)
        upload(cluster, "run/best.pt", data=b"newer")
        await cluster.sleep(MINUTE_S)
        assert await node.read("run/best.pt") == b"newer"

    owners.play(story, kind)


@KINDS
@pytest.mark.long
def test_a_renamed_run_keeps_its_owners(kind):
    async def story(cluster):
        node = await owners.cold_start(cluster, kind)
        await node.makedirs("bob", 0o755, BOB)
        await owners.chown_tree(cluster, node, "run/", ALICE.uid)
        await node.rename("run", "bob/run")
        shown = await owners.all_access(node)
        await owners.wait(node)
        assert await owners.all_access(await owners.cold_start(cluster, kind)) == shown

    owners.play(story, kind)


@KINDS
@pytest.mark.long
def test_files_of_root_in_a_shared_directory_stay_roots(kind):
    """Root gives a directory to a user, and takes the base model in it back."""

    async def story(cluster):
        node = await owners.cold_start(cluster, kind)
        await owners.chown_tree(cluster, node, "run/", ALICE.uid)
        await owners.wait(node)
        await owners.chown_tree(cluster, node, "run/checkpoint-1/", 0)
        await owners.change(node, "run/best.pt", uid=0)
        shown = await owners.all_access(node)
        await owners.wait(node)
        assert await owners.all_access(await owners.cold_start(cluster, kind)) == shown

    owners.play(story, kind)
