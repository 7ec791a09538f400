"""The options of `ckptfs run`, and their checks. mount.run.life does the work."""

import itertools
import os
import socket
import stat
from collections.abc import Sequence
from functools import cache, partial
from pathlib import Path

import click

from fs.errors import CkptfsError
from fs.storage.base import HIDDEN
from fs.syscalls import memfd_create
from mount.config import loader, toml_file
from mount.config.settings import ConfigError, Settings, parse_domains
from mount.config.spellings import directory_url, trimmed
from mount.console.output import say_error
from mount.run.life import run_job
from mount.run.meeting.failed_starts import FailedStarts
from mount.run.mounting import covering
from mount.run.node import opening, places, processes
from mount.run.preparing import OWN_FDS, RunArguments
from mount.run.scheduler import allocation
from mount.run.scheduler.step import MAX_NODES, find_step, find_tasks
from mount.run.tasks.task import run_task

PATH_OPTIONS = "--over", "--durable", "--config", "--disk"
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
    It needs --over or --durable. With `--durable none`, all files are erased at the end, and so are files that a
    rule excludes from the upload. With --commit meta.json, COMMAND ends each save with that file, and a save
    without it is undone if COMMAND dies (docs/how-it-works.md has the exceptions).

    Exit status: that of COMMAND, or 6 if the upload failed. The files then stay in RAM and go to the local disk, for
    the next job on these nodes, unless the message says that another program has deleted them.

    Example: ckptfs run --over /fsx/me/run -- python train.py --out /fsx/me/run
    """
    if not (command := context.meta["command"]):
        raise click.UsageError("no command: write it after --")
    processes.leave_preloads()
    context.call_on_close(opening.release)
    processes.block_signals(spared=processes.STOPPING)
    if size is not None:
        options = ("--size", size, *options)
    if over is not None and (
        mountpoint or any(option.partition("=")[0] == "--durable" for option in options)
    ):
        raise click.UsageError("--over replaces --durable and --mountpoint: remove them")
    environ = allocation.own_variables(os.environ)
    step = find_step(environ, socket.gethostname(), nodes, node_rank)
    covered = "" if over is None else directory_url(os.path.realpath(over))
    # a directory or a configuration file may be missing on this node only
    with FailedStarts(step, None, covered).told():
        if over is not None:
            _await_share(os.path.realpath(over))
            covering.require_directory(over, may_create="--read-only" not in options)
            _await_share(os.path.realpath(over))  # only now a new directory gets its note
        given = _with_absolute_paths(options if over is None else ("--over", over, *options))
        if over is not None:
            mountpoint = Path(over)
            options += (
                "--durable",
                directory_url(os.path.realpath(over)),
            )  # the share may have links
        loaded, options = _load_settings(context, options)
    settings = loaded.settings
    if (nodes or 1) > 1 and not settings.durable:
        raise click.UsageError("--nodes needs --durable: the nodes meet in the store")
    if restart_follows and not settings.durable:
        raise click.UsageError(
            "--restart-follows needs --over or --durable: the next start finds the files by their store"
        )
    if not (settings.durable or loaded.declines_store):
        raise click.UsageError(
            "no store, so the job's files would be erased at its end: pass --over DIR or --durable STORE, or "
            "`--durable none` for scratch files"
        )
    _require_same_name(settings, mountpoint)
    if over is None:
        with FailedStarts(step, None, settings.durable).told():  # writes nothing to the store
            _await_share(settings.store_directory)
    with FailedStarts(step, settings).told():
        _require_writable(settings)
    arguments = RunArguments(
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
        return run_job(arguments, None)
    place = mountpoint and os.path.realpath(mountpoint)
    mount_key = places.store_name(settings), settings.name, settings.read_only, place
    return run_task(tasks, mount_key, command, partial(run_job, arguments), preloads=not no_preload)


def _await_share(store: str) -> None:
    from mount.cli.mount import await_share  # other commands must not be imported early

    await_share(store, cache(say_error), is_job=True)  # says each reason once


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
    flags = mount.mount.make_context(context.info_name, ["/", *options], context.parent).params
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


def _require_same_name(settings: Settings, mountpoint: Path | None) -> None:
    """Refuses --durable "run " --mountpoint "run ". Settings are trimmed, so the store would be another directory."""
    path = os.path.abspath(mountpoint or "/")
    if path != trimmed(path) == settings.store_directory:
        raise click.UsageError(
            f"{path!r}: ends in an invisible character, which --durable drops; remove it, or use --over"
        )


def _require_writable(settings: Settings) -> None:
    """Raises CkptfsError if a directory store would refuse all uploads. The job's saves would succeed all the same."""
    if not (top := settings.store_directory) or settings.read_only:
        return
    for path in (Path(top), Path(top, HIDDEN), Path(top, HIDDEN, "tmp")):
        if os.path.isdir(path) and not os.access(path, os.W_OK | os.X_OK):
            if path != Path(top) and os.stat(top).st_mode & stat.S_ISVTX:
                raise CkptfsError(
                    f"{top}: another user's job has used it, and a sticky directory can be the store of only one "
                    "user; use a directory of your own inside it"
                )
            is_read_only = os.statvfs(path).f_flag & os.ST_RDONLY
            cause = "its filesystem is read-only" if is_read_only else "you may not write there"
            raise CkptfsError(
                f"{path}: {cause}, so no save could be uploaded; choose another directory, ask its owner for access, "
                "or pass --read-only if the job only reads"
            )
