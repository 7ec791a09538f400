"""Under `ckptfs run`, `status` and `whatif` tell the loss of a node from the end of the allocation."""

import json

import pytest

from tests.mount.run.output.test_output import saves
from tests.mount.run.test_cluster import with_etcd
from tests.support.waiting import wait_until


@pytest.fixture(autouse=True)
def _killed_afterwards(site):
    yield
    for task in site.tasks:
        task.kill_all()


def start_with_unstored_save(site, nodes, *options):
    """Returns a function that asks node a. The store has step_1, and a rule delays step_2."""
    site.config.write_text('[[rules]]\npath = "**"\npersist = "every 1h"\n')
    script = saves(1) + "echo first; await stored\n" + saves(1, "step_2") + "echo second; await end"
    task, *_ = site.start_step(dict.fromkeys(nodes, "await end") | {"a": script}, *options)

    def ask(*words, path="."):
        return " ".join(
            task.node.cli(*words, f"{task.node.path}/{path}", check=False).stdout.split()
        )

    task.until_printed("first")
    ask("persist", path="step_1")
    ask("wait")
    assert "safe, the newest save" in (text := ask("status")) and "allocation" not in text
    assert "this job's RAM" not in text
    site.flag("stored")
    task.until_printed("second")
    return ask


@with_etcd
def test_replicated_save_does_not_survive_the_allocation(site):
    ask = start_with_unstored_save(site, "ab")
    ask("wait", "--until", "replicated")
    text = ask("status")
    assert "survives the loss of a node, but not the end of the allocation" in text
    assert "at risk 1 step" in text and "ends now, nothing if only a node is lost" in text
    assert "rests on this job's RAM" in text
    run = json.loads(ask("status", "--json"))["run"]
    assert run["is_job"] and run["in_store"]["name"] == "step_1"
    assert "with step_1" in ask("whatif").partition("allocation ends")[2]
    wait_until(lambda: "no file would be lost" in ask("whatif", "--lose", "a"), "two members")
    assert "this job's RAM" in (text := ask("whatif", "--lose", "a")) and "recover-" not in text


@pytest.mark.mount
@pytest.mark.long
def test_save_of_one_node_survives_neither(site):
    ask = start_with_unstored_save(site, "a")
    assert "if its node is lost or the allocation ends" in ask("status")
    assert ask("whatif").count("allocation ends") == 1


@with_etcd
@pytest.mark.long
def test_replicas_do_not_count_without_any_member_of_etcd(site):
    ask = start_with_unstored_save(site, "abcd", "--replicas", "3")
    ask("wait", "--until", "replicated")

    def members():
        return [one["node"] for one in json.loads(ask("status", "--json"))["bootstrap"]["members"]]

    wait_until(lambda: len(members()) == 3, "three members")
    assert "no file would be lost" in ask("whatif", "--lose", ",".join(members()[1:]))
    assert "would be lost: step_2/" in ask("whatif", "--lose", ",".join(members()))
