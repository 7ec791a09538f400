"""`ckptfs rollback` on a node that neither wrote nor publishes the checkpoints."""

import shutil

from tests.mount.cli.test_rollback import refusal, roll_back, save, tree
from tests.support.waiting import wait_until


def test_rollback_reaches_all_nodes_and_the_store(nodes, store):
    nodes.options = ("--durable", str(store))
    nodes.settings = '[[rules]]\npath = "run"\nretain = "all"\n'
    publisher = nodes.add("a")
    run, layout = publisher.path / "run", {"step_#/w.pt": None, "latest": "step_#"}
    save(run, layout, 10)
    then = tree(run)
    save(run, layout, 20, 30)
    now = tree(run)
    publisher.cli("wait", str(run))
    shutil.rmtree(run / "step_20")
    publisher.cli("wait", str(run))
    other = nodes.add("b")
    with open(run / "step_30/w.pt", "ab"):
        assert "stop the job" in refusal(other, other.path / "run/step_10")
    publisher.cli("wait", str(run))
    roll_back(other, other.path / "run/step_10")
    assert tree(store / "run") == then
    wait_until(lambda: tree(run) == then, "the rollback on the other node")
    roll_back(publisher, run, "--undo")
    assert tree(store / "run") == tree(other.path / "run") == now
