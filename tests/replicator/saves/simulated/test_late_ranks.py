"""A marker proves nothing about a rank that has not begun. On the virtual clock."""

import itertools

import pytest

from fs.checkpoints.rhythm import MAX_TAIL_S
from mount.cli.checkpoints.run_text import headline
from tests.cluster.simulation.ledger import tree_of
from tests.cluster.simulation.stories import Story, saves
from tests.support.nodes.durable_node import contents as objects_in
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import run
from tests.support.virtual.commands import rows_of, status_of

pytestmark = pytest.mark.slow

# the file of a rank, and the one with which rank 0 ends a save
LAYOUTS = {
    "tracker": ("step_#/rank_@.pt", "latest=step_#"),
    "tracker of files": ("step_#_rank_@.pt", "latest=step_#_rank_0.pt"),
    "marker": ("step_#/rank_@.pt", "step_#/commit_success.txt=#"),
    "commit": ("step_#/rank_@.pt", "meta.json=#"),
    "fixed marker": ("rank_@.pt", "commit_success.txt=#"),
    "fixed commit": ("rank_@.pt", "meta.json=#"),
    "directories": ("rank_@/a.pt", "meta.json=#"),
}
KILL = "!kill 1:!kill 2:!kill"


class Job(Story):
    """Three ranks that have saved three times."""

    async def start(self, layout, *, resumes_with=0):
        self.shard, self.marker = LAYOUTS[layout]
        await self.play(saves(f"{self.ranks(3, self.shard)} {self.marker}", pause_s=20))
        if resumes_with:
            loads = self.ranks(resumes_with, "<" + self.shard).replace("#", "3")
            await self.play(f"{KILL} 9s {loads} 20s")
        return self

    def ranks(self, count, word):
        return " ".join(f"{rank}:{word}".replace("@", str(rank)) for rank in range(count))

    async def save_without_last_rank(self, step=4):
        self._began_ns = self.cluster.clock.time_ns()
        await self.play(f"{self.ranks(2, self.shard)} {self.marker}".replace("#", str(step)))

    def is_declared_in_store(self, step=4):
        name, text = self.marker.replace("#", str(step)).split("=")
        return objects_in(self.cluster.store).get(f"run/{name}") == text.encode()

    async def is_accepted(self):
        """Returns whether the keeper has made the last save the target or the safe checkpoint of the store."""
        answer = await self.nodes[0].ask("checkpoints", "run", timeout_s=0.0, with_tiers=True)
        return any(
            max(one.uploading_ns, one.stored.saved_ns) >= self._began_ns for one in answer.kept
        )

    async def is_safe(self):
        status = await status_of(self.nodes[0], "run")
        return headline(status)[0].startswith("safe")


def play(story, layout, nodes=1, resumes_with=0):
    async def with_job(cluster):
        job = Job(cluster, *[await cluster.add() for _ in range(nodes)])
        await story(await job.start(layout, resumes_with=resumes_with))

    rules = [{"path": "run", "commit": "meta.json"}] if "meta" in LAYOUTS[layout][1] else []
    run(with_job, has_store=True, rules=rules, **({"cluster": ""} if nodes == 1 else {}))


ENDS = {"alone": (1, KILL), "killed": (3, KILL), "lost": (3, "2:!lost 20s !1 1:!1")}
# the number of nodes, that of the ranks which resume, and what happens to the last rank before the save
SHRUNK = {
    "restarted": (1, 2, ""),
    "killed": (1, 0, "2:!kill 9s"),
    "ended": (1, 0, "2:!0"),
    "killed on a node that is lost later": (3, 0, "2:!kill 3s 5:!lost 60s"),
    "failed after loading": (1, 3, "2:!1 9s"),
}


def cases(*columns, default):
    return mostly_long(list(itertools.product(*columns)), *default)


@pytest.mark.parametrize(
    ("layout", "end"),
    cases(LAYOUTS, ENDS, default=[("tracker", "lost"), ("fixed commit", "alone")]),
)
def test_a_save_without_a_rank_is_not_safe_and_is_undone(layout, end):
    nodes, words = ENDS[end]

    async def story(job):
        await job.play("|")
        await job.save_without_last_rank()
        await job.play("70s")
        assert not (await job.is_safe() or await job.is_accepted() or job.is_declared_in_store())
        if "#" in job.shard:
            problems = [row.problem for row in await rows_of(job.nodes[0], "run") if row.problem]
            assert problems == ["a rank has not begun its file"]
        await job.play(f"{words} 9s")
        assert await tree_of(job.nodes[0]) == job.wanted
        assert job.is_declared_in_store(3) and not job.is_declared_in_store()

    play(story, layout, nodes)


@pytest.mark.parametrize(
    ("layout", "end"),
    cases(LAYOUTS, ENDS, default=[("tracker", "alone"), ("directories", "alone")]),
)
def test_a_smaller_first_save_stays_and_is_not_called_safe(layout, end):
    """Three ranks have loaded, and two save. The third may be late, or may never save."""
    nodes, words = ENDS[end]

    async def story(job):
        await job.save_without_last_rank()
        await job.play("3s |")
        assert job.is_declared_in_store()
        await job.play("70s")
        assert not await job.is_safe()
        await job.play(f"{words} 9s")
        assert await tree_of(job.nodes[0]) == job.wanted
        assert not await job.is_safe()

    play(story, layout, nodes, resumes_with=3)


@pytest.mark.parametrize("layout", mostly_long(["tracker", "fixed commit"], "tracker"))
def test_a_shard_that_was_loaded_is_not_owed(layout):
    async def story(job):
        loads = " ".join(f"<{job.shard}".replace("@", rank) for rank in "012").replace("#", "3")
        await job.play(f"{KILL} 9s {loads} 20s")
        await job.save_without_last_rank()
        await job.play("3s |")
        assert job.is_declared_in_store()
        assert not await job.is_safe()
        await job.play("!kill 1:!kill 9s")
        assert await tree_of(job.nodes[0]) == job.wanted

    play(story, layout)


def test_no_part_counts_while_a_late_rank_writes_in_another_directory():
    async def story(job):
        await job.play("|")
        await job.save_without_last_rank()
        await job.play("2:rank_2/a.pt... 20s")
        assert not await job.is_accepted()
        await job.play(f"{KILL} 9s")
        assert await tree_of(job.nodes[0]) == job.wanted

    play(story, "directories")


@pytest.mark.long
def test_no_time_and_no_log_moves_the_pointer_past_a_rank():
    async def story(job):
        await job.play("|")
        await job.save_without_last_rank()
        await job.play("+train.log 700s")
        assert "run/train.log" in objects_in(job.cluster.store)
        assert not await job.is_accepted() and job.is_declared_in_store(3)
        await job.play(f"{KILL} 9s")
        assert await tree_of(job.nodes[0]) == job.wanted

    play(story, "tracker")


@pytest.mark.parametrize(
    ("layout", "resumes_with"),
    cases(["tracker", "marker", "commit", "fixed commit"], (0, 3), default=[("tracker", 3)]),
)
def test_a_save_is_safe_once_its_late_rank_has_written(layout, resumes_with):
    async def story(job):
        await job.save_without_last_rank()
        await job.play(f"2s 2:{job.shard} 3s".replace("#", "4").replace("@", "2"))
        if "#" not in job.shard:  # the cut awaits the small file that usually follows such weights
            await job.cluster.sleep(MAX_TAIL_S)
        assert job.is_declared_in_store() and await job.is_safe()
        await job.check(KILL)

    play(story, layout, resumes_with=resumes_with)


@pytest.mark.parametrize(
    ("layout", "how"),
    cases(list(LAYOUTS)[:-1], SHRUNK, default=[("tracker", "restarted"), ("commit", "killed")]),
)
def test_the_save_of_a_job_that_has_shrunk_counts_at_once(layout, how):
    nodes, resumes_with, words = SHRUNK[how]

    async def story(job):
        await job.play(words)
        await job.save_without_last_rank()
        await job.play("2s")
        assert await job.is_accepted()
        if resumes_with or "commit" in layout:  # otherwise the cut awaits the usual number of files
            assert job.is_declared_in_store()
        await job.check("!kill 1:!kill")

    play(story, layout, nodes, resumes_with)


@pytest.mark.long
@pytest.mark.parametrize("layout", ["commit", "fixed commit"])
def test_a_job_that_saves_again_has_gone_on_without_its_rank(layout):
    async def story(job):
        for step in (4, 5):
            await job.play("20s")
            await job.save_without_last_rank(step)
        await job.play("2s")
        assert await job.is_accepted() and job.is_declared_in_store(5)
        await job.check(KILL)

    play(story, layout)
