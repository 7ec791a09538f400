"""The first process of a machine: runs its arguments as systemd runs ckptfs@.service. Imports nothing of ckptfs."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

RESTART_S = 2.0
FINAL_STATUSES = (0, 2)
GAVE_UP = "unit: no restart"


def run_once(command: list[str]) -> int:
    main = subprocess.Popen(command, start_new_session=True)
    while (ended := os.wait())[0] != main.pid:
        pass
    main.returncode = os.waitstatus_to_exitcode(ended[1])
    return main.returncode


def kill_leftovers() -> None:
    """Does what KillMode=mixed does. The job has entered the machine from outside, so it is no descendant."""
    while children := Path("/proc/1/task/1/children").read_text().split():
        for pid in map(int, children):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        os.wait()


def say(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, flush=True)


if __name__ == "__main__":
    say("unit: start")
    while (status := run_once(sys.argv[1:])) not in FINAL_STATUSES:
        say(f"unit: exit status {status}")
        kill_leftovers()
        time.sleep(RESTART_S)
    say(f"{GAVE_UP} after exit status {status}")
    signal.pause()
