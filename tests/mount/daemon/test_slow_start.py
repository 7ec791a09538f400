"""A start that imports a large bucket can take hours. No timeout ends it while it makes progress."""

import json
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.harness import REPO_ROOT
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.slow

# a supervisor with a shorter start timeout
SUPERVISOR = (
    "import sys; from mount.daemon import supervisor as s; s.START_TIMEOUT_S = float(sys.argv.pop()); "
    "sys.exit(s.main())"
)
WORKER = """
import json, socket, sys, time
link = socket.socket(fileno=json.loads(sys.argv[1])["link_fd"])
for _ in ("fork", "open"):
    link.recv(1 << 20)
for _ in range(7):
    time.sleep(1)
    link.send(b'{"type": "opening"}')
END
"""


def start(
    base: Path, waits_s: float, end: str, *, is_patient: bool = False
) -> tuple[str, list[str]]:
    """Starts a supervisor that fails. Returns its log and its messages to systemd."""
    worker = base / "worker.py"
    worker.write_text(WORKER.replace("END", end))
    settings = {
        "run_dir": str(base),
        "mountpoint": str(base),
        "worker_argv": [sys.executable, str(worker)],
        "worker": {"settings": {"name": "t", "log_format": "text", "log_level": "info"}},
        "ready_fd": None,
        "foreground": True,
        "is_patient": is_patient,
        "is_new": False,
    }
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(base / "notify"))
        manager.settimeout(DEADLINE_S)
        done = subprocess.run(
            [sys.executable, "-c", SUPERVISOR, json.dumps(settings), str(waits_s)],
            env={"PYTHONPATH": str(REPO_ROOT), "NOTIFY_SOCKET": str(base / "notify")},
            capture_output=True,
            text=True,
            check=False,
            timeout=DEADLINE_S,
        )
        assert done.returncode == 1
        received: list[str] = []
        while not any(line.startswith("STATUS=not mounted") for line in received):
            received += manager.recv(4096).decode().splitlines()
    return done.stderr, received


def test_progress_extends_the_start_timeout(tmp_path: Path) -> None:
    log, received = start(tmp_path, 6, 'link.send(b\'{"type": "failed", "error": "the end"}\')')
    assert "not mounted: the end" in log
    assert "EXTEND_TIMEOUT_USEC=6000000" in received


def test_worker_of_a_job_may_be_silent_for_any_time(tmp_path: Path) -> None:
    log, _ = start(tmp_path, 0.1, "sys.exit(1)", is_patient=True)
    assert "the worker exited during start-up" in log


def test_start_without_progress_times_out(tmp_path: Path) -> None:
    log, _ = start(tmp_path, 1, "time.sleep(60)")
    assert "did not answer within 1 s" in log
