"""Silence is no proof that a rank has left its job. On the virtual clock."""

import itertools
import json
import pickle
import re

import pytest

from fs.checkpoints.aside import is_aside
from fs.storage.base import HIDDEN
from tests.cluster.simulation.ledger import tree_of
from tests.cluster.simulation.stories import Story, saves
from tests.support.nodes.durable_node import contents as objects_in
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import run
from tests.support.virtual.commands import status_of
from tests.support.virtual.network import ETCD

pytestmark = pytest.mark.slow

# the file of rank @ in step #, and the one with which rank 0 ends a save
LAYOUTS = {
    "tracker": ("step_#/rank_@.pt", "latest=step_#"),
    "tracker of files": ("step_#_rank_@.pt", "latest=step_#_rank_0.pt"),
    "marker": ("step_#/rank_@.pt", "step_#/commit_success.txt=#"),
    "commit": ("step_#/rank_@.pt", "meta.json=#"),
    "undeclared": ("step_#/@.pt", ""),
    "roles": ("step_#/%.pt", "latest=step_#"),
    "series": ("%/step_#.pt", "meta.json=#"),
    "fixed marker": ("rank_@.pt", "commit_success.txt=#"),
    "fixed commit": ("rank_@.pt", "meta.json=#"),
    "fixed undeclared": ("rank_@.pt", ""),
    "directories": ("rank_@/a.pt", "meta.json=#"),
    "undeclared directories": ("rank_@/a.pt", ""),
}
ROLES = "actor", "critic", "optimizer"  # for %


class Job(Story):
    """Three ranks on three nodes. The node of rank 2 is not the elected one, unless a test says so."""

    size_bytes = 140_000

    def _contents(self, name):
        return pickle.dumps({"serial": next(self._serials), "w": bytes(self.size_bytes)})

    def words(self, step, ranks, prefix=""):
        words = (
            f"{rank}:{prefix}{self.shard}".replace("@", str(rank)).replace("%", ROLES[rank])
            for rank in ranks
        )
        return " ".join(words).replace("#", str(step))

    async def save(self, steps, ranks=(0, 1), *, pause_s=6, kept=0):
        """Saves some steps. *kept*: rank 0 deletes all but this many."""
        for step in steps:
            self.began_ns = self.cluster.clock.time_ns()
            end = self.marker.replace("#", str(step)) if 0 in ranks else ""
            await self.play(f"{self.words(step, ranks)} {end}")
            old = f"step_{step - kept}"
            for key in reversed(await self.nodes[0].walk()) if kept else ():
                if f"{old}/" in key or f"{old}_" in key or f"{old}." in key:
                    await self._remove(key)
            await self.cluster.sleep(pause_s)

    async def _remove(self, key):
        if key.endswith("/"):
            await self.nodes[0].rmdir(key.rstrip("/"))
        else:
            await self._process(0).remove(key)

    async def start(self, layout):
        self.shard, self.marker = LAYOUTS[layout]
        await self.save([1, 2, 3], (0, 1, 2), pause_s=20)
        await self.play("|")
        self.whole_ns, self.stored = self.cluster.clock.time_ns(), self.in_store()
        assert self.stored == self.wanted

    def in_store(self):
        objects = objects_in(self.cluster.store).items()
        return {
            key: data
            for key, data in objects
            if not (key.endswith("/") or key.startswith(HIDDEN) or is_aside(key))
        }

    async def safe_ns(self):
        """Returns the time of the newest save that `status` or the keeper calls safe."""
        status = await status_of(self.nodes[0], "run")
        answer = await self.nodes[0].ask("checkpoints", "run", timeout_s=0.0, with_tiers=True)
        kept = (save for one in answer.kept for save in (one.stored, one.replicated))
        return max(one.saved_ns for one in (status.survives_node, status.in_store, *kept) if one)

    def last_whole(self, tree):
        """Leaves out the first two saves, which a job may have deleted."""
        return {key: tree[key] for key in tree if not re.search(r"step_[12]\b|step_[12]_", key)}

    async def assert_nothing_counts(self):
        assert await self.safe_ns() < self.whole_ns
        assert changed(self.last_whole(self.in_store()), self.last_whole(self.stored)) == []

    async def assert_goes_back(self):
        await self.play("!kill 1:!kill 30s")
        for tree in await tree_of(self.nodes[0]), self.in_store():
            assert changed(self.last_whole(tree), self.last_whole(self.wanted)) == []

    async def assert_last_save_counts(self):
        await self.play("70s")
        tree = await tree_of(self.nodes[0])
        assert await self.safe_ns() >= self.began_ns
        assert tree.items() <= self.in_store().items()
        await self.play("!kill 1:!kill 30s")
        assert changed(await tree_of(self.nodes[0]), tree) == []


def changed(found, wanted):
    return sorted(key for key in found | wanted if found.get(key) != wanted.get(key))


def play(story, layout=None, *, is_elected=False):
    async def with_job(cluster):
        nodes = [await cluster.add() for _ in range(3)]
        elected = await cluster.elected()
        nodes.sort(key=lambda node: (node is elected) == is_elected)
        job = Job(cluster, *nodes)
        if layout:
            await job.start(layout)
        await story(job, nodes[2])

    has_commit = layout and "meta" in LAYOUTS[layout][1]
    run(with_job, has_store=True, rules=[{"path": "run", "commit": "meta.json"}] * bool(has_commit))


def cases(*columns, default):
    return mostly_long(list(itertools.product(*columns)), *default)


# how the node falls silent, and for how long the job pauses then
SILENCES = {
    "cut": (lambda node: node.cut(), 0),
    "without etcd": (lambda node: node.cut(ETCD), 0),
    "lost before": (lambda node: node.power_off(), 60),
    "elected": (lambda node: node.cut(), 0),
}


@pytest.mark.parametrize(
    ("layout", "how"),
    cases(
        LAYOUTS,
        SILENCES,
        default=[("tracker", "cut"), ("fixed commit", "without etcd"), ("directories", "elected")],
    ),
)
def test_no_save_counts_without_a_silent_rank(layout, how):
    silence, pause_s = SILENCES[how]

    async def story(job, node):
        silence(node)
        await job.play(f"{pause_s}s")
        await job.save(range(4, 9), pause_s=3, kept=3)
        await job.play("30s")
        await job.save([9, 10], kept=3)
        await job.assert_nothing_counts()
        await job.assert_goes_back()

    play(story, layout, is_elected=how == "elected")


@pytest.mark.long
@pytest.mark.parametrize(
    ("layout", "kept"), [("marker", 0), ("commit", 3), ("fixed marker", 0), ("directories", 0)]
)
def test_a_long_job_does_not_forget_its_rank(layout, kept):
    """The records of the other ranks no longer have a whole save, and that of the silent one is an hour old."""

    async def story(job, node):
        node.power_off()
        await job.save(range(4, 60), pause_s=2, kept=kept)
        await job.play("3600s")
        (await job.cluster.add()).power_off()  # old records are deleted after a loss
        await job.play("60s")
        await job.save([60, 61])
        await job.assert_nothing_counts()
        await job.assert_goes_back()

    play(story, layout)


@pytest.mark.parametrize("layout", mostly_long(list(LAYOUTS), "tracker"))
def test_a_rank_that_has_only_loaded_is_not_forgotten(layout):
    async def story(job, node):
        await job.play(f"!kill 1:!kill 2:!kill 9s {job.words(3, (0, 1, 2), '<')} 20s")
        node.cut()
        await job.save(range(4, 9))
        await job.play("70s")
        await job.assert_nothing_counts()
        await job.assert_goes_back()

    play(story, layout)


@pytest.mark.parametrize("layout", mostly_long(list(LAYOUTS), "tracker"))
def test_the_job_goes_back_if_it_dies_before_the_loss_shows(layout):
    async def story(job, node):
        node.power_off()
        await job.save(range(4, 7), pause_s=2)
        await job.assert_goes_back()

    play(story, layout)


@pytest.mark.parametrize(
    ("layout", "later"),
    cases(["tracker", "commit", "fixed commit"], (0, 2), default=[("tracker", 0)]),
)
def test_no_pointer_follows_a_save_that_the_loss_has_undone(layout, later):
    """The other ranks wait at a barrier until after the recovery."""

    async def story(job, node):
        node.cut()
        await job.play(f"{job.words(4, (0, 1))} 30s {job.marker.replace('#', '4')} 70s")
        await job.assert_nothing_counts()
        await job.save(range(5, 5 + later))
        await job.assert_goes_back()

    play(story, layout)


@pytest.mark.parametrize("layout", mostly_long(list(LAYOUTS), "tracker", "fixed commit"))
def test_the_saves_count_when_the_rank_delivers(layout):
    async def story(job, node):
        node.cut()
        await job.play("30s")
        await job.save(range(4, 8))
        node.heal()
        await job.play("60s")  # its return alone delivers nothing
        await job.assert_nothing_counts()
        for step in range(4, 8) if "#" in job.shard else [7]:
            await job.play(f"{job.words(step, [2])} 1s")
        await job.assert_last_save_counts()

    play(story, layout)


async def restart(job):
    await job.play(f"!kill 1:!kill 30s {job.words(3, (0, 1), '<')} 20s")


async def take_over(job):
    job.size_bytes = job.size_bytes * 3 // 2


async def return_and_exit(job):
    job.nodes[2].heal()
    await job.play("20s 2:!1 9s")


SHRINKING = {"restart": restart, "take over": take_over, "exit": return_and_exit}


@pytest.mark.parametrize(
    ("layout", "how"),
    cases(
        [name for name in LAYOUTS if "%" not in LAYOUTS[name][0]],
        SHRINKING,
        default=[("tracker", "restart"), ("directories", "take over"), ("marker", "exit")],
    ),
)
def test_a_job_that_really_shrinks_goes_on(layout, how):
    async def story(job, node):
        node.cut()
        await job.play("30s")
        await job.save([4, 5])
        await SHRINKING[how](job)
        await job.save([6, 7, 8], pause_s=20)
        await job.play("70s")
        assert await job.safe_ns() >= job.began_ns
        await job.assert_last_save_counts()

    play(story, layout)


@pytest.mark.parametrize(("named", "counts"), [((0, 1), True), ((0, 1, 2), False)])
def test_an_index_shows_whether_a_shard_is_owed(named, counts):
    async def story(job, node):
        node.power_off()
        await job.play("30s")
        for step in 4, 5:
            index = {"weight_map": {f"w{rank}": f"rank_{rank}.pt" for rank in named}}
            await job.play(job.words(step, (0, 1)))
            key = f"run/step_{step}/model.index.json"
            await job._process(0).write(key, json.dumps(index).encode())
            await job.play(f"latest=step_{step} 20s")
        await job.play("70s")
        assert (job.in_store()["run/latest"] == b"step_5") == counts
        assert (await job.safe_ns() > job.whole_ns) == counts

    play(story, "tracker")


def test_an_idle_rank_on_a_healthy_node_is_not_awaited():
    async def story(job, node):
        await job.save([4, 5], pause_s=20)
        await job.assert_last_save_counts()

    play(story, "tracker")


@pytest.mark.parametrize(
    ("layout", "is_cut", "steps"),
    [
        ("undeclared directories", True, [4]),
        ("directories", False, [4, 5]),
        pytest.param("directories", True, [4], marks=pytest.mark.long),
        pytest.param("fixed commit", True, [4], marks=pytest.mark.long),
    ],
)
def test_a_wait_uploads_no_save_without_a_doubtful_rank(layout, is_cut, steps):
    async def story(job, node):
        if is_cut:
            node.cut()
        await job.save(steps, pause_s=2)
        answer = await job.nodes[0].ask("wait", "run", timeout_s=15.0)
        assert changed(job.in_store(), job.stored) == []
        assert answer.timed_out

    play(story, layout)


@pytest.mark.parametrize(
    ("layout", "pause_s"), cases(LAYOUTS, (0, 3), default=[("fixed commit", 0)])
)
def test_a_wait_keeps_the_whole_save_before_a_lease_ends(layout, pause_s):
    async def story(job, node):
        node.cut()
        await job.save([4], pause_s=pause_s)
        answer = await job.nodes[0].ask("wait", "run", timeout_s=15.0)
        assert changed(job.in_store(), job.stored) == []
        assert answer.timed_out and answer.unsaved

    play(story, layout)


def test_a_wait_ends_for_a_whole_save_and_after_the_job():
    async def story(job, node):
        async def has_timed_out(path):
            return (await job.nodes[0].ask("wait", path, timeout_s=5.0)).timed_out

        node.cut()
        await job.save([4], pause_s=30)
        assert await has_timed_out("run")
        assert not await has_timed_out("run/step_3")
        await job.play("!kill 1:!kill")
        assert not await has_timed_out("run")
        assert job.in_store()["run/latest"] == b"step_3"

    play(story, "tracker")


@pytest.mark.parametrize("layout", mostly_long(["tracker", "fixed commit"], "fixed commit"))
def test_a_wait_ends_beside_a_late_rank_that_answers(layout):
    async def story(job, node):
        await job.save([4], pause_s=0)
        assert not (await job.nodes[0].ask("wait", "run", timeout_s=5.0)).timed_out
        assert (await tree_of(job.nodes[0])).items() <= job.in_store().items()

    play(story, layout)


@pytest.mark.parametrize("pause_s", mostly_long([0, 2, 5], 2))
@pytest.mark.parametrize("layout", mostly_long(["fixed commit", "tracker"], "fixed commit"))
def test_a_wait_keeps_the_whole_save_beside_a_node_without_etcd(layout, pause_s):
    async def story(job, node):
        node.cut(ETCD)
        await job.save([4], pause_s=pause_s)
        await job.nodes[0].ask("wait", "run", timeout_s=15.0)
        assert changed(job.in_store(), job.stored) == []

    play(story, layout)


def test_a_wait_lets_no_save_count_before_the_loss_shows():
    """The node of the late rank answers, but has no etcd."""

    async def story(job, node):
        node.cut(ETCD)
        await job.save([4], pause_s=0)
        assert (await job.nodes[0].ask("wait", "run", timeout_s=15.0)).timed_out
        await job.save([5, 6])
        assert await job.safe_ns() < job.whole_ns
        assert job.in_store()["run/meta.json"] == b"3"
        await job.assert_goes_back()

    play(story, "directories")


def test_the_saves_of_a_job_that_ends_well_stay():
    async def story(job, node):
        node.power_off()
        await job.play("30s")
        await job.save([4, 5])
        tree = await tree_of(job.nodes[0])
        await job.play("!0 1:!0 30s")
        assert await tree_of(job.nodes[0]) == tree
        await job.assert_nothing_counts()

    play(story, "tracker")


# the saves of processes 0 and 1, and what process 2 does meanwhile
OTHERS = {
    "seeds": ("seed_0/step_#/model.pt 1:seed_1/step_#/model.pt", "2:seed_2/step_#/model.pt"),
    "numbered runs": ("0/last.pt 1:1/last.pt", "2:2/last.pt"),
    "workers": ("worker_0/last.pt 1:worker_1/last.pt", "2:worker_2/last.pt"),
    "settings": ("lora_rank_4/last.pt 1:lora_rank_8/last.pt", "2:lora_rank_16/last.pt"),
    "one directory": ("model_0.pt 1:model_1.pt", "2:model_2.pt"),
    "models": ("vit_epoch_#.pth 1:cnn_epoch_#.pth", "2:mlp_epoch_#.pth"),
    "evaluator": (
        "step_#/rank_0.pt 1:step_#/rank_1.pt latest=step_#",
        "2:<step_#/rank_0.pt 2:step_#/ema_model.pt",
    ),
}


@pytest.mark.parametrize("name", mostly_long(list(OTHERS), "workers", "evaluator"))
def test_a_silent_process_of_another_job_is_not_awaited(name):
    own, other = OTHERS[name]

    async def story(job, node):
        await job.play(saves(f"{own} {other}", pause_s=20))
        node.power_off()
        await job.play(f"30s {saves(own, (4, 5, 6), pause_s=20)}")
        job.began_ns = job.cluster.clock.time_ns()
        await job.play(saves(own, [7]))
        await job.assert_last_save_counts()

    play(story)
