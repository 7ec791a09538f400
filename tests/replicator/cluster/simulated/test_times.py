"""Times and modes of files on a node of a cluster."""

import os
import stat

import pytest

from fs.types import Change, Op
from tests.support.virtual.cluster import run
from tests.support.virtual.node import ROOT


def test_atime_stays_on_the_node_that_set_it():
    async def story(cluster):
        node, other = await cluster.add(), await cluster.add()
        await node.write("directory/file", b"contents")
        await other.write("remote", b"contents")
        await node.symlink("directory", "link")
        paths = [*await node.walk(), ""]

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
        for path in paths:
            await other.chmod(path, 0o700)
        await cluster.sleep(5)
        assert await times() == {(3, 4)}

    run(story)


@pytest.mark.parametrize("data", [b"", b"new"])
@pytest.mark.parametrize("how", ["append", "O_TRUNC", "ftruncate", "truncate"])
@pytest.mark.parametrize(("uid", "mode"), [(0, 0o6777), (1000, 0o777)])
def test_changed_contents_move_ctime_and_drop_privileges(how, data, uid, mode):
    async def story(cluster):
        node, other = await cluster.add(), await cluster.add()
        await other.write("file", b"contents")
        await other.chmod("file", 0o6777)
        await cluster.sleep(5)
        before, op = await node.stat("file"), Op(uid, uid)

        async def truncate():
            await node.worker.call(node.parts.vfs.setattr, before.ino, Change(size=1), op)

        if how == "truncate":
            await truncate()
        fh = await node.open("file", os.O_TRUNC if how == "O_TRUNC" else os.O_APPEND, op)
        if how == "ftruncate":
            await truncate()
        if data or how == "append":
            node.append(fh, data or b"more")
        await node.close_file(fh)
        await cluster.sleep(5)
        for each in (node, other):
            now = await each.stat("file")
            assert stat.S_IMODE(now.mode) == mode
            assert now.ctime_ns >= now.mtime_ns > before.ctime_ns

    run(story)


def test_a_directory_takes_the_same_mtime_again():
    """As each `rsync -a` into it sets it."""

    async def story(cluster):
        node, other = await cluster.add(), await cluster.add()
        for name in ("first", "second"):
            await node.write(f"directory/{name}", b"contents")
            ino = (await node.stat("directory")).ino
            await node.worker.call(node.parts.vfs.setattr, ino, Change(mtime_ns=7), ROOT)
        await cluster.sleep(60)
        assert [(await each.stat("directory")).mtime_ns for each in (node, other)] == [7, 7]

    run(story)
