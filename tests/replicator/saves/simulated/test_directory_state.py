"""user.ckptfs.state of a directory, on the virtual clock."""

import errno
import os

import pytest

from fs.posix import directory_state
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.network import PEERS, STORE

DATA = bytes(1000)


async def state_of(node, path):
    attr = await node.stat(path)
    try:
        return (await node._call(lambda: node.parts.vfs.directory_state(attr.ino))).decode()
    except OSError as error:
        return errno.errorcode[error.errno]


@pytest.mark.parametrize("flags", [os.O_TRUNC, os.O_EXCL], ids=["hidden", "exclusive"])
def test_a_directory_counts_the_files_of_all_nodes(flags):
    async def story(cluster):
        a, b, c = [await cluster.add() for _ in range(3)]
        await a.makedirs("step/deep")
        assert await state_of(c, "step") == "ENODATA"
        await a.write("step/a", DATA)
        await a.ask("wait", until="replicated")
        await a.open("step2")
        fh = await b.open("step/deep/b", flags)
        b.append(fh, DATA)
        if flags != os.O_EXCL:
            await cluster.sleep(1)
        assert await state_of(c, "step") == "writing"
        await b.close_file(fh)
        await cluster.sleep(2)
        assert [await state_of(node, "step") for node in (a, b, c)] == ["replicated"] * 3

    run(story)


def test_too_few_copies_on_other_nodes_count_as_local():
    async def story(cluster):
        a, b, c = [await cluster.add() for _ in range(3)]
        for node in (b, c):
            node.cut(PEERS)
        await a.write("data/a", DATA)
        attr = await c.stat("data/a")
        assert c.parts.copies.state_of(attr) == "remote"
        assert await state_of(c, "data") == "local"

    run(story)


def test_a_directory_with_a_lost_file_is_lost():
    async def story(cluster):
        a, b = await cluster.add(), await cluster.add()
        await a.write("data/a", DATA)
        await b.write("data/b", DATA)
        b.power_off()
        await cluster.sleep(3 * LEASE_S)
        assert await state_of(a, "data") == "lost"

    run(story, replicas=0)


@pytest.mark.parametrize("settings", [{}, {"cluster": ""}], ids=["cluster", "single"])
def test_a_directory_is_durable_after_its_last_upload(settings):
    async def story(cluster):
        nodes = [await cluster.add() for _ in range(1 if settings else 2)]
        await nodes[0].write("data/a", DATA)
        await nodes[0].ask("wait")
        await nodes[-1].write("data/b", DATA)
        assert await state_of(nodes[0], "data") not in ("durable", "remote")
        await nodes[0].ask("wait")
        await cluster.sleep(2)
        assert {await state_of(node, "data") for node in nodes} == {"durable"}
        nodes[0].cut(STORE)
        await nodes[-1].rename("data", "moved")
        assert not {await state_of(node, "moved") for node in nodes} & {"durable", "remote"}
        nodes[0].heal()
        await nodes[0].ask("wait")
        await cluster.sleep(2)
        assert {await state_of(node, "moved") for node in nodes} == {"durable"}

    run(story, has_store=True, **settings)


def test_a_directory_with_too_many_files_has_no_state(monkeypatch):
    monkeypatch.setattr(directory_state, "MAX_ENTRIES", 3)

    async def story(cluster):
        node = await cluster.add()
        for name in ("a", "sub/b"):
            await node.write(f"data/{name}", DATA)
        assert await state_of(node, "data") != "E2BIG"
        await node.write("data/sub/c", DATA)
        assert await state_of(node, "data") == "E2BIG"

    run(story)
