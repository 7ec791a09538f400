"""Signals are for the command, and a job outlives its supervisor."""

import json
import os
import signal
import sys
import time

import pytest

from fs.fuse.exit_status import read_proc
from tests.mount.run.leaving.test_failed_node import TWO_SAVES, is_stored
from tests.mount.run.tasks.test_tasks import start, start_all
from tests.mount.run.test_alone import HOURLY, SAVE
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount

NUMBERS = sorted(map(int, signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}))
if os.system("(: </dev/tty) 2>/dev/null") == 0:  # with a terminal, these suspend the job
    NUMBERS = sorted({*NUMBERS} - {signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU})
CATCHER = f"""exec {sys.executable} -c '
import os, signal, time
for number in {NUMBERS}:
    signal.signal(number, lambda number, _: os.write(1, b"got %d." % number))
os.write(1, b"ready")
while not os.path.exists(os.environ["SHARED"] + "/end"):
    time.sleep(0.01)
with open("%(CKPTFS_DIR)s/%(SLURM_PROCID)s.pt" % os.environ, "w") as file:
    file.write("saved")
'"""
TWO_NODES = pytest.param("ab", marks=pytest.mark.services)


def state_of(task):
    return json.loads(next(task.node.run_dir.glob("job-*/state.json")).read_text())


def start_catchers(site, layout):
    tasks = start_all(site, layout, [CATCHER] * len(layout))
    for task in tasks:
        task.until_printed("ready")
    return tasks


def check_saves(site, tasks):
    site.flag("end")
    for rank, task in enumerate(tasks):
        task.succeeds()
        assert (site.store / f"{rank}.pt").read_text() == "saved"
    assert site.leftovers() == []


@pytest.mark.parametrize("layout", ["a", "aa"])
def test_each_signal_reaches_the_command_of_its_task_once(site, layout):
    first, *others = tasks = start_catchers(site, layout)
    for number in NUMBERS:
        os.kill(first.process.pid, number)
        first.until_printed(f"got {number}.")
    check_saves(site, tasks)
    assert first.output.count("got ") == len(NUMBERS)
    assert not any("got " in task.output for task in others)


@pytest.mark.long
@pytest.mark.parametrize("layout", [pytest.param("aa", marks=pytest.mark.long), TWO_NODES])
def test_signals_to_all_processes_stop_no_daemon(site, layout):
    tasks = start_catchers(site, layout)
    workers = [state_of(task)["worker_pid"] for task in tasks]
    for number in [signal.SIGTERM, *NUMBERS]:
        for task in tasks:
            task.signal_all(number)
            task.until_printed(f"got {number}.")
    for task in tasks:
        (task.node.path / "probe").mkdir(exist_ok=True)
    assert [state_of(task)["worker_pid"] for task in tasks] == workers
    check_saves(site, tasks)


@pytest.mark.long
@pytest.mark.services
def test_warnings_during_the_start_and_the_end_do_no_harm(site):
    """The second node holds up the start and the end of the first."""
    warnings = signal.SIGUSR1, signal.SIGXCPU, signal.SIGALRM
    first = start(site, "ab", 0, f'echo $$ > "$SHARED/pid"; {CATCHER}')
    wait_until(lambda: list(site.board.glob("*")), "the first node")
    for number in warnings:
        os.kill(first.process.pid, number)
    second = start(site, "ab", 1, f"await last; {CATCHER}")
    for number in warnings:
        first.until_printed(f"got {number}.")
    site.flag("end")
    command = int((site.base / "pid").read_text())
    wait_until(lambda: not read_proc(f"{command}/stat"), "the end of the command")
    for number in warnings:
        first.signal_all(number)
    site.flag("last")
    check_saves(site, [first, second])


def test_restart_still_replaces_the_worker_of_a_job(site):
    assert "restarted: worker" in site.start('ckptfs restart "$CKPTFS_DIR"').succeeds()


@pytest.mark.parametrize(
    "layout", ["a", pytest.param("ab", marks=[pytest.mark.services, pytest.mark.long])]
)
def test_job_outlives_its_supervisors(site, layout):
    site.config.write_text(HOURLY)
    script = f"""{SAVE.format(1)} exec 7> "$CKPTFS_DIR/open"; echo 1 >&7; echo ready
        await end; echo 2 >&7; {SAVE.format(2)}"""
    first, *_ = tasks = start_all(site, layout, [script, "await end"])
    first.until_printed("ready")

    def has_standby(supervisor):
        others = set(first.node.pids()) - {supervisor}
        return any(b"daemon.supervisor" in read_proc(f"{pid}/cmdline") for pid in others)

    def kill(supervisor):
        wait_until(lambda: state_of(first)["worker_pid"] and has_standby(supervisor), "a standby")
        os.kill(supervisor, signal.SIGKILL)
        wait_until(lambda: state_of(first)["supervisor_pid"] != supervisor, "the takeover")

    for _ in range(2):
        kill(state_of(first)["supervisor_pid"])
    site.flag("end")
    for task in tasks:
        task.succeeds()
    assert (site.store / "open").read_text() == "1\n2\n"
    assert (site.store / "step_2/w.pt").read_text() == "2\n"
    assert site.is_released() and site.leftovers() == []


@pytest.mark.long
def test_call_waits_for_a_paused_worker_and_its_paused_standby(site):
    task = site.start(f"echo ready; await go; {SAVE.format(1)}")
    task.until_printed("ready")
    wait_until(lambda: state_of(task)["standby_pid"], "the standby")
    before = state_of(task)
    for name in ("standby_pid", "worker_pid"):
        os.kill(before[name], signal.SIGSTOP)
    site.flag("go")
    time.sleep(45)  # longer than hang_timeout_s and give_up_s together
    os.kill(before["standby_pid"], signal.SIGCONT)
    task.succeeds()
    assert (site.store / "step_1/w.pt").exists()


@pytest.mark.long
def test_worker_that_cannot_start_ends_the_job(site):
    task = site.start(f"echo ready; await go; {SAVE.format(1)}", CKPTFS_UMOUNT_DRAIN_S=10)
    task.until_printed("ready")
    table = next(task.node.run_dir.glob("job-*/index/opens"))
    table.unlink()
    table.mkdir()
    os.kill(state_of(task)["worker_pid"], signal.SIGKILL)
    wait_until(lambda: not state_of(task)["worker_pid"], "the death of the worker")
    site.flag("go")
    assert task.wait() == 6 and "Input/output error" in task.output
    assert "the mount has ended early" in task.output


def test_sigterm_ends_the_delays_of_rules_while_the_command_hangs(site):
    site.config.write_text(HOURLY)
    task = site.start(f"trap '' TERM; {TWO_SAVES} echo ready; await end")
    task.until_printed("ready")
    assert not is_stored(site, 2)
    task.signal_all(signal.SIGTERM)
    wait_until(lambda: is_stored(site, 2), "the upload")
    site.flag("end")
    task.succeeds()
