"""A dead member of etcd is not removed while the leader is blocked in a write to it."""

import math
from unittest import mock

import pytest
import trio
import trio.testing

from mount.forming.etcd.member_plan import EtcdMember
from mount.forming.etcd.roster import BLOCKED_S, Roster
from mount.forming.state.state_dir import Address
from replicator.cluster.etcd import Etcd

FOLLOWER, LEADER, DEAD = (
    EtcdMember(0xA0 + n, f"n{n}", Address("127.0.0.1", n), is_learner=False, has_lease=n < 3)
    for n in (1, 2, 3)
)


@pytest.mark.parametrize(
    ("sends_until_s", "fails_from_s", "expected_s"),
    [(math.inf, math.inf, 0), (0, 0, 0), (0, 6, 6), (0, math.inf, BLOCKED_S)],
    ids=["socket has room", "connection refused", "blocked", "blocked for good"],
)
def test_removal_waits_only_for_a_blocked_leader(tmp_path, sends_until_s, fails_from_s, expected_s):
    async def metrics(client):
        assert client.names == "{}:{}".format(*LEADER.address.endpoint)
        now_s = trio.current_time()
        sent = int(min(now_s, sends_until_s) / 0.1) + int(now_s / 1.7)  # with the idle stream
        failed = int(max(now_s - fails_from_s, 0) / 0.1)
        return (
            f'etcd_network_peer_sent_bytes_total{{To="a1"}} {now_s}\n'
            f'etcd_network_peer_sent_bytes_total{{To="a3"}} {sent}\n'
            f'etcd_network_peer_sent_failures_total{{To="a3"}} {failed}\n'
        ).encode()

    async def wait():
        await Roster(tmp_path, FOLLOWER.address).await_unblocked(DEAD, [FOLLOWER, LEADER])
        return trio.current_time()

    with (
        mock.patch("replicator.cluster.etcd.etcd_context", return_value=None),
        mock.patch.object(Etcd, "manage", return_value={"leader": LEADER.id}),
        mock.patch.object(Etcd, "metrics", metrics),
    ):
        waited_s = trio.run(wait, clock=trio.testing.MockClock(autojump_threshold=0))
    assert expected_s <= waited_s < expected_s + 1
