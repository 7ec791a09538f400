"""Prepares a node for a job: warns of its options, enters its namespaces, and builds the parts of its mount."""

import importlib
import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from fs.errors import CkptfsError
from fs.storage.boards import board_in_store
from fs.storage.options import S3Options, open_store, preload_store
from mount.config import loader
from mount.config.settings import Settings
from mount.run.claiming.claim import JobClaim
from mount.run.leftovers.other_names import last_start
from mount.run.mounting.job_mount import JobMount
from mount.run.mounting.obstacles import find_obstacle
from mount.run.node import opening, places, processes
from mount.run.node.job_mark import JobMark, inode_of
from mount.run.node.namespace_view import JobView
from mount.run.scheduler import allocation
from mount.run.scheduler.step import JobStep
from mount.system import logind, namespaces
from mount.system.run_dir import RunDir, base_dir

OWN_FDS = "/proc/self/fd/"


class RunArguments(NamedTuple):
    """The checked command line of `ckptfs run`.

    options: for `ckptfs mount`
    given: the user's own options, for the commands that messages suggest
    """

    command: Sequence[str]
    loaded: loader.LoadedSettings
    options: tuple[str, ...]
    given: list[str]
    step: JobStep
    mountpoint: Path | None
    over: str | None
    kill_on_bad_exit: bool
    restart_follows: bool
    preloads: bool


def prepare_process(
    arguments: RunArguments, *, has_tasks: bool
) -> tuple[JobStep, JobView, RunDir, str]:
    """Does all that must precede the first thread and the first connection. Raises CkptfsError, OSError.

    The last result says why this node cannot mount over its store, or is "".
    """
    settings, step, obstacle = arguments.loaded.settings, arguments.step, ""
    if step.rank == 0:
        opening.warn(_warnings(arguments.loaded))
    view = JobView(_covered_store(settings, arguments.mountpoint))
    if view.covered is not None:
        step = allocation.in_shared_directory(step, os.environ)
        has_peers = step.most_nodes > 1 and not settings.read_only
        own = RunDir(places.job_name(settings, step), base_dir(namespaces.true_identity().uid))
        name = (last_start(own, settings) or own).name  # it reuses the room of that start
        obstacle = find_obstacle(view.covered, name, in_cluster=has_peers, has_tasks=has_tasks)
        if has_peers:
            importlib.import_module("mount.run.claiming.ports")  # the daemons need its imports too
    obstacle = obstacle or _prevent_logout_loss(settings, may_run_bare=view.covered is not None)
    # a mapped root meets the other nodes under its true number
    is_mapped = namespaces.true_identity() != namespaces.own_identity()
    if not obstacle or (is_mapped and namespaces.try_entering() is None):
        view.prepare_daemons(has_directory=bool(settings.store_directory))
    processes.block_signals()
    processes.ignore_output_errors()
    preload_store(settings.durable)
    run = RunDir(places.job_name(settings, step))
    in_cluster = max(step.nodes, step.job_nodes) > 1
    if not obstacle:
        processes.start_fork_server(in_cluster=in_cluster, has_ram=os.path.exists(run.index))
    return step, view, run, obstacle


def prepare_mount(arguments: RunArguments, step: JobStep, view: JobView, run: RunDir) -> JobMount:
    """Chooses the mountpoint and opens the store. Mounts nothing yet. Raises CkptfsError, OSError."""
    settings = arguments.loaded.settings
    if view.covered is not None:
        # a suspended job may have its mount there, which answers no lstat
        path = Path(os.path.realpath(run.hidden_mountpoint.parent), run.hidden_mountpoint.name)
    else:
        path = Path(os.path.realpath(arguments.mountpoint or places.default_mountpoint(run.name)))
    claim = None
    if settings.durable and not settings.read_only:
        store = open_store(settings.durable, S3Options(**settings.s3))
        board = board_in_store(store, settings.store_directory)
        claim = JobClaim(step, run, store, board, covers=view.covered is not None)
    given = list(arguments.given)
    if arguments.over is None and not any(word.partition("=")[0] == "--durable" for word in given):
        given += "--durable", settings.durable
    if arguments.over is None and view.covered is not None:
        given += "--mountpoint", str(view.covered)
    mark = JobMark(given, bool(step.step), inode_of(settings.store_directory))
    # a configuration from a pipe is in the memory of this process, where the daemons open it
    options = [word.replace(OWN_FDS, f"/proc/{os.getpid()}/fd/") for word in arguments.options]
    return JobMount(
        run, path, arguments.loaded, options, claim, mark=mark, command=arguments.command
    )


def _prevent_logout_loss(settings: Settings, *, may_run_bare: bool) -> str:
    """Returns an obstacle, or raises CkptfsError, if a logout would delete files that are meant for the store."""
    uid = namespaces.true_identity().uid
    problem = logind.prevent_deletion(base_dir(uid), uid, opening.remark)
    if problem and (settings.read_only or not settings.durable):
        opening.warn([problem])
        return ""
    if problem and not may_run_bare:
        raise CkptfsError(problem)
    return problem


def _warnings(loaded: loader.LoadedSettings) -> list[str]:
    warnings = list(loaded.warnings)
    uid = namespaces.true_identity().uid
    if logind.is_hidden(base_dir(uid), uid) and not logind.sees_host():
        warnings.append(f"{logind.HIDDEN}; {logind.HIDDEN_REMEDY}")
    return warnings


def _covered_store(settings: Settings, mountpoint: Path | None) -> Path | None:
    """Returns the real path of the mountpoint if it is the store."""
    if mountpoint is None or not settings.store_directory:
        return None
    real = os.path.realpath(mountpoint)
    return Path(real) if real == os.path.realpath(settings.store_directory) else None
