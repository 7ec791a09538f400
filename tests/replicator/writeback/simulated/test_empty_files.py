"""An empty file is stored however it was created, because it may be a claim or a marker. On the virtual clock."""

import os

import pytest
import trio

from fs.types import FH_INO_MASK
from tests.support.virtual.cluster import run


@pytest.mark.parametrize("flags", [os.O_EXCL, os.O_EXCL | os.O_TRUNC, os.O_TRUNC, os.O_APPEND, 0])
def test_empty_file_of_a_cluster_is_stored(flags):
    async def story(cluster):
        nodes = [await cluster.add() for _ in range(2)]
        for number, node in enumerate(nodes):
            handle = await node.open(f"task-{number}.claim", flags)
            node.parts.vfs.open_files.plain_writers.add(handle & FH_INO_MASK, "edited")
            await node.close_file(handle)
        with trio.fail_after(60):
            await nodes[0].ask("wait")
        assert {"task-0.claim", "task-1.claim"} <= {*cluster.store._objects}

    run(story, has_store=True)
