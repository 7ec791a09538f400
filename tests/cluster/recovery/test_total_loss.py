"""After the loss of all nodes, a new mount follows the manifests in the object store."""

import os
import shutil
import time

import pytest

from replicator.saves.recovery_rules.comparison import DUE_NS
from tests.cluster.recovery.jobs import (
    JOBS,
    UNDONE,
    InPlace,
    Numbered,
    inside_second_rank,
    resume_all,
    save_all,
    wait,
    weights,
)
from tests.support.harness import Mount
from tests.support.tiers import mostly_long
from tests.support.waiting import wait_until
from tests.support.walking import stored_files

MARK_S = 3  # until the store knows that the saves have gone on


@pytest.fixture
def start_single(nodes, store):
    def start(*options):
        durable = "--durable", f"file://{store}", "--take-over"
        nodes.mounts.append(Mount.start(extra_args=(*durable, *options)))
        return nodes.mounts[-1]

    return start


def wait_for_first_ranks(mount, store, step):
    mount.cli("persist", str(mount.path))  # only a forced cut has half a save

    def count():
        files = [file for job in JOBS for file in stored_files(store / job.name).items()]
        return sum(key.endswith("_0.pt") and data == weights(step, 0) for key, data in files)

    wait_until(lambda: count() == len(UNDONE), "the upload of half a save")


def kill_in_second_rank(mounts, store, step):
    wait_for_first_ranks(mounts[0], store, step)
    with inside_second_rank(mounts[-1], step):
        time.sleep(MARK_S)
        for mount in mounts:
            mount.kill_supervisor()


@pytest.mark.parametrize(
    "successor", mostly_long(["same cluster", "new cluster", "single mount"], "new cluster")
)
@pytest.mark.timed
def test_half_a_save_in_the_store_is_set_aside(nodes, make_cluster, start_single, store, successor):
    nodes.options = ("--durable", f"file://{store}")
    ranks = list(map(nodes.add, "ab"))[::-1]
    for step in (1, 2):  # two saves show which fixed names belong together
        save_all(ranks, step)
        wait(ranks[0])
    save_all(ranks, 3, finishes=False)
    kill_in_second_rank(ranks, store, 3)
    cluster = nodes if successor == "same cluster" else make_cluster(nodes.etcd)
    cluster.settings, cluster.options = nodes.settings, nodes.options
    new = start_single() if successor == "single mount" else cluster.add("c", "--take-over")
    assert resume_all([new, new]) == {2}
    wait(new)
    assert {job.resume([store] * 2) for job in JOBS} == {2}, "the store is usable by itself"
    assert not list(store.glob(".ckptfs-tier/spare/*"))
    save_all([new, new], 3)
    wait(new)
    assert {job.resume([store] * 2) for job in JOBS} == {3}


@pytest.mark.long
def test_half_a_save_after_a_pause_is_set_aside(nodes, start_single, store):
    nodes.options = ("--durable", f"file://{store}")
    ranks = list(map(nodes.add, "ab"))[::-1]
    for step in (1, 2):
        save_all(ranks, step)
        wait(ranks[0])
    time.sleep(DUE_NS / 1e9 + 1)
    save_all(ranks, 3, finishes=False)
    kill_in_second_rank(ranks, store, 3)
    assert resume_all([start_single()] * 2) == {2}


def test_a_cold_mount_protects_the_checkpoint_that_it_finds(start_single, store):
    first = start_single()
    save_all([first, first], 1)
    wait(first)
    save_all([first, first], 2)
    first.umount()
    second = start_single()
    shutil.rmtree(second.path / "numbered/step_2")
    save_all([second, second], 3, finishes=False)
    kill_in_second_rank([second], store, 3)
    third = start_single()
    assert resume_all([third, third]) == {2}


def test_files_that_a_user_has_waited_for_are_not_rolled_back(start_single):
    first = start_single()
    for step, finishes in ((1, True), (2, False)):
        save_all([first, first], step, finishes=finishes)
        wait(first)
    first.kill_supervisor()
    second = start_single()
    assert Numbered().resume([second.path]) == InPlace().resume([second.path]) == 2
    assert not (second.path / ".ckptfs-aside").exists()


def test_a_damaged_manifest_stops_no_mount(start_single, store):
    first = start_single()
    save_all([first, first], 1)
    wait(first)
    save_all([first, first], 2, finishes=False)
    wait_for_first_ranks(first, store, 2)
    first.kill_supervisor()
    for path in store.glob(".ckptfs-tier/manifests/series/*.json"):
        path.write_text('{"format": 99}')
    second = start_single()
    assert "damaged or from a newer ckptfs" in second.log()
    assert (second.path / "numbered/step_1/rank_1.pt").read_bytes() == weights(1, 1)
    save_all([second, second], 3)
    wait(second)
    assert {job.resume([store] * 2) for job in JOBS} == {3}


def test_old_folders_are_deleted_and_rules_are_questioned(start_single, tmp_path):
    (tmp_path / "rules.toml").write_text('[[rules]]\npath = "run*"\nretain = "all"\n')
    mount = start_single("--config", str(tmp_path / "rules.toml"))
    aside, prepared = mount.path / ".ckptfs-aside", mount.path / "prepared"
    kinds = (2020, "recovery"), (2020, "rollback"), (2200, "recovery")
    names = [f"{year}-01-01T00.00.00.000000Z-{kind}" for year, kind in kinds] + ["notes"]
    for root in (*(prepared / name for name in names), mount.path / "run-a"):
        Numbered().save([root], 1)
    prepared.rename(aside)
    InPlace().save([mount.path / "run-b"], 1)
    for step in (2, 3):  # whole weights stay until they have successors
        Numbered().save([mount.path], step)
    wait(mount)
    wait_until(lambda: sorted(os.listdir(aside)) == names[1:], "the deletion")
    (warning,) = wait_until(lambda: mount.status()["warnings"], "the warning")
    assert warning.startswith("run-b/in-place/: rule 1 has `retain`, but no numbered checkpoint")
