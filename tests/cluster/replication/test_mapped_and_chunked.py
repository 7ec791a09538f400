"""Three nodes save by torch.from_file and TensorStore, and one of them dies."""

import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.support.harness import REPO_ROOT
from tests.support.waiting import DEADLINE_S

JOB = sys.executable, REPO_ROOT / "tests/frameworks/jobs/mapped_and_chunked.py"


@pytest.mark.frameworks
def test_mapped_and_chunked_saves_survive_their_node(nodes, store):
    nodes.options = ("--durable", f"file://{store}")
    mounts = nodes.add("a"), nodes.add("b", lane="plain"), nodes.add("c")
    saves = [mount.path / "step_1" for mount in mounts]
    saves[0].mkdir()
    with ExitStack() as stack:
        ranks = []
        for number, save in enumerate(saves):
            command = *JOB, "save", save, str(number)
            rank = subprocess.Popen(command, 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            stack.callback(stack.enter_context(rank).kill)
            ranks.append(rank)
        assert all(rank.stdout.readline() for rank in ranks)
        for rank in ranks:
            rank.stdin.write(b"\n")
        assert [rank.wait(DEADLINE_S) for rank in ranks] == [0] * 3
    mounts[2].cli("wait", str(saves[2]))
    mounts[2].kill_supervisor()
    subprocess.run([*JOB, "check", *saves[:2], store / "step_1"], check=True, timeout=DEADLINE_S)
