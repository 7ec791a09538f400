"""Nodes join a job whose commands run."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from mount.run.meeting import meeting
from mount.run.scheduler.step import find_step
from tests.mount.run.meeting.test_launchers import LOOPBACK, board_of
from tests.mount.run.test_alone import SAVE
from tests.mount.run.test_cluster import with_etcd
from tests.support.waiting import wait_until

IN_RAM = '[[rules]]\npath = "ram"\npersist = "never"\n'
WRITE = 'echo only > "$CKPTFS_DIR/ram"; echo ready; await joined'
# the other commands end first, and their nodes must wait for this one
LATE = 'touch "$SHARED/joined"; sleep 3; cat "$CKPTFS_DIR/ram"\n' + SAVE.format(1)


@pytest.mark.long
@with_etcd
def test_elastic_job_grows_from_one_node(site):
    site.config.write_text(IN_RAM)
    (a,) = site.start_ranks({"a": WRITE}, *LOOPBACK, PET_NNODES="1:3")
    a.until_printed("ready")
    (b,) = site.start_ranks({"b": LATE}, *LOOPBACK, PET_NNODES="1:3")
    assert "only" in b.succeeds().splitlines()
    a.succeeds()
    assert (site.store / "step_1/w.pt").exists()
    assert site.is_released() and site.leftovers() == []


@with_etcd
@pytest.mark.long
@pytest.mark.parametrize(("others", "new"), [("c", "a"), ("", "d")])
def test_replacement_has_the_host_and_rank_of_a_dead_node(site, others, new):
    """Node "a" is a restarted container with its old memory. Without others, etcd has lost its quorum."""
    site.config.write_text(IN_RAM)
    scripts = {"a": "echo ready; await never", "b": WRITE} | dict.fromkeys(others, "await joined")
    variables = {"PET_NNODES": len(scripts), "PET_NODE_RANK": "{}"}
    a, *survivors = site.start_ranks(scripts, *LOOPBACK, **variables)
    a.until_printed("ready")
    survivors[0].until_printed("ready")
    a.kill_all()
    (late,) = site.start_ranks({new: LATE}, *LOOPBACK, **variables)
    assert "only" in late.succeeds().splitlines()
    for task in survivors:
        task.succeeds()
    assert (site.store / "step_1/w.pt").exists() and site.is_released()


def arrive(directory, **variables):
    return meeting.gather(find_step({"PET_NNODES": "1:4"} | variables, "h"), [board_of(directory)])


def test_elastic_nodes_that_start_together_have_one_first(tmp_path):
    with ThreadPoolExecutor(4) as pool:
        nodes = list(pool.map(arrive, [tmp_path] * 4))
    assert sum(node.is_first for node in nodes) == 1
    assert [len(node.nodes) for node in nodes] == [4] * 4


@pytest.mark.parametrize("name", ["PET_RDZV_ID", "PET_RDZV_ENDPOINT", "MASTER_ADDR"])
def test_only_a_node_of_the_same_job_asks_to_join(tmp_path, monkeypatch, name):
    monkeypatch.setattr(meeting, "SETTLE_S", -1)
    monkeypatch.setattr(meeting, "GATHER_S", meeting.ADMISSION_S / 2)
    running = arrive(tmp_path, **{name: "one"})
    assert arrive(tmp_path, **{name: "two"}).is_first
    with ThreadPoolExecutor() as pool:
        late = pool.submit(arrive, tmp_path, **{name: "one"})
        wait_until(running.latecomers, "the request")
        running.admit(*running.latecomers())
    assert late.result().is_late and not running.latecomers()
    assert running.nodes == {running.node, late.result().node}


def test_killed_job_holds_its_successor_up_only_for_a_time(tmp_path, monkeypatch):
    monkeypatch.setattr(meeting, "SETTLE_S", -1)
    monkeypatch.setattr(meeting, "ADMISSION_S", 0.1)
    killed = arrive(tmp_path)
    assert arrive(tmp_path).is_first and not killed.latecomers()
