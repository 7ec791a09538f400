"""The exit status of a process that its parent has collected, from each source that the kernel has."""

import contextlib
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import MagicMock

import pytest
import trio

from fs.fuse import exit_status
from fs.fuse.exits import MAX_PROCESSES, ExitWatcher
from fs.syscalls import pidfd_open
from fs.types import FH_WRITABLE
from mount.doctor.command import HOST_PID_NAMESPACE, check_job_crashes
from tests.support import seccomp
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount  # for root
START = "import os, time; from _thread import start_new_thread as thread; os.read(0, 1); "
ENDS = {
    "pass": 0,
    "raise MemoryError": 1 << 8,
    "os.kill(os.getpid(), 9)": 9,
    "thread(os._exit, (3,)); time.sleep(600)": 3 << 8,
    "thread(time.sleep, (600,)); os._exit(0)": 0,
    "os.system('kill -9 $$')": 0,
    "thread(os.execlp, ('false', 'false')); time.sleep(600)": 1 << 8,
}


@pytest.fixture
def before_6_15(monkeypatch):
    monkeypatch.setattr(exit_status, "_PIDFD_GET_INFO", 0xC040FFFF)


def status_of(statuses, end, meanwhile="true"):
    job = subprocess.Popen([sys.executable, "-Sc", START + end], stdin=subprocess.PIPE)
    with open(pidfd_open(job.pid), "rb", 0) as pidfd:
        statuses.watch(job.pid)
        subprocess.run(meanwhile, shell=True, check=True)
        job.communicate()
        return trio.run(statuses.collect, job.pid, pidfd.fileno())


@pytest.mark.parametrize("kernel", ["this", "before_6_15"])
def test_status_is_known_after_the_parent_collected_it(request, kernel):
    if kernel != "this":
        request.getfixturevalue(kernel)
    is_on_host = os.stat("/proc/self/ns/pid").st_ino == HOST_PID_NAMESPACE
    has_connector = is_on_host and os.path.exists("/proc/net/connector")
    with contextlib.closing(exit_status.ExitStatuses()) as statuses:
        expected = ENDS if has_connector or not statuses.obstacle else dict.fromkeys(ENDS)
        assert {end: status_of(statuses, end) for end in ENDS} == expected
    if has_connector:
        assert [finding.level for finding in check_job_crashes()] == ["ok"]


@pytest.fixture
def short_queue(before_6_15, monkeypatch):
    """Statuses from a queue that holds about 20 events; unknown ones on a machine without the connector."""
    monkeypatch.setattr(exit_status, "SOCKET_BUFFER_BYTES", 8192)
    with contextlib.closing(exit_status.ExitStatuses()) as statuses:
        yield statuses


def test_threads_and_strangers_do_not_fill_the_queue(short_queue, caplog):
    for pid in range(1 << 22, (1 << 22) + MAX_PROCESSES):  # no process has these
        short_queue.watch(pid)
    end = "[thread(time.sleep, (600,)) for _ in range(200)]; os.kill(os.getpid(), 9)"
    status = status_of(short_queue, end, "for n in $(seq 100); do (exit 1); done; true")
    assert (status, caplog.text) == (None if short_queue.obstacle else 9, "")


def test_process_dies_after_its_main_thread_has_ended(short_queue):
    end = "thread(lambda: os._exit(3 + len(os.read(0, 1))), ()); import ctypes; ctypes.CDLL(None).pthread_exit(0)"
    with subprocess.Popen([sys.executable, "-Sc", START + end], 0, stdin=subprocess.PIPE) as job:
        short_queue.watch(job.pid)
        job.stdin.write(b"x")

        def has_ended():
            short_queue._read_events()
            return short_queue.obstacle or short_queue._reported[job.pid] == 0

        wait_until(has_ended, "the end of the main thread")
    assert trio.run(short_queue.collect, job.pid, 0) == (None if short_queue.obstacle else 3 << 8)


def test_full_queue_gives_no_wrong_status(short_queue, monkeypatch, caplog):
    monkeypatch.setattr(exit_status, "EVENT_WAIT_S", 0.01)
    with contextlib.ExitStack() as stack:
        jobs = [
            stack.enter_context(subprocess.Popen("cat", stdin=subprocess.PIPE)) for _ in range(60)
        ]
        for job in jobs:
            short_queue.watch(job.pid)
    assert {trio.run(short_queue.collect, job.pid, 0) for job in jobs} <= {None, 0}
    assert short_queue.obstacle or "dropped process events" in caplog.text


def test_old_kernel_in_a_container_is_reported(before_6_15):
    def in_network_namespace():
        os.unshare(os.CLONE_NEWNET)  # only this thread
        status = status_of(exit_status.ExitStatuses(), "raise MemoryError")
        return status, ExitWatcher(MagicMock(), MagicMock()).warnings(), check_job_crashes()

    with ThreadPoolExecutor(1) as pool:
        status, (warning,), (finding,) = pool.submit(in_network_namespace).result()
    assert status is None
    assert finding.level == "warn" and "Linux 6.15" in finding.advice
    assert warning == f"{finding.found}: {finding.advice}"


@pytest.mark.parametrize("status", [0, 3, None])
def test_polling_keeps_a_status_that_proc_has_shown(before_6_15, monkeypatch, caplog, status):
    """The main loop does not run, as if the parent always were faster. None: the polling is too late as well."""
    monkeypatch.setattr(exit_status, "_open_connector", MagicMock(side_effect=PermissionError))
    caplog.set_level("INFO")
    watcher = ExitWatcher(entries := MagicMock(), MagicMock())

    async def poll():
        with trio.move_on_after(0.01):
            await watcher._poll()

    script = f"read _; exit {1 if status is None else status}"
    with subprocess.Popen(script, shell=True, stdin=subprocess.PIPE) as job:
        number = watcher.writer_of(job.pid)
        job.stdin.close()
        os.waitid(os.P_PID, job.pid, os.WEXITED | os.WNOWAIT)
        if status is not None:
            trio.run(poll)
    trio.run(watcher._report, job.pid, watcher._writers[job.pid])
    entries.journal.end.assert_called_once_with(number, None if status is None else status << 8)
    assert ("is unknown" in caplog.text) == (status is None)


@pytest.fixture
def on_rhel_8():
    """A watcher without pidfds and without the connector, and its journal."""

    def create():
        os.unshare(os.CLONE_NEWNET)
        seccomp.remove("pidfd_open")
        return ExitWatcher(entries := MagicMock(), MagicMock()), entries.journal

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(create).result()


def test_polled_process_ends_with_its_last_thread(on_rhel_8):
    watcher, _ = on_rhel_8
    end = "thread(lambda: os._exit(len(os.read(0, 1))), ()); import ctypes; ctypes.CDLL(None).pthread_exit(0)"
    with subprocess.Popen([sys.executable, "-Sc", START + end], 0, stdin=subprocess.PIPE) as job:
        watcher.writer_of(job.pid)
        job.stdin.write(b"x")
        wait_until(
            lambda: b") Z " in exit_status.read_proc(f"{job.pid}/stat"),
            "the end of the main thread",
        )
        assert not watcher.has_unreported_end()
        job.stdin.close()
        os.waitid(os.P_PID, job.pid, os.WEXITED | os.WNOWAIT)
        assert watcher.has_unreported_end()
    assert watcher.has_unreported_end()


def test_polled_death_is_noted_before_the_next_change(on_rhel_8):
    watcher, journal = on_rhel_8
    with subprocess.Popen("cat", stdin=subprocess.PIPE) as job:
        number = watcher.writer_of(job.pid)
        job.kill()
        os.waitid(os.P_PID, job.pid, os.WEXITED | os.WNOWAIT)
        watcher.note_flush(job.pid, FH_WRITABLE)
    watcher.writer_of(os.getpid())
    journal.end.assert_called_once_with(number, 9)


def test_trial_with_a_thread_tells_whether_pidfds_keep_statuses():
    with subprocess.Popen("false") as job, open(pidfd_open(job.pid), "rb", 0) as pidfd:
        job.wait()
        is_kept = exit_status._status_from_pidfd(pidfd.fileno()) is not None
    assert {exit_status._pidfd_keeps_status() for _ in range(20)} == {is_kept}
