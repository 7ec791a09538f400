"""A real node whose cluster has lost the store keeps its mount, and its calls wait until it has joined the next one."""

import contextlib
import errno
import os
import select
import signal
import subprocess
import sys
import time

import pytest

from fs.safety_times import LEASE_S, RENEW_S
from mount.system import mounts
from tests.mount.forming.test_healing import save, send, site  # noqa: F401
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.services]

# Prints the value of each line of its input.
PROGRAM = """
import fcntl, glob, os, pathlib, sys
for line in sys.stdin:
    try:
        print(eval(line), flush=True)
    except OSError as error:
        print(error.strerror, flush=True)
"""


@pytest.fixture
def program(node):
    """Starts programs that evaluate lines."""
    started = []

    def start(directory="/"):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
        started.append(subprocess.Popen([sys.executable, "-Ic", PROGRAM], cwd=directory, **pipes))
        assert evaluate(started[-1], "1") == "1"
        return started[-1]

    yield start
    for process in started:
        process.kill()


def begin(process, line):
    print(line, file=process.stdin)
    return process


def result(process):
    assert select.select([process.stdout], [], [], DEADLINE_S)[0], "the call still waits"
    return process.stdout.readline().strip()


def evaluate(process, line):
    return result(begin(process, line))


def problem(one):
    return one.mount.status().get("error", "")


@contextlib.contextmanager
def store_taken(site, old, name, step):  # noqa: F811
    """A new node takes the store, and saves. Inside the block, *old* knows that, but the new node does not answer."""
    agent_pid = old.agent()["agent_pid"]
    send([old], signal.SIGSTOP)
    (new,) = site.start(name, "--take-over")
    save(new, "run/latest", step)
    send([new], signal.SIGSTOP)
    send([old], signal.SIGCONT)
    os.kill(agent_pid, signal.SIGKILL)  # the next one reads the store at once
    wait_until(lambda: old.mount.state()["problem"], "the news of the loss", 0.1)
    try:
        yield new
    finally:
        send([new], signal.SIGCONT)


def start_run(site, **env):  # noqa: F811
    old = site.node("a")
    old.mount.env |= env
    old.start("--cluster", "auto", "--durable", site.store)
    # by a job that has ended
    job = "mkdir -p run/step_1; for name in step_1/weights latest notes; do printf 1 > run/$name; done"
    subprocess.run(job, shell=True, cwd=old.path, check=True)
    old.mount.cli("wait", str(old.path))
    return old


@pytest.mark.parametrize(
    "env",
    [{}, pytest.param({"CKPTFS_NO_RESEND": "1"}, marks=pytest.mark.long)],
    ids=["resend", "no resend"],
)
def test_calls_wait_until_the_node_has_joined(site, program, env):  # noqa: F811
    a = start_run(site, **env)
    run, mounted = a.path / "run", mounts.info_at(str(a.path))
    inside, reader, lister, killed, interrupted = program(run), *(program() for _ in range(4))
    assert evaluate(inside, "(file := open('notes', 'rb', 0)).read()") == "b'1'"
    assert evaluate(inside, "bool(next(listing := os.scandir('.')))") == "True"
    saver, *lockers = old = [program(run) for _ in range(3)]
    assert evaluate(saver, "pathlib.Path('model.pt').write_bytes(b'1')") == "1"
    for locker, call in zip(lockers, ("flock", "lockf"), strict=True):
        line = f"fcntl.{call}(lock := open('../{call}', 'w'), fcntl.LOCK_EX)"
        assert evaluate(locker, line) == "None"
    a.mount.cli("wait", str(run / "model.pt"))
    with store_taken(site, a, "b", "2") as b:
        for process in old:
            begin(process, "os.unlink('step_1/weights')")
        waiting = [
            begin(inside, "os.path.isfile('latest')"),
            begin(reader, f"open('{run}/latest').read()"),
            begin(lister, f"glob.glob('*/weights', root_dir='{run}')"),
            *(begin(one, f"os.stat('{run}')") for one in (killed, interrupted)),
        ]
        wait_until(lambda: all(str(one.pid) in problem(a) for one in waiting), "the status", 0.1)
        assert "taken over by another cluster" in problem(a)
        # the files that a job has just saved are about to be set aside
        assert a.mount.cli("wait", str(a.path), check=False).returncode == 1
        killed.kill()
        interrupted.send_signal(signal.SIGTERM)
        assert killed.wait(DEADLINE_S) == -signal.SIGKILL
        assert interrupted.wait(DEADLINE_S) == -signal.SIGTERM
    assert list(map(result, waiting[:3])) == ["True", "2", "['step_1/weights']"]
    assert list(map(result, old)) == [os.strerror(errno.EIO)] * 3
    assert mounts.info_at(str(a.path)) == mounted and not problem(a)

    # the directory is the same, also for the next worker; its open files and listings are not
    a.mount.wait_new_worker(a.mount.kill_worker())
    assert sorted(os.listdir(run)) == ["latest", "model.pt", "notes", "step_1"]
    assert evaluate(inside, "os.getcwd(), open('notes').read()") == repr((str(run), "1"))
    for line in ("os.fsync(file.fileno())", "list(listing)"):
        assert evaluate(inside, line) == os.strerror(errno.ESTALE)
    assert evaluate(reader, f"os.rename('{run}/step_1', '{run}/step_2')") == "None"
    site.await_stored("run/step_2/weights", "1")
    assert sorted(os.listdir(b.path / "run")) == ["latest", "model.pt", "notes", "step_2"]


@pytest.mark.long
def test_a_directory_outlasts_two_clusters(site, program):  # noqa: F811
    a = start_run(site)
    inside = program(a.path / "run/step_1")
    for name, step in ("b", "2"), ("c", "3"):
        with store_taken(site, a, name, step) as new:
            begin(inside, "open('../latest').read(), os.listdir(), os.getcwd()")
        assert result(inside) == repr((step, ["weights"], str(a.path / "run/step_1")))
        new.kill()


@pytest.mark.long
def test_a_node_founds_the_next_cluster_itself(site, program):  # noqa: F811
    a = start_run(site)
    inside, agent_pid = program(a.path / "run"), a.agent()["agent_pid"]
    send([a], signal.SIGSTOP)
    (b,) = site.start("b", "--take-over")
    save(b, "run/latest", "2")
    b.mount.cli("umount", str(b.path))
    send([a], signal.SIGCONT)
    os.kill(agent_pid, signal.SIGKILL)
    wait_until(lambda: "calls wait" in a.mount.log(), "the news of the loss", 0.1)
    assert evaluate(inside, "open('latest').read()") == "2"
    save(a, "run/latest", "3")
    site.await_stored("run/latest", "3")


@pytest.mark.long
def test_a_paused_cluster_asks_the_store_before_it_answers(site, program):  # noqa: F811
    """Its etcd has a quorum at once, and its agent stays paused."""
    a = start_run(site)
    reader, agent_pid = program(), a.agent()["agent_pid"]
    send([a], signal.SIGSTOP)
    until_s = time.monotonic() + RENEW_S + LEASE_S
    (b,) = site.start("b", "--take-over")
    save(b, "run/latest", "2")
    begin(reader, f"open('{a.path}/run/latest').read()")
    time.sleep(max(0, until_s - time.monotonic()))
    for pid in {*a.mount.pids()} - {agent_pid}:
        os.kill(pid, signal.SIGCONT)
    assert not select.select([reader.stdout], [], [], 5)[0], result(reader)
    os.kill(agent_pid, signal.SIGCONT)
    assert result(reader) == "2"


@pytest.mark.long
def test_a_timeout_that_the_user_has_set_ends_the_wait(site, program):  # noqa: F811
    a = start_run(site, CKPTFS_READ_TIMEOUT_S="2")
    with store_taken(site, a, "b", "2"):
        assert evaluate(program(), f"os.stat('{a.path}/run')") == os.strerror(errno.EIO)


@pytest.mark.long
@pytest.mark.parametrize("how", ["umount", "signal"])
def test_a_node_that_waits_can_be_stopped(site, how):  # noqa: F811
    a = start_run(site)
    with store_taken(site, a, "b", "2"):
        assert "calls wait" in a.mount.cli("restart", str(a.path), check=False).stderr
        if how == "umount":
            a.mount.cli("umount", str(a.path))
        else:
            os.kill(a.mount.supervisor_pid, signal.SIGTERM)
        wait_until(lambda: not a.mount.pids(), "the end of its processes")
        assert mounts.mount_at(str(a.path)) is None
    a.start("--cluster", "auto", "--durable", site.store)
    assert (a.path / "run/latest").read_text() == "2"
