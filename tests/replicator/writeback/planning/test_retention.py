"""Rules with `retain`: which checkpoints stay in the object store after their deletion."""

from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
import trio

from fs.policy.rules import Policy, Rule
from fs.types import ROOT_INO
from replicator.writeback.planning import scheduler
from tests.support.nodes.durable_node import DurableNode, contents, run
from tests.support.nodes.memory_store import MemoryStore
from tests.support.waiting import DEADLINE_S

Body = Callable[[DurableNode], Awaitable[None]]


@pytest.fixture
def store() -> MemoryStore:
    return MemoryStore()


def with_node(directory: Path, store: MemoryStore, rules: list[Rule], body: Body) -> None:
    async def main() -> None:
        node = DurableNode(directory, store, policy=Policy(rules))
        try:
            node.vfs.recover([], fresh_mount=node.fresh)
            async with node.running():
                await body(node)
        finally:
            node.close()

    run(main)


async def save(node: DurableNode, name: str, parts: int = 2, text: str = "") -> None:
    await node.mkdir(name)
    for part in range(parts):
        await node.write(f"{name}/part{part}", f"{name} {part} {text}".encode())


async def remove(node: DurableNode, name: str, parts: int = 2) -> None:
    for part in range(parts):
        await node.unlink(f"{name}/part{part}")
    await node.rmdir(name)


def has_steps(store: MemoryStore, *steps: int) -> bool:
    """Returns whether the store has these checkpoints, complete, and nothing else."""
    return set(contents(store)) == {
        f"step_{step}/{name}" for step in steps for name in ("", "part0", "part1")
    }


async def until(condition: Callable[[], bool]) -> None:
    with trio.fail_after(DEADLINE_S):
        while not condition():  # noqa: ASYNC110 (no event to wait for)
            await trio.sleep(0.02)


async def rotate(node: DurableNode, last: int, keep: int = 1) -> None:
    """Saves checkpoints, and deletes all but the newest *keep*, as a training job does."""
    for step in range(1, last + 1):
        await save(node, f"step_{step}")
        await node.drained()
        if step > keep:
            await remove(node, f"step_{step - keep}")
    await node.drained()


def test_deleted_checkpoints_stay_in_the_store(tmp_path: Path, store: MemoryStore) -> None:
    async def body(node: DurableNode) -> None:
        await rotate(node, 4)
        assert has_steps(store, 1, 2, 3, 4)
        assert node.durable.is_saved("") and not node.publisher.progress().pending_objects
        await node.write("notes", b"not a checkpoint")
        await node.drained()
        await node.unlink("notes")
        await node.drained()
        assert "notes" not in contents(store)

    async def later(node: DurableNode) -> None:
        await node.differences.update()
        assert node.durable.is_saved("")
        await trio.sleep(1.2)  # a review
        assert has_steps(store, 1, 2, 3, 4)

    with_node(tmp_path, store, [Rule("**", retain="all")], body)
    with_node(tmp_path, store, [Rule("**", retain="all")], later)


def test_the_last_checkpoints_stay_in_the_store(tmp_path: Path, store: MemoryStore) -> None:
    async def body(node: DurableNode) -> None:
        await rotate(node, 5)
        await until(lambda: has_steps(store, 3, 4, 5))
        await trio.sleep(1.2)
        assert has_steps(store, 3, 4, 5)

    with_node(tmp_path, store, [Rule("step_*", retain="last 3")], body)


def test_checkpoints_stay_in_the_store_for_a_time(tmp_path: Path, store: MemoryStore) -> None:
    async def body(node: DurableNode) -> None:
        await rotate(node, 2)
        assert has_steps(store, 1, 2)
        await until(lambda: has_steps(store, 2))

    with_node(tmp_path, store, [Rule("**", retain="3s")], body)


def test_changed_retention_applies_at_the_next_mount(tmp_path: Path, store: MemoryStore) -> None:
    async def fewer(node: DurableNode) -> None:
        await until(lambda: has_steps(store, 3, 4))

    async def none(node: DurableNode) -> None:
        await save(node, "step_5")
        await save(node, "step_6")
        await node.drained()
        await remove(node, "step_4")
        await remove(node, "step_5")
        await node.drained()
        assert has_steps(store, 3, 4, 6), "without the rule, only later checkpoints are deleted"

    with_node(tmp_path, store, [Rule("**", retain="all")], lambda node: rotate(node, 4))
    with_node(tmp_path, store, [Rule("**", retain="last 2")], fewer)
    with_node(tmp_path, store, [], none)


def test_a_checkpoint_saved_again_replaces_the_retained_one(
    tmp_path: Path, store: MemoryStore
) -> None:
    async def body(node: DurableNode) -> None:
        await save(node, "step_1", parts=4)
        await save(node, "step_2", parts=1)
        await node.drained()
        await remove(node, "step_1", parts=4)
        await node.drained()
        assert len(contents(store)) == 7
        await node.mkdir("step_1")
        await node.drained()
        assert len(contents(store)) == 7, "nothing has been saved yet"
        await node.write("step_1/part0", b"again")
        await node.drained()
        assert contents(store)["step_1/part0"] == b"again"
        assert set(contents(store)) == {"step_1/", "step_1/part0", "step_2/", "step_2/part0"}

    with_node(tmp_path, store, [Rule("**", retain="all")], body)


def test_a_crash_leaves_no_mixture_with_a_retained_checkpoint(
    tmp_path: Path, store: MemoryStore
) -> None:
    rules = [Rule("**", retain="all")]

    async def crash(node: DurableNode) -> None:
        await save(node, "step_1", parts=4)
        await save(node, "step_2", parts=1)
        await node.drained()
        await remove(node, "step_1", parts=4)
        await node.drained()
        store.plan.fail("delete", times=-1)
        await save(node, "step_1", parts=1, text="again")
        await until(lambda: contents(store)["step_1/part0"].endswith(b"again"))
        assert "step_1/part3" in contents(store)

    async def recover(node: DurableNode) -> None:
        await node.drained()
        assert set(contents(store)) == {"step_1/", "step_1/part0", "step_2/", "step_2/part0"}

    with_node(tmp_path, store, rules, crash)
    store.plan.clear()
    with_node(tmp_path, store, rules, recover)


def test_a_renamed_checkpoint_is_not_retained(tmp_path: Path, store: MemoryStore) -> None:
    async def body(node: DurableNode) -> None:
        await node.mkdir("run")
        for step in (1, 2):
            await save(node, f"run/step_{step}")
        await node.drained()
        await remove(node, "run/step_1")
        await node.drained()
        await node.rename("run/step_2", "run/best")
        await node.drained()
        assert {key.rpartition("/")[0] for key in contents(store)} == {
            "run",
            "run/step_1",
            "run/best",
        }
        await node.rename("run", "old")
        await node.drained()
        found = {key.rpartition("/")[0] for key in contents(store)}
        assert found == {"old", "old/best", "run/step_1"}

    with_node(tmp_path, store, [Rule("**", retain="all")], body)


def test_a_new_file_replaces_a_retained_directory(tmp_path: Path, store: MemoryStore) -> None:
    async def body(node: DurableNode) -> None:
        await save(node, "step_1")
        await node.drained()
        await remove(node, "step_1")
        await node.drained()
        await node.write("step_1", b"a file")
        await until(lambda: contents(store) == {"step_1": b"a file"})

    with_node(tmp_path, store, [Rule("**", retain="all")], body)


async def save_and_delete(node: DurableNode, *names: str) -> None:
    """Saves files, and deletes all but the last one."""
    for name in names:
        await node.write(name, name.encode())
        await node.drained()
    for name in names[:-1]:
        await node.unlink(name)
    await node.drained()


@pytest.mark.parametrize(
    ("old", "new", "stays"),
    [
        ("resnet50_step_#.pt", "vit_step_#.pt", True),
        ("step_#.pt", "step_#.onnx", True),
        ("step_#-rank7.pt", "step_#-rank0.pt", False),
        ("step_#_7.pt", "step_#_0.pt", False),
    ],
)
def test_only_its_own_successor_replaces_a_retained_file(
    tmp_path: Path, store: MemoryStore, old: str, new: str, stays: bool
) -> None:
    async def body(node: DurableNode) -> None:
        await save_and_delete(node, old.replace("#", "1"), old.replace("#", "2"))
        await save_and_delete(node, new.replace("#", "1"))
        assert (old.replace("#", "1") in contents(store)) == stays

    with_node(tmp_path, store, [Rule("**", retain="all")], body)


def test_unknown_names_stay_without_the_rule(tmp_path: Path, store: MemoryStore) -> None:
    async def without_rule(node: DurableNode) -> None:
        await save_and_delete(node, "model_300.pt")
        await node.unlink("model_200.pt")
        await save_and_delete(node, "other_1.pt", "notes")
        assert set(contents(store)) == {"model_100.pt", "model_200.pt", "model_300.pt", "notes"}

    rules = [Rule("model_*", retain="all")]
    with_node(
        tmp_path, store, rules, lambda node: save_and_delete(node, "model_100.pt", "model_200.pt")
    )
    with_node(tmp_path, store, [], without_rule)


def test_unknown_directory_stays_if_it_is_removed_slowly(
    tmp_path: Path, store: MemoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduler, "UNKNOWN_REMOVAL_NS", 3600 * 10**9)

    async def body(node: DurableNode) -> None:
        await node.mkdir("snap1")
        await node.mkdir("snap2")
        for name in ("snap1/config", "snap1/w.pt", "snap2/w.pt"):
            await node.write(name, b"saved")
        await node.drained()
        await node.unlink("snap1/config")
        await node.publisher.keeper.accept("")  # so that only the rule can keep it
        await until(
            lambda: (
                "snap1/config" in node.differences.decisions
                or "snap1/config" not in contents(store)
            )
        )
        await node.unlink("snap1/w.pt")
        await node.rmdir("snap1")
        await node.drained()
        assert set(contents(store)) == {
            "snap1/",
            "snap1/config",
            "snap1/w.pt",
            "snap2/",
            "snap2/w.pt",
        }

    with_node(tmp_path, store, [Rule("**", retain="all")], body)


def test_a_file_that_has_only_lost_its_name_was_not_moved(
    tmp_path: Path, store: MemoryStore
) -> None:
    """The publishing node learns of another node's unlink in two steps: the name, then the link count."""

    async def body(node: DurableNode) -> None:
        await save_and_delete(node, "step_1.pt")
        attr = await node.find("step_1.pt")
        [stored] = node.objects.of(attr.ino)
        with node.index.transaction():
            node.index.delete_dentry(ROOT_INO, b"step_1.pt")
        assert node.index.attr(attr.ino).nlink == 1
        assert node.differences.retention.keeps(stored)

    with_node(tmp_path, store, [], body)
