"""After the loss of a node, unchanged jobs find one whole save."""

import contextlib
import errno
import os
import shutil
import signal
import stat
import subprocess
import time

import pytest

from replicator.cluster.probes import Knock, knock
from tests.cluster.recovery.jobs import (
    JOBS,
    SIZE,
    InPlace,
    Numbered,
    inside_second_rank,
    resume_all,
    save_all,
    wait,
    weights,
    write,
)
from tests.support.harness import pid_alive
from tests.support.scrape import Scrape
from tests.support.tiers import only_long
from tests.support.waiting import DEADLINE, wait_until

SLOW_LINK = "peer_mib_s = 1.0\n"
ENDS_WITH_RANK_1 = '[[rules]]\npath = "numbered"\ncommit = "rank_1.pt"\n'
TOO_LARGE_TO_COPY = 30 << 20


def wait_for_recovery(mount):
    # it names no checkpoint, because torch has not written these files
    mount.cli("latest", str(mount.path / "numbered"), check=False)


def kept(mount):
    return mount.status()["checkpoints"]


@pytest.mark.parametrize("victim", ["a", only_long("c")], ids=["elected", "other"])
@pytest.mark.timed
def test_a_rotated_or_overwritten_checkpoint_comes_back(nodes, victim):
    nodes.settings = SLOW_LINK
    mounts = {name: nodes.add(name) for name in "abc"}
    ranks = [mounts[victim], mounts["b"]]
    save_all(ranks, 1)
    wait(ranks[1], "replicated")
    save_all(ranks, 2, TOO_LARGE_TO_COPY)
    mounts[victim].kill_supervisor()
    ranks[0] = new = nodes.add("d", "--metrics", "127.0.0.1:0")
    assert resume_all(ranks) == {1}

    def report_about(path):  # one process has written all runs, so one recovery may undo them all
        return next((each for each in kept(new)["last_recoveries"] if path in each["paths"]), None)

    report = wait_until(lambda: report_about("numbered/step_2"), "the report")
    aside = ranks[1].path / report["folder"] / "numbered/step_2/rank_1.pt"
    assert aside.read_bytes() == weights(2, 1, TOO_LARGE_TO_COPY)
    assert any(f"the loss of node {victim}" in line for line in new.status()["warnings"])
    assert any(f"resumes from {report['path']}" in mount.log(100_000) for mount in nodes.mounts)
    assert Scrape.of(new).value("ckptfs_recoveries_total") in range(1, len(JOBS) + 1)


@pytest.mark.parametrize("persist", ["", "always", "every 1h"])
@pytest.mark.timed
@pytest.mark.long
def test_jobs_survive_two_losses_inside_saves(nodes, store, persist):
    if persist:
        nodes.settings += f'[[rules]]\npath = "**"\npersist = "{persist}"\n'
        nodes.options = ("--durable", f"file://{store}")
    first, second, third = map(nodes.add, "abc")
    ranks = [second, first]
    for step in (1, 2):
        save_all(ranks, step)
        wait(third, "replicated")
    (third.path / "numbered").chmod(0o700)
    neighbour = third.path / "neighbour"
    Numbered().save([neighbour] * 2, 1)
    wait(third, "replicated")
    Numbered().save([neighbour] * 2, 2, finishes=False)
    for name, step in (("d", 3), ("e", 4)):
        save_all(ranks, step, finishes=False)
        with inside_second_rank(ranks[1], step):
            ranks[1].kill_supervisor()
        ranks[1] = nodes.add(name)
        assert resume_all(ranks) == {step - 1}
        save_all(ranks, step)
        for job in JOBS:
            third.cli(
                "wait", str(third.path / job.name), "--until", "replicated", "--timeout", DEADLINE
            )
    assert sorted(os.listdir(neighbour / "numbered")) == ["step_1", "step_2"]
    folders = list(third.path.glob(".ckptfs-aside/*/numbered"))
    assert [stat.S_IMODE(each.stat().st_mode) for each in folders] == [0o700] * 2


@pytest.mark.timed
@pytest.mark.long
def test_the_publishing_node_dies_just_after_it_replaced_the_safe_object(nodes, store):
    nodes.settings, nodes.options = SLOW_LINK, ("--durable", f"file://{store}")
    publisher = nodes.add("a")
    InPlace().save([publisher.path], 1)
    wait(publisher)
    nodes.add("b")
    pid = publisher.supervisor_pid
    publisher.fault_file.write_text("node commit:visible")
    InPlace().save([publisher.path], 2, TOO_LARGE_TO_COPY)
    wait_until(lambda: not pid_alive(pid), "the death of the node")
    assert InPlace().resume([nodes.add("c").path]) == InPlace().resume([store])


@pytest.mark.timed
def test_on_loss_fail_changes_nothing(nodes):
    nodes.settings = SLOW_LINK + '[[rules]]\npath = "**"\non_loss = "fail"\n'
    one, two = map(nodes.add, "ab")
    Numbered().save([two.path], 1)
    wait(one, "replicated")
    Numbered().save([two.path], 2, TOO_LARGE_TO_COPY)
    two.kill_supervisor()
    wait_for_recovery(one)
    with pytest.raises(OSError) as raised:
        Numbered().resume([one.path])
    assert raised.value.errno == errno.EIO
    assert os.listdir(one.path) == ["numbered"]


@pytest.mark.timed
@pytest.mark.long
def test_a_whole_checkpoint_needs_no_recovery(nodes):
    """The new node mounts while a frozen one has its lease. The job's next save is running when that ends."""
    nodes.settings = "lease_s = 12.0\n"
    one, two = map(nodes.add, "ab")
    Numbered().save([one.path, two.path], 1)
    wait(one, "replicated")
    first = two.path / "other/step_1.pt"  # nothing shows yet that it is complete
    time.sleep(2)  # else it is a part of that save
    write(first, weights(1, 0))
    wait_until(lambda: os.getxattr(first, "user.ckptfs.state") == b"replicated", "a replica")
    for pid in (two.worker_pid, two.supervisor_pid):
        os.kill(pid, signal.SIGSTOP)
    ranks = [one.path, nodes.add("c").path]
    assert "b" in one.ask("nodes")["nodes"]
    assert Numbered().resume(ranks) == 1
    Numbered().save(ranks, 2, finishes=False)
    wait_until(lambda: "b" not in one.ask("nodes")["nodes"], "the end of the lease")
    time.sleep(1)  # enough for a recovery
    write(ranks[1] / "numbered/step_2/rank_1.pt", weights(2, 1))
    wait_for_recovery(one)
    assert Numbered().resume(ranks) == 2
    assert sorted(os.listdir(one.path)) == ["numbered", "other"]
    two.kill_supervisor()


@pytest.mark.parametrize("victim", ["a", "b"], ids=["elected", "other"])
@pytest.mark.timed
def test_a_process_that_starts_after_a_loss_waits_for_no_lease(nodes, victim):
    nodes.settings = "lease_s = 600.0\n" + ENDS_WITH_RANK_1
    mounts = {name: nodes.add(name) for name in "ab"}
    dying = mounts.pop(victim)
    (other,) = mounts.values()
    ranks, run = [dying.path, other.path], other.path / "numbered"
    Numbered().save(ranks, 1)
    wait(other, "replicated")
    write(dying.path / "numbered/step_2/rank_0.pt", weights(2, 0))
    assert sorted(os.listdir(run)) == ["step_1", "step_2"]

    def list_in_new_process():
        return subprocess.run(
            ["ls", run], check=True, capture_output=True, text=True
        ).stdout.split()

    # a worker that is being replaced is no dead node
    address = other.ask("nodes")["nodes"][victim]["address"]
    stopped = wait_until(lambda: dying.state()["standby_pid"], "a standby")
    os.kill(stopped, signal.SIGSTOP)
    old = dying.kill_worker()
    wait_until(lambda: not pid_alive(old), "the end of the worker")
    assert knock(address) is Knock.ANSWERED
    os.kill(stopped, signal.SIGCONT)
    dying.wait_new_worker(old)
    assert list_in_new_process() == ["step_1", "step_2"]
    assert "ending its lease" not in other.log()

    dying.kill_supervisor()
    assert list_in_new_process() == ["step_1"]


@pytest.mark.timed
def test_a_save_that_nobody_finishes_is_set_aside_later(nodes):
    nodes.settings += ENDS_WITH_RANK_1
    one, two = map(nodes.add, "ab")
    Numbered().save([one.path, two.path], 1)
    wait(one, "replicated")
    ranks = [one.path, nodes.add("c").path]
    Numbered().save(ranks, 2, finishes=False)
    two.kill_supervisor()
    wait_for_recovery(one)
    assert Numbered().resume(ranks) == 1


@pytest.mark.timed
def test_a_wait_during_a_save_does_not_confirm_it(nodes):
    """One run is awaited between the files of its ranks, and of another only the previous checkpoint."""
    one, two = map(nodes.add, "ab")
    ranks, jobs = [one.path, two.path], [Numbered(), Numbered()]
    jobs[1].name = "other"
    for step in (1, 2):
        for job in jobs:
            job.save(ranks, step, finishes=step == 1)
        wait(one, "replicated", "" if step == 1 else "other")
    late = [open(two.path / job.name / "step_2/rank_1.pt", "wb") for job in jobs]  # noqa: SIM115
    wait_until(lambda: len(one.ask("checkpoints")["writing"]) == 2, "the marks")
    wait(one, "replicated", "numbered/step_1")
    two.kill_supervisor()
    for file in late:
        with contextlib.suppress(OSError):
            file.close()
    ranks[1] = nodes.add("b").path  # while the dead node still has this name
    wait_for_recovery(one)
    assert [job.resume(ranks) for job in jobs] == [1, 1]


@pytest.mark.timed
def test_without_a_whole_checkpoint_the_log_says_why(nodes):
    nodes.settings = SLOW_LINK
    one, two = map(nodes.add, "ab")
    Numbered().save([two.path], 1, TOO_LARGE_TO_COPY)
    two.kill_supervisor()
    wait_for_recovery(one)
    assert "no earlier save is known; moved to" in one.log()
    assert os.listdir(one.path / "numbered") == []


@pytest.mark.timed
def test_a_deleted_target_is_copied_and_then_freed(nodes):
    nodes.settings = SLOW_LINK
    one, two = map(nodes.add, "ab")
    job, size = Numbered(), 3 << 20
    job.save([two.path], 1)
    wait(one, "replicated")
    job.save([two.path], 2, size)
    held = two.run_dir / two.name / "arena/held"
    wait_until(lambda: len(os.listdir(held)) == 2, "the choice of the target")
    job.save([two.path], 3, TOO_LARGE_TO_COPY)
    wait_until(lambda: kept(one)["retired_bytes"] == size, "step 2 in place of step 1")
    two.kill_supervisor()
    wait_for_recovery(one)
    assert job.resume([one.path]) == 2
    shutil.rmtree(one.path / job.name)
    assert kept(one)["retired_bytes"] == size
    wait(one, "replicated")
    wait_until(lambda: not kept(one)["retired_bytes"], "the release")


def test_retired_bytes_cause_no_enospc(nodes):
    nodes.settings = "full_wait_s = 2.0\n"
    one = nodes.add("a", "--replicas", "0", size="64MiB")
    Numbered().save([one.path], 1, 320 * SIZE)
    wait(one, "replicated")
    shutil.rmtree(one.path / "numbered/step_1")
    Numbered().save([one.path], 2, 320 * SIZE)
    assert Numbered().resume([one.path]) == 2
    assert any("40 MiB of RAM were missing" in line for line in one.status()["warnings"])


def test_wait_includes_files_that_are_open_on_another_node(nodes):
    one, two = map(nodes.add, "ab")
    Numbered().save([one.path], 1)
    wait(one, "replicated")
    command = "wait", str(one.path), "--until", "replicated", "--timeout", "1s"
    with open(two.path / "numbered/step_1/rank_1.pt", "wb"), open(two.path / "train.log", "w"):
        wait_until(lambda: "rank_1.pt" in one.cli(*command, check=False).stderr, "the mark")
        refused = one.cli(*command, check=False)
    assert refused.returncode == 5 and "train.log" not in refused.stderr
    wait(one, "replicated")
