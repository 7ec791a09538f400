"""The life of a job on one node: meet, claim, mount, run, upload, leave.

Invariants:
- A node whose command has succeeded serves the others of its step until their commands have ended, and waits for the
  upload.
- From the mount on, a guard uploads and unmounts if this process is killed.
"""

import contextlib
import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from fs.errors import CkptfsError
from fs.safety_times import CLAIM_S
from fs.storage.boards import board_in_store
from mount.console.output import say_error
from mount.run.claiming.claim import had_cluster
from mount.run.claiming.entry import JobEntry, bare_line, require_no_nested_bare_job
from mount.run.claiming.presence import StartPresence
from mount.run.claiming.turns import Action, Phase
from mount.run.leaving import guard
from mount.run.leaving.departure import EndOptions, JobDeparture
from mount.run.leaving.other_commands import await_other_commands, tell_of_end
from mount.run.leaving.restart_follows import RestartRule
from mount.run.leftovers import leftovers, other_names
from mount.run.meeting.failed_starts import FailedStarts
from mount.run.meeting.venues import meet
from mount.run.mounting import fallback
from mount.run.mounting.job_mount import JobMount
from mount.run.node import opening, places, processes
from mount.run.node.namespace_view import JobView
from mount.run.node.start_waits import watched_start
from mount.run.output import summary
from mount.run.output.kept_log import KeptLog
from mount.run.output.relay import Relay
from mount.run.preparing import RunArguments, prepare_mount, prepare_process
from mount.run.running import run_command
from mount.run.scheduler import allocation
from mount.run.scheduler.step import JobStep
from mount.run.tasks.bare_command import run_bare
from mount.run.tasks.node_process import TaskGroup
from mount.run.tasks.task_commands import TaskCommands
from mount.run.tasks.task_link import Bare
from mount.run.team.team_of_one import form_team
from mount.run.uploading import drain


def run_job(arguments: RunArguments, group: TaskGroup | None) -> int:
    """Does a node's part in a job, and returns the exit status. *group*: its tasks, if it has several."""
    failures = FailedStarts(arguments.step, arguments.loaded.settings)
    with failures.told():
        return _run_phases(arguments, group, failures)


def _run_phases(arguments: RunArguments, group: TaskGroup | None, failures: FailedStarts) -> int:
    step, view, run, obstacle = prepare_process(arguments, has_tasks=group is not None)
    settings = arguments.loaded.settings
    kills, preloads = arguments.kill_on_bad_exit, arguments.preloads
    starting = contextlib.ExitStack()  # after an error it stays open, for the clean-up
    starting.enter_context(watched_start(settings.durable))
    if group is not None:
        group.listen()
    mount = prepare_mount(arguments, step, view, run)
    failures.use_store(mount.store)
    directory = view.covered or mount.path
    options = EndOptions(
        directory, arguments.restart_follows, kills, step.step not in ("", "batch")
    )
    if obstacle and mount.claim is None:  # nodes that only read do not meet
        fallback.require_valid_options(mount, arguments.loaded, obstacle)
        say_error(bare_line(directory, obstacle))
        opening.warn(["without a mount, --read-only does not keep the job from writing"])
        starting.close()
        return _run_bare(group, mount.command, view, directory, obstacle, None)

    with contextlib.ExitStack() as stack:
        if settings.store_directory and mount.claim and not (obstacle or mount.takes_over):
            require_no_nested_bare_job(mount.claim.store, Path(settings.store_directory))
        presence, entry = StartPresence(directory), None
        stack.callback(presence.close)
        if view.covered is not None and mount.claim is not None:
            entry = JobEntry(directory, run, mount.claim, presence, step)
        else:  # jobs take turns only under --over, so a second one on this node fails at once
            if why := _why_no_mount_is_wanted(mount, step):
                raise CkptfsError(why)  # their files would stay on their own nodes
            lock_fd = _reserve_name(stack, mount, patience_s=0)
            if settings.store_directory and mount.claim is not None and not mount.takes_over:
                store = Path(settings.store_directory)
                JobEntry(store, run, mount.claim, presence, step).require_no_bare_job()

        # 1. Meet the other nodes of the step.
        meeting = meet(
            step,
            settings,
            mount.store,
            lambda: not mount.is_always_cluster and had_cluster(mount.store),
            lambda: entry is not None and entry.runs_bare(),
            failures.look,
        )
        failures.leave_to(lambda: not meeting.outage_s)

        # 2. Claim the directory, or join the step that has it, or run without a mount.
        if entry is not None:
            why_bare = partial(_why_no_mount_is_wanted, mount, step)
            action, meeting = entry.take_turn(
                meeting, settings, obstacle=obstacle, why_bare=why_bare, takes_over=mount.takes_over
            )
            if action is Action.FALL_BACK:
                fallback.agree(meeting, mount, arguments.loaded, directory, entry)
                presence.enter(Phase.BARE)
            if action in (Action.BARE, Action.FALL_BACK):
                starting.close()
                failures.leave_to(lambda: True)
                obstacle = entry.survey.obstacle * meeting.is_first
                has_others = group is not None or len(meeting.nodes) > 1
                session = meeting.session * (kills and has_others)
                return _run_bare(group, mount.command, view, directory, obstacle, session)
            # the first node of the last job has ended, and this one may still be freeing its memory
            patience_s = CLAIM_S if action in (Action.MOUNT, Action.JOIN) else 0
            try:
                lock_fd = _reserve_name(stack, mount, patience_s, joins=action is Action.JOIN)
            except BaseException:
                meeting.close(set())
                raise

        # 3. Mount, once the last owner of the store has ended: with its RAM, or else empty.
        team = form_team(meeting, mount)
        stack.callback(team.close)
        stack.enter_context(processes.guarded(guard.__name__, run.name, lock_fd))
        describe = partial(summary.start_line, run, settings, directory, preloads=preloads)
        team.start(lambda: say_error(describe(len(meeting.nodes))))
        presence.enter(Phase.RUNNING)
        opening.release()
        relay = Relay(run, _kept_log(mount, step), is_first=meeting.is_first)
        starting.close()
        failures.leave_to(lambda: True)

        # 4. Run the command, and serve the other nodes until theirs have ended too.
        tasks = TaskCommands(group, mount, view, team, options) if group else None
        ended = run_command(
            tasks, mount, view, team, relay, presence=presence, kills=kills, preloads=preloads
        )
        view.close()
        stack.enter_context(drain.exit_at_unheard_ctrl_c())
        restart = RestartRule(mount, team, ended, is_wanted=arguments.restart_follows)
        leave = JobDeparture(mount, team, relay, ended, options)
        if mount.is_replaced():
            return leave.replaced()
        tell_of_end(mount, team, ended, restart, presence, relay)
        status = await_other_commands(mount, team, ended, restart, leave, kills=kills)
        if status is not None:
            return status  # this node has left early, because launchers act only on an exit
        if mount.is_replaced():
            return leave.replaced()
        if team.is_dropped:
            return leave.dropped()

        # 5. Upload the remaining files, unless the next start does so.
        presence.enter(Phase.UPLOADING)
        if mount.is_deleted():
            return leave.without_files()
        if restart.is_agreed():
            is_intact = team.is_intact(is_signalled=restart.is_signalled())
            if not is_intact or team.await_replicas(restart.applies_here):
                return leave.for_restart(is_intact=is_intact)
        keeps, is_unwritten = restart.keeps_ram(), team.is_unwritten
        upload = drain.UploadResult()
        if mount.uploads:
            upload = drain.last_upload(
                run, mount.patience.umount_drain_s, team, restart.is_signalled
            )

        # 6. Leave: report, unmount, free the memory, and release the store.
        if mount.is_replaced():
            return leave.replaced()
        if team.is_dropped:
            return leave.dropped()
        return leave.after_upload(upload, keeps=keeps, is_unwritten=is_unwritten)


def _why_no_mount_is_wanted(mount: JobMount, step: JobStep) -> str:
    """The command `true` only uploads what an earlier start has left in RAM."""
    if list(mount.command) == ["true"] or mount.settings.read_only:
        return ""
    return allocation.why_ranks_miss_mount(step, mount.command)


def _reserve_name(
    stack: contextlib.ExitStack,
    mount: JobMount,
    patience_s: float,
    *,
    joins: bool = False,
) -> int:
    """Takes the mount's name on this node, and the RAM of its last start. Frees that of other ended jobs.

    Returns the lock for the guard. *joins*: its job has a mount already.
    """
    lock_fd = stack.enter_context(places.reserved(mount.run, patience_s))
    mount.require_free_name()
    if not joins:
        other_names.take_ram(mount.run, mount.settings)
    stack.enter_context(leftovers.freed_beside(mount.run))
    return lock_fd


def _run_bare(
    group: TaskGroup | None,
    command: Sequence[str],
    view: JobView,
    directory: Path,
    obstacle: str,
    session: str | None,
) -> int:
    """*obstacle*: is told again after the command, unless it is "". *session*: see Bare; None: it only reads."""
    opening.release()
    processes.stop_fork_server()
    last_line = obstacle and bare_line(directory, obstacle, "this job ran")
    order = Bare(bytes(directory), os.fsencode(last_line), session or "", session is not None)
    if group is not None:
        return group.run_bare(order)
    view.covered = None
    return run_bare(command, order, partial(view.prepare_command, directory))


def _kept_log(mount: JobMount, step: JobStep) -> KeptLog:
    store = mount.store
    board = board_in_store(store, mount.settings.store_directory, "logs") if store else None
    return KeptLog(mount.run.log, board, step.node)
