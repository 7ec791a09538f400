"""Nodes that leave the cluster: drain, unmount, SIGTERM and preemption; and `ckptfs whatif`."""

import os
import signal
import time
from pathlib import Path

from mount.system.exit_status import EXIT_NOT_DURABLE
from tests.cluster.conftest import NodeMaker
from tests.cluster.replication.test_copies import cluster_of, members_of, state, wait_replicated
from tests.support.harness import REPO_ROOT, pid_alive
from tests.support.waiting import DEADLINE, NEVER_S, wait_until

MIB = 1 << 20


def test_draining_a_node_loses_no_files(nodes: NodeMaker) -> None:
    nodes.settings += f"lease_s = {NEVER_S}\n"
    one, two, _ = (nodes.add(name, "--replicas", "0") for name in "abc")
    wait_until(lambda: len(members_of(one)) == 3, "all nodes")
    data = {f"f{number}": os.urandom(MIB + number) for number in range(5)}
    for name, content in data.items():
        (one.path / name).write_bytes(content)
    (two.path / "of-b").write_bytes(b"b")
    result = one.cli("whatif", str(one.path), "--lose", "a", check=False)
    assert result.returncode == EXIT_NOT_DURABLE
    assert "5 files" in result.stdout
    assert "f3" in result.stdout
    assert one.cli("whatif", str(one.path), "--lose", "c").stdout.endswith(
        "no file would be lost\n"
    )
    both = one.cli("whatif", str(one.path), "--lose", "a", "--lose", "c", check=False)
    assert (both.returncode, both.stdout) == (6, result.stdout.replace("without a", "without a,c"))
    unknown = one.cli("whatif", str(one.path), "--lose", "nobody", check=False)
    assert "no such node: nobody" in unknown.stderr
    one.cli("drain", str(one.path), "--timeout", DEADLINE)
    assert not os.path.ismount(one.path)
    # at once, not only when its lease expires
    wait_until(lambda: set(members_of(two)) == {"b", "c"}, "removal of node a")
    nodes.agree(data)
    two.cli("umount", str(two.path))
    for mount in (one, two):  # node c has all files
        mount.cli("umount", mount.name, "--discard")


def test_last_node_cannot_be_drained(nodes: NodeMaker) -> None:
    one = nodes.add("a")
    (one.path / "only").write_bytes(b"only")
    done = one.cli("drain", str(one.path), "--timeout", "5s", check=False)
    assert done.returncode == EXIT_NOT_DURABLE
    assert "only" in done.stderr
    assert (one.path / "only").read_bytes() == b"only"
    refused = one.cli("umount", str(one.path), "--discard", "--drain-timeout", "1s", check=False)
    assert refused.returncode == EXIT_NOT_DURABLE
    assert (one.path / "only").read_bytes() == b"only"
    kept = one.cli("umount", str(one.path), "--drain-timeout", "1s", check=False)
    assert kept.returncode == EXIT_NOT_DURABLE
    assert "only" in kept.stderr
    refused = one.cli("umount", one.name, "--discard", check=False)
    assert refused.returncode == EXIT_NOT_DURABLE
    assert "1 of its changes is on no other node (the first: only)" in refused.stderr
    nodes.remount(one, "a")
    assert (one.path / "only").read_bytes() == b"only"


def test_sigterm_drains_within_the_grace_period(nodes: NodeMaker) -> None:
    nodes.settings = "stop_grace_s = 20.0\nreplicas = 0\n"
    one, two = map(nodes.add, "ab")
    wait_until(lambda: len(members_of(one)) == 2, "both nodes")
    data = os.urandom(8 * MIB)
    (one.path / "f").write_bytes(data)
    pid = one.supervisor_pid
    with open(one.path / "log", "w") as job:
        os.kill(pid, signal.SIGTERM)
        time.sleep(1.5)
        # the job gets SIGTERM at the same time, and saves once more
        (one.path / "emergency").write_bytes(data)
        job.write("saved")
    wait_until(lambda: not pid_alive(pid), "exit of the supervisor")
    assert (two.path / "f").read_bytes() == data
    assert (two.path / "emergency").read_bytes() == data
    assert cluster_of(two)["lost_files"] == 0


def test_new_files_are_replicated_after_a_preemption_notice(
    nodes: NodeMaker, tmp_path: Path
) -> None:
    notice = tmp_path / "notice"
    # runs with the unchanged environment of `ckptfs mount`
    command = f"test $PYTHONPATH = {REPO_ROOT} && test -e {notice}"
    nodes.settings = f'preemption_command = "{command}"\n'
    one = nodes.add("a", "--replicas", "0")
    nodes.settings = ""
    two = nodes.add("b", "--replicas", "0")
    (one.path / "before").write_bytes(b"before" * MIB)
    notice.touch()
    wait_until(lambda: members_of(two)["a"]["leaving"], "the notice")
    (one.path / "emergency").write_bytes(b"after" * MIB)

    def whatif_status() -> int:
        return two.cli("whatif", str(two.path), "--lose", "a", check=False).returncode

    wait_until(lambda: whatif_status() == 0, "replicas of all files", interval_s=0.2)
    one.kill_supervisor()
    assert (two.path / "before").read_bytes() == b"before" * MIB
    assert (two.path / "emergency").read_bytes() == b"after" * MIB


def test_commands_in_a_cluster_without_an_object_store(nodes: NodeMaker) -> None:
    one, two = nodes.add("a"), nodes.add("b")
    wait_until(lambda: len(members_of(one)) == 2, "both nodes")
    with open(one.path / "f", "wb") as file:
        file.write(b"f" * MIB)
        file.flush()
        assert state(one.path / "f") == "writing"
    wait_replicated(one.path, mount=one)
    assert state(one.path / "f") == state(two.path / "f") == "replicated"
    digest = os.getxattr(one.path / "f", "user.ckptfs.digest")
    assert digest == os.getxattr(two.path / "f", "user.ckptfs.digest")
    status = one.cli("status", str(one.path)).stdout
    assert "node a: 2 nodes" in status
    for command in ("persist", "unsaved"):
        refused = one.cli(command, str(one.path), check=False)
        assert "no store" in refused.stderr
    late = one.cli("wait", str(one.path), "--until", "durable", check=False)
    assert "no store" in late.stderr
