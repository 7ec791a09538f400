"""The functions of the package `ckptfs`. tests/deploy/test_packaging.py tests them in an installed wheel."""

import json
import math
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import ckptfs
import pytest

from mount import VERSION
from mount.system import exit_status
from tests.support import harness
from tests.support.disk import durable_mount
from tests.support.waiting import DEADLINE_S, PROGRAM_S, wait_until

REACHED = json.dumps({"reached": True})


def save(directory):
    directory.mkdir(parents=True)
    (directory / "model.bin").write_bytes(b"weights")
    return directory


@pytest.fixture
def script(monkeypatch):
    """Replaces the command by a shell script."""
    return lambda text: monkeypatch.setattr(
        "ckptfs.api._programs", lambda: [["sh", "-c", text, "sh"]]
    )


def test_results_are_those_of_the_commands(make_mount, disk, monkeypatch):
    rules = '[[rules]]\npath = "**/step_1?/**"\npersist = "never"\n'
    mount = durable_mount(make_mount, disk, rules)
    monkeypatch.setenv("CKPTFS_RUN_DIR", str(mount.run_dir))
    monkeypatch.chdir(mount.path)
    run = Path(os.fsdecode(b"-run \xff"))
    assert ckptfs.latest(run) is None
    assert ckptfs.checkpoints(run) == []
    with pytest.raises(FileNotFoundError, match="no such file"):
        ckptfs.wait(run)
    old = save(run / "step_9")
    ckptfs.wait(old, timeout=math.inf)
    new = save(run / "step_10")
    with open(save(run / "step_11") / "model.bin", "ab"), ThreadPoolExecutor() as pool:
        calls = [pool.submit(ckptfs.latest, run, tier=tier) for tier in (None, "durable")]
        listed = ckptfs.checkpoints(run)
        assert [call.result() for call in calls] == [listed[1], listed[0]]
    assert [(each.numbers, each.tier, each.complete) for each in listed] == [
        ((9,), "durable", True),
        ((10,), "memory", True),
        ((11,), "memory", False),
    ]
    assert Path(listed[1]) == mount.path / new
    with open(old / "open.bin", "wb"), pytest.raises(TimeoutError, match=r"not durable.*open.bin"):
        ckptfs.wait(old / "model.bin", listed[0], timeout=0)
    (fixed := run / "fixed").mkdir()
    (fixed / "config.json").write_text("{}")
    assert ckptfs.latest(fixed) is None
    (fixed / "last.pt").write_bytes(b"weights")
    with pytest.raises(ckptfs.Error, match=r"last\.pt.*load it by its name"):
        ckptfs.latest(fixed)
    monkeypatch.chdir("/")


def test_example_resumes_and_persists_despite_a_rule(make_mount, disk, monkeypatch):
    mount = durable_mount(make_mount, disk, '[[rules]]\npath = "**"\npersist = "never"\n')
    monkeypatch.setenv("CKPTFS_RUN_DIR", str(mount.run_dir))
    command = [sys.executable, harness.REPO_ROOT / "examples/python_interface.py", mount.path]
    first, second = (subprocess.check_output(command, text=True, timeout=PROGRAM_S) for _ in "12")
    run = mount.path / "python_interface"
    assert "resumed" not in first
    assert f"resumed from {run}/step_30\n" in second
    assert second.endswith(f"step_50: memory, complete\n{run}/step_60: durable, complete\n")
    with pytest.raises(ckptfs.Error, match=r"rules keep .*step_50.*persist\(\)") as caught:
        ckptfs.wait(run / "step_50", timeout=0)
    assert not isinstance(caught.value, TimeoutError)
    ckptfs.persist(run / "step_50", wait=True)
    assert (disk.path / "python_interface/step_50/state.json").exists()


def test_latest_is_never_none_for_lack_of_an_answer(tmp_path, script):
    with pytest.raises(ckptfs.NotMounted, match="not on a ckptfs mount"):
        ckptfs.latest(tmp_path / "missing")
    for status, error in (exit_status.EXIT_CANNOT_TELL, ckptfs.CannotTell), (1, ckptfs.Error):
        script(f"echo '{json.dumps({'path': None, 'error': 'why', 'exit_status': status})}'")
        with pytest.raises(error, match="why"):
            ckptfs.latest(tmp_path)
    for text in "echo why >&2; exit 1", "kill -KILL $$":
        script(text)
        with pytest.raises(ckptfs.Error, match=r"why|signal"):
            ckptfs.latest(tmp_path / "missing")


def test_wrong_arguments_are_value_errors(tmp_path):
    for arguments in {"until": "safe"}, {"timeout": -1}, {"timeout": math.nan}:
        with pytest.raises(ValueError, match=r"until|timeout"):
            ckptfs.wait(tmp_path, **arguments)
    with pytest.raises(ValueError, match="empty"):
        ckptfs.latest("")
    with pytest.raises(ValueError, match="wait=True"):
        ckptfs.persist(tmp_path, timeout=1)
    assert ckptfs.__version__ == VERSION


def test_wait_outlasts_a_signal_to_all_processes_of_the_job(tmp_path, script):
    script(f"mkdir {tmp_path}/signalled && kill -TERM $$; echo '{REACHED}'")
    ckptfs.wait(tmp_path)
    assert (tmp_path / "signalled").exists()


@pytest.mark.parametrize("receiver", [threading.main_thread, threading.current_thread])
def test_an_interrupted_call_leaves_no_process(tmp_path, script, receiver):
    script(f"echo $$ > {tmp_path}/pid; exec sleep 600")
    pid = tmp_path / "pid"

    def interrupt():
        wait_until(lambda: pid.exists() and pid.read_text(), "the command")
        signal.pthread_kill(receiver().ident, signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, lambda *_: sys.exit(1))
    try:
        threading.Thread(target=interrupt).start()
        with pytest.raises(SystemExit):
            ckptfs.wait(tmp_path)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert not harness.pid_alive(int(pid.read_text()))


FORKING = f"""
import ckptfs.api, os, threading
ckptfs.api._programs = lambda: [["sh", "-c", {f"echo '{REACHED}'"!r}]]
pipe, (parent_alive, _) = os.pipe, os.pipe()

def start_worker():
    if not os.fork():
        os.close(_)
        os._exit(len(os.read(parent_alive, 1)))

def pipe_then_fork():
    os.pipe, ends = pipe, pipe()
    thread = threading.Thread(target=start_worker)
    thread.start()
    thread.join(0.2)
    return ends

os.pipe = pipe_then_fork
ckptfs.wait("/")
assert os.pipe is pipe
"""


def test_a_fork_in_another_thread_does_not_block_a_call():
    subprocess.run([sys.executable, "-c", FORKING], check=True, timeout=DEADLINE_S)
