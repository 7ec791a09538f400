"""Tests when a node is held against autoscalers, and the annotations that do it."""

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from mount.csi.kube_node import HOLDS, ZONE, KubeNode
from mount.csi.node_hold import LATE_S, NodeHold
from mount.system import isolated
from tests.deploy.api_server import ApiServer
from tests.support.waiting import DEADLINE_S, wait_until

LIMIT_S = 100


def status(*, saved=0, copied=0, pending=0, is_known=True, age_s=1, is_elected=False) -> Any:
    return {
        "activity": {"saved_bytes": saved},
        "cluster": {"copied_files": copied, "is_publishing_node": is_elected},
        "durable": {"pending_objects": pending, "is_known": is_known, "oldest_age_s": age_s},
    }


@pytest.fixture
def hold() -> NodeHold:
    """That of an idle node."""
    hold = NodeHold(LIMIT_S, 0)
    assert [hold.is_needed(answer, 0) for answer in (None, status(), status())] == [
        True,
        True,
        False,
    ]
    return hold


def test_a_file_holds_the_node_until_it_is_stored(hold: NodeHold) -> None:
    received = {"saved": 1}
    assert hold.is_needed(status(**received), 5)  # the elected node does not know of it yet
    assert hold.is_needed(status(**received, pending=1), 10)
    assert hold.is_needed(status(**received, is_known=False), 15)
    assert hold.is_needed(None, 20)
    assert not hold.is_needed(status(**received), 25)


def test_uploads_of_other_nodes_hold_no_idle_node(hold: NodeHold) -> None:
    assert not hold.is_needed(status(pending=1), 5)
    assert not hold.is_needed(None, 10)
    assert not hold.is_needed(status(pending=1, age_s=LATE_S), 40)


@pytest.mark.parametrize("role", [{"copied": 1}, {"is_elected": True}])
def test_late_uploads_hold_replicas_and_the_elected_node(hold: NodeHold, role: Any) -> None:
    assert not hold.is_needed(status(**role, pending=1), 5)
    late = status(**role, pending=1, age_s=LATE_S)
    assert [hold.is_needed(late, at_s) for at_s in (40, 45, 40 + LIMIT_S)] == [True, True, False]


def test_the_limit_counts_from_the_last_save(hold: NodeHold, caplog: Any) -> None:
    assert hold.is_needed(status(saved=1, pending=1), 5)
    assert hold.is_needed(status(saved=2, pending=2), 90)
    assert hold.is_needed(status(saved=2, pending=2), 89 + LIMIT_S)
    assert not caplog.text
    assert not hold.is_needed(status(saved=2, pending=2), 90 + LIMIT_S)
    assert "an autoscaler may now remove this node" in caplog.text


@pytest.fixture
def api(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ApiServer]:
    server = ApiServer(tmp_path)
    for name, value in server.env.items():
        monkeypatch.setenv(name, value)
    yield server
    server.close()


def test_a_users_own_annotation_stays(api: ApiServer) -> None:
    node, own = KubeNode("n", api.volume("ckptfs", "p", "n")), {HOLDS[0]: "true", "other": "1"}
    api.node["annotations"] = dict(own)
    for _ in range(2):  # the second time as after a crash
        node.set_hold(True)
        assert [api.node["annotations"][key] for key in HOLDS] == ["true", "true"]
    node.set_hold(False)
    assert api.node["annotations"] == own


def test_the_zone_is_a_label_of_the_node(api: ApiServer) -> None:
    account = api.volume("ckptfs", "p", "n")
    assert KubeNode("n", account).zone() == ""
    api.node["labels"] = {ZONE: "us-east-1a"}
    assert KubeNode("n", account).zone() == "us-east-1a"
    (account / "token").write_text("expired")
    with pytest.raises(OSError, match="GET of node n: status 401"):
        KubeNode("n", account).zone()


def test_a_stopped_program_releases_its_node(api: ApiServer, tmp_path: Path) -> None:
    arguments = ("hold", "n", str(api.volume("ckptfs", "p", "n")), tmp_path.name, "3600")
    with subprocess.Popen(isolated.command("mount.csi.node_hold", *arguments)) as program:
        try:
            wait_until(lambda: api.node["annotations"], "the hold")
        finally:
            program.terminate()
        assert program.wait(DEADLINE_S) == 0
    assert not api.node["annotations"]
