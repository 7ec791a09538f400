"""The members of a cluster's own etcd: node loss, replacement, a lost quorum, and unmounts."""

import os
import random
import re
import shlex
import shutil
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from mount.forming.etcd import member_plan
from mount.forming.etcd.member_plan import EtcdMember
from mount.forming.etcd.own_member import quorum_advice
from mount.forming.state.state_dir import Address
from tests.mount.forming.conftest import Node
from tests.support.waiting import DEADLINE, DEADLINE_S, wait_until


def wait_for_text(reader: Node, name: str, text: str) -> None:
    def has_text() -> bool:
        try:
            return (reader.path / name).read_text() == text
        except OSError:
            return False

    wait_until(has_text, f"node {reader.name} reads {name}", 0.2)


@pytest.mark.mount
@pytest.mark.services
@pytest.mark.timed
def test_cluster_outlives_its_first_node_and_its_quorum(node, tmp_path):
    a, b, c, d = map(node, "abcd")
    token, store, config = tmp_path / "token", tmp_path / "store", tmp_path / "a.toml"
    store.mkdir()
    config.write_text('lease_s = 5\nreplicas = 2\n[[rules]]\npath = "*.tmp"\npersist = "never"\n')
    a.start("--new-cluster", "--token-file", token, "--durable", store, "--config", config)
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda each: each.join(a, token), (b, c)))
    a.wait_for_members("abc")
    (a.path / "first").write_text("from a")
    a.mount.cli("wait", str(a.path / "first"), "--timeout", DEADLINE)

    a.kill()
    d.join(b, token)
    d.wait_for_members("bcd")
    wait_for_text(d, "first", "from a")
    status = d.mount.status()
    assert (status["durable"]["tier"], status["cluster"]["replicas"]) == (f"file://{store}", 2)
    assert "*.tmp" in d.mount.cli("config", "show", str(d.path)).stdout
    assert "differ" not in str(status["warnings"])
    refused = d.mount.cli("recover-quorum", str(d.path), check=False)
    assert refused.returncode == 1 and "nothing to recover" in refused.stderr

    b.kill()
    c.kill()
    wait_until(lambda: not d.agent()["has_quorum"], "d notices the loss", 0.2)
    writer = subprocess.Popen(["sh", "-c", 'printf "without a quorum" >"$0"', d.path / "second"])
    printed = " ".join(d.mount.cli("status", str(d.path)).stdout.split())
    assert "you need not act" in printed and "recover-quorum" not in printed
    advice = quorum_advice(d.state, str(d.path), f"ckptfs recover-quorum {d.path}")  # if that fails
    command = re.search(r"run: ckptfs (recover-quorum \S+)", advice)
    assert command, advice
    d.mount.cli(*shlex.split(command[1]))
    assert d.mount.status()["cluster"]["etcd"] == "reachable"
    d.wait_for_members("d")
    assert writer.wait(DEADLINE_S) == 0

    # b returns with the database of the old quorum, and without a token
    token.unlink()
    b.join(d, token)
    b.wait_for_members("bd")
    wait_for_text(b, "second", "without a quorum")
    wait_for_text(b, "first", "from a")


@pytest.mark.long
@pytest.mark.mount
@pytest.mark.services
def test_etcd_survives_kills_and_unmounts_of_its_nodes(node):
    a, b = map(node, "ab")
    token = a.start("--new-cluster")["token_file"]
    (a.path / "kept").mkdir()
    for process in ("etcd_pid", "agent_pid"):
        before = a.agent()
        os.kill(before[process], signal.SIGKILL)
        wait_until(
            lambda old=before["etcd_pid"]: a.agent()["etcd_pid"] not in (None, old),
            f"another etcd after the kill of {process}",
            0.2,
        )
    b.join(a, token)
    b.wait_for_members("ab")

    a.mount.cli("umount", str(a.path), "--discard", "--force", "--timeout", DEADLINE)
    assert not a.state.path.exists() and not a.mount.pids()
    b.wait_for_members("b")

    # after a reboot: the memory is empty, and the state directory has the cluster
    b.mount.cli("umount", str(b.path), "--timeout", DEADLINE)
    b.start("--join", a.answer["join"], "--set-aside")
    assert os.listdir(b.path) == ["kept"]


@pytest.mark.long
@pytest.mark.mount
@pytest.mark.services
def test_a_survivor_without_a_store_brings_its_files_into_a_new_cluster(node):
    *members, survivor = map(node, "abcd")
    token = members[0].start("--new-cluster")["token_file"]
    for one in members[1:]:
        one.join(members[0], token)
    members[0].wait_for_members("abc")
    survivor.join(members[0], token)
    (survivor.path / "model.pt").write_text("weights")
    for one in members:
        one.kill()
    survivor.mount.cli("umount", str(survivor.path), "--no-drain", check=False)
    shutil.rmtree(survivor.state.path)
    survivor.start("--new-cluster")
    assert (survivor.path / "model.pt").read_text() == "weights"


def random_members(rng: random.Random) -> tuple[list[EtcdMember], set[int]]:
    members = [
        EtcdMember(n, f"n{n}", Address(f"10.0.0.{n}", 9470), rng.random() < 0.2, rng.random() < 0.7)
        for n in range(1, rng.randint(2, 5))
    ]
    return members, {member.id for member in members if rng.random() < 0.7}


def has_quorum(members: list[EtcdMember], answering: set[int]) -> bool:
    voters = member_plan.voters(members)
    return 2 * sum(member.id in answering for member in voters) > len(voters)


def test_no_step_of_a_change_loses_the_quorum():
    rng, entries, exits = random.Random(32), 0, 0
    for _ in range(3000):
        members, answering = random_members(rng)
        own = Address(f"10.0.0.{rng.randint(1, 9)}", 9470)
        is_exit = rng.random() < 0.5
        if not is_exit:
            answering -= {member.id for member in members if member.address == own}
        if not has_quorum(members, answering):
            continue
        if is_exit:
            change = member_plan.plan_exit(members, answering, members[0].id)
            exits += members[0] in change.remove
        else:
            change = member_plan.plan_entry(members, answering, own)
            entries += change.add
            for member in member_plan.voters(change.remove):
                assert member.id not in answering
                assert not member.has_lease or member.address == own
        for member in change.remove:
            members.remove(member)
            assert has_quorum(members, answering)
        if change.add:
            assert (
                members == member_plan.voters(members) and len(members) < member_plan.WANTED_VOTERS
            )
            assert own not in [member.address for member in members]
    assert min(entries, exits) > 100
