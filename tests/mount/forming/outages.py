"""Long scenarios with a cluster's own etcd, not in the default suite: pytest tests/mount/forming/outages.py"""

import os
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from mount.forming import own_address
from tests.mount.forming.conftest import Node
from tests.support.waiting import DEADLINE, NEVER_S, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.services, pytest.mark.slow]


def at_once(work, nodes) -> None:
    with ThreadPoolExecutor(len(nodes)) as pool:
        list(pool.map(work, nodes))


def start_cluster(node, names: str) -> list[Node]:
    first, *others = nodes = list(map(node, names))
    token = first.start("--new-cluster")["token_file"]
    at_once(lambda other: other.join(first, token), others)
    (first.path / "kept").mkdir()
    return nodes


def reboot(nodes: list[Node]) -> None:
    """Mounts all nodes with their first commands, and with empty memory."""
    join = ("--join", nodes[0].answer["join"])
    at_once(
        lambda one: one.start("--set-aside", *(("--new-cluster",) if one is nodes[0] else join)),
        nodes,
    )


def umount(one: Node) -> None:
    one.mount.cli("umount", str(one.path), "--timeout", DEADLINE)


def live_members(one: Node) -> str:
    return "".join(member["node"] for member in one.agent()["members"] if member["alive"])


def test_cluster_returns_after_its_members_have_moved(node):
    nodes = start_cluster(node, "abcde")
    members = live_members(nodes[-1])
    assert len(members) == 3
    for one in sorted(nodes, key=lambda one: one.name not in members):
        umount(one)
    assert sum(one.state.has_etcd_data() for one in nodes) == 1
    reboot(nodes)
    assert [os.listdir(one.path) for one in nodes] == [["kept"]] * 5
    at_once(umount, nodes)
    assert any(one.state.has_etcd_data() for one in nodes)


def test_cluster_returns_after_a_power_failure(node):
    a, b, c = nodes = start_cluster(node, "abc")
    at_once(Node.kill, nodes)
    reboot(nodes)
    c.wait_for_members("abc")

    at_once(Node.kill, nodes)
    b.mount.cli("recover-quorum", str(b.path), "--state-dir", str(b.state.path))
    b.start("--join", a.answer["join"], "--set-aside")
    assert os.listdir(b.path) == ["kept"]
    (b.path / "new").mkdir()
    # two former members, which would have a quorum of their own
    at_once(lambda one: one.start("--new-cluster", "--set-aside"), [a, c])
    assert [sorted(os.listdir(one.path)) for one in nodes] == [["kept", "new"]] * 3
    b.wait_for_members("abc")


@pytest.mark.parametrize("fault", ["hangs", "is damaged"])
def test_a_broken_member_is_made_again(node, fault):
    a, b, _ = start_cluster(node, "abc")
    b.wait_for_members("abc")
    before = b.state.config().member_id
    if fault == "is damaged":
        for path in (b.state.etcd_data / "member/wal").glob("*.wal"):
            shutil.copyfile(__file__, path)
    os.kill(b.agent()["etcd_pid"], signal.SIGSTOP if fault == "hangs" else signal.SIGKILL)
    wait_until(
        lambda: b.state.config().member_id not in (0, before), "a new member", 0.5, limit_s=NEVER_S
    )
    a.wait_for_members("abc")
    assert os.listdir(b.path) == ["kept"]


def test_cluster_returns_after_all_addresses_have_changed(node):
    a, b = nodes = start_cluster(node, "ab")
    b.wait_for_members("ab")
    at_once(Node.kill, nodes)
    for number, one in enumerate(nodes, 100):
        old = one.state.config().address.host
        new = f"{old.rpartition('.')[0]}.{number}"
        one.options = tuple(new if word == old else word for word in one.options)
        if one is a:  # `recover-quorum` does this for an address that the machine has lost
            own_address.keep_or_move(a.state, new)
    a.mount.cli("recover-quorum", str(a.path), "--state-dir", str(a.state.path))
    a.start("--new-cluster", "--set-aside")
    a.mount.cli("recover-quorum", str(a.path), "--force")
    b.start("--join", a.answer["join"], "--set-aside")
    b.wait_for_members("ab")
    assert os.listdir(b.path) == ["kept"]
