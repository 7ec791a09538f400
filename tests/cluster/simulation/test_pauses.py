"""A job waits for a part that pauses, and gives up a node only on proof. On the virtual clock."""

import errno
import itertools

import pytest
import trio

from mount.node.cluster import job_failures, names
from mount.run.output.problems import ProblemNews
from tests.cluster.simulation import pauses
from tests.replicator.cluster.simulated.test_flock import File, start_locks
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.network import PEERS, STORE
from tests.support.virtual.writer import Process

DATA = bytes(range(256)) * 1000
SOON_S = 3 * LEASE_S


@pytest.mark.parametrize(
    "part", mostly_long(["store", "etcd", "worker", "link to peers", "node"], "etcd", "node")
)
def test_a_paused_job_equals_its_control(part):
    script = pauses.script_of(len(part), 130, part)
    in_second_step = script.pause._replace(phase=6, offset_s=0.02)
    pauses.check(script._replace(pause=in_second_step))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(100))
def test_generated_pauses(seed):
    pauses.check(pauses.script_of(seed))


def play(story, count=2, **settings):
    """Runs a story with the nodes of a job, of which the first is elected."""

    async def start(cluster):
        cluster.is_job = True
        nodes = [await cluster.add("a")]
        await cluster.elected()
        nodes += [await cluster.add(name) for name in "bc"[: count - 1]]
        await story(cluster, *nodes)

    run(start, has_store=True, **settings)


async def members_of(node):
    status = (await node.ask("nodes")).status
    return "".join(status["nodes"]), "".join(status["lost_nodes"])


async def errno_of(call):
    with pytest.raises(OSError) as raised:
        await call
    return raised.value.errno


@pytest.mark.parametrize(
    ("trouble", "sign", "is_dead"),
    [
        ("kill", "none", True),
        ("power_off", "none", False),
        ("power_off", "a writer ends well", False),
        ("power_off", "an earlier death", False),
        ("power_off", "a writer dies", True),
        ("power_off", "the command fails", True),
        ("power_off", "new ranks", True),
        ("freeze", "the command fails", False),
        ("freeze", "new ranks", True),
    ],
)
def test_a_node_is_dead_only_on_proof(trouble, sign, is_dead, monkeypatch):
    async def story(cluster, a, b):
        writer = Process(b)
        await writer.write("step_1.pt", DATA)
        if sign == "an earlier death":
            await writer.kill()
        await cluster.sleep(SOON_S)
        getattr(a, trouble)()
        await cluster.sleep(2)
        if sign.startswith("a writer"):
            await writer.exit(256 * ("dies" in sign))
        if sign == "the command fails":
            await b.ask("job_end", task="give_up_silent")
        if sign == "new ranks":
            monkeypatch.setattr(job_failures, "youngest_rank_s", lambda threads: 1.0)
        await cluster.sleep(SOON_S if is_dead else 3 * SOON_S)
        assert await members_of(b) == (("b", "a") if is_dead else ("ab", ""))
        assert b.is_elected == is_dead

    play(story)


@pytest.mark.parametrize("cut_s", [20, 21.5, 23])
def test_a_failed_node_ends_no_lease_when_its_link_returns(cut_s):
    async def story(cluster, a, b):
        lease = a.parts.cluster.names.membership.lease
        b.cut()
        await b.ask("job_end", task="give_up_silent")
        await cluster.sleep(cut_s)
        b.heal()
        await cluster.sleep(SOON_S)
        assert await members_of(b) == ("ab", "")
        assert a.parts.cluster.names.membership.lease == lease

    play(story)


def test_a_lease_that_the_user_has_set_expires():
    async def story(cluster, a, b):
        b.power_off()
        await cluster.sleep(SOON_S)
        assert (await members_of(a))[0] == "a"

    play(story, lease_s=LEASE_S)


def test_a_timeout_that_the_user_has_set_gives_no_old_bytes():
    async def story(cluster, a, b):
        await a.write("state", b"1")
        assert await b.read("state") == b"1"
        await a.write("state", b"2")
        cluster.etcd.is_up = False
        with trio.fail_after(40):
            assert await errno_of(b.read("state")) == errno.EIO
        cluster.etcd.is_up = True
        assert await b.read("state") == b"2"

    play(story, read_timeout_s=20)


def test_only_lookups_wait_if_the_quorum_has_died():
    async def story(cluster, a, b):
        fh = await b.open("model.pt")
        b.append(fh, b"weights")
        a.kill()
        cluster.etcd.is_up = False
        with trio.fail_after(120):
            assert await errno_of(b.close_file(fh)) == errno.EIO
        with pytest.raises(trio.TooSlowError), trio.fail_after(200):
            await b.stat("latest")
        assert await members_of(b) == ("ab", "a")

    play(story)


def test_a_paused_node_keeps_its_lock():
    async def story(cluster, a, b):
        await a.write("lock", b".")
        files = []
        for node in (a, b):
            await start_locks(node)
            files.append(File(node, await node.open("lock", 0), 0))
        assert await files[1].lock() is None
        b.freeze()
        await cluster.sleep(SOON_S)
        assert await files[0].lock() == "EAGAIN"
        b.kill()
        await cluster.sleep(SOON_S)
        assert await files[0].lock() is None

    play(story)


@pytest.mark.parametrize(
    "awaited",
    ["etcd has not answered", "node b has been silent", "node b does not", "been unreachable"],
)
def test_the_output_names_a_wait_once_a_minute(awaited):
    async def story(cluster, a, b):
        news, told_s = ProblemNews(), []
        b.cut(PEERS, STORE)
        await b.write("weights", DATA)
        cluster.nursery.start_soon(a.read, "weights")
        cluster.etcd.is_up = "etcd" not in awaited
        if "unreachable" in awaited:
            a.cut(STORE)
        if "silent" in awaited:
            b.freeze()
        with trio.move_on_after(180):
            while True:
                warnings = (await a.ask("status")).status["warnings"]
                problems = {line[:9]: line for line in warnings if awaited in line}
                if news.take(problems, trio.current_time()):
                    told_s.append(trio.current_time())
                await cluster.sleep(4)
        pauses_s = [later - before for before, later in itertools.pairwise(told_s)]
        assert pauses_s and all(60 <= pause_s < 75 for pause_s in pauses_s)

    play(story)


@pytest.mark.parametrize("dead", ["elected", "other"])
@pytest.mark.parametrize("replicas", [0, 1])
def test_the_survivor_of_two_mounts_reads_everything(dead, replicas, monkeypatch):
    """etcd loses its quorum with either node. Without a replica, the file comes from the store."""

    async def story(cluster):
        writer = await cluster.add("a")
        await cluster.elected()
        await writer.write("before/step_1.pt", DATA)
        survivor = await cluster.add("b")
        if dead == "other":
            writer, survivor = survivor, writer
        await writer.write("run/step_2/model.pt", DATA[1:])
        await writer.ask("wait")
        writer.power_off()
        cluster.etcd.is_up = False
        cluster.nursery.start_soon(heal, cluster)
        assert await survivor.read("run/step_2/model.pt") == DATA[1:]
        assert await survivor.read("before/step_1.pt") == DATA
        assert await survivor.listdir("run") == ["step_2/"]

    async def heal(cluster):
        await cluster.sleep(110)
        cluster.etcd.is_up = True

    monkeypatch.setattr(names, "runs_etcd", lambda settings: True)
    run(story, has_store=True, replicas=replicas)
