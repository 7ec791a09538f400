"""Starts a series in namespaces of its own, from a copy of the packages.

The series is the first process of its PID namespace, so all its processes, mounts and links end with it.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.harness import DROP_OTHER_MOUNTS, REPO_ROOT
from tests.upgrade.installing import copy_checkout

LOGS = REPO_ROOT / "build/healing"
SHORT_TIMES = {"RENEW_S": 5.0, "CLOCK_SKEW_S": 5.0, "LEASE_S": 3.0, "JOB_RENEW_S": 2.0}
ISOLATED = (
    *("setpriv", "--pdeathsig", "KILL"),
    *("unshare", "--net", "--mount", "--pid", "--kill-child", "--mount-proc"),
    *("sh", "-c", f'{DROP_OTHER_MOUNTS}; exec "$@"', "sh"),
)


def launch(seed: int, rounds: int, *, defaults: bool, first: int = 1) -> int:
    """Runs a series, and returns its exit status. Only a series that fails leaves its logs."""
    LOGS.mkdir(parents=True, exist_ok=True)
    logs = Path(tempfile.mkdtemp(prefix=f"seed-{seed}-", dir=LOGS))
    arguments = [str(seed), str(rounds), f"--first={first}", *["--defaults"] * defaults]
    print(f"seed {seed}, logs in {logs}", flush=True)
    with tempfile.TemporaryDirectory(prefix="healing-") as code:
        copy_checkout(Path(code))
        if not defaults:
            _shorten(Path(code, "fs/safety_times.py"))
        status = subprocess.call(
            [*ISOLATED, sys.executable, "-m", __package__, *arguments, f"--inside={logs}"],
            cwd=code,
            env=_environment(code),
            stdin=subprocess.DEVNULL,
        )
    if status:
        print(f"FAILED: python -m {__package__}", *arguments)
        print(f"logs in {logs}:", *sorted(path.name for path in logs.iterdir()), flush=True)
    else:
        shutil.rmtree(logs)
    return status


def _shorten(path: Path) -> None:
    text = path.read_text()
    for name, seconds in SHORT_TIMES.items():
        text, count = re.subn(rf"(?m)^{name} = [\d.]+", f"{name} = {seconds}", text)
        assert count == 1, f"{path} does not set {name}"
    path.write_text(text)


def _environment(code: str) -> dict[str, str]:
    return {
        "PATH": os.environ["PATH"],
        "HOME": code,
        "PYTHONPATH": f"{code}:{REPO_ROOT}",
        "PYTHONUNBUFFERED": "1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "GLOO_SOCKET_IFNAME": "eth0",
        "OMP_NUM_THREADS": "1",
    }
