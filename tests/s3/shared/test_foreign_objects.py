"""Objects that another program has written are neither overwritten nor deleted."""

import pytest
import trio

from tests.support.nodes.discovery_node import DiscoveryNode, filled
from tests.support.nodes.durable_node import contents, run

THEIRS = b"updated by its owner"
# other tools keep the metadata when they copy an object of ckptfs
COPIED_META = {"ckptfs-kind": "file", "ckptfs-generation": "1", "ckptfs-mtime-ns": "5"}


async def until_refused_or_done(node) -> None:
    differences = node.differences
    while not node.transfer.caller.troubles and (differences.count() or not differences.is_current):  # noqa: ASYNC110
        await trio.sleep(0.01)


async def check_objects(node) -> None:
    """Does what `ckptfs wait` and the eviction do."""
    await node.parts.uploads.object_check.check(node.objects.all())


ACTIONS = {
    "check": check_objects,
    "unlink": lambda node: node.unlink("d/x"),
    "rename": lambda node: node.rename("d", "e"),
    "chmod": lambda node: node.chmod("d/x", 0o400),
}


@pytest.mark.parametrize("action", ACTIONS)
@pytest.mark.parametrize(("is_saved_here", "meta"), [(False, {}), (True, {}), (True, COPIED_META)])
def test_replaced_object_survives(tmp_path, action, is_saved_here, meta) -> None:
    store = filled({"d/x": b"first"})

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        async with node.running():
            assert await node.read("d/x") == b"first"
            if is_saved_here:
                await node.write("d/x", b"first")
                await node.drained()
            store.put("d/x", THEIRS, meta)
            await ACTIONS[action](node)
            await until_refused_or_done(node)
            assert contents(store)["d/x"] == THEIRS
            is_conflict = action == "chmod" or (action == "check" and meta == COPIED_META)
            assert ("d/x" in node.transfer.caller.troubles) == is_conflict
            assert action != "rename" or contents(store)["e/x"] == b"first"
        node.close()

    run(main)


@pytest.mark.parametrize("name", ["known", "new"])
def test_file_waits_until_the_foreign_object_is_removed(tmp_path, name) -> None:
    store = filled({"known": b"first"})

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        await node.write(name, b"mine")
        store.put(name, THEIRS, {})
        async with node.running():
            await until_refused_or_done(node)
            assert "another program" in node.transfer.caller.troubles[name].reason
            assert contents(store)[name] == THEIRS
            store.delete(name)
            node.publisher.retry_now()
            await node.drained()
            assert contents(store)[name] == b"mine"
        node.close()

    run(main)


@pytest.mark.parametrize("loss", ["answer", "worker", "publishing node"])
def test_copy_that_changes_the_etag_loses_no_file(tmp_path, loss) -> None:
    store = filled({"d/x": b"only copy"})

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        await node.chmod("d/x", 0o400)
        store.plan.fail("copy", when="after")
        if loss != "answer":
            store.plan.fail("copy", skip=1, times=-1)
            async with node.running():
                await until_refused_or_done(node)
            store.plan.clear()
            if loss == "publishing node":  # its successor knows only the key
                with node.index.transaction():
                    node.objects.mark_unsure("d/x", None)
        async with node.running():
            await node.drained()
            await node.rename("d", "e")
            await node.drained()
            assert await node.read("e/x") == b"only copy"
            assert "d/x" not in contents(store)
        node.close()

    run(main)
