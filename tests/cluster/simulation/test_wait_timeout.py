"""`ckptfs wait --timeout` ends in time, whatever does not answer."""

import contextlib
from unittest import mock

import pytest
import trio

from mount.cli import files
from mount.control.handlers.uploads import Unconfirmed
from mount.control.protocol.errors import NoElectedNode
from tests.support.virtual.cluster import run
from tests.support.virtual.network import ETCD, PEERS, STORE

TIMEOUT_S, MARGIN_S = 30, 6


def _lag(cluster, publisher):
    publisher.parts.kind.names.metadata.catch_up = trio.sleep_forever


FAULTS = {
    "publisher lags": _lag,
    "publisher is silent": lambda cluster, publisher: publisher.cut(PEERS),
    "store is silent": lambda cluster, publisher: publisher.cut(STORE),
    "etcd is silent": lambda cluster, publisher: [node.cut(ETCD) for node in cluster.nodes],
}


@pytest.mark.parametrize("fault", FAULTS)
def test_wait_keeps_its_timeout(fault):
    async def story(cluster):
        publisher, node = await cluster.add(), await cluster.add()
        assert await cluster.elected() is publisher
        await node.write("run/step_1.pt", b"weights")
        assert not (await node.ask("wait", timeout_s=TIMEOUT_S)).timed_out
        FAULTS[fault](cluster, publisher)
        began_s = trio.current_time()
        with contextlib.suppress(NoElectedNode):
            answer = await node.ask("wait", timeout_s=TIMEOUT_S)
            assert answer.timed_out and answer.unsaved
        assert TIMEOUT_S <= trio.current_time() - began_s < TIMEOUT_S + MARGIN_S

    run(story, has_store=True)


def test_wait_asks_a_silent_service_for_one_path_only(monkeypatch):
    ask = mock.Mock(return_value=Unconfirmed({}).answer)
    monkeypatch.setattr(files, "ask_about", ask)
    monkeypatch.setattr(files, "_with_link_targets", list)
    status = files.wait_for(("a", "b"), "durable", TIMEOUT_S, quiet=True, as_json=False)
    assert (status, ask.call_count) == (files.EXIT_TIMED_OUT, 1)
