"""Fences stop the processes whose work another node has taken over, and no others. On the virtual clock."""

import pytest
import trio

from mount.node.cluster import names
from replicator.cluster.etcd import OutOfSpace
from replicator.saves.cluster import writer_records
from tests.replicator.cluster.simulated.test_flock import add, open_on
from tests.replicator.cluster.simulated.test_lost_locks import fenced, outcome
from tests.replicator.saves.recovery.simulated.test_job_deaths import (
    FIXED,
    NUMBERED,
    contents,
    save,
    start,
)
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.long


async def come_back(cluster, node):
    node.heal()
    await cluster.sleep(2 * LEASE_S)


def fill_etcd(cluster, patch):
    """As etcd with its NOSPACE alarm: no put and no new lease; reads, deletions and keepalives work."""
    works = cluster.etcd.answer

    def answer(path, body):
        if path == "/lease/grant" or any("request_put" in one for one in body.get("success", ())):
            raise OutOfSpace
        return works(path, body)

    patch.setattr(cluster.etcd, "answer", answer)


@pytest.mark.parametrize(
    ("mine", "other"),
    [
        ("Qwen2.5-0.5B", "Qwen2.5-1.5B"),
        ("lr_0.01", "lr_0.03"),
        ("lr1e-4_wd1e-5", "lr1e-5_wd1e-4"),
        ("control_a", "control_b"),
    ],
)
def test_the_next_job_of_a_sweep_is_no_successor(mine, other):
    """A node loses its link for 25 s. Meanwhile the next job of the sweep saves, in a directory of its own."""

    async def story(cluster):
        files = [f"out/{mine}/checkpoint-{{}}/model.safetensors"]
        job, _ = await start(cluster, files)
        job.node.cut()
        await cluster.sleep(2 * LEASE_S)
        await save(cluster, Process(cluster.nodes[0]), [files[0].replace(mine, other)], 1)
        await come_back(cluster, job.node)
        assert await outcome(job.write(files[0].format(4), contents(4))) is None, fenced(job.node)

    run(story)


def test_a_notebook_that_once_made_the_first_checkpoint_is_not_fenced():
    """It has converted a model to run/step_0. A job has trained from it and ended. Later its node is away for 20 s."""

    async def story(cluster):
        other, node = await cluster.add(), await cluster.add()
        await save(cluster, notebook := Process(node), NUMBERED, 0)
        await (job := Process(other)).read(NUMBERED[0].format(0))
        await save(cluster, job, NUMBERED, 1, 2)
        await job.exit()
        await cluster.sleep(60)
        node.cut()
        await cluster.sleep(2 * LEASE_S)
        await come_back(cluster, node)
        assert await outcome(notebook.write("plots/loss.png", b"png")) is None, fenced(node)

    run(story)


@pytest.mark.parametrize("has_own_etcd", [True, False])
def test_a_full_etcd_answers_lookups_and_takes_deletions(has_own_etcd, monkeypatch):
    """etcd is full, and a node loses its lease in a short outage. A minute later its user wants to make room."""
    monkeypatch.setattr(names, "runs_etcd", lambda settings: has_own_etcd)

    async def story(cluster):
        other, node = await cluster.add(), await cluster.add()
        await other.write("junk/file", b"1")
        await other.ask("wait")
        fill_etcd(cluster, monkeypatch)
        node.cut()
        await cluster.sleep(1.5 * LEASE_S)
        node.heal()
        await cluster.sleep(40)
        with trio.move_on_after(120) as waiting:
            assert await node.stat("junk/file")
            await node.remove("junk/file")
        assert not waiting.cancelled_caught, (
            "the call still waits, although etcd and the store answer"
        )

    run(story, has_store=True)


def test_a_replaced_job_deletes_nothing_while_etcd_is_full(monkeypatch):
    """The old job returns to a full etcd, and begins its next save by removing the last one."""

    async def story(cluster):
        old, _ = await start(cluster, FIXED)
        other = cluster.nodes[0]
        old.node.cut()
        await cluster.sleep(2 * LEASE_S)
        await save(cluster, Process(other), FIXED, 4, 5)
        fill_etcd(cluster, monkeypatch)
        await come_back(cluster, old.node)
        with trio.move_on_after(30):
            await outcome(old.remove(FIXED[0]))
        assert await other.stat(FIXED[0]), "the old job has deleted the save of its successor"

    run(story)


@pytest.mark.parametrize("loads_on", [True, False])
def test_a_job_that_was_cut_off_while_it_resumed_is_fenced(loads_on):
    """It has read one file of step 3 when its node goes. Back again, it reads the other, trains, and saves step 4."""

    async def story(cluster):
        first, _ = await start(cluster, NUMBERED)
        await first.exit()
        other, old = cluster.nodes[0], Process(first.node)
        await old.read(NUMBERED[0].format(3))
        await cluster.sleep(5)
        old.node.cut()
        await cluster.sleep(2 * LEASE_S)
        await save(cluster, Process(other), NUMBERED, 4, 5)
        await come_back(cluster, old.node)
        if loads_on:
            await old.read(NUMBERED[1].format(3))
        await outcome(old.write(NUMBERED[0].format(4), contents(14)))
        assert (await other.read(NUMBERED[0].format(4)))[0] == 4, "step 4 is a mix of two jobs"

    run(story)


@pytest.mark.parametrize("tmp", ["tmp-", ""], ids=["staged", "control"])
def test_a_resumed_job_that_stages_its_saves_is_fenced(tmp):
    """It saves into tmp-checkpoint-N and renames that, as transformers 4.37 and orbax do. It keeps one save."""

    async def staged(cluster, job, step, mark):
        await job.write(f"run/{tmp}checkpoint-{step}/model.safetensors", contents(mark))
        await job.rename(f"run/{tmp}checkpoint-{step}", f"run/checkpoint-{step}")
        await job.write("run/latest", b"checkpoint-%d" % step)
        for name in await job.node.listdir("run"):
            if name.startswith("checkpoint-") and name != f"checkpoint-{step}/":
                await job.remove(f"run/{name}")
        await cluster.sleep(5)

    async def story(cluster):
        other, node = await cluster.add(), await cluster.add()
        await staged(cluster, first := Process(node), 3, 3)
        await first.exit()
        await (old := Process(node)).read("run/checkpoint-3/model.safetensors")
        await cluster.sleep(5)
        node.cut()
        await cluster.sleep(2 * LEASE_S)
        new = Process(other)
        for step in (4, 5, 6):
            await staged(cluster, new, step, step)
        await come_back(cluster, node)
        await outcome(staged(cluster, old, 4, 14))
        assert await other.read("run/latest") == b"checkpoint-6", await other.listdir("run")

    run(story)


@pytest.mark.parametrize("has_left", [True, False])
def test_a_node_that_wakes_in_the_morning_keeps_off_the_finished_run(has_left, monkeypatch):
    """A VM is suspended. The successor finishes the run, and its node is released. The hour is 30 s here."""
    monkeypatch.setattr(writer_records, "KEPT_NS", writer_records.KEPT_NS // 120)

    async def story(cluster):
        old, _ = await start(cluster, FIXED)
        other = cluster.nodes[0]
        old.node.freeze()
        await cluster.sleep(2 * LEASE_S)
        new = Process(await cluster.add())
        await new.read(FIXED[0])
        await save(cluster, new, FIXED, 4, 5, 9)
        await new.exit()
        if has_left:
            await new.node.umount()
        await cluster.sleep(60)
        await (await cluster.add()).umount()  # other machines come and go
        await cluster.sleep(40)
        await come_back(cluster, old.node)
        await outcome(old.write(FIXED[0], contents(14)))
        assert (await other.read(FIXED[0]))[0] == 9, "the final weights are overwritten"

    run(story, has_store=True)


def test_the_pid_of_an_ended_flock_command_fences_no_stranger():
    """`exec 9>.lock; flock 9; train`. Days later another program has the pid of flock(1), and the lock is lost."""

    async def story(cluster):
        b, a = await add(cluster, 2)
        await b.write(".lock", b"")
        shell, (held, rival) = Process(a), await open_on(a, b, path=".lock")
        number = int((await a.stat(".lock")).ino)
        a.processes.open_files = lambda pid, only_writable: {number} if pid == shell.pid else set()
        stranger = Process(a)
        a.processes.start(stranger.pid, shell.pid)  # flock(1), with the same pid
        held.pid = stranger.pid
        assert await held.lock() is None
        a.processes.end(stranger.pid)
        await cluster.sleep(10)
        a.processes.start(stranger.pid, 0)
        a.cut()
        assert await rival.lock(wait=True) is None
        await come_back(cluster, a)
        results = [
            await outcome(one.write(f"file{n}", b"1")) for n, one in enumerate((shell, stranger))
        ]
        assert results == ["EIO", None], "[the holder, the stranger]"

    run(story)
