"""Tests of replicator.writeback.planning.scheduler: rules decide which checkpoints are uploaded, held or skipped."""

import os
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import trio

from fs.cache.eviction_policy import EvictionClass
from fs.policy.rules import Policy, Rule
from replicator.writeback.context import TransferContext, TransferSizes
from tests.support.nodes.durable_node import OP, DurableNode, contents, run
from tests.support.nodes.memory_store import MemoryStore
from tests.support.waiting import DEADLINE_S


@pytest.fixture
def store() -> MemoryStore:
    return MemoryStore()


@contextmanager
def node_with(directory: Path, store: MemoryStore, *rules: Rule) -> Iterator[DurableNode]:
    node = DurableNode(directory, store, sizes=TransferSizes(uploads=2), policy=Policy(list(rules)))
    try:
        node.vfs.recover([], fresh_mount=node.fresh)
        yield node
    finally:
        node.close()


def with_node(
    directory: Path,
    store: MemoryStore,
    rules: list[Rule],
    body: Callable[[DurableNode], Awaitable[None]],
) -> None:
    async def main() -> None:
        with node_with(directory, store, *rules) as node:
            async with node.running():
                await body(node)

    run(main)


async def save(node: DurableNode, name: str, parts: int = 2) -> None:
    await node.mkdir(name)
    for part in range(parts):
        await node.write(f"{name}/part{part}", f"{name} {part}".encode())
    await node.settled()


async def look_ahead(node: DurableNode, minutes: int) -> None:
    """Lets the rules decide as if some time had passed."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TransferContext, "now_ns", lambda _: time.time_ns() + minutes * 60 * 10**9)
        await node.settled()


def steps(store: MemoryStore) -> set[str]:
    return {key.split("/")[0] for key in contents(store) if not key.endswith("/")}


def below(store: MemoryStore, prefix: str) -> set[str]:
    return {key for key in contents(store) if key.startswith(prefix) and not key.endswith("/")}


async def states(node: DurableNode, *paths: str) -> list[str]:
    found = [await node.find(path) for path in paths]
    return [node.durable.state_of(attr) for attr in found if attr is not None]


def test_every_nth_checkpoint_is_uploaded(tmp_path: Path, store: MemoryStore) -> None:
    async def body(node: DurableNode) -> None:
        for step in range(3, 24, 3):  # the rule counts checkpoints, not step numbers
            await save(node, f"step_{step}")
        assert steps(store) == {"step_9", "step_18"}
        found = await states(node, "step_9/part0", "step_12/part0", "step_21/part1")
        assert found == ["durable", "skipped", "held"]

    with_node(tmp_path, store, [Rule("step_*", "every 3rd")], body)


def test_the_newest_checkpoint_is_held_and_older_are_skipped(
    tmp_path: Path, store: MemoryStore
) -> None:
    async def body(node: DurableNode) -> None:
        for step in range(1, 4):
            await save(node, f"step_{step}")
        assert steps(store) == {"step_1"}
        assert await states(node, "step_2/part0", "step_3/part0") == ["skipped", "held"]
        attr = await node.find("step_3/part0")
        assert attr is not None
        reason = node.differences.decisions["step_3/part0"].reason
        assert "rule 1 (step_*: every 1h)" in reason
        assert "due in" in reason

    with_node(tmp_path, store, [Rule("step_*", "every 1h")], body)


def test_every_duration_uploads_the_newest_when_it_is_due(
    tmp_path: Path, store: MemoryStore
) -> None:
    async def body(node: DurableNode) -> None:
        for step in range(1, 4):
            await save(node, f"step_{step}")
        await look_ahead(node, 28)
        assert steps(store) == {"step_1"}
        await look_ahead(node, 30)
        assert steps(store) == {"step_1", "step_3"}

    with_node(tmp_path, store, [Rule("**", "every 30m")], body)


def test_latest_skips_superseded_checkpoints(tmp_path: Path, store: MemoryStore) -> None:
    async def body(node: DurableNode) -> None:
        await node.mkdir("run")
        store.plan.fail("put", times=-1, key="run/step_1/part1")
        for step in range(1, 5):
            await save(node, f"run/step_{step}")
        await trio.sleep(1.1)  # then the last one counts as complete
        store.plan.clear()
        node.publisher.retry_now()
        await node.drained()
        assert below(store, "run/") == {
            f"run/step_{step}/part{part}" for step in (1, 4) for part in (0, 1)
        }

    with_node(tmp_path, store, [Rule("run/**", "latest")], body)


def test_an_unfinished_checkpoint_does_not_delay_others(tmp_path: Path, store: MemoryStore) -> None:
    async def main() -> None:
        with node_with(tmp_path, store) as node:
            await node.mkdir("step_1")
            ino = await node.write("step_1/part0", b"data")
            fh = await node.vfs.open(ino, os.O_WRONLY | os.O_TRUNC, OP)
            async with node.running():
                await node.settled()
                await save(node, "step_2")
                assert steps(store) == {"step_2"}
            await node.vfs.release(fh)

    run(main)


def test_never_excludes_files_from_upload(tmp_path: Path, store: MemoryStore) -> None:
    async def body(node: DurableNode) -> None:
        await node.mkdir("scratch")
        await node.write("scratch/a", b"a")
        await node.write("b", b"b")
        await node.drained()
        assert set(contents(store)) == {"b"}
        assert await states(node, "scratch/a") == ["skipped"]

    with_node(tmp_path, store, [Rule("scratch", "never")], body)


def test_max_age_uploads_a_held_checkpoint(tmp_path: Path, store: MemoryStore) -> None:
    async def body(node: DurableNode) -> None:
        for step in range(1, 4):
            await save(node, f"step_{step}")
        await look_ahead(node, 18)
        assert steps(store) == {"step_1"}
        await look_ahead(node, 20)
        assert steps(store) == {"step_1", "step_3"}

    with_node(tmp_path, store, [Rule("**", "every 1h", max_age="20m")], body)


@pytest.mark.parametrize("rule", [Rule("**", "every 3s"), Rule("**", "every 1h", max_age="2s")])
def test_a_due_upload_begins_by_itself(tmp_path: Path, store: MemoryStore, rule: Rule) -> None:
    async def body(node: DurableNode) -> None:
        for step in range(1, 4):
            await save(node, f"step_{step}")
        with trio.fail_after(DEADLINE_S):
            while "step_3" not in steps(store):  # noqa: ASYNC110 (no event for it)
                await trio.sleep(0.05)

    with_node(tmp_path, store, [rule], body)


def test_a_pointer_waits_for_its_checkpoint(tmp_path: Path, store: MemoryStore) -> None:
    async def body(node: DurableNode) -> None:
        await node.mkdir("run")
        for step in range(1, 7):
            await save(node, f"run/global_step{step}")
            await node.write("run/latest", f"global_step{step}".encode())
            await node.write("run/iteration.txt", f"{step}\n".encode())
            await node.settled()
            found = contents(store)
            if step < 3:
                assert below(store, "run/") == set()
                continue
            named = found["run/latest"].decode()
            assert f"run/{named}/part1" in found, "the pointer names a missing checkpoint"
            assert named == f"global_step{3 if step < 6 else 6}"
            assert int(found["run/iteration.txt"]) == int(named[-1])

    with_node(tmp_path, store, [Rule("run/**", "every 3rd")], body)


def test_a_symlink_waits_for_its_checkpoint(tmp_path: Path, store: MemoryStore) -> None:
    async def body(node: DurableNode) -> None:
        for step in range(1, 4):
            await save(node, f"step_{step}")
        await node.symlink("latest", b"step_3")
        await node.symlink("earlier", b"step_2")
        await node.settled()
        assert "latest" not in contents(store)
        assert "earlier" in contents(store)

    with_node(tmp_path, store, [Rule("**", "every 2nd")], body)


def test_a_deleted_checkpoint_stays_until_a_newer_is_uploaded(
    tmp_path: Path, store: MemoryStore
) -> None:
    """The job keeps one checkpoint (save_total_limit=1), and the rule uploads every second one."""

    async def body(node: DurableNode) -> None:
        for step in range(1, 5):
            await save(node, f"step_{step}")
            if step > 1:
                for part in range(2):
                    await node.unlink(f"step_{step - 1}/part{part}")
                await node.rmdir(f"step_{step - 1}")
            await node.settled()
            expected = {f"step_{step // 2 * 2}"} if step > 1 else set()
            assert steps(store) == expected, step

    with_node(tmp_path, store, [Rule("**", "every 2nd")], body)


def test_deleting_all_checkpoints_empties_the_store(tmp_path: Path, store: MemoryStore) -> None:
    async def body(node: DurableNode) -> None:
        for step in (1, 2):
            await save(node, f"step_{step}")
        for step in (2, 1):
            for part in range(2):
                await node.unlink(f"step_{step}/part{part}")
            await node.rmdir(f"step_{step}")
        await node.drained()
        assert contents(store) == {}

    with_node(tmp_path, store, [Rule("**", "every 1h")], body)


def test_the_previous_checkpoint_is_held_after_a_deletion(
    tmp_path: Path, store: MemoryStore
) -> None:
    async def body(node: DurableNode) -> None:
        for step in (1, 2, 3):
            await save(node, f"step_{step}")
        assert await states(node, "step_2/part0", "step_3/part0") == ["skipped", "held"]
        for part in range(2):
            await node.unlink(f"step_3/part{part}")
        await node.rmdir("step_3")
        await node.settled()
        assert await states(node, "step_2/part0") == ["held"]

    with_node(tmp_path, store, [Rule("**", "every 5th")], body)


def test_draining_uploads_only_the_newest_checkpoint(tmp_path: Path, store: MemoryStore) -> None:
    async def body(node: DurableNode) -> None:
        for step in (1, 2, 3):
            await save(node, f"step_{step}")
        await node.write("latest", b"step_3")
        node.schedule.draining = True
        node.publisher.wake()
        await node.drained()
        assert steps(store) == {"step_3", "latest"}

    with_node(tmp_path, store, [Rule("**", "every 5th")], body)


def test_persist_overrides_the_rules(tmp_path: Path, store: MemoryStore) -> None:
    async def body(node: DurableNode) -> None:
        for step in (1, 2, 3):
            await save(node, f"step_{step}")
        await node.durable.persist("step_2")
        await node.settled()
        assert steps(store) == {"step_2"}
        await node.write("step_2/late", b"late")
        await node.settled()
        assert "step_2/late" in contents(store), "only a part of the checkpoint is uploaded"

    with_node(tmp_path, store, [Rule("**", "every 5th")], body)


def test_low_memory_uploads_held_checkpoints(tmp_path: Path, store: MemoryStore) -> None:
    async def body(node: DurableNode) -> None:
        for step in range(1, 5):
            await save(node, f"step_{step}")
        await node.mkdir("no")
        await node.write("no/x", b"x")
        node.schedule.has_memory_pressure = True
        node.publisher.wake()
        with trio.fail_after(DEADLINE_S):
            while steps(store) != {"step_1", "step_2", "step_3", "step_4"}:  # noqa: ASYNC110
                await trio.sleep(0.05)
        assert await states(node, "no/x") == ["skipped"]

    rules = [Rule("no", "never"), Rule("**", "every 10th")]
    with_node(tmp_path, store, rules, body)


def test_temporary_checkpoint_names_are_not_uploaded(tmp_path: Path, store: MemoryStore) -> None:
    async def body(node: DurableNode) -> None:
        await save(node, "tmp-checkpoint-1")
        assert below(store, "") == set()
        await node.rename("tmp-checkpoint-1", "checkpoint-1")
        await node.settled()
        assert below(store, "") == {"checkpoint-1/part0", "checkpoint-1/part1"}
        await save(node, "tmp-checkpoint-2")
        await node.rename("tmp-checkpoint-2", "checkpoint-2")
        await node.settled()
        assert below(store, "checkpoint-2") == set()

    with_node(tmp_path, store, [Rule("**", "every 1h")], body)


def test_a_rewritten_file_is_uploaded_once_per_interval(tmp_path: Path, store: MemoryStore) -> None:
    async def body(node: DurableNode) -> None:
        await node.mkdir("run")
        for count in range(4):
            await node.write("run/last.pt", b"%d" % count)
            await node.settled()
        await look_ahead(node, 28)
        assert contents(store)["run/last.pt"] == b"0"
        assert await states(node, "run/last.pt") == ["held"]
        await look_ahead(node, 30)
        assert contents(store)["run/last.pt"] == b"3"

    with_node(tmp_path, store, [Rule("run", "every 30m")], body)


def test_decisions_survive_a_worker_restart(tmp_path: Path, store: MemoryStore) -> None:
    rules = [Rule("**", "every 2nd", keep=2)]

    async def one(node: DurableNode, step: int) -> None:
        await save(node, f"step_{step}")

    for step in range(1, 6):

        async def body(node: DurableNode, step: int = step) -> None:
            await one(node, step)

        with_node(tmp_path, store, rules, body)
    assert steps(store) == {"step_2", "step_4"}


def test_changed_rules_apply_at_the_next_mount(tmp_path: Path, store: MemoryStore) -> None:
    async def body(node: DurableNode) -> None:
        for step in (1, 2, 3):
            await save(node, f"step_{step}")

    async def later(node: DurableNode) -> None:
        await node.drained()
        await node.settled()
        await node.drained()

    with_node(tmp_path, store, [Rule("**", "every 5th")], body)
    assert steps(store) == set()
    with_node(tmp_path, store, [], later)
    assert steps(store) == {"step_1", "step_2", "step_3"}


def test_the_held_version_of_a_replaced_file_is_not_uploaded(
    tmp_path: Path, store: MemoryStore
) -> None:
    """A pointer is replaced by rename while its first version is held."""

    async def body(node: DurableNode) -> None:
        for step in (1, 2, 3):
            await save(node, f"step_{step}")
        await node.write("latest.new", b"step_3")
        await node.rename("latest.new", "latest")
        await node.settled()
        await node.write("latest.new", b"step_2")
        await node.rename("latest.new", "latest")
        await node.settled()
        assert contents(store)["latest"] == b"step_2"
        await node.durable.persist("")
        await node.drained()
        assert contents(store)["latest"] == b"step_2"

    with_node(tmp_path, store, [Rule("**", "every 2nd")], body)


def test_a_single_file_can_override_the_rules(tmp_path: Path, store: MemoryStore) -> None:
    async def body(node: DurableNode) -> None:
        fh, attr = await node.vfs.create(1, b"mine", 0o644, os.O_WRONLY, OP)
        node.index.set_xattr(attr.ino, b"user.ckptfs.persist", b"never")
        await node.vfs.release(fh)
        await node.settled()
        assert contents(store) == {}
        node.index.set_xattr(attr.ino, b"user.ckptfs.persist", b"always")
        node.publisher.reconsider()
        await node.settled()
        assert "mine" in contents(store)

    with_node(tmp_path, store, [], body)


def test_rules_set_the_eviction_class_of_files(tmp_path: Path, store: MemoryStore) -> None:
    async def body(node: DurableNode) -> None:
        for step in range(1, 5):
            await save(node, f"step_{step}")
        await node.mkdir("data")
        await node.write("data/x", b"x")
        await node.mkdir("pinned")
        await node.write("pinned/x", b"x")
        found = [
            node.schedule.eviction_class((await node.find(path)).ino)  # type: ignore[union-attr]
            for path in ("step_1/part0", "step_2/part0", "step_3/part0", "step_4/part1")
        ]
        assert found == [EvictionClass.OUTSIDE] * 2 + [EvictionClass.KEPT] * 2
        for path, standing in (("data/x", EvictionClass.PLAIN), ("pinned/x", EvictionClass.PINNED)):
            attr = await node.find(path)
            assert attr is not None
            assert node.schedule.eviction_class(attr.ino) is standing

    rules = [Rule("pinned", pin=True), Rule("step_*", keep=2)]
    with_node(tmp_path, store, rules, body)


def test_skipped_files_do_not_count_as_pending(tmp_path: Path, store: MemoryStore) -> None:
    async def body(node: DurableNode) -> None:
        await save(node, "step_1")
        for step in range(2, 12):
            await node.mkdir(f"step_{step}")
            for part in range(20):
                await node.write(f"step_{step}/{part}", b"x")
        with trio.fail_after(DEADLINE_S):
            while node.differences.count_skipped() < 3 + 9 * 21:  # noqa: ASYNC110
                await trio.sleep(0.05)
        assert node.differences.count() - node.differences.count_skipped() == 21
        assert not node.differences.count_skipped("step_11")

    with_node(tmp_path, store, [Rule("**", "every 100th")], body)


@pytest.mark.parametrize(
    ("tracker", "text", "file"),
    [
        ("checkpoint", 'model_checkpoint_path: "ckpt-#"', "ckpt-#.index"),
        ("latest", "step_#", "step_#.pt"),
        ("latest", "step_#", "model/step_#.pt"),
        ("latest", "#", "rank_0/step_#.pt"),
    ],
)
def test_a_tracker_without_a_full_path_waits_too(
    tmp_path: Path, store: MemoryStore, tracker: str, text: str, file: str
) -> None:
    async def body(node: DurableNode) -> None:
        for directory in ("run", "run/model", "run/rank_0"):
            await node.mkdir(directory)
        for step in "123":
            await node.write(f"run/{file}".replace("#", step), b"weights")
            await node.write(f"run/{tracker}", text.replace("#", step).encode())
            await node.settled()
        assert contents(store)[f"run/{tracker}"].decode() == text.replace("#", "2")

    with_node(tmp_path, store, [Rule("**", persist="every 2nd")], body)


def test_a_blocked_checkpoint_is_forgotten_when_it_is_gone(
    tmp_path: Path, store: MemoryStore
) -> None:
    async def body(node: DurableNode) -> None:
        schedule = node.publisher.schedule
        schedule._blocked |= {"step_1", "step_2"}
        schedule.uploading.add("step_2")
        schedule.note_plan({})
        assert schedule._blocked == {"step_2"}

    with_node(tmp_path, store, [], body)
