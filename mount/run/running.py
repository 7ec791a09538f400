"""The fourth phase: starts the command of a job on its mount, and watches it until it ends."""

import contextlib
import math
import time
from functools import partial
from typing import NamedTuple, Protocol

from fs.fuse import tether
from mount.console.output import say_error
from mount.run.claiming.presence import StartPresence
from mount.run.mounting.job_mount import JobMount
from mount.run.mounting.prefetch import start_prefetch
from mount.run.node import processes
from mount.run.node.namespace_view import JobView
from mount.run.output.relay import Relay
from mount.run.team.team import Team
from mount.system import preload

WATCH_S = 1.0


class RunningCommand(Protocol):
    """One processes.UserCommand, or the commands of all tasks of a node."""

    signalled_s: float

    def wait(self, timeout_s: float) -> int | None: ...

    def terminate(self) -> bool: ...


class CommandEnd(NamedTuple):
    """How a command has ended. *signalled_s*: when the last signal was passed on to it."""

    status: int
    began_ns: int
    signalled_s: float = -math.inf


def run_command(
    tasks: RunningCommand | None,
    mount: JobMount,
    view: JobView,
    team: Team,
    relay: Relay,
    *,
    presence: StartPresence,
    kills: bool,
    preloads: bool,
) -> CommandEnd:
    """Runs the command to its end, or those of the *tasks*. *kills*: stops it if it fails on another node."""
    began_ns = time.time_ns()
    try:
        command = tasks or _start_command(mount, view, preloads=preloads)
    except processes.JobError as error:
        say_error(str(error))
        return CommandEnd(error.exit_status, began_ns)
    finally:
        team.watch()
    relay.start()
    end_prefetch = start_prefetch(mount, team.meeting, view.covered or mount.path)
    was_deleted = was_replaced = False
    while (status := command.wait(WATCH_S)) is None:
        if not was_deleted and (was_deleted := mount.is_deleted()):
            say_error(f"{mount.run.path}: deleted, so the job cannot save any more; restart it")
        if kills and (failed := team.failed_nodes()):
            if command.terminate():
                say_error(f"the command has failed on node {min(failed)}; stopping it here")
            team.note_signal()
            kills = False
        if not was_replaced and (was_replaced := bool(mount.run.successor())):
            command.terminate()
        presence.note_signal(command.signalled_s)
        if math.isfinite(command.signalled_s):
            team.note_signal()
    end_prefetch()
    return CommandEnd(status, began_ns, command.signalled_s)


def _start_command(mount: JobMount, view: JobView, *, preloads: bool) -> processes.UserCommand:
    lane = {}
    if preloads:
        with contextlib.suppress(OSError):
            lane = preload.lane_variables(mount.run.arena, mount.path.stat().st_dev)
    with tether.inherited(mount.path):
        return processes.UserCommand(
            mount.command,
            {processes.VARIABLE: str(view.covered or mount.path), **lane},
            partial(view.prepare_command, mount.path),
        )
