"""A process whose call waits for etcd can be ended, and a signal with a handler fails no call."""

import contextlib
import fcntl
import json
import os
import signal
import struct
import subprocess
import sys
from functools import partial

import pytest
import trio
import trio.testing

from fs.fuse import protocol
from fs.fuse.exit_status import read_proc
from fs.fuse.interrupts import Interrupts
from mount.system.shared_state import AGENT_FILE
from tests.mount.run.conftest import site as site
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.services]

HANDLED = signal.SIGCHLD, signal.SIGALRM, signal.SIGUSR1, signal.SIGPROF, signal.SIGHUP
PROGRAM = f"""
import fcntl, os, resource, signal, sys
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
for number in {list(map(int, HANDLED))}:
    signal.signal(number, lambda *_: None)
signal.signal(signal.SIGINT, signal.default_int_handler)
sys.tracebacklimit = 0
os.mkdir(sys.argv[1])
os.chdir(sys.argv[1])
with open("file", "wb", 0) as file:
    file.write(b"data")
    print(flush=True)
    call = input()
    print(flush=True)
    exec(call)
"""
CALLS = {
    "stat": "os.stat('file')",
    "mkdir": "os.mkdir('new')",
    "list": "os.listdir()",
    "close": "file.close()",
    "fsync": "os.fsync(file)",
    "chmod": "os.fchmod(file.fileno(), 0o600)",
    "flock": "fcntl.flock(file, fcntl.LOCK_EX)",
    "lockf": "fcntl.lockf(file, fcntl.LOCK_EX)",
}


class Job:
    """A cluster of one node, and programs that each have a file open in it."""

    def __init__(self, site, stack):
        self._site, self._stack = site, stack
        (self._task,) = site.start_step({"a": "echo ready; await end"}, "--listen", "127.0.0.1")
        self._task.until_printed("ready")
        self.path = self._task.node.path

    def program(self, name):
        command = [sys.executable, "-IS", "-c", PROGRAM, self.path / name]
        program = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
        )
        self._stack.enter_context(program)
        assert program.stdout.readline()
        return program

    @contextlib.contextmanager
    def paused_etcd(self):
        report = next(self._task.node.run_dir.glob(f"job-*/{AGENT_FILE}"))
        pid = json.loads(report.read_text())["etcd_pid"]
        os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(pid, signal.SIGCONT)

    def until_calls_wait(self):
        self._task.until_printed("so calls wait")
        for _ in range(50):  # each answer takes the worker a turn of its event loop
            os.statvfs(self.path)

    def finish(self):
        self._site.flag("end")
        self._task.succeeds()


@pytest.fixture
def job(site):
    with contextlib.ExitStack() as stack:
        yield Job(site, stack)


def begin(program, call):
    program.stdin.write(f"{call}\n".encode())
    assert program.stdout.readline()
    wait_until(lambda: b") R" not in read_proc(f"{program.pid}/stat"), f"the wait of {call}")


def test_only_signals_that_end_a_process_end_its_wait(job, site):
    numbers = 0, signal.SIGKILL, signal.SIGTERM, signal.SIGXCPU, signal.SIGINT
    programs = {
        (name, number): job.program(f"{name}-{number}") for name in CALLS for number in numbers
    }
    failing, succeeding = job.program("failing"), job.program("succeeding")
    with job.paused_etcd():
        begin(failing, "os._exit(3)")
        begin(succeeding, "os._exit(0)")
        for (name, _), program in programs.items():
            begin(program, CALLS[name])
        # A signal that comes before a call waits is taken at once, and so ends no later wait.
        job.until_calls_wait()
        for (_, number), program in programs.items():
            for sent in (*HANDLED, number):
                program.send_signal(sent)
        # Ctrl-C has a handler, so it fails no call on a name.
        named = [programs[name, signal.SIGINT] for name in ("mkdir", "chmod", "stat", "list")]
        for (name, number), program in programs.items():
            if (
                number and program not in named
            ):  # after Ctrl-C, the error of the close may come last
                assert program.wait(DEADLINE_S) in (-number, 1), name
        assert failing.wait(DEADLINE_S) == 3
        waiting = [succeeding, *(programs[name, 0] for name in CALLS)]
        # The cache may answer stat and list, whose programs then wait in their close.
        assert {program.poll() for program in (*waiting, *named[:2])} == {None}
    assert {program.wait(DEADLINE_S) for program in named} <= {-signal.SIGINT, 1}
    assert {program.wait(DEADLINE_S) for program in waiting} == {0}
    for name, number in programs:
        if "lock" in name:
            with open(job.path / f"{name}-{number}/file", "r+b") as file:
                wait_until(partial(try_lock, name, file), "the end of a dead process's lock")
    job.finish()
    assert {(site.store / f"{name}-0/file").read_bytes() for name in CALLS} == {b"data"}


def try_lock(name, file):
    with contextlib.suppress(BlockingIOError):
        getattr(fcntl, name)(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False


def test_write_waits_for_the_truncation_of_a_killed_process():
    def request(opcode, unique, node, pid=0):
        return memoryview(struct.pack("<IIQQ8xI92x", 128, opcode, unique, node, pid))

    async def watch():
        with trio.move_on_after(5):
            await interrupts.run()

    refused, resumed = [], []
    interrupts = Interrupts(lambda *_: None, refused.append, lambda one, _: resumed.append(one))
    with subprocess.Popen(["sleep", "600"]) as killed:
        killed.kill()
        interrupts.begin(2, request(protocol.SETATTR, 2, 7, killed.pid))
        trio.run(watch, clock=trio.testing.MockClock(autojump_threshold=0))
    assert refused == [2]
    assert interrupts.defer(4, write := request(protocol.WRITE, 4, 7), resent=False)
    assert not interrupts.defer(6, request(protocol.WRITE, 6, 8), resent=False)
    assert not interrupts.defer(8, request(protocol.READ, 8, 7), resent=False)
    interrupts.end(2)
    assert resumed == [write]
