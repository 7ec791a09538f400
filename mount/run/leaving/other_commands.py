"""Lets a node whose command has ended wait for the commands of the other nodes."""

import contextlib
import time

from mount.run.claiming.presence import StartPresence
from mount.run.leaving.departure import JobDeparture
from mount.run.leaving.early_exit import EarlyExit
from mount.run.leaving.restart_follows import RestartRule
from mount.run.leaving.silent_nodes import SilentNodes
from mount.run.meeting.meeting import Stage
from mount.run.mounting.job_mount import JobMount
from mount.run.output import summary
from mount.run.output.relay import Relay
from mount.run.running import CommandEnd
from mount.run.team.team import Team
from mount.run.uploading import drain, stray_writers


def tell_of_end(
    mount: JobMount,
    team: Team,
    ended: CommandEnd,
    restart: RestartRule,
    presence: StartPresence,
    relay: Relay,
) -> None:
    """Tells other jobs and the other nodes how this node's command has ended."""
    if ended.status or not team.may_outlive_command:
        presence.note_signal(time.monotonic())  # the job is likely to end
    if ended.status:
        team.fail()
    time.sleep(drain.POLL_S)  # the worker learns how the last writers have ended
    relay.note_ending()
    if restart.applies_here():
        team.meeting.mark(Stage.RESTARTING)
    elif not mount.settings.read_only and summary.is_unwritten(mount.run):
        team.meeting.mark(Stage.UNWRITTEN)


def await_other_commands(
    mount: JobMount,
    team: Team,
    ended: CommandEnd,
    restart: RestartRule,
    leave: JobDeparture,
    *,
    kills: bool,
) -> int | None:
    """Returns None when all have ended, or the exit status if this node has left before. *kills*: they get SIGTERM."""
    early = EarlyExit(mount, team) if ended.status else None
    silent = SilentNodes(mount, team, restart)
    with contextlib.ExitStack() as stack:
        for running in team.waiting(Stage.ENDED):
            is_signalled = kills or restart.is_signalled()
            is_restarting = restart.applies_here()
            if not (ended.status or team.has_outlived_step()):
                continue
            if ended.status and mount.uploads and not is_restarting and silent.are_all(running):
                if silent.can_stay_behind(running) and not team.is_dropped:
                    team.gone |= running
                    return leave.without_nodes(running, keeps=restart.keeps_ram())
                continue  # an early exit would take longer than the verdict
            if early is None:  # its time limits begin at the end of the step
                early = EarlyExit(mount, team, writers_s=drain.WRITERS_S + drain.MONITORS_S)
                stack.enter_context(stray_writers.ended_after(mount.run, drain.WRITERS_S))
            if early.is_due(running, is_restarting=is_restarting, is_signalled=is_signalled):
                if team.is_dropped:
                    break
                team.meeting.refresh()
                if team.behind(Stage.ENDED) and (ended.status or team.has_outlived_step()):
                    return leave.early(early, is_restarting=is_restarting)
    return None
