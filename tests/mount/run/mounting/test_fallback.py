"""The nodes of a job never split between a mount and the bare directory, whenever they come."""

import signal
import socket

import pytest

from fs.storage.directory.store import DirectoryStore
from fs.storage.intents import INTENTS, Intent, NameChange
from fs.storage.manifests import write_record
from tests.mount.run.claiming.test_other_jobs import WHERE, finish, has_mount
from tests.mount.run.meeting.test_launchers import LOOPBACK
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.services, pytest.mark.long]

HOLD = f"{WHERE}; await end"


def start(site, node, *options, can_mount=True, script=HOLD, **variables):
    if not can_mount:
        variables["CKPTFS_RUN_DIR"] = site.config / "below-a-file"
    return site.start(script, "--mountpoint", str(site.store), *options, node=node, **variables)


def rank(site, number, *options, **more):
    flags = "--nodes", "2", "--node-rank", str(number), *LOOPBACK, *options
    return start(site, f"n{len(site.tasks)}", *flags, **more)


def step(site, number, **more):
    slurm = {"SLURM_JOB_ID": 1, "SLURM_JOB_CPUS_PER_NODE": "4(x2)", "SLURM_STEP_ID": number}
    return start(site, f"n{number}", *LOOPBACK, **slurm, **more)


@pytest.mark.parametrize("can_mount", [True, False])
def test_first_node_waits_for_the_report_of_a_paused_one(site, can_mount):
    first = rank(site, 0)
    wait_until(lambda: list(site.board.glob("hello.*")), "the first hello")
    first.signal_all(signal.SIGSTOP)
    second = rank(site, 1, can_mount=can_mount)
    wait_until(lambda: len(list(site.board.glob("hello.*"))) == 2, "the second hello")
    second.signal_all(signal.SIGSTOP)
    first.signal_all(signal.SIGCONT)
    wait_until(lambda: "waiting for the other nodes" in first.whole_output, "the notice")
    second.signal_all(signal.SIGCONT)
    assert has_mount([first, second]) == can_mount
    finish(site, first, second)


def test_later_step_follows_one_without_a_mount(site):
    assert not has_mount([step(site, 0, can_mount=False)])
    assert not has_mount([step(site, 1)])
    finish(site, *site.tasks)


def test_later_step_that_cannot_join_the_mount_is_refused(site):
    first = step(site, 0)
    assert has_mount([first])
    second = step(site, 1, can_mount=False)
    assert second.wait() == 1 and "other nodes use a mount" in second.output
    finish(site, first)


def test_new_pod_follows_a_job_without_a_mount(site):
    pod = {"KUBERNETES_SERVICE_HOST": "127.0.0.1"}
    first, lost = rank(site, 0, **pod), rank(site, 1, can_mount=False, **pod)
    assert not has_mount([first, lost])
    lost.kill_all()
    new = rank(site, 1, **pod)
    assert not has_mount([new])
    finish(site, first, new)


def test_all_jobs_of_an_array_run_where_none_can_mount(site):
    script = f"echo 1 > $CKPTFS_DIR/$SLURM_JOB_ID; ckptfs wait $CKPTFS_DIR/$SLURM_JOB_ID; {HOLD}"
    for job in range(1, 5):
        start(site, "a", can_mount=False, script=script, SLURM_JOB_ID=job)
    assert not has_mount(site.tasks)
    finish(site, *site.tasks)


def test_interrupted_upload_is_completed_before_the_command(site):
    start(site, "a", script="true").succeeds()
    store, meta = DirectoryStore(str(site.store)), {"ckptfs-generation": "1"}
    changes = tuple(NameChange(f"step_1/{name}", "", meta, b"1") for name in ("model", "optim"))
    store.put(changes[0].key, b"1", meta)
    write_record(store, f"{INTENTS}1.json", Intent(1, (), changes, is_whole=True))
    script = 'cd "$CKPTFS_DIR"; ckptfs wait step_1; ls step_1'
    first, *lines = start(site, "b", can_mount=False, script=script).succeeds().splitlines()
    assert "running on the bare directory" in first and {"model", "optim"} <= {*lines}
    assert site.is_released()


def test_port_of_another_program_stops_no_job(site):
    with socket.create_server(("127.0.0.1", 0)) as other:
        tasks = [rank(site, number, CKPTFS_FIRST_PORT=other.getsockname()[1]) for number in (0, 1)]
        assert not has_mount(tasks)
    finish(site, *tasks)


@pytest.mark.parametrize(("kills", "status"), [(True, 3), (True, 0), (False, 3)])
def test_failure_stops_the_other_nodes_only_with_the_flag(site, kills, status):
    options, stops = ["--kill-on-bad-exit"] * kills, kills and status
    failing = rank(site, 0, *options, can_mount=False, script=f"exit {status}")
    other = rank(site, 1, *options, script="await end; sleep 3")
    assert failing.wait() == status
    if stops:
        assert other.wait() == 128 + signal.SIGTERM and "stopping it here" in other.output
        other = rank(site, 1, *options, script="sleep 3")  # the restart ignores that note
        rank(site, 0, *options, can_mount=False, script="true").succeeds()
    finish(site, other)
