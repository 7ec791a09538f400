"""A job continues with the RAM of its last start. A rule delays all uploads, so only the RAM has the saves."""

import json
import os
import random
import shutil
import signal
import subprocess

import pytest

from fs.safety_times import OVERDUE_S
from tests.mount.run.lib import JobSite, Task
from tests.mount.run.test_alone import HOURLY
from tests.s3.bucket import PREFIX, Bucket
from tests.support.services.rgw import REGION
from tests.support.waiting import wait_until
from tests.upgrade import installing

pytestmark = [pytest.mark.mount, pytest.mark.services]
long = pytest.mark.long

WARM, COLD = "ckptfs: warm start: ", "ckptfs: cold start: "
SAVE = """cd "$CKPTFS_DIR"
mkdir step_1; echo 1 > step_1/w.pt; ckptfs persist step_1; ckptfs wait step_1; await go
mkdir step_2; echo 2 > step_2/w.pt; {wait}
echo ready; await never"""
TWO_RANKS = "--nodes", "2", "--node-rank", "{}", "--listen", "127.0.0.1"
IDLE = "echo ready; await never"
READ = 'echo found $(cat "$CKPTFS_DIR"/step_*/w.pt)\n'


def saving(site: JobSite, nodes: str) -> dict[str, str]:
    """Returns scripts after which the store has step 1, and only the RAM has step 2."""
    site.config.write_text(HOURLY)
    wait = "ckptfs wait --until replicated step_2" if len(nodes) > 1 else ""
    return dict.fromkeys(nodes, IDLE) | {nodes[0]: SAVE.format(wait=wait)}


def until_ready(site: JobSite, tasks: list[Task]) -> list[Task]:
    site.flag("go")
    for task in tasks:
        task.until_printed("ready\n")
    assert not (site.store / "step_2/w.pt").exists()
    return tasks


def at_risk(site: JobSite, nodes: str, *options: str) -> list[Task]:
    return until_ready(site, site.start_step(saving(site, nodes), *options))


def kill(tasks: list[Task]) -> None:
    for task in tasks:
        task.signal_all(signal.SIGSTOP)
    for task in tasks:
        task.kill_all()


def finds(tasks: list[Task], steps: str) -> str:
    """Returns the output of a step in which each node has found some saves, without a wait for the claim."""
    for task in tasks:
        assert f"found {steps}" in task.succeeds().splitlines(), task.whole_output
    output = "".join(task.whole_output for task in tasks)
    assert "waiting up to" not in output
    return output


def read_on(site: JobSite, nodes: str, *options: str, step: int = 1) -> list[Task]:
    return site.start_step(dict.fromkeys(nodes, READ), *options, step=step)


@long
def test_restart_says_that_a_first_save_was_lost_with_its_node(site):
    site.config.write_text(f"replicas = 0\n{HOURLY.replace('every 1h', 'never')}")
    save = 'cd "$CKPTFS_DIR"; mkdir step_1; echo 1 > step_1/w.pt; echo step_1 > latest\n'
    has_seen = 'until [ -s "$CKPTFS_DIR/latest" ]; do sleep 0.1; done\n'
    tasks = site.start_step({"a": has_seen + IDLE, "b": save + IDLE})
    kill(until_ready(site, tasks))
    listing = 'echo found $(ls "$CKPTFS_DIR") only'
    output = finds(site.start_step(dict.fromkeys("ac", listing), step=1), "only")
    assert "no earlier save is known; moved to" in output


def etcd_of(task: Task) -> dict:
    return json.loads(next(task.node.run_dir.glob("job-*/agent.json")).read_text())


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("ab", "cb"),
        *(
            pytest.param(*nodes, marks=long)
            for nodes in (("abc", "cdb"), ("ab", "b"), ("a", "a"), ("abcd", "dcb"))
        ),
    ],
)
def test_next_step_resumes_from_the_ram_that_is_left(site, before, after):
    kill(first := at_risk(site, before))
    assert not any(" start: " in task.whole_output for task in first)
    assert finds(read_on(site, after), "1 2").count(WARM) == 1
    assert (site.store / "step_2/w.pt").read_text() == "2\n"
    assert site.is_released()
    assert not list(site.board.glob("*"))
    assert not [path for node in after for path in site.nodes[node].run_dir.glob("job-*")]


@long
def test_files_of_one_node_reach_a_cluster(site):
    kill(at_risk(site, "a"))
    assert "has now uploaded" in finds(read_on(site, "ba"), "1 2")


@long
def test_node_keeps_a_name_that_contains_its_old_rank(site):
    kill(until_ready(site, site.start_ranks(saving(site, "ab"), *TWO_RANKS)))
    assert WARM in finds(site.start_ranks(dict.fromkeys("bc", READ), *TWO_RANKS), "1 2")


@long
def test_warm_start_with_a_bucket(site, rgw):
    bucket, keys = Bucket(rgw), rgw.credentials_env()
    store = f"--durable s3://{bucket.name}/{PREFIX} --s3-endpoint {rgw.endpoint_url} --s3-region {REGION}"
    options = *store.split(), *TWO_RANKS
    kill(until_ready(site, site.start_ranks(saving(site, "ab"), *options, **keys)))
    assert "step_2/w.pt" not in bucket.objects()
    assert WARM in finds(site.start_ranks(dict.fromkeys("cb", READ), *options, **keys), "1 2")
    assert bucket.objects()["step_2/w.pt"] == b"2\n"


@long
def test_ram_of_release_0_5_0_counts(site, monkeypatch):
    command = installing.install(site.base / "release", "45acb91")

    def start_release(arguments, server, **options):
        return subprocess.Popen([*command, *arguments[1:]], **options)

    with monkeypatch.context() as patch:
        patch.setattr("tests.mount.run.lib.Script", start_release)
        kill(at_risk(site, "ab"))
    assert not list(site.nodes["b"].run_dir.glob("job-*/owners"))
    assert WARM in finds(read_on(site, "cb"), "1 2")


@long
def test_node_that_was_only_cut_off_uploads_nothing(site):
    late = 'echo ready; await go; cd "$CKPTFS_DIR"; echo 1 > late.pt; ckptfs wait --timeout 5s . || true; echo done'
    first = site.start_step({"a": f"{late}; await never", "b": IDLE})
    first[0].until_printed("ready")
    site.start_step({"c": "true"}, restarts=1)[0].succeeds()
    site.flag("go")
    first[0].until_printed("done\n")
    assert not (site.store / "late.pt").exists()
    kill(first)


@long
def test_ram_of_a_node_that_has_missed_a_start_does_not_count(site):
    kill(at_risk(site, "ab"))
    assert COLD + "none of these nodes has the RAM" in finds(read_on(site, "cd"), "1")
    assert COLD + "the RAM of these nodes is not" in finds(read_on(site, "ab", step=2), "1")


@long
def test_step_that_lives_keeps_its_store(site):
    first = at_risk(site, "abc")
    kill(first[1:])
    owner = (site.store / ".ckptfs-tier/owner").read_bytes()
    second = read_on(site, "bc")
    wait_until(lambda: any("waiting up to" in task.output for task in second), "the refusal")
    now = json.loads((site.store / ".ckptfs-tier/owner").read_bytes())
    assert (now["id"], now["released"]) == (json.loads(owner)["id"], False)
    kill(first[:1])
    assert all("found 1 2" in task.succeeds() for task in second)


@long
@pytest.mark.timed
def test_lone_step_loses_its_store_only_when_it_is_silent(site):
    def renewed_s() -> float:
        return json.loads((site.store / ".ckptfs-tier/owner").read_bytes())["renewed_ns"] / 1e9

    (first,) = at_risk(site, "a")
    (second,) = read_on(site, "b")
    second.until_printed("waiting up to")
    began_s = renewed_s()
    wait_until(lambda: renewed_s() > began_s + OVERDUE_S, "several renewals")
    assert "found" not in second.output
    first.signal_all(signal.SIGSTOP)
    assert "found 1\n" in second.succeeds()  # a claim whose process exists never expires
    kill([first])


@long
def test_member_of_etcd_that_lags_is_not_chosen(site):
    tasks = site.start_step(saving(site, "abc"))
    wait_until((site.store / "step_1/w.pt").exists, "the upload")
    wait_until(lambda: len(etcd_of(tasks[2])["members"]) == 3, "three members")
    os.kill(etcd_of(tasks[2])["etcd_pid"], signal.SIGSTOP)
    kill(until_ready(site, tasks))
    assert WARM in finds(read_on(site, "cb"), "1 2")


@long
@pytest.mark.parametrize("is_damaged", [False, True])
def test_start_without_a_usable_etcd_is_cold(site, is_damaged):
    kill(at_risk(site, "ab"))
    for node in site.nodes.values():
        (member,) = node.run_dir.glob(".jobs/*/etcd/member")
        if is_damaged:
            (member / "snap/db").write_bytes(b"x" * 65536)
        else:
            shutil.rmtree(member)
    (line,) = [line for line in finds(read_on(site, "ab"), "1").splitlines() if COLD in line]
    assert "etcd" in line
    (kept,) = site.nodes["a"].run_dir.glob("job-*/arena/unsaved/step_2/w.pt")
    assert kept.read_text() == "2\n"


@long
def test_node_that_cannot_mount_does_not_cost_the_ram(site):
    kill(at_risk(site, "ab"))
    site.start("true", "--help", node="c").succeeds()
    (site.nodes["c"].path / "file").touch()
    assert [task.wait() for task in read_on(site, "abc")] == [1, 1, 1]
    assert WARM in finds(read_on(site, "ab", step=2), "1 2")


def progress(site: JobSite) -> set[object]:
    """Returns the traces that the steps of a start leave on the board and on the nodes."""
    traces: set[object] = {*site.board.glob("[oibwm]*")}
    for node in site.nodes.values():
        for top in (*node.run_dir.glob(".jobs/*.state"), *node.run_dir.glob("job-*")):
            names = "earlier-state revival revival/etcd.log etcd node.json etcd.log agent.json"
            traces |= {top / name for name in names.split() if (top / name).exists()}
    return traces


@long
@pytest.mark.parametrize("seed", range(3))
def test_warm_start_can_be_killed_at_any_point(site, seed):
    rng = random.Random(f"{os.environ.get('CKPTFS_SEED')} {seed}")
    kill(at_risk(site, "abc"))
    for step in range(1, 7):
        scripts = dict.fromkeys(rng.sample("bcd", 3), READ + IDLE)
        before, left = progress(site), rng.randrange(1, 45)
        tasks = site.start_step(scripts, restarts=step)

        def is_due(tasks: list[Task] = tasks) -> bool:
            nonlocal before, left
            now = progress(site)
            before, left = now, left - len(now ^ before)
            return left <= 0 or any("ready" in task.output for task in tasks)

        wait_until(is_due, "the point of the kill")
        kill(tasks)
        assert not any(COLD in task.whole_output for task in tasks)
    assert WARM in finds(read_on(site, "bcd"), "1 2")
