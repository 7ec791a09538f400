"""Frees the RAM of one ended job as far as there is proof, and says how to save the rest. Slow to import.

Invariants:
- RAM is set aside only when its store names another owner. Until then it stays fit for a warm start.
- A member of etcd stays until then too: another node may have an only copy, which has no name without it.
"""

import contextlib
import os
import shlex
import shutil
import signal
import sys
from collections.abc import Collection
from functools import partial
from pathlib import Path

import trio

from fs.errors import CkptfsError
from fs.metadata.database import Index
from fs.metadata.store_identity import earlier_ids
from fs.metadata.usage import FileUse, usage_of
from fs.policy.rules import Policy
from fs.storage.owner import last_owner
from mount.config import active
from mount.console.output import say
from mount.leftovers.reboots import save_one
from mount.leftovers.rescue import upload_aside
from mount.leftovers.unmounted import ERRORS, describe, first_owner, how_to_free, opened, store_of
from mount.lifecycle import MountBusy, discard_arena, rename_aside
from mount.run.node import opening, places, unmounting
from mount.run.node.job_mark import JobMark, inode_of, own_node
from mount.run.node.start_waits import patiently
from mount.run.restart.surviving import retire_state
from mount.system import disk_copy
from mount.system.run_dir import ASIDE, RunDir
from mount.system.shared_state import EARLIER_STATE, OWNERS_FILE
from replicator.cluster.cluster_state import ClusterState, belongs_to_cluster
from replicator.writeback.leftover_files import UNSAVED, LeftoverFiles, LeftVersion, folder_for

LIMIT_S = 120  # for this program; the next job with one of its stores waits for its lock
_S3_FLAGS = {"endpoint_url": "--s3-endpoint", "region": "--s3-region", "profile": "--s3-profile"}


def warn(text: str) -> None:
    if text:
        for line in f"ckptfs: warning: {text}".splitlines():
            say(line, "yellow", err=True)  # not wrapped, so that commands can be copied


def set_aside(run: RunDir) -> RunDir:
    """Keeps the files of an unmounted job under another name, without its etcd."""
    aside = rename_aside(run)
    for state in (places.state_directory(run), aside.path / EARLIER_STATE):
        shutil.rmtree(state, ignore_errors=True)
    return aside


def rescue(run: RunDir) -> None:
    """Copies the unsaved files of a job that has lost its store to a folder there, or else to the disk."""
    places.remove_default_mountpoint(run)
    aside, copied = set_aside(run), list[LeftVersion]()
    for _ in range(2):  # the holder of a replica may be faster
        with contextlib.suppress(*ERRORS), opened(aside) as index:
            copied, url = trio.run(upload_aside, aside, index)
            warn(f"this job had left {describe(copied)}; they are now in {url}" if copied else "")
            break
    warn(free_aside(aside, rescued={path for one in copied for path in one.paths}))
    if aside.has_data() and (outcome := save_one(aside)):
        warn(outcome.describe())


def free_aside(aside: RunDir, reason: str = "", rescued: Collection[Path] = ()) -> str:
    """Frees RAM that no start will use. Returns a warning about the files that stay, or ""."""
    because = f"; they are not used, because {reason}" if reason else ""
    try:
        shutil.rmtree(aside.path / "state", ignore_errors=True)  # the etcd that 0.5.0 has kept
        settings = active.read(aside).settings
        # after `mv run archived; mkdir run`, the store has another inode
        is_same_run = JobMark.read(aside).store_inode in (0, inode_of(settings.store_directory))
        policy = Policy(settings.at(aside.mountpoint()).rules) if is_same_run else None
        with opened(aside) as index:
            left = LeftoverFiles(aside.arena, index, store_of(aside, index)).keep_only_unsaved(
                policy, rescued
            )
            folder = folder_for(first_owner(index))
        if not left:
            discard_arena(aside)
            return ""
        when = "" if settings.store_directory else " when no job uses that store"
        text = f"an earlier start has left {describe(left)}{because}"
        if is_same_run:
            text += (
                "; checkpoints among them are freed once the store has a later save of their series"
            )
        text += f"\n  to upload them{when}: {_copy_command(aside, folder)}"
    except MountBusy:
        return ""
    except ERRORS as error:
        text = f"an earlier start has left files that cannot be checked ({error}){because}"
    return f"{text}{how_to_free(aside)}"


def describe_newer_saves(run: RunDir) -> str:
    """Describes the saves and synced files that only a warm start would find; "" for none. Raises one of ERRORS."""
    unmounting.unmount(run)
    with opened(run, as_copy=True) as index:
        store = store_of(run, index)
        if store and patiently(partial(last_owner, store)) not in _owners(run, index):
            return ""
        files = LeftoverFiles(run.arena, index, store)
        newer = files.newer_files()
        has_ended_in_order = os.path.exists(run.path / disk_copy.MARK)
        left = [
            one
            for one in newer
            if has_ended_in_order
            or files.may_be_save(one)
            or FileUse.SYNCED in usage_of(index, one.node)
        ]
        if not left:
            if newer:
                opening.warn(
                    [f"this job does not see the RAM of the last start, with {describe(newer)}"]
                )
            return ""
        nodes = sorted(ClusterState(index).members()) if belongs_to_cluster(index) else []
    command = JobMark.read(run).upload_command(nodes if len(nodes) > 1 else [own_node()])
    return (
        f"the last start has left in RAM {describe(left)}; to upload them, once its nodes can mount: "
        f"`{command}`; {how_to_free(run).strip()}"
    )


def _free_other(run: RunDir) -> str:
    """Frees the RAM of a job with another store. Returns a warning, or ""."""
    unmounting.unmount(run)
    settings = active.read(run).settings
    is_named = any(word.startswith("--name") for word in JobMark.read(run).options)
    if not settings.durable and (is_named or not run.name.startswith("job-")):
        return f"{run.name}: files without a store stay for the next job with this --name{how_to_free(run)}"
    if unmounting.erase_if_uploaded(run):
        return ""
    with opened(run) as index:
        store, owner = store_of(run, index), ""
        with contextlib.suppress(CkptfsError):
            owner = last_owner(store) if store else ""
        is_outdated = bool(owner) and owner not in _owners(run, index)
        left = LeftoverFiles(run.arena, index, store if owner else None).evict_stored()
        nodes = sorted(ClusterState(index).members()) if belongs_to_cluster(index) else []
    if is_outdated:
        places.remove_default_mountpoint(run)
        return free_aside(set_aside(run), f"another job has used {settings.durable} since")
    if settings.cluster:
        retire_state(run)  # frees the space that etcd has reserved
        if not (left or places.has_etcd_data(run)):
            unmounting.erase(run)
            return ""
    what = describe(left) if left else "records of changes that may not be uploaded"
    mark = JobMark.read(run)
    if not mark.options:
        mark = JobMark(_options(run, settings.durable, run.name), has_srun=len(nodes) > 1)
    remedy = "; that store is missing or unreachable"
    if owner:
        command = mark.upload_command(nodes if len(nodes) > 1 else [own_node()])
        remedy = f"\n  to upload them{' (leave dead nodes out)' * (len(nodes) > 1)}: {command}"
    return f"a job in {settings.durable} has left {what}{remedy}{how_to_free(run)}"


def _owners(run: RunDir, index: Index) -> list[str]:
    with contextlib.suppress(FileNotFoundError):
        return [first_owner(index), *(run.path / OWNERS_FILE).read_text().split()]
    return [first_owner(index), *earlier_ids(index)]


def _options(run: RunDir, url: str, name: str = "") -> list[str]:
    """Returns the options that decide where and what a job uploads."""
    before = active.read(run)
    settings, words = before.settings, ["--durable", url]
    if run.mountpoint() == str(run.hidden_mountpoint):
        words[:] = "--over", str(settings.store_directory)
    if name and name != places.store_name(settings):
        words += "--name", name
    if before.path and os.path.isfile(before.path):
        words += "--config", before.path
    for key, flag in _S3_FLAGS.items():
        if value := settings.s3.get(key):
            words += flag, str(value)
    return words


def _copy_command(aside: RunDir, folder: str) -> str:
    """All nodes of a job name the same folder. In their old places, the files could undo later work."""
    settings, copy = active.read(aside).settings, ["cp", "-RLT", str(aside.arena / UNSAVED)]
    if settings.store_directory:
        return shlex.join([*copy, os.path.join(settings.store_directory, folder)])
    script = shlex.quote(f'{shlex.join(copy)} "$CKPTFS_DIR"')
    url = f"{settings.durable.rstrip('/')}/{folder}"
    return f"ckptfs run {shlex.join(_options(aside, url))} -- sh -c {script}"


def main() -> int:
    """Frees the run directories that the arguments name, unless they are in use."""
    signal.alarm(LIMIT_S)
    for run in map(RunDir, sys.argv[1:]):
        try:
            with places.unless_reserved(run):
                if run.is_of_job() and run.has_data() and not run.is_live():
                    warn(free_aside(run) if ASIDE in run.name else _free_other(run))
        except MountBusy:
            continue
        except ERRORS as error:
            warn(
                f"{run.name}: cannot check the files of this ended job ({error}){how_to_free(run)}"
            )
    return 0
