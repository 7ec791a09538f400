"""Starts a series in namespaces of its own, from a copy of the packages.

The series is the first process of its PID namespace, so all its processes, mounts and links end with it.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.cluster.healing.machine import CLOCK_FILE
from tests.support.harness import DROP_OTHER_MOUNTS, REPO_ROOT
from tests.upgrade.installing import code_of, copy_checkout

LOGS = REPO_ROOT / "build/healing"
SHORT_TIMES = {"RENEW_S": 5.0, "CLOCK_SKEW_S": 5.0, "LEASE_S": 3.0, "JOB_RENEW_S": 2.0}
# Linux has one time of day for all namespaces. So each process of ckptfs adds the error of its machine's clock.
WRONG_CLOCK = f"""
import os, time
if os.path.exists("{CLOCK_FILE}"):
    with open("{CLOCK_FILE}") as file:
        ahead_ns, real_ns = int(file.read()) * 10**9, time.time_ns
    time.time_ns = lambda: real_ns() + ahead_ns
    time.time = lambda: time.time_ns() / 1e9
"""
ISOLATED = (
    *("setpriv", "--pdeathsig", "KILL"),
    *("unshare", "--net", "--mount", "--pid", "--kill-child", "--mount-proc"),
    *("sh", "-c", f'{DROP_OTHER_MOUNTS}; exec "$@"', "sh"),
)


def parser_of(package: str, description: str) -> argparse.ArgumentParser:
    """Returns a parser with the options that each kind of series has."""
    parser = argparse.ArgumentParser(prog=f"python -m {package}", description=description)
    parser.add_argument("seed", type=int)
    parser.add_argument("rounds", type=int)
    parser.add_argument("--defaults", action="store_true", help="do not shorten the timeouts")
    parser.add_argument("--first", type=int, default=1, metavar="ROUND", help="skip earlier rounds")
    parser.add_argument("--commit", help="run the ckptfs of this commit, and not of the checkout")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    return parser


def launch(package: str, arguments: list[str], options: argparse.Namespace) -> int:
    """Runs *package* again with `--inside`, and returns its exit status. Only a series that fails leaves its logs."""
    LOGS.mkdir(parents=True, exist_ok=True)
    logs = Path(tempfile.mkdtemp(prefix=f"seed-{options.seed}-", dir=LOGS))
    print(f"seed {options.seed}, logs in {logs}", flush=True)
    with tempfile.TemporaryDirectory(prefix="healing-") as code:
        if options.commit:
            shutil.copytree(code_of(options.commit), code, dirs_exist_ok=True)
        else:
            copy_checkout(Path(code))
        with Path(code, "fs/__init__.py").open("a") as first_module:
            first_module.write(WRONG_CLOCK)
        if not options.defaults:
            _shorten(Path(code, "fs/safety_times.py"))
        status = subprocess.call(
            [*ISOLATED, sys.executable, "-m", package, *arguments, f"--inside={logs}"],
            cwd=code,
            env=_environment(code),
            stdin=subprocess.DEVNULL,
        )
    if status:
        print(f"FAILED: python -m {package}", *arguments)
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
