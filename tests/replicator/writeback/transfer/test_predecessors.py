"""The store loses the old name of a changed file before it gets the new one."""

import os
import random

import pytest

from fs.storage.directory.acls import ACCESS_ACL
from fs.storage.directory.store import DirectoryStore
from tests.mount.test_store_rights import facts, random_acl
from tests.support.virtual.cluster import run


@pytest.mark.parametrize("crashes", [False, True])
def test_file_keeps_its_rights_or_gets_those_of_all_users(tmp_path, crashes):
    async def story(cluster):
        cluster.store = DirectoryStore(str(tmp_path))
        node = await cluster.add()
        for name in ("secret", "public"):
            await node.write(name, b"old")
            await cluster.until((tmp_path / name).exists)
        os.setxattr(tmp_path / "secret", ACCESS_ACL, random_acl(random.Random(1), (0,)))
        os.chmod(tmp_path / "secret", 0o640)
        await cluster.sleep(60)
        before, handles = {name: facts(tmp_path / name) for name in ("secret", "public")}, []
        for name in before:
            handles.append(await node.open(name))
            await node.rename(name, f"{name}.old")
            await node.write(name, b"next")
        await cluster.until(lambda: all((tmp_path / one).read_bytes() == b"next" for one in before))
        assert not list(tmp_path.glob("*.old"))
        if crashes:
            node.kill()
            await node.mount()
            before["secret"] = 0, 0, "0o100600", b""
        for name in before:
            await node.write(f"{name}.old", b"new")
        for handle in () if crashes else handles:
            await node.close_file(handle)
        await cluster.until(lambda: len(list(tmp_path.glob("*.old"))) == 2)
        assert {name: facts(tmp_path / f"{name}.old") for name in before} == before
        assert not node.parts.core.index.notes("former/")

    run(story, has_store=True, cluster="")


def test_next_elected_node_widens_no_right(tmp_path):
    async def story(cluster):
        cluster.store = DirectoryStore(str(tmp_path))
        nodes = [await cluster.add() for _ in range(3)]
        elected = await cluster.elected()
        node = next(one for one in nodes if one is not elected)
        for name in ("secret", "public"):
            await node.write(name, b"old")
            await cluster.until((tmp_path / name).exists)
        os.setxattr(tmp_path / "secret", ACCESS_ACL, random_acl(random.Random(1), (0,)))
        os.chmod(tmp_path / "secret", 0o640)
        await cluster.sleep(60)
        for name in ("secret", "public"):
            await elected.open(name)
            await elected.rename(name, f"{name}.old")
            await elected.write(name, b"next")
            await cluster.until(lambda name=name: (tmp_path / name).read_bytes() == b"next")
        assert not list(tmp_path.glob("*.old"))
        elected.kill()
        await cluster.sleep(60)
        for name in ("secret", "public"):
            await node.write(f"{name}.old", b"new")
        await cluster.until(lambda: len(list(tmp_path.glob("*.old"))) == 2)
        assert facts(tmp_path / "secret.old") == (0, 0, "0o100600", b"")
        assert facts(tmp_path / "public.old") == (0, 0, "0o100644", b"")

    run(story, has_store=True)


def test_overwritten_file_keeps_its_extended_attributes(tmp_path):
    async def story(cluster):
        cluster.store = DirectoryStore(str(tmp_path))
        node = await cluster.add()
        for name in ("overwritten", "replaced"):
            await node.write(name, b"old")
            await node.ask("wait")
            os.setxattr(tmp_path / name, "user.origin", b"lab")
        await node.write("overwritten", b"newer")
        await node.write("new", b"newer")
        await node.rename("new", "replaced")
        await node.ask("wait")
        assert os.getxattr(tmp_path / "overwritten", "user.origin") == b"lab"
        assert "user.origin" not in os.listxattr(tmp_path / "replaced")

    run(story, has_store=True, cluster="")
