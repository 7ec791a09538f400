"""`ckptfs status RUN` says how safe the saves of a run are, and never more."""

import json
import os
import time
from types import SimpleNamespace

import msgspec
import pytest

from fs.checkpoints.save import Save
from mount.cli.checkpoints.finder import safety_of
from mount.cli.checkpoints.ls import _kept_in
from mount.protocol.answers import FileReport
from tests.cluster.conftest import NodeMaker
from tests.fs.checkpoints.test_checkpoint_formats import archive
from tests.support.disk import durable_mount
from tests.support.harness import Mount
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount

RULES = """
[[rules]]
path = "tenth/**"
persist = "every 10th"
"""


@pytest.fixture(scope="module")
def mount(tmp_path_factory):
    top = tmp_path_factory.mktemp("status")
    (top / "store").mkdir()
    (top / "rules.toml").write_text(RULES)
    options = "--durable", f"file://{top}/store", "--config", str(top / "rules.toml")
    mount = Mount.start(extra_args=options)
    yield mount
    mount.close()


def save(mount, name, data=None):
    (mount.path / name).parent.mkdir(parents=True, exist_ok=True)
    (mount.path / name).write_bytes(archive() if data is None else data)


def text_of(mount, name):
    return " ".join(mount.cli("status", f"{mount.path}/{name}").stdout.split())


def run_of(mount, name):
    report = json.loads(mount.cli("status", "--json", f"{mount.path}/{name}").stdout)
    assert report["state"] == "mounted"
    return report["run"]


def names_of(run):
    return [(run[key] or {}).get("name") for key in ("newest", "survives_node", "in_store")]


def test_uploaded_run_is_safe_and_shows_the_time_of_saves(mount):
    save(mount, "safe/logs/checkpoints/step_1/model.pt")
    (mount.path / "safe/logs/checkpoints/step_2").mkdir()
    with open(mount.path / "safe/logs/checkpoints/step_2/model.pt", "wb") as file:
        assert "step_2 is not complete: model.pt: it is being written" in text_of(mount, "safe")
        time.sleep(0.3)
        file.write(archive())
    mount.cli("wait", str(mount.path / "safe"))
    shown, run = text_of(mount, "safe"), run_of(mount, "safe")
    assert "safe, the newest save is in the store" in shown
    assert "at risk nothing" in shown and "saves took" in shown
    assert names_of(run) == ["step_2"] * 3
    assert run["save_s"][-1] >= 0.25


@pytest.mark.parametrize(("ended_s", "length_ns"), [(102, 2 * 10**9), (99.9, 0), (1, None)])
def test_no_save_takes_a_negative_time(ended_s, length_ns):
    times = SimpleNamespace(began_ns={"a.pt": 10**11}, first_ns=10**11, last_ns=int(ended_s * 1e9))
    assert Save.length_ns.fget(times) == length_ns


def test_stored_save_counts_after_the_job_has_deleted_it(mount):
    save(mount, "tenth/step_10.pt")
    mount.cli("persist", str(mount.path / "tenth"))
    mount.cli("wait", str(mount.path / "tenth"))
    save(mount, "tenth/step_13.pt")
    (mount.path / "tenth/step_10.pt").unlink()
    run, shown = run_of(mount, "tenth"), text_of(mount, "tenth")
    assert names_of(run) == ["step_13", "step_10", "step_10"]
    assert "at risk, the newest save is on one node only" in shown
    assert "at risk 3 steps" in shown
    assert f"ckptfs persist {mount.path}/tenth/step_13.pt" in shown


@pytest.mark.parametrize("name", ["last.pt", "step_1.pt"])
def test_overwritten_save_is_not_safe_under_its_old_name(mount, name):
    run = f"over_{name[0]}"
    save(mount, f"{run}/{name}")
    mount.cli("wait", str(mount.path / run))
    assert run_of(mount, run)["risk_all_nodes"]["is_newest_safe"]
    os.setxattr(mount.path / run, "user.ckptfs.persist", b"never")
    save(mount, f"{run}/{name}")
    assert not run_of(mount, run)["risk_all_nodes"]["is_newest_safe"]
    assert "at risk, the newest save" in text_of(mount, run)


@pytest.mark.long
def test_an_output_is_not_taken_for_the_newest_save(mount):
    save(mount, "outputs/step_1.pt")
    with open(mount.path / "outputs/embeddings.npy", "wb", buffering=0) as file:
        for _ in range(5):
            file.write(bytes(1 << 20))
            os.fsync(file.fileno())
            time.sleep(1)
    assert run_of(mount, "outputs")["newest"]["name"] == "step_1"


def test_a_run_that_links_to_other_files_is_not_called_safe(mount):
    save(mount, "linked/step_1.pt")
    (mount.path / "linked/latest").symlink_to("step_1.pt")
    mount.cli("wait", str(mount.path / "linked"))
    wait_until(lambda: "at risk nothing" in text_of(mount, "linked"), "a safe run")
    (mount.path / "linked/more").symlink_to("../elsewhere")
    assert "at risk files that could not be examined" in text_of(mount, "linked")


@pytest.mark.parametrize("name", ["optimizer.pt", "progress.json"])
def test_an_empty_file_leaves_a_save_unfinished(mount, name):
    save(mount, f"empty_{name[0]}/model.pt")
    save(mount, f"empty_{name[0]}/{name}", b"")
    [problem] = run_of(mount, f"empty_{name[0]}")["problems"]
    assert name in problem


def test_a_failing_store_is_not_blamed_on_a_rule(make_mount, disk):
    mount = durable_mount(make_mount, disk)
    save(mount, "run/step_0.pt")
    mount.cli("wait", str(mount.path))
    disk.go_offline()
    for step in range(1, 5):
        save(mount, f"run/step_{step}.pt")
    wait_until(lambda: "uploads fail" in text_of(mount, "run"), "the cause")
    assert "a rule" not in text_of(mount, "run")
    disk.go_online()


def test_a_row_is_kept_where_its_least_safe_file_is():
    def kept_in(*files, name="run"):
        report = FileReport(b"f", "file", 1, 9, 4096, 1, 0, 1, "local", store="local", replicas=1)
        return _kept_in(safety_of(msgspec.structs.replace(report, **each) for each in files), name)

    stored = {"durable": True, "store": "durable", "replicas": 0}
    assert kept_in({}, stored) == "2 nodes, upload next"
    assert kept_in({}, {"replicas": 0}) == "this node only, upload next"
    lost = {"state": "lost", "memory_bytes": 0, "replicas": 0}
    assert "lost" in kept_in({}, lost)
    assert kept_in({}, lost, name=".ckptfs-aside") == "undone saves, not all whole"
    assert kept_in({}, name=".ckptfs-aside") == "2 nodes, upload next"


def test_only_a_directory_below_the_mountpoint_is_a_run(mount):
    save(mount, "step_7.pt", archive()[:-9])
    assert "no such directory" in text_of(mount, "missing")
    assert "step_7 is not complete" in text_of(mount, ".")
    assert "restarts" in text_of(mount, "")
    assert "the file is not complete step_7.pt" in text_of(mount, "step_7.pt")
    save(mount, "notes.txt", b"text")
    mount.cli("wait", str(mount.path / "notes.txt"))
    assert "safe, the file is in the store" in text_of(mount, "notes.txt")
    assert "scrub" not in text_of(mount, "") and "I/O" not in text_of(mount, "").split()[:8]
    assert "scrub" in mount.cli("status", "-v").stdout


@pytest.mark.services
def test_save_survives_a_node_only_with_a_second_one(etcd):
    nodes = NodeMaker(etcd)
    try:
        one = nodes.add("a")
        assert "degraded" not in one.cli("status").stdout
        save(one, "run/step_1.pt")
        one.cli("wait", "--until", "replicated", "--timeout", "0", str(one.path), check=False)
        assert names_of(run_of(one, "run")) == ["step_1", None, None]
        assert "every save, if its node is lost" in text_of(one, "run")
        two = nodes.add("b")
        wait_until(lambda: run_of(two, "run")["survives_node"], "the replica")
        wait_until(lambda: run_of(one, "run")["is_known"], "the keeper")
        shown = text_of(one, "run")
        assert "nothing if a node is lost, every save if all are" in shown
        assert "mount with --durable" in shown
    finally:
        nodes.close()
