"""A node that restores etcd's lost data does not wait for itself after an interruption."""

import pytest
import trio

from replicator.cluster.names.restoring import RESTORE_TIMEOUT_S
from replicator.cluster.schema import HISTORY_KEY, HistoryRecord, decode
from tests.support.virtual.cluster import run


@pytest.mark.parametrize("outage_s", [1, 10], ids=["lost answer", "outage"])
@pytest.mark.parametrize("is_job", [False, True], ids=["mount", "job"])
def test_an_interrupted_restore_continues_at_once(outage_s, is_job):
    async def story(cluster):
        def history():
            found = cluster.etcd.model.between(HISTORY_KEY, HISTORY_KEY + b"\0")
            return decode(HistoryRecord, HISTORY_KEY, found[0].value) if found else None

        def answer_and_fail(path, body):
            result = answer(path, body)
            if history() and not history().done and not interrupted.is_set():
                cluster.etcd.is_up = False
                interrupted.set()
            return result

        cluster.is_job = is_job
        node = await cluster.add()
        await node.write("f", b"data")
        await cluster.sleep(5)
        interrupted, answer, cluster.etcd.answer = (
            trio.Event(),
            cluster.etcd.answer,
            answer_and_fail,
        )
        cluster.etcd.lose_data()
        await cluster.until(interrupted.is_set)
        await cluster.sleep(outage_s)
        cluster.etcd.is_up, began_s = True, trio.current_time()
        await cluster.until(lambda: history().done)
        assert trio.current_time() - began_s < RESTORE_TIMEOUT_S / 4
        assert await (await cluster.add()).read("f") == b"data"

    run(story)
