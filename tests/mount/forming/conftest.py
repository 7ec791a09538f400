"""Nodes with `--new-cluster` and `--join`, on free ports of this machine."""

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

from mount.forming.state.state_dir import StateDir
from tests.frameworks.lib import need_command
from tests.mount.forming.members import Member
from tests.support import harness
from tests.support.harness import Mount
from tests.support.waiting import wait_until


class Node:
    """A node that can be mounted, killed and mounted again."""

    def __init__(self, name: str, host: str) -> None:
        self.name = name
        self.mount = Mount.prepare(env={"CKPTFS_METRICS": ""})
        self.path = self.mount.path
        # with this name, the harness counts etcd among the processes of the mount
        self.state = StateDir(self.mount.base / "run.state")
        self.options = (
            *("--name", self.mount.name, "--size", "64MiB", "--node", name, "--json"),
            *("--state-dir", str(self.state.path), "--listen", host, "--port", "0"),
        )
        self.answer: dict[str, Any] = {}

    def start(self, *flags: str | Path, status: int = 0) -> dict[str, Any]:
        """Runs `ckptfs mount`, expects the exit status, and returns the JSON output."""
        words = ("mount", str(self.path), *self.options, *map(str, flags))
        done = self.mount.cli(*words, check=False)
        assert done.returncode == status, f"{done.stderr}\n{self.mount.log()}"
        self.answer = json.loads(done.stdout)
        return self.answer

    def join(self, other: Node, token: Path, status: int = 0) -> dict[str, Any]:
        return self.start("--join", other.answer["join"], "--token-file", token, status=status)

    def agent(self) -> dict[str, Any]:
        return self.mount.status()["bootstrap"]

    def wait_for_members(self, names: str) -> None:
        """Waits until exactly these nodes run live members."""
        wanted = [(name, True) for name in names]

        def has_members() -> bool:
            agent = self.agent()
            listed = [(member["node"], member["alive"]) for member in agent["members"]]
            return agent["has_quorum"] and listed == wanted

        wait_until(has_members, f"node {self.name} sees the members {names}", 0.2)

    def kill(self) -> None:
        """Kills all its processes. Its files and its state stay."""
        self.mount.kill_supervisor()
        self.mount.abort()
        wait_until(lambda: not self.mount.pids(), f"the end of node {self.name}")


class Nodes:
    """Makes nodes. Each has a loopback address of its own, which also differs from that of its connections."""

    def __init__(self) -> None:
        self.all: list[Node] = []

    def __call__(self, name: str) -> Node:
        host = ".".join(map(str, (127, *divmod(os.getpid() % 60000 + 256, 256), len(self.all) + 2)))
        self.all.append(Node(name, host))
        return self.all[-1]


@pytest.fixture
def node() -> Iterator[Nodes]:
    need_command("etcd")
    if (reason := harness.why_no_fuse()) is not None:
        pytest.skip(reason)
    nodes = Nodes()
    yield nodes
    for each in nodes.all:
        each.mount.abort()
    for each in nodes.all:
        each.mount.close()


@pytest.fixture
def member(tmp_path):
    need_command("etcd")
    members = []

    def make(name, contact=None, **flags):
        members.append(Member(tmp_path, name, contact, **flags))
        return members[-1]

    yield make
    for each in members:
        trio.run(each.etcd.stop, 0)
