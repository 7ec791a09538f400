"""A read-only mount follows a writer, and only reads the store."""

import errno
import itertools
import random
import stat

import pytest

from fs.errors import FsError
from fs.metadata import following_catalog
from fs.metadata.store_identity import WrongStore, adopt, adopt_read_only
from fs.storage.aliases import AliasedStore
from fs.storage.base import StoreRefused
from tests.support.nodes.discovery_node import DiscoveryNode, filled
from tests.support.nodes.durable_node import contents, run
from tests.support.nodes.memory_store import MemoryStore


def follower(directory, store):
    return DiscoveryNode(directory, store, claim=None)


@pytest.mark.parametrize("seed", range(5))
def test_reader_follows_random_changes(tmp_path, monkeypatch, seed) -> None:
    monkeypatch.setattr(following_catalog, "FRESH_S", 0.0)
    rng, store = random.Random(seed), filled({}, page_size=2)

    def random_path():
        return "/".join(rng.choices(["a", "a.b", "c"], k=rng.randint(1, 3)))

    async def main() -> None:
        node = follower(tmp_path, store)
        async with node.running():
            for _ in range(30):
                path = random_path()
                for key in contents(store):
                    if f"{key}/".startswith(f"{path}/") or path.startswith(f"{key}/"):
                        store.delete(key)
                if rng.random() < 0.8:
                    store.put(path, rng.randbytes(rng.randint(1, 9)), {})
                    if rng.random() < 0.5:
                        assert await node.read(path) == contents(store)[path]
                if rng.random() < 0.4:
                    tree = await node.everything()
                    files = [key for key, attr in tree.items() if stat.S_ISREG(attr.mode)]
                    assert {key: await node.read(key) for key in files} == contents(store)
                    assert len(node.objects.all()) == len(tree)
        node.close()

    run(main)


def test_new_files_appear_at_once(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(following_catalog, "FRESH_S", 3600.0)
    store = filled({"step_1/a": b"1"})

    async def main() -> None:
        node = follower(tmp_path, store)
        assert await node.names("step_1") == ["a"] and await node.find("step_1/b") is None
        store.put("step_1/b", b"2", {})
        store.put("step_1/c", b"3", {})
        assert await node.find("step_1/b") and await node.names("step_1") == ["a", "b", "c"]
        node.close()

    run(main)


def test_directory_that_replaces_a_listed_file_is_found(tmp_path) -> None:
    store = filled({"d/last": b"1"})

    async def main() -> None:
        node = follower(tmp_path, store)
        assert await node.names("d") == ["last"]
        store.delete("d/last")
        store.put("d/last/model", b"2", {})
        assert await node.find("d/last/model")
        node.close()

    run(main)


def test_reader_gives_no_old_answer_during_an_outage(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(following_catalog, "FRESH_S", 0.0)
    store = filled({"d/known": b"1"})

    async def main() -> None:
        node = follower(tmp_path, store)
        async with node.running():
            assert await node.names("d") == ["known"] and await node.read("d/known") == b"1"
            store.plan.fail(times=-1, error=StoreRefused("denied"))
            for path in ("d/known", "unknown"):
                with pytest.raises(FsError) as raised:  # this node has a timeout
                    await node.find(path)
                assert raised.value.errno == errno.EIO
        node.close()

    run(main)


def test_arena_with_changes_is_not_mounted_read_only(tmp_path) -> None:
    async def main() -> None:
        node = DiscoveryNode(tmp_path, filled({}))
        adopt(node.index, "memory:")
        await node.write("only here", b"1")
        with pytest.raises(WrongStore, match="would drop them"):
            adopt_read_only(node.index, "memory:")
        async with node.running():
            await node.drained()
        adopt_read_only(node.index, "memory:")
        node.close()

    run(main)


def test_reader_follows_the_links_and_markers_of_other_tools(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(following_catalog, "FRESH_S", 0.0)
    store = MemoryStore(is_like_ceph=True, now_ns=itertools.count(step=10**9).__next__)
    store.put("run", b"", {})

    async def main() -> None:
        node = follower(tmp_path, AliasedStore(store))
        assert stat.S_ISREG((await node.find("run")).mode)
        for target in ("step_1", "step_2"):
            store.put("run/geesefs", b"", {"--symlink-target": target})
            store.put("run/s3fs", target.encode(), {"mode": str(0o120777)})
            store.put("run/rclone.rclonelink", target.encode(), {})
            for name in ("geesefs", "s3fs", "rclone"):
                assert await node.readlink(f"run/{name}") == target.encode()
        assert await node.names("run") == ["geesefs", "rclone", "s3fs"]
        node.close()

    run(main)
