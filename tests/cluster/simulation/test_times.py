"""utimensat(2) on a node of a cluster."""

import pytest

from fs.types import Change
from tests.support.virtual.cluster import run
from tests.support.virtual.network import ETCD
from tests.support.virtual.node import ROOT


@pytest.mark.parametrize("is_offline", [False, True])
def test_atime_stays_on_the_node_that_set_it(is_offline):
    async def story(cluster):
        node, other = await cluster.add(), await cluster.add()
        await node.write("directory/file", b"contents")
        await other.write("remote", b"contents")
        await node.symlink("directory", "link")
        paths = [*await node.walk(), ""]
        if is_offline:
            node.cut(ETCD)

        async def set_times(path, **times):
            ino = (await node.stat(path)).ino
            await node.worker.call(node.parts.vfs.setattr, ino, Change(**times), ROOT)

        async def times():
            return {(attr.atime_ns, attr.mtime_ns) for attr in [await node.stat(p) for p in paths]}

        for change, expected in [
            ({"atime_ns": 1, "mtime_ns": 2}, (1, 2)),
            ({"atime_ns": 3}, (3, 2)),
            ({"mtime_ns": 4}, (3, 4)),
        ]:
            for path in paths:
                await set_times(path, **change)
            assert await times() == {expected}
        if not is_offline:
            for path in paths:
                await other.chmod(path, 0o700)
            await cluster.sleep(5)
            assert await times() == {(3, 4)}

    run(story)
