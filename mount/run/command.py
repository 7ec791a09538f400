"""`ckptfs run`: runs a command with a mount of its own."""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import socket
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import click

from fs.errors import CkptfsError
from fs.fuse import tether
from fs.safety_times import CLAIM_S
from fs.storage.base import HIDDEN, ObjectStore
from fs.storage.boards import board_in_home, board_in_store
from fs.storage.options import S3Options, open_store, preload_store
from fs.syscalls import memfd_create
from mount.config import loader, toml_file
from mount.config.settings import ConfigError, Settings, parse_domains
from mount.console.output import say_error, say_warnings, warn_of_repeats
from mount.run.claiming.claim import JobClaim, had_cluster
from mount.run.claiming.entry import JobEntry
from mount.run.claiming.presence import StartPresence
from mount.run.claiming.turns import Action, Phase
from mount.run.leaving import guard
from mount.run.leaving.job_end import CommandEnd, EndOptions, JobEnd
from mount.run.leftovers import leftovers
from mount.run.meeting.meeting import Meeting, gather
from mount.run.mounting import covering
from mount.run.mounting.job_mount import JobMount
from mount.run.mounting.team_start import start_alone
from mount.run.node import places, processes
from mount.run.node.job_mark import JobMark, inode_of
from mount.run.node.namespace_view import JobView
from mount.run.node.start_waits import watched_start
from mount.run.output import summary
from mount.run.output.kept_log import KeptLog
from mount.run.output.relay import Relay
from mount.run.scheduler import allocation
from mount.run.scheduler.step import MAX_NODES, JobStep, find_step, find_tasks
from mount.run.tasks.node_process import TaskGroup
from mount.run.tasks.task import run_bare, run_task
from mount.run.tasks.task_commands import TaskCommands
from mount.run.team.team import Team
from mount.system import logind, namespaces, preload
from mount.system.run_dir import RunDir

PATH_OPTIONS = "--over", "--durable", "--config", "--disk"
WATCH_S = 1.0
OWN_FDS = "/proc/self/fd/"
# options of `ckptfs mount` that this command chooses itself, or that contradict it
NOT_FOR_JOBS = """--foreground --dry-run --json --set-aside --new-cluster --join --token-file --token-ttl --state-dir
    --cluster --node --tls --insecure-loopback""".split()


class _UntilDashes(click.Command):
    """Leaves the words after "--" to the job's command."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        end = args.index("--") if "--" in args else len(args)
        ctx.meta["command"] = args[end + 1 :]
        return super().parse_args(ctx, args[:end])


@click.command(
    cls=_UntilDashes,
    short_help="Run a job with a mount of its own.",
    context_settings={"ignore_unknown_options": True},
)
@click.option(
    "--mountpoint",
    type=click.Path(path_type=Path),
    help="Where COMMAND sees the mount; may be the directory of --durable (default: /tmp/ckptfs-UID/NAME, the same "
    "for each job with this --durable).",
)
@click.option(
    "--over", type=click.Path(), metavar="DIR", help="Short for --durable DIR --mountpoint DIR."
)
@click.option(
    "--size",
    metavar="SIZE",
    help="Most memory for files on each node: 64GiB, or 25% of the job's memory (default: 50%).",
)
@click.option(
    "--nodes",
    type=click.IntRange(1, MAX_NODES),
    metavar="COUNT",
    help="Number of nodes that share the store (default: from the launcher).",
)
@click.option(
    "--node-rank",
    type=click.IntRange(0),
    metavar="RANK",
    help="Number of this node, from 0 (default: from the launcher).",
)
@click.option(
    "--kill-on-bad-exit",
    is_flag=True,
    help="If the command fails on one node, send it SIGTERM on the others.",
)
@click.option(
    "--restart-follows",
    is_flag=True,
    help="If the command fails, wait only for replicas, and keep the files in RAM for the next start on these nodes. "
    "After a signal, upload them as usual.",
)
@click.option(
    "--no-preload",
    is_flag=True,
    help="Add no library to the LD_PRELOAD of COMMAND. Without root, saves and loads are then slower.",
)
@click.argument("options", nargs=-1, type=click.UNPROCESSED, metavar="[MOUNT OPTIONS] -- COMMAND")
@click.pass_context
def run(
    context: click.Context,
    *,
    mountpoint: Path | None,
    over: str | None,
    size: str | None,
    nodes: int | None,
    node_rank: int | None,
    kill_on_bad_exit: bool,
    restart_follows: bool,
    no_preload: bool,
    options: tuple[str, ...],
) -> int:
    """Mount, run COMMAND with the path in CKPTFS_DIR, upload the remaining files, and free the memory. Needs no root.

    It takes the options of `ckptfs mount`, except those that choose a cluster. Start it on each node: under
    Slurm, Kubeflow, torchrun, SkyPilot and mpirun, the nodes meet in the store and form one. The tasks of srun or
    mpirun on a node share its mount. Signals go to COMMAND.
    Files that are not uploaded, because of a rule or without --durable, are erased at the end. With
    --commit meta.json, a save counts only once COMMAND has written that file.

    Exit status: that of COMMAND, or 6 if the upload failed. The files then stay in RAM, unless the message says that
    another program has deleted them.

    Example: ckptfs run --over /fsx/me/run -- python train.py --out /fsx/me/run
    """
    if not (command := context.meta["command"]):
        raise click.UsageError("no command: write it after --")
    processes.leave_preloads()
    processes.block_signals(spared=processes.STOPPING)
    if size is not None:
        options = ("--size", size, *options)
    if over is not None:
        if mountpoint or any(option.partition("=")[0] == "--durable" for option in options):
            raise click.UsageError("--over replaces --durable and --mountpoint: remove them")
        covering.require_directory(over, may_create="--read-only" not in options)
    given = _with_absolute_paths(options if over is None else ("--over", over, *options))
    if over is not None:
        mountpoint, options = Path(over), (*options, "--durable", os.path.realpath(over))
    loaded, options = _load_settings(context, options)
    environ = allocation.own_variables(os.environ)
    settings, step = loaded.settings, find_step(environ, socket.gethostname(), nodes, node_rank)
    if (nodes or 1) > 1 and not settings.durable:
        raise click.UsageError("--nodes needs --durable: the nodes meet in the store")
    if restart_follows and not settings.durable:
        raise click.UsageError(
            "--restart-follows needs --over or --durable: the next start finds the files by their store"
        )
    _require_writable(settings)
    serve = partial(
        _serve,
        command=command,
        loaded=loaded,
        options=options,
        given=given,
        step=step,
        mountpoint=mountpoint,
        over=over,
        kill_on_bad_exit=kill_on_bad_exit,
        restart_follows=restart_follows,
        preloads=not no_preload,
    )
    if (tasks := find_tasks(environ)).size == 1:
        return serve(None)
    place = mountpoint and os.path.realpath(mountpoint)
    mount_key = places.store_name(settings), settings.name, settings.read_only, place
    return run_task(tasks, mount_key, command, serve, preloads=not no_preload)


def _serve(
    group: TaskGroup | None,
    *,
    command: Sequence[str],
    loaded: loader.LoadedSettings,
    options: tuple[str, ...],
    given: list[str],
    step: JobStep | None,
    mountpoint: Path | None,
    over: str | None,
    kill_on_bad_exit: bool,
    restart_follows: bool,
    preloads: bool,
) -> int:
    """Does a node's part in a job, and returns the exit status. *group*: its tasks, if it has several."""
    settings = loaded.settings
    # the daemons open the result of `_copy_in_memory` in this process
    options = tuple(word.replace(OWN_FDS, f"/proc/{os.getpid()}/fd/") for word in options)
    is_first = step is None or step.rank == 0
    if is_first:
        say_warnings(_warnings(loaded))
    view = JobView(_covered_store(settings, mountpoint))
    if step is not None and view.covered is not None:
        step = allocation.in_shared_directory(step, os.environ)
    if is_first and view.covered is not None:
        say_warnings(covering.tilde_warnings(command, view.covered))
        if not namespaces.may_mount():
            say_warnings(covering.tool_warnings(command))
    view.prepare_daemons()
    processes.block_signals()
    processes.ignore_output_errors()
    preload_store(settings.durable)
    private = RunDir(places.job_name(settings, step))
    in_cluster = step is not None and max(step.nodes, step.job_nodes) > 1
    processes.start_fork_server(in_cluster=in_cluster, has_ram=os.path.exists(private.index))
    starting = contextlib.ExitStack()  # after an error it stays open, for the clean-up
    starting.enter_context(watched_start(settings.durable))
    if group is not None:
        group.listen()
    if is_first and logind.deletes_at_logout(private.path, os.getuid()):
        say_warnings([f"{logind.CAUSE}, also during a job; {logind.REMEDY}"])
    if view.covered is not None:
        # a suspended job may have its mount there, which answers no lstat
        path = Path(
            os.path.realpath(private.hidden_mountpoint.parent), private.hidden_mountpoint.name
        )
    else:
        path = Path(os.path.realpath(mountpoint or places.default_mountpoint(private.name)))
    store, claim, team = _open_store(settings), None, None
    if store is not None:
        board = board_in_store(store, settings.store_directory)
        claim = JobClaim(step, private, store, board, covers=view.covered is not None)
    if over is None and not any(word.partition("=")[0] == "--durable" for word in given):
        given += "--durable", settings.durable
    if over is None and view.covered is not None:
        given += "--mountpoint", str(view.covered)
    mark = JobMark(given, bool(step and step.step), inode_of(settings.store_directory))
    mount = JobMount(private, path, loaded, options, claim, mark=mark, command=command)
    with contextlib.ExitStack() as stack:
        presence = StartPresence(view.covered or path)
        stack.callback(presence.close)
        action, meeting = None, None
        if view.covered is not None and claim is not None:
            action, meeting = _take_turn(view.covered, mount, claim, presence, step)
            if action is Action.BARE:
                starting.close()
                return _run_bare(group, command, view, view.covered)
        if step is not None and step.idle_nodes:
            say_warnings(["only this node of the job gets the mount; start `ckptfs run` with srun"])
        with contextlib.ExitStack() as failing:
            if meeting is not None:
                failing.callback(meeting.close, set())
            # the first node of the last job has ended, and this one may still be freeing its memory
            patience_s = CLAIM_S if action in (Action.MOUNT, Action.JOIN) else 0
            lock_fd = stack.enter_context(places.reserved(private, patience_s))
            mount.require_free_name()
            stack.enter_context(leftovers.freed_beside(private))
            failing.pop_all()
        if step is not None and action is None:
            meeting = _meet(step, mount, store)
        if meeting is not None:
            team = Team(meeting, mount)
            stack.callback(team.close)
        stack.enter_context(processes.guarded(guard.__name__, private.name, lock_fd))
        _start(mount, team)
        presence.enter(Phase.RUNNING)
        is_first, directory = team is None or team.meeting.is_first, view.covered or path
        if is_first:
            count = len(team.meeting.nodes) if team else 1
            say_error(summary.start_line(private, settings, directory, count, preloads=preloads))
        relay = Relay(private, _kept_log(mount, store, step), is_first=is_first)
        wishes = EndOptions(directory, restart_follows, kill_on_bad_exit)
        starting.close()
        tasks = TaskCommands(group, mount, view, team, wishes) if group else None
        ended = _run_command(
            tasks,
            mount,
            view,
            team,
            relay,
            presence=presence,
            kills=kill_on_bad_exit,
            preloads=preloads,
        )
        view.close()
        return JobEnd(mount, team, store, relay, ended, wishes).run(presence)


def _with_absolute_paths(options: Sequence[str]) -> list[str]:
    """Returns options that also work in another directory."""
    words: list[str] = []
    for option in options:
        words += option.split("=", 1) if option.partition("=")[0] in PATH_OPTIONS else [option]
    return [
        os.path.abspath(word) if flag in PATH_OPTIONS and os.path.exists(word) else word
        for flag, word in itertools.pairwise(["", *words])
    ]


def _load_settings(
    context: click.Context, options: tuple[str, ...]
) -> tuple[loader.LoadedSettings, tuple[str, ...]]:
    """Also returns the options for `ckptfs mount`. Raises ConfigError, click.UsageError."""
    from mount.cli import mount  # other commands must not be imported early

    for option in options:
        if (name := option.partition("=")[0]) in NOT_FOR_JOBS:
            raise click.UsageError(f"{name} is an option of `ckptfs mount` only")
    flags = mount.mount.make_context("mount", ["/", *options], context.parent).params
    warn_of_repeats(mount.mount, options, context.parent)
    s3 = {name: flags[name] for name in mount.S3_FLAGS}
    given = {key: flags[key] for key in flags.keys() & loader.variables().keys()}
    given["domain"] = parse_domains(flags["domain"])
    path = loader.chosen_file(flags["config_path"], os.environ)
    if path is not None and toml_file.is_read_once(path := path.expanduser()):
        path = _copy_in_memory(toml_file.read_bytes(path))
        options += ("--config", str(path))
    loaded = loader.load_all(path, given, s3)
    for key in ("cluster", "new_cluster", "join", "token_file", "state_dir"):
        if getattr(loaded.settings, key):
            raise ConfigError(
                f"{loaded.origins[key]}: `ckptfs run` makes a cluster of its own; remove the setting {key}"
            )
    return loaded, options


def _copy_in_memory(data: bytes) -> Path:
    """Returns a path at which this process and its forks can read *data*."""
    path = Path(f"{OWN_FDS}{memfd_create('config')}")
    path.write_bytes(data)
    return path


def _warnings(loaded: loader.LoadedSettings) -> list[str]:
    warnings = list(loaded.warnings)
    if not loaded.settings.durable:
        warnings.append("all files are erased when the command ends; to keep them, pass --durable")
    return warnings


def _require_writable(settings: Settings) -> None:
    """Raises CkptfsError if a directory store would refuse all uploads. The job's saves would succeed all the same."""
    if not (top := settings.store_directory) or settings.read_only:
        return
    for path in (Path(top), Path(top, HIDDEN), Path(top, HIDDEN, "tmp")):
        if os.path.isdir(path) and not os.access(path, os.W_OK | os.X_OK):
            is_read_only = os.statvfs(path).f_flag & os.ST_RDONLY
            cause = "its filesystem is read-only" if is_read_only else "you may not write there"
            raise CkptfsError(
                f"{path}: {cause}, so no save could be stored; choose another directory, ask its owner for access, "
                "or pass --read-only if the job only reads"
            )


def _covered_store(settings: Settings, mountpoint: Path | None) -> Path | None:
    """Returns the real path of the mountpoint if it is the store."""
    if mountpoint is None or not settings.store_directory:
        return None
    real = os.path.realpath(mountpoint)
    return Path(real) if real == os.path.realpath(settings.store_directory) else None


def _open_store(settings: Settings) -> ObjectStore | None:
    """Returns the store if the job writes to it."""
    if not settings.durable or settings.read_only:
        return None
    return open_store(settings.durable, S3Options(**settings.s3))


def _kept_log(mount: JobMount, store: ObjectStore | None, step: JobStep | None) -> KeptLog:
    board = board_in_store(store, mount.settings.store_directory, "logs") if store else None
    return KeptLog(mount.run.log, board, step.node if step else socket.gethostname())


def _meet(step: JobStep, mount: JobMount, store: ObjectStore | None) -> Meeting | None:
    """Waits for the other nodes. Returns None if this one mounts alone. Raises CkptfsError."""
    settings = mount.settings
    boards = [board_in_store(store, settings.store_directory)] if store else []
    # The nodes of a Slurm step need no common store. But tasks with a store each must not mix them.
    if step.step and not (store and find_tasks(os.environ).size > 1):
        boards.append(board_in_home(step.key))
    if step.most_nodes == 1 or settings.read_only or not boards:
        return None
    may_be_late = step.may_be_alone and (
        "KUBERNETES_SERVICE_HOST" in os.environ  # pods start minutes apart
        or (not mount.is_always_cluster and had_cluster(store))
    )
    if (meeting := gather(step, boards, may_be_late=may_be_late)) is None:
        remedy = f"pass --nodes 1 if each node has its own store, or --nodes {step.nodes} to wait for all"
        say_warnings(
            [f"{settings.durable}: no other node has come, so this one mounts alone; {remedy}"]
        )
    return meeting


def _take_turn(
    directory: Path, mount: JobMount, claim: JobClaim, presence: StartPresence, step: JobStep | None
) -> tuple[Action, Meeting | None]:
    """Meets the other nodes, and waits for other jobs in the covered directory. Raises CkptfsError, OSError."""
    entry = JobEntry(directory, mount.run, claim, presence, step)
    meeting = _meet(step, mount, claim.store) if step else None
    # only a mount uploads the files that an earlier start has left in RAM
    why_bare = "" if mount.run.has_data() else allocation.why_ranks_miss_mount(step, mount.command)
    return entry.take_turn(meeting, why_bare=why_bare, takes_over=mount.takes_over)


def _run_bare(
    group: TaskGroup | None, command: Sequence[str], view: JobView, directory: Path
) -> int:
    processes.stop_fork_server()
    if group is not None:
        return group.run_bare(directory)
    view.covered = None
    return run_bare(command, str(directory), partial(view.prepare_command, directory))


def _start(mount: JobMount, team: Team | None) -> None:
    try:
        if team is None:
            start_alone(mount)
        else:
            team.start()
    except (CkptfsError, OSError):
        if team is not None:
            team.fail()
        with contextlib.suppress(CkptfsError, OSError):
            # after a cold start, a cluster has no files
            mount.close(erase=team is not None and mount.is_mounted and not mount.is_warm)
        raise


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


def _run_command(
    tasks: TaskCommands | None,
    mount: JobMount,
    view: JobView,
    team: Team | None,
    relay: Relay,
    *,
    presence: StartPresence,
    kills: bool,
    preloads: bool,
) -> CommandEnd:
    """Waits for the end of the command. *kills*: stops it if it fails on another node."""
    began_ns, watched = time.time_ns(), team if kills else None
    try:
        command = tasks or _start_command(mount, view, preloads=preloads)
    except processes.JobError as error:
        say_error(str(error))
        return CommandEnd(error.exit_status, began_ns)
    finally:
        if team is not None:
            team.watch()
    relay.start()
    was_deleted = False
    while (status := command.wait(WATCH_S)) is None:
        if not was_deleted and (was_deleted := mount.is_deleted()):
            say_error(f"{mount.run.path}: deleted, so the job cannot save any more; restart it")
        if watched is not None and (failed := watched.failed_nodes()):
            if command.terminate():
                say_error(f"the command has failed on node {min(failed)}; stopping it here")
            watched.note_signal()
            watched = None
        presence.note_signal(command.signalled_s)
        if team is not None and math.isfinite(command.signalled_s):
            team.note_signal()
    return CommandEnd(status, began_ns, command.signalled_s, tasks.left_s if tasks else -math.inf)
