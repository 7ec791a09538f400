"""A fork is like a new program, except for the modules that it has."""

import json
import subprocess
import sys

import pytest

from tests.support.harness import REPO_ROOT
from tests.support.waiting import PROGRAM_S

# Only a fork finds the module "probe".
PARENT = """import json, os, signal, sys, threading, types
sys.path.insert(0, sys.argv[1])
from mount.system import forks, isolated

def main():
    print(json.dumps({
        "words": open("/proc/self/cmdline").read().strip("\\0").split("\\0")[3:],
        "open": [os.path.exists(f"/proc/self/fd/{fd}") for fd in (passed, private)],
        "has_handler": callable(signal.getsignal(signal.SIGTERM)),
        "blocked": [number.name for number in signal.pthread_sigmask(signal.SIG_BLOCK, [])],
    }))
    return eval(sys.argv[1])

sys.modules["probe"] = types.SimpleNamespace(main=main)
passed, private = os.pipe()
signal.signal(signal.SIGTERM, print)
signal.pthread_sigmask(signal.SIG_SETMASK, [signal.SIGUSR1])
exec(sys.argv[2])
sys.exit(forks.start(isolated.command("probe", sys.argv[3]), pass_fds=[passed]).wait())
"""


def start(setup, result="0", flags="-I"):
    command = [sys.executable, flags, "-c", PARENT, REPO_ROOT, setup, result]
    return subprocess.run(command, capture_output=True, text=True, timeout=PROGRAM_S, check=False)


@pytest.mark.parametrize(
    ("result", "status", "message"),
    [("6", 6, ""), ("'refused'", 1, "refused"), ("1 / 0", 1, "ZeroDivisionError")],
)
def test_fork_starts_and_ends_like_a_program(result, status, message):
    done = start("forks.allow()", result)
    assert (done.returncode, message in done.stderr) == (status, True), done.stderr
    assert json.loads(done.stdout) == {
        "words": ["probe", result],
        "open": [True, False],
        "has_handler": False,
        "blocked": ["SIGUSR1"],
    }


@pytest.mark.parametrize(
    ("setup", "flags"),
    [
        ("pass", "-I"),
        ("forks.allow()", "-s"),
        ("forks.allow(); threading.Thread(target=signal.pause, daemon=True).start()", "-I"),
        ("forks.allow(); os.getuid = lambda: -1", "-I"),
    ],
    ids=["not allowed", "not isolated", "thread", "other user"],
)
def test_unsafe_fork_becomes_a_new_program(setup, flags):
    assert "probe is not installed" in start(setup, flags=flags).stderr
