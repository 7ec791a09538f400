"""While etcd is unreachable, calls wait, and open files go on."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from subprocess import PIPE
from typing import Any

import pytest

from tests.cluster.conftest import NodeMaker
from tests.cluster.replication.test_copies import cluster_of
from tests.support.waiting import DEADLINE_S, wait_until

# nohup makes its jobs ignore SIGHUP
PRELUDE = "import os, signal, sys; path = sys.argv[1]; signal.signal(1, signal.SIG_DFL)\n"


class Pair:
    """Two nodes with their own etcd, which tests can stop."""

    def __init__(self, maker: NodeMaker) -> None:
        self.etcd = maker.etcd
        self._maker = maker
        self.url = maker.url
        self.one, self.two = maker.add("a"), maker.add("b")
        self.a, self.b = self.one.path, self.two.path

    def stop_etcd(self) -> None:
        """Kills etcd, and waits until both nodes have noticed."""
        self.etcd.kill()
        for mount in (self.one, self.two):
            wait_until(lambda m=mount: cluster_of(m)["etcd"] == "unreachable", "the outage")

    def restart_etcd(self) -> None:
        """Starts etcd again, and waits until both nodes use it."""
        self.etcd.again()
        for mount in (self.one, self.two):
            wait_until(lambda m=mount: cluster_of(m)["etcd"] == "reachable", "etcd is reachable")

    def remount(self) -> None:
        """Mounts both nodes again after an unmount."""
        for name, mount in (("a", self.one), ("b", self.two)):
            self._maker.remount(mount, name)

    def agree(self, saved: Mapping[str, bytes] | None = None) -> dict[str, Any]:
        """Waits until both nodes agree. Returns the tree that they show."""
        return self._maker.agree(saved, within_s=DEADLINE_S)


@pytest.fixture
def pair(nodes_own_etcd: NodeMaker) -> Pair:
    return Pair(nodes_own_etcd)


@pytest.fixture
def start():
    """Starts Python code, which gets a path. Its output is kept."""
    processes = []

    def start(line, path):
        command = sys.executable, "-c", PRELUDE + line, path
        processes.append(subprocess.Popen(command, stdin=PIPE, stdout=PIPE, text=True))
        return processes[-1]

    yield start
    for process in processes:
        process.kill()
        process.communicate()


def wait_until_listed(mount, *processes):
    def is_listed():
        lines = [one for one in mount.status()["warnings"] if "has waited for etcd" in one]
        return all(any(str(process.pid) in line for line in lines) for process in processes)

    wait_until(is_listed, "the status names each process that waits")


def test_calls_wait_for_etcd_and_get_true_answers(pair: Pair, start) -> None:
    (pair.a / "run").mkdir()
    (pair.a / "run/latest").write_text("step_1")
    assert (pair.b / "run/latest").read_text() == "step_1"
    (pair.a / "run/latest").write_text("step_2")
    (pair.a / "run/step_2.pt").write_text("weights")
    (pair.a / "other").mkdir()
    pair.stop_etcd()
    lines = {
        "print(open(path + '/run/latest').read())": "step_2",
        "print(os.path.isfile(path + '/run/step_2.pt'))": "True",
        "print(sorted(os.listdir(path + '/run')))": "['latest', 'step_2.pt']",
        "print(open(path + '/other/new', 'x').write('text'))": "4",
    }
    processes = [start(line, pair.b) for line in lines]
    wait_until_listed(pair.two, processes[-1])
    wait_until(lambda: "waits for etcd" in pair.two.log(), "the log names a process")
    assert [process.poll() for process in processes] == [None] * len(lines)
    pair.two.wait_new_worker(pair.two.kill_worker())
    pair.restart_etcd()
    answers = [process.communicate(timeout=DEADLINE_S)[0].strip() for process in processes]
    assert answers == list(lines.values())
    assert (pair.a / "other/new").read_text() == "text"
    assert not any("waited" in line for line in pair.two.status()["warnings"])


def test_latest_waits_for_etcd(pair: Pair) -> None:
    (pair.a / "step_1.dat").write_text("weights")
    assert pair.two.cli("latest", str(pair.b)).stdout.startswith(f"{pair.b}/step_1.dat ")
    (pair.a / "step_2.dat").write_text("weights")
    pair.stop_etcd()
    with ThreadPoolExecutor(1) as pool:
        latest = pool.submit(pair.two.cli, "latest", str(pair.b))
        try:
            with pytest.raises(TimeoutError):
                latest.result(10)
        finally:
            pair.restart_etcd()
    assert latest.result().stdout.startswith(f"{pair.b}/step_2.dat ")


@pytest.mark.long
def test_commands_on_a_run_end_without_etcd(pair: Pair, start, tmp_path) -> None:
    (run := pair.a / "team/run").mkdir(parents=True)
    (link := tmp_path / "link").symlink_to(run.parent)
    pair.stop_etcd()
    waiting = start("os.listdir(path)", run)
    for path in (run, link / "run"):
        assert f"(pid {waiting.pid})" in pair.one.cli("status", str(path)).stdout
    assert pair.one.cli("wait", str(run), "--timeout", "1s", check=False).returncode == 5


@pytest.mark.long
def test_a_handled_ctrl_c_hides_no_file(pair: Pair, start) -> None:
    (pair.a / "latest").touch()
    pair.stop_etcd()
    line = "signal.signal(2, lambda *_: None); print(flush=True); print(os.path.isfile(path))"
    job = start(line, pair.a / "latest")
    job.stdout.readline()
    wait_until(lambda: str(job.pid) in pair.one.cli("status", str(pair.a)).stdout, "its wait")
    job.send_signal(signal.SIGINT)
    with contextlib.suppress(subprocess.TimeoutExpired):
        job.wait(10)
    pair.restart_etcd()
    assert job.communicate(timeout=DEADLINE_S)[0] == "True\n"


def test_a_signal_ends_a_wait(pair: Pair, start) -> None:
    pair.stop_etcd()
    for number in signal.SIGHUP, signal.SIGTERM, signal.SIGKILL:
        process = start("os.path.isfile(path); print('starts at step 0')", pair.a / f"{number}.pt")
        wait_until_listed(pair.one, process)
        process.send_signal(number)
        assert process.communicate(timeout=DEADLINE_S)[0] == ""
        assert process.returncode == -number
    pair.restart_etcd()
    assert os.listdir(pair.a) == []


GOES_ON = """
file, old = open(path + "/open", "w+b", buffering=0), open(path + "/closed", "rb")
file.write(b"one ")
print("is open", flush=True)
input()
file.write(b"two ")
print(os.pread(file.fileno(), 100, 0), os.fstat(file.fileno()).st_size, len(old.read()), flush=True)
file.close()
"""


def test_open_files_go_on(pair: Pair, start) -> None:
    (pair.a / "closed").write_bytes(bytes(1 << 20))
    process = start(GOES_ON, pair.a)
    assert process.stdout.readline() == "is open\n"
    pair.stop_etcd()
    print(file=process.stdin, flush=True)
    assert process.stdout.readline() == "b'one two ' 8 1048576\n"
    wait_until_listed(pair.one, process)
    pair.restart_etcd()
    assert process.wait(DEADLINE_S) == 0
    assert (pair.b / "open").read_bytes() == b"one two "
