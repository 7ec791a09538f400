"""Training frameworks on several nodes. Each process uses the mount of its own node."""

import json
import os
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.conftest import NodeMaker
from tests.cluster.replication.test_copies import members_of, wait_replicated
from tests.frameworks import lib
from tests.frameworks.conftest import _environment, torch
from tests.frameworks.test_worker_killed import Killer
from tests.support.harness import REPO_ROOT
from tests.support.waiting import wait_until

pytestmark = pytest.mark.frameworks
_ = torch, _environment

MAKER = """
import os, sys
root, rounds = sys.argv[1], int(sys.argv[2])
for number in range(rounds):
    path = f"{root}/{number % 7}/deep/er/{number}"
    os.makedirs(path, exist_ok=True)
    fd = os.open(f"{path}/{os.getpid()}", os.O_CREAT | os.O_EXCL | os.O_WRONLY)
    os.close(fd)
"""


@pytest.mark.long
def test_distributed_checkpoints_on_several_nodes(torch: Any, nodes: NodeMaker) -> None:
    """Saved by two ranks and loaded by three, and the other way round.

    `test_distributed_checkpoints_while_workers_are_killed` saves and loads with the same number of ranks.
    """
    mounts = [nodes.add(name, size="1GiB") for name in "ab"]
    two = [mount.path / "world-2" for mount in mounts]
    lib.ranks("dcp", 2, "save", places=two)
    mounts.append(nodes.add("c", size="1GiB"))
    lib.ranks("dcp", 3, "load", places=[mount.path / "world-2" for mount in mounts[::-1]])
    three = [mount.path / "world-3" for mount in mounts]
    lib.ranks("dcp", 3, "save", places=three)
    lib.ranks("dcp", 2, "load", places=three[1:])
    wait_replicated(three[0], mount=mounts[0])
    nodes.agree()


@pytest.mark.long
def test_transformers_trainer_on_two_nodes(torch: Any, nodes: NodeMaker, tmpfs_dir: Path) -> None:
    """One rank on each node. A resumed run ends with the same weights as an uninterrupted one."""
    lib.need("transformers")
    mounts = [nodes.add("a", size="1GiB"), nodes.add("b", size="1GiB")]
    (whole, _) = train([tmpfs_dir / "run"] * 2, "10")
    roots = [mount.path / "run" for mount in mounts]
    first = train(roots, "6")
    for root in roots:
        assert sorted(os.listdir(root)) == ["checkpoint-4", "checkpoint-6"]
    resumed = train(roots[::-1], "10", "resume")
    assert [result["started_at"] for result in (*first, *resumed)] == [0, 0, 6, 6]
    assert {result["weights"] for result in resumed} == {whole["weights"]}
    nodes.agree()


def train(roots: Sequence[Path], *arguments: str) -> list[dict[str, Any]]:
    """Trains with one rank for each root. Returns the results that the ranks print."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    envs = [
        {
            "RANK": str(rank),
            "LOCAL_RANK": str(rank),
            "WORLD_SIZE": str(len(roots)),
            "MASTER_PORT": str(port),
            "TRAINER_BACKEND": "gloo",
            **lib.LOOPBACK,
        }
        for rank in range(len(roots))
    ]
    commands = [(sys.executable, lib.JOBS / "trainer.py", root, *arguments) for root in roots]
    outputs = lib.run_all(commands, envs=envs)
    lines = [line for output in outputs for line in output.splitlines()]
    return [json.loads(line) for line in lines if line.startswith('{"weights"')]


@pytest.mark.long
def test_distributed_checkpoints_while_workers_are_killed(torch: Any, nodes: NodeMaker) -> None:
    mounts = [nodes.add("a", size="2GiB"), nodes.add("b", size="2GiB")]
    roots = [mount.path / "world-2" for mount in mounts]
    # a worker needs a second to recover
    killers = [Killer(mount, seed, (1.0, 3.0)) for seed, mount in enumerate(mounts)]
    with killers[0], killers[1]:
        lib.ranks("dcp", 2, "save", places=roots)
        lib.ranks("dcp", 2, "load", places=roots[::-1])
        while sum(killer.kills for killer in killers) < 4:
            lib.ranks("dcp", 2, "load", places=roots)


@pytest.mark.timeout(240 + 6 * int(os.environ.get("CKPTFS_MAKEDIRS_ROUNDS", "3")))
def test_concurrent_makedirs_on_two_nodes(nodes: NodeMaker) -> None:
    """All processes create the same directories: none gets an error, and each name exists once."""
    mounts = [nodes.add("a"), nodes.add("b")]
    wait_until(lambda: len(members_of(mounts[0])) == 2, "both nodes")
    processes = int(os.environ.get("CKPTFS_MAKEDIRS_PROCESSES", "32"))
    rounds = int(os.environ.get("CKPTFS_MAKEDIRS_ROUNDS", "3"))
    running = [
        subprocess.Popen(
            [sys.executable, "-c", MAKER, mounts[n % 2].path, str(rounds)], cwd=REPO_ROOT
        )
        for n in range(processes)
    ]
    assert [process.wait(3600) for process in running] == [0] * processes
    # only names and inodes; tests with fewer files compare everything
    names = [
        {
            os.path.relpath(entry.path, mount.path): (entry.inode(), entry.is_dir())
            for directory, _, _ in os.walk(mount.path)
            for entry in os.scandir(directory)
        }
        for mount in mounts
    ]
    assert names[0] == names[1]
    assert sum(name.count("/") == 4 for name in names[0]) == processes * rounds
