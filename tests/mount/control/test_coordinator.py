"""How long the coordinator waits for the publishing node, and whose answers it trusts."""

from types import SimpleNamespace

import pytest
import trio
import trio.testing

from mount.node.coordinator import Coordinator
from mount.protocol.answers import Answer, StatusAnswer
from mount.protocol.commands import ANSWER_S
from mount.protocol.errors import NoElectedNode
from mount.protocol.requests import PersistRequest, RestoreRequest


def coordinator_of(leader, execute):
    metadata = SimpleNamespace(catch_up=trio.lowlevel.checkpoint)
    cluster = SimpleNamespace(
        node="a",
        names=SimpleNamespace(leader=leader, peers=None, metadata=metadata, lacks_etcd=False),
    )
    return Coordinator(None, None, cluster, execute)


def run(main):
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_only_restore_may_take_long_on_the_publishing_node():
    async def execute(request, job):
        await trio.sleep(10 * ANSWER_S)
        return Answer()

    async def main():
        coordinator = coordinator_of(SimpleNamespace(is_here=True, node="a", term=1), execute)
        assert await coordinator.require(RestoreRequest()) == Answer()
        with pytest.raises(NoElectedNode):
            await coordinator.require(PersistRequest())

    run(main)


def test_answer_of_an_ended_term_is_asked_for_again():
    leader = SimpleNamespace(is_here=True, node="a", term=1)

    async def execute(request, job):
        answer, leader.term = StatusAnswer({"term": leader.term}), 2
        return answer

    async def main():
        answer = await coordinator_of(leader, execute).require(PersistRequest())
        assert answer.status == {"term": 2}

    run(main)


def new_node(election_s):
    """Returns the coordinator of a node whose cluster has a publishing node after *election_s*."""
    elected_s = trio.current_time() + election_s

    async def ask(request, job, user):
        return StatusAnswer({"pending_objects": 7}) if trio.current_time() > elected_s else None

    coordinator = coordinator_of(SimpleNamespace(is_here=False, node=""), None)
    coordinator._ask_publisher = ask
    return coordinator


def test_status_warns_only_about_a_long_election():
    async def main():
        quick, stuck = new_node(1.0), new_node(600.0)
        assert (await quick.ask_for_uploads())["pending_objects"] == 7
        assert not quick.problem
        await stuck.ask_for_uploads()
        with trio.fail_after(0.01):  # on the mock clock: later commands do not wait again
            await stuck.ask_for_uploads()
        assert "no node is elected" in stuck.problem

    run(main)
