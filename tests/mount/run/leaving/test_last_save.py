"""A job keeps its last save, or says that it has lost it."""

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest
import trio
from trio.testing import MockClock

from fs.checkpoints.records import Ending
from mount.control.handlers import wait
from mount.protocol.answers import AcceptAnswer, WaitAnswer
from mount.protocol.requests import WaitRequest
from mount.run.node import processes
from tests.support.waiting import PROGRAM_S, wait_until

SCRIPT = Path(__file__).parents[4] / "examples/deploy/slurm/job.sh"
CRASH = """import json, os, sys, time
head = json.dumps({"w": {"dtype": "U8", "shape": [2 << 20], "data_offsets": [0, 2 << 20]}}).encode()
for step in range(1, 5):
    for name in ("model", "optimizer"):
        with open(f"{sys.argv[1]}/{name}.safetensors", "wb") as file:
            file.write(len(head).to_bytes(8, "little") + head + bytes([step]) * (2 << 20))
        if step == 4:
            torn = open(f"{sys.argv[1]}/optimizer.safetensors", "wb")
            os.kill(os.getpid(), 9)
    time.sleep(4)
"""


@pytest.mark.mount
@pytest.mark.long
@pytest.mark.parametrize("others", ["", pytest.param("bc", marks=pytest.mark.services)])
def test_crash_that_ends_the_command_is_recovered(site, others):
    (site.base / "job.py").write_text(CRASH)
    script = f'{sys.executable} "$SHARED/job.py" "$CKPTFS_DIR" || true'
    for task in site.start_step(dict.fromkeys(others, "true") | {"a": script}):
        task.succeeds()
    assert [path.read_bytes()[-1] for path in site.store.glob("*.safetensors")] == [3, 3]


def test_wait_accepts_no_save_before_the_news_of_a_death(monkeypatch):
    accepted_s = []

    async def accept(path):
        accepted_s.append(trio.current_time())
        return AcceptAnswer()

    node = MagicMock()
    node.keeping.accept = accept
    node.core.own_files.journal.now_ns.return_value = now_ns = 10**12
    monkeypatch.setattr(wait, "_recall_logs", AsyncMock())
    monkeypatch.setattr(wait, "_after_other_writers", AsyncMock(return_value=WaitAnswer()))
    for has_died, known_s in ((False, 0), (True, 0), (True, 0.5)):
        node.core.kernel.has_unreported_end = lambda s=known_s: trio.current_time() < s
        node.core.own_files.endings = [Ending(1, now_ns, has_died=has_died)]
        trio.run(wait.do_wait, node, WaitRequest(b""), None, clock=MockClock(autojump_threshold=0))
    assert accepted_s == pytest.approx([0, wait.DEATH_S, 0.5 + wait.DEATH_S], abs=0.05)


@pytest.mark.mount
def test_job_says_that_its_files_were_deleted(site):
    task = site.start('echo 1 > "$CKPTFS_DIR/step_1.pt"; echo saved; await logout')
    task.until_printed("saved")
    wait_until((site.store / "step_1.pt").exists, "the upload")
    for path in task.node.run_dir.iterdir():
        for name in ("arena", "index"):  # those of other users than root are plain directories
            if os.path.ismount(path / name):
                subprocess.run(["umount", "--lazy", path / name], check=True)
        shutil.rmtree(path)
    task.until_printed("deleted")
    site.flag("logout")
    assert task.wait() == 6
    said = " ".join(task.output.split())
    assert "deleted by another program" in said and "stay in RAM" not in said
    wait_until(lambda: not site.leftovers(), "the end of the mount")
    assert (site.store / "step_1.pt").read_text() == "1\n"


def test_a_stopping_command_gets_no_second_sigterm(monkeypatch):
    """At the time limit, the first node that ends must not stop the saves of the others."""
    arrived = [signal.struct_siginfo((signal.SIGTERM, 0, 0, 0, 0, 0, 0))]
    sent = []
    monkeypatch.setattr(subprocess.Popen, "send_signal", lambda _, number: sent.append(number))
    command = processes.UserCommand(["sleep", "600"], {})
    try:
        monkeypatch.setattr(signal, "sigtimedwait", lambda *_: arrived.pop() if arrived else None)
        assert command.wait(0) is None
        assert not command.terminate()
        assert sent == [signal.SIGTERM]
    finally:
        os.kill(command._process.pid, signal.SIGKILL)
        command._process.wait()


@pytest.mark.parametrize("has_timeout", [True, False])
def test_slurm_example_gives_the_ranks_time_to_save(has_timeout, tmp_path):
    variable = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"
    programs = {"srun": f"echo ${variable}", "torchrun": f"echo {variable * has_timeout}"}
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    env = {"PATH": f"{tmp_path}:{os.defpath}", "SLURM_JOB_NUM_NODES": "1", "SLURM_JOB_ID": "7"}
    done = subprocess.run(
        [SCRIPT, "store"], env=env, capture_output=True, text=True, check=True, timeout=PROGRAM_S
    )
    warning_s = int(re.search(r"--signal=TERM@(\d+)", SCRIPT.read_text())[1])
    assert int(done.stdout) == warning_s - 60
    assert ("30 s" in done.stderr) != has_timeout
