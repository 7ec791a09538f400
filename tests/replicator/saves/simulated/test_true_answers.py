"""Whenever a command says that something survives, a node or all nodes are destroyed, and it does survive."""

import contextlib
import random

import pytest
import trio

from fs.errors import CkptfsError
from mount.cli.checkpoints import run_status
from mount.cli.checkpoints.ls import _kept_in
from mount.cli.checkpoints.run_text import facts, headline
from mount.node.cluster.roll_call import ANSWER_VALID_S
from replicator.saves.cluster.keys import WRITING
from tests.cluster.simulation.stories import Story, saves
from tests.replicator.saves.recovery.simulated.test_evidence import ALONE, PAIR
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.commands import rows_of, status_of
from tests.support.virtual.network import ETCD, PEERS, STORE
from tests.support.virtual.writer import Process

SIZE = 70_000
LAYOUTS = {
    "numbered": lambda step: [f"step_{step}/model.pt", f"step_{step}/optimizer.pt"],
    "last": lambda step: [f"step={step}.ckpt"] * (step < 3) + ["last.ckpt"],
    "final": lambda step: [f"step_{step}/model.pt" if step < 3 else "final/model.pt"],
    "again": lambda step: [f"checkpoints/step_{step % 3}.pt"],
    "unknown": lambda step: [f"net{step}x.dat", "notes.txt"],
    "renamed": lambda step: [f"step_{step}/model.pt"],
}
FAULTS = ("none", "dead", "no quorum", "reboot", ETCD, PEERS, STORE)
COMMANDS = ("status", "ls", "wait", "whatif")


def below(files, top):
    return {path for path in files if f"{path}/".startswith(f"{top}/")}


async def promised(node, command, files, victim):
    """Returns the files that survive the loss of *victim* (None: of all nodes), according to a command."""
    if command == "status":
        status = await status_of(node, "run")
        risk = status.risk_node if victim else status.risk_all_nodes
        text = dict(facts(status)).get("at risk", "")
        if headline(status)[0].startswith("safe") or (victim and text.startswith("nothing")):
            return set(files)
        if risk is None or not risk.is_newest_safe:
            return set()
        newest = status.newest
        return below(files, newest.path if newest.numbers else f"run/{newest.name}")
    if command == "ls":
        words = ("store", "2 nodes", "3 nodes") if victim else "store"
        rows = [row for row in await rows_of(node, "run") if _kept_in(row.safety).startswith(words)]
        return {path for row in rows for name in row.names for path in below(files, f"run/{name}")}
    if command == "wait":
        until = "replicated" if victim else "durable"
        answer = await node.ask("wait", "run", until=until, timeout_s=0.0)
        return set() if answer.timed_out or answer.single_files else set(files)
    names = [victim.name] if victim else list(node.parts.cluster.names.membership.members)
    return set(files) - set((await node.ask("whatif", nodes=names)).paths)


def trial(seed):
    """Runs a job into a fault, asks a command, destroys nodes, and returns how many promises were kept."""
    rng = random.Random(seed)
    command, fault = COMMANDS[seed % 4], FAULTS[seed % 7]
    layout, loses_all, files = rng.choice(list(LAYOUTS)), rng.random() < 0.4, {}

    async def save(writer, step):
        for name in LAYOUTS[layout](step):
            files[f"run/{name}"] = rng.randbytes(SIZE)
            await writer.write(f"run/{name}", files[f"run/{name}"])

    async def story(cluster):
        nodes = [await cluster.add() for _ in range(3)]
        writer, other, third = rng.sample(nodes, 3)
        asked = writer if fault == ETCD else rng.choice([writer, third])
        for step in (1, 2):
            await save(writer, step)
            await cluster.sleep(8)
        await rows_of(asked, "run")
        await asked.read(min(files))  # a cached copy is no replica
        await cluster.sleep(ANSWER_VALID_S)
        for node in {PEERS: [writer], STORE: nodes}.get(fault, ()):
            node.cut(fault)
        if layout == "renamed":
            await writer.rename("run/step_2", "run/step_3")
            files["run/step_3/model.pt"] = files.pop("run/step_2/model.pt")
        else:
            await save(writer, 3)
        if fault == ETCD:
            writer.cut(ETCD)
        await cluster.sleep(rng.choice([0, 0.5, 8]))
        if fault in ("dead", "no quorum"):
            cluster.etcd.is_up = fault == "dead"
            other.power_off()
        elif fault == "reboot":
            await other.reboot()
        await cluster.sleep(3 * LEASE_S if fault == "no quorum" else rng.choice([0, 1]))
        safe = set()
        # an error or a wait promises nothing
        with contextlib.suppress(CkptfsError, OSError), trio.move_on_after(100):
            safe = await promised(asked, command, files, None if loses_all else writer)
        if command == "ls" and asked is third and (await asked.ask("checkpoints")).is_offline:
            safe = set()  # it has warned that other nodes may have newer files
        if command == "whatif" and loses_all and layout == "renamed":
            safe.discard("run/step_3/model.pt")  # the store may have it under its old name
        for node in nodes if loses_all else [writer]:
            node.power_off()
        cluster.etcd.is_up = True
        for node in filter(lambda node: node.is_alive, nodes):
            node.heal()
        await cluster.sleep(3 * LEASE_S * bool(safe))
        reader = await cluster.add(cluster="", read_only=True) if loses_all else third
        for path in sorted(safe):
            data = None
            with contextlib.suppress(OSError):
                data = await reader.read(path)
            is_kept = data == files[path]
            assert is_kept, f"{command} after {fault}, {layout}, all nodes: {loses_all}: {path}"
        return len(safe)

    has_store = loses_all or fault == STORE or rng.random() < 0.3
    # a recovery would set the surviving files of a broken save aside
    rules = [{"path": "**", "on_loss": "fail"}]
    options = {"replicas": rng.choice([0, 1, 1, 1]), "rules": rules, "bytes_per_s": 2 * SIZE}
    return run(story, seed=seed, has_store=has_store, **options)


def test_files_survive_if_a_command_says_so():
    """The last five have changes that etcd lacks, or a name that the store lacks."""
    assert sum(map(trial, [0, 1, 18, 53, 69, 151, 158])) >= 4


@pytest.mark.long
@pytest.mark.parametrize("seed", range(7 * 28))
def test_files_survive_in_further_trials(seed):
    trial(seed)


def test_a_copy_counts_only_while_its_node_answers():
    async def story(cluster):
        async def believers():
            return [one for one in COMMANDS if await promised(writer, one, [path], writer)]

        writer, holder, path = await cluster.add(), await cluster.add(), "run/step_1.pt"
        await writer.write(path, bytes(SIZE))
        await writer.ask("wait", until="replicated")
        await cluster.sleep(2 * LEASE_S)
        assert await believers() == list(COMMANDS)
        holder.cut(PEERS)
        await cluster.sleep(ANSWER_VALID_S)
        assert await believers() == []
        assert (await status_of(writer, "run")).survives_node is None
        holder.heal()
        assert not (await writer.ask("wait", until="replicated", timeout_s=60.0)).timed_out

    run(story)


def test_no_run_is_safe_while_its_keeper_is_silent():
    async def story(cluster):
        await cluster.add()
        elected, writer = await cluster.elected(), await cluster.add()
        await writer.write("run/model.pt", bytes(SIZE))
        await writer.ask("wait")
        assert headline(await status_of(writer, "run"))[0].startswith("safe")
        elected.cut(PEERS)
        assert "could not be examined" in headline(await status_of(writer, "run"))[0]

    run(story, has_store=True)


def test_one_copy_is_not_called_replicated():
    async def story(cluster):
        writer, reader = await cluster.add(), await cluster.add()
        await writer.write("run/step_1.pt", bytes(SIZE))
        await reader.read("run/step_1.pt")
        assert (await writer.ask("wait", until="replicated")).single_files == 1
        [row] = await rows_of(reader, "run")
        assert (row.safety.tier, row.safety.tier_text) == ("replicated", "one copy")
        assert _kept_in(row.safety) == "one node only"

    run(story, replicas=0)


@pytest.mark.parametrize(("folder", "whole_saves"), [("run", 3), ("run/weights", 1)])
def test_half_a_save_under_fixed_names_is_not_safe(folder, whole_saves):
    async def story(cluster):
        node = await cluster.add()
        for name in ["model.pt", "optimizer.pt"] * whole_saves + ["model.pt"]:
            await node.write(f"{folder}/{name}", cluster.rng.randbytes(SIZE))
            await cluster.sleep(100 if name == "optimizer.pt" else 0.01)
        await cluster.sleep(20)
        status = await status_of(node, "run")
        assert status.problems[0].endswith("optimizer.pt")
        assert headline(status)[0] == "the newest save is not complete; an earlier save is kept"
        await node.write(f"{folder}/optimizer.pt", cluster.rng.randbytes(SIZE))
        await node.ask("wait")
        assert headline(await status_of(node, "run"))[0].startswith("safe")

    run(story, has_store=True, cluster="")


@pytest.mark.parametrize("name", ["model.pt", "step_{}.pt"])
def test_half_a_save_in_two_directories_is_not_safe(name):
    async def story(cluster):
        job = Process(node := await cluster.add())
        for step in (1, 2, 3, 4):
            for part in ("actor", "critic"):
                await job.write(f"run/{part}/{name.format(step)}", cluster.rng.randbytes(SIZE))
                await cluster.sleep(100 if part == "critic" else 15 * (step == 4))
                if step == 4:
                    text, _ = headline(await status_of(node, "run"))
                    assert text.startswith("safe") == (part == "critic")

    run(story, has_store=True, cluster="")


@pytest.mark.parametrize(
    ("folder", "last_file", "saves"), [("it{}00", "rng.pt", 4), ("step_{}", "position.txt", 2)]
)
def test_a_save_without_its_last_file_is_not_safe(folder, last_file, saves):
    """The job deletes each save before the next, so only its record shows the usual files."""

    async def story(cluster):
        job = Process(node := await cluster.add())
        for step in range(1, saves + 1):
            await job.remove(f"run/{folder.format(step - 1)}")
            await job.write(f"run/{folder.format(step)}/net.pt", cluster.rng.randbytes(SIZE))
            if step < saves:
                await job.write(f"run/{folder.format(step)}/{last_file}", b"state")
            await cluster.sleep(20)
            problems = (await status_of(node, "run")).problems
            assert [text.endswith(last_file) for text in problems] == [True] * (step == saves)

    run(story, has_store=True, cluster="")


@pytest.mark.parametrize("max_directories", [32, 1])
def test_a_run_is_safe_only_if_each_file_is(monkeypatch, max_directories):
    monkeypatch.setattr(run_status, "DIRECTORIES_WITH_STORE", max_directories)

    async def story(cluster):
        async def answer_after(name):
            await cluster.sleep(5)
            await node.write(f"run/{name}", bytes(SIZE))
            await cluster.sleep(100)
            return headline(await status_of(node, "run"))[0]

        node = await cluster.add()
        await node.write("run/step_9.pt", bytes(SIZE))
        assert (await answer_after("plots/loss.png")).startswith("safe")
        node.cut(STORE)
        assert (await answer_after("db/mlflow.db")).endswith("store; at risk: db/mlflow.db")
        assert await answer_after("step_1.pt") == "at risk, step_1.pt is on one node only"
        assert await answer_after("last.pt") == "at risk, the newest save is on one node only"

    run(story, has_store=True, cluster="")


def test_a_run_gets_its_own_warnings_only():
    async def story(cluster):
        node = await cluster.add()
        for top in ("run", "run_b"):
            await node.write(f"{top}/model.pt", bytes(SIZE))
        await cluster.sleep(100)
        for top, named in (b"", ["run/", "run_b/"]), (b"run", ["run/"]), (b"other", []):
            warnings = (await node.ask("status", run=top)).status["warnings"]
            assert sorted(text.partition(":")[0] for text in warnings) == named

    run(story, has_store=True, cluster="", rules=[{"path": "**", "persist": "every 10th"}])


@pytest.mark.parametrize("folder", ["run/step_1", "run"])
def test_the_early_ranks_of_a_first_save_do_not_stand_for_it(folder):
    async def story(cluster):
        node = await cluster.add()
        await node.write(f"{folder}/rank_0.pt", cluster.rng.randbytes(SIZE))
        await cluster.sleep(100)
        assert (await status_of(node, "run")).in_store
        node.cut(STORE)
        await node.write(f"{folder}/rank_1.pt", cluster.rng.randbytes(SIZE))
        await cluster.sleep(5)
        status = await status_of(node, "run")
        assert (status.in_store, status.survives_node) == (None, None)

    run(story, has_store=True, cluster="")


@pytest.mark.long
@pytest.mark.parametrize(
    ("end", "is_kept"), [("2s", True), ("!0 700s", False), ("30s !1 700s", True)]
)
def test_an_earlier_save_is_promised_only_while_it_is_kept(end, is_kept):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves(PAIR, pause_s=100)} | model.pt {end}")
        stored = [one.data for one in cluster.store._objects.values()]
        assert (job.wanted["run/model.pt"] in stored) == is_kept
        assert ("an earlier save is kept" in headline(await status_of(node, "run"))[0]) == is_kept

    run(story, **ALONE)


@pytest.mark.parametrize("late_s", [0, 0.1])
@pytest.mark.parametrize("writer_index", [0, 1], ids=["elected", "other"])
def test_a_save_outlives_its_deletion_right_after_a_wait(writer_index, late_s):
    """The wait comes before the keeper has heard that the file is closed."""

    async def story(cluster):
        cluster.network.late_watches_s[WRITING] = late_s
        node = [await cluster.add(), await cluster.add()][writer_index]
        for number in range(8):
            save = f"run{number}/step_1"
            await node.makedirs(save)
            fh = await node.open(f"{save}/model.pt")
            node.append(fh, bytes(SIZE))
            await cluster.sleep(0.3 + number * 0.007)
            await node.close_file(fh)
            assert not (await node.ask("wait", f"run{number}", until="replicated")).timed_out
            await node.remove(f"{save}/model.pt")
            await cluster.sleep(1)
            assert node.parts.core.open_files.pins.held.retired_bytes() >= (number + 1) * SIZE

    run(story, replicas=0)


def test_a_wait_takes_no_renamed_file_for_closed():
    async def story(cluster):
        elected, node = await cluster.add(), await cluster.add()
        await elected.write("other/model.pt", bytes(SIZE))
        await (job := Process(node)).begin("run/step_1/a.pt.tmp", bytes(SIZE))
        await cluster.sleep(1)
        cluster.network.late_watches_s[WRITING] = 5.0
        await job.rename("run/step_1/a.pt.tmp", "run/step_1/a.pt")
        await cluster.sleep(0.2)
        await elected.ask("wait", "other", until="replicated")
        writers = elected.parts.keeping._keeper.site.writers()
        assert [one.key for one in writers] == ["run/step_1/a.pt"]

    run(story)
