"""Runs preemption_command to find out whether the cloud is about to reclaim this machine (a spot instance).

Invariants:
- After a notice the mount keeps serving. Files written then, such as an emergency checkpoint, are copied too.
- The command has a time limit and blocks nothing else. A notice can be withdrawn.
"""

import logging
import subprocess
from collections.abc import Awaitable, Callable

import trio

log = logging.getLogger("ckptfs.cluster")

POLL_S = 3.0
COMMAND_TIMEOUT_S = 10.0


async def watch(command: str, on_change: Callable[[bool], Awaitable[None]]) -> None:
    """Runs the shell command *command* periodically. Exit status 0 means a notice; reports each change."""
    noticed = False
    while command:
        now = await _succeeds(command)
        if now != noticed:
            noticed = now
            await on_change(noticed)
        await trio.sleep(POLL_S)


async def _succeeds(command: str) -> bool:
    with trio.move_on_after(COMMAND_TIMEOUT_S):
        try:
            done = await trio.run_process(
                ["/bin/sh", "-c", command],
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                check=False,
            )
        except OSError as error:
            log.error("cannot run preemption_command: %s", error)
            return False
        return done.returncode == 0
    log.warning("preemption_command did not finish within %.0f s", COMMAND_TIMEOUT_S)
    return False
