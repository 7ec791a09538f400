"""Names that change between file and directory, on a store where a file and a directory cannot share a name."""

import contextlib
import random
import stat
from pathlib import Path

import pytest
import trio

from fs.errors import FsError
from fs.storage.directory.store import DirectoryStore
from tests.support.nodes.discovery_node import DiscoveryNode
from tests.support.nodes.durable_node import DurableNode, contents, run

NAMES = ("a", "b", "a/a", "a/b", "b/a", "a/a/a")


async def apply(node: DurableNode, step: str) -> None:
    command, *paths = step.split()
    if command == "write":
        await node.write(paths[0], paths[1].encode())
        return
    call = {
        "mv": node.rename,
        "rm": node.unlink,
        "rmdir": node.rmdir,
        "mkdir": node.mkdir,
        "ln": node.link,
    }[command]
    await call(*paths)  # type: ignore[operator]


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    (tmp_path / "tier").mkdir()
    return DirectoryStore(str(tmp_path / "tier"))


@pytest.mark.parametrize(
    "steps",
    [
        ["rm a", "mkdir a", "write a/f new"],
        ["rm a", "rm d/f", "rmdir d", "mkdir a", "write a/f 1", "write d 2"],
        ["mv a t", "mkdir a", "mv t a/f"],
        ["mv d/f t", "rmdir d", "mv t d"],
        ["write x 1", "rm x", "mv d/f t", "rmdir d", "mv t d", "mv a t", "mkdir a", "mv t a/a"],
        ["mv a t", "mv d a", "mv t d"],
    ],
    ids="; ".join,
)
def test_files_and_directories_can_take_each_others_names(
    tmp_path: Path, store: DirectoryStore, steps: list[str]
) -> None:
    async def main() -> None:
        node = DurableNode(tmp_path, store)
        for step in ("write a old", "mkdir d", "write d/f deep"):
            await apply(node, step)
        async with node.running():
            await node.drained()
        for step in steps:
            await apply(node, step)
        async with node.running():
            await node.drained()
        assert contents(store) == await node.tree()
        node.close()

    run(main)


def test_evicted_files_survive_a_swap_with_a_directory(
    tmp_path: Path, store: DirectoryStore
) -> None:
    """Each object must be deleted before the other one can take its name, but no other copy exists."""
    store.put("a", b"old", {})
    store.put("d/f", b"deep", {})

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        for step in ("mv a t", "mv d a", "mv t d"):
            await apply(node, step)
        async with node.running():
            await node.drained()
            assert await node.read("d") == b"old"
            assert await node.read("a/f") == b"deep"
        assert contents(store) == {"a/": b"", "a/f": b"deep", "d": b"old"}
        node.close()

    run(main)


async def is_possible(node: DurableNode, step: str) -> bool:
    """Returns whether the kernel would send such a request to the filesystem."""
    command, *paths = step.split()
    names = paths[:1] if command == "write" else paths
    for name in names:
        parent = await node.find(name.rpartition("/")[0])
        if parent is None or not stat.S_ISDIR(parent.mode):
            return False
    found = await node.find(names[0])
    if command == "write":
        return found is None or stat.S_ISREG(found.mode)
    if command == "mkdir" or found is None:
        return command == "mkdir"
    is_directory = stat.S_ISDIR(found.mode)
    if command == "ln":
        return not is_directory
    target = await node.find(names[-1])
    return not names[-1].startswith(names[0] + "/") and (
        target is None or stat.S_ISDIR(target.mode) == is_directory
    )


def random_step(rng: random.Random) -> str:
    command = rng.choice(["write", "write", "mkdir", "mkdir", "rm", "rmdir", "mv", "mv", "ln"])
    one, two = rng.choice(NAMES), rng.choice(NAMES)
    if command == "write":
        return f"write {one} {rng.randrange(1000)}"
    return f"{command} {one} {two}" if command in ("mv", "ln") else f"{command} {one}"


@pytest.mark.parametrize("seed", range(12))
def test_the_store_matches_after_random_changes_of_names(
    tmp_path: Path, store: DirectoryStore, seed: int
) -> None:
    rng = random.Random(seed)
    done: list[str] = []

    async def main() -> None:
        node = DurableNode(tmp_path, store)
        async with node.running():
            for _ in range(60):
                step = random_step(rng)
                if not await is_possible(node, step):
                    continue
                with contextlib.suppress(FsError):
                    await apply(node, step)
                    done.append(step)
                if rng.random() < 0.15:
                    await trio.sleep(rng.random() * 0.01)
                if rng.random() < 0.05:
                    await node.drained()
                    done.append("drained")
            await node.drained()
        assert contents(store) == await node.tree(), done
        node.close()

    try:
        run(main)
    except BaseException:
        print(f"seed {seed}:", "; ".join(done))
        raise
