"""Restore drills that read the replicas of other nodes."""

import json
import os
from pathlib import Path

import pytest

from tests.cluster.conftest import NodeMaker
from tests.cluster.replication.test_copies import wait_replicated
from tests.fs.checkpoints.test_checkpoint_formats import archive
from tests.fs.integrity.test_restore_drill import save
from tests.support.harness import Mount
from tests.support.waiting import wait_until


def drill(mount: Mount, path: Path) -> tuple[int, dict[str, str]]:
    done = mount.cli("verify", "--from", "peers", "--json", str(path), check=False)
    result = json.loads(done.stdout)
    return done.returncode, {Path(each["path"]).name: each["outcome"] for each in result["results"]}


@pytest.mark.long
def test_restore_drill_reads_replicas_of_other_nodes(nodes: NodeMaker) -> None:
    one, two = nodes.add("a"), nodes.add("b")
    save(one.path / "step-1")
    (one.path / "step-1/empty").touch()
    wait_replicated(one.path, mount=one)
    for mount in (one, two):
        code, outcomes = drill(mount, mount.path / "step-1")
        assert code == 0
        assert outcomes == dict.fromkeys(
            (".metadata", "__0_0.distcp", "__1_0.distcp", "empty"), "ok"
        )
        shown = mount.cli("latest", str(mount.path)).stdout
        assert shown.startswith(f"{mount.path}/step-1 (replicated, 4 files")
    # all nodes see the same link, and each can update it
    one.cli("latest", str(one.path), "--link")
    assert os.readlink(two.path / "latest") == "step-1"
    save(two.path / "step-2")
    two.cli("latest", str(two.path), "--link")
    assert len(os.listdir(one.path / "latest")) == 3
    # a checkpoint that another node is writing is incomplete here, too
    (one.path / "run").mkdir()
    data = archive()
    with open(one.path / "run/step_1.pt", "wb") as file:
        file.write(data[:-100])
        file.flush()
        done = two.cli("latest", str(two.path / "run"), check=False)
        assert (done.returncode, done.stdout) == (1, "")
        file.write(data[-100:])
    wait_until(lambda: not two.ask("checkpoints")["writing"], "the end of the mark")
    assert two.cli("latest", "-q", str(two.path / "run")).stdout.endswith("/run/step_1.pt\n")
    wait_replicated(one.path, mount=one)
    entries = json.loads(two.cli("ls", str(two.path), "--json").stdout)["entries"]
    assert {each["replicas"] for each in entries if each["checkpoint"]} == {1}
    # a damaged replica
    arena = Path(str(two.status()["arena"]["path"])) / "data"
    ino = (one.path / "step-1/__1_0.distcp").stat().st_ino
    with open(arena / str(ino), "r+b") as file:
        file.seek(5000)
        file.write(b"damaged")
    code, outcomes = drill(one, one.path / "step-1")
    assert (code, outcomes["__1_0.distcp"]) == (1, "damaged")
    two.kill_supervisor()
    # one file is enough: each waits for the dead node
    done = one.cli("verify", "--from", "peers", str(one.path / "run"), check=False)
    assert done.returncode == 1
    done = one.cli("verify", "--from", "durable", str(one.path), check=False)
    assert "no store" in done.stderr


def test_verify_names_files_that_only_other_nodes_have(nodes: NodeMaker, store: Path) -> None:
    nodes.settings = 'replicas = 0\n[[rules]]\npath = "**"\npersist = "never"\n'
    nodes.options = ("--durable", f"file://{store}")
    one, two = nodes.add("a"), nodes.add("b")
    (one.path / "full").write_bytes(b"data")
    (one.path / "empty").touch()
    for mount, outcome in ((one, "ok"), (two, "remote")):
        result = json.loads(mount.cli("verify", "--json", str(mount.path)).stdout)
        found = {Path(each["path"]).name: each["outcome"] for each in result["results"]}
        assert found == {"full": outcome, "empty": "ok"}
