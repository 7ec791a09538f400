"""Sets the RAM of a node aside whose cluster has lost its store, so that the node can join the new one.

A copy on the disk that a crashed mount had gone on from is treated alike (mount.leftovers.reboots).

Invariants:
- Only contents that the store has, or has superseded, are freed.
- The rest goes to a folder of the store while the node is mounted, and the status tells its owners. In their old
  places, these files could undo later work.
- Files that rules keep out of the store stay under their paths, and the status says how to copy them.
"""

import contextlib
import json
import logging
import os
import shlex
import sys
import time
from collections.abc import Collection
from pathlib import Path
from typing import cast

import trio

from fs import presence
from fs.cache.arena import Arena
from fs.cache.open_files import OpenFiles
from fs.errors import CkptfsError
from fs.fuse.kernel_state import KernelState
from fs.metadata.database import Index
from fs.metadata.object_table import ObjectTable
from fs.metadata.paths import ObjectKeys
from fs.policy.rules import Policy
from fs.safety_times import LOOK_S, RENEW_S
from fs.storage.retry import StoreCaller
from fs.syscalls import exchange_names, exit_with_parent
from mount.config import active
from mount.forming.state.state_dir import NodeConfig
from mount.leftovers.old_processes import fences_for
from mount.leftovers.unmounted import ERRORS, describe, first_owner, how_to_free, opened, store_of
from mount.lifecycle import discard_arena, rename_aside, unused_aside
from mount.monitoring import log_format
from mount.monitoring.system_log import say_lasting
from mount.protocol.calls import ask_worker
from mount.protocol.requests import UnsavedRequest
from mount.system import disk_copy
from mount.system.run_dir import ASIDE, RunDir, user_name
from mount.system.shared_state import (
    KERNEL_FILE,
    LEFT_FILE,
    RESCUE_FILE,
    UPLOADED_FILE,
)
from replicator.cluster.cluster_state import ClusterState, Identity, belongs_to_cluster
from replicator.writeback.context import SnapshotSource, TransferContext
from replicator.writeback.leftover_files import UNSAVED, LeftoverFiles, LeftVersion, folder_for
from replicator.writeback.multipart_table import MultipartTable
from replicator.writeback.rescue import Rescue

log = logging.getLogger("ckptfs.bootstrap")

_LOSS = "an earlier mount of this node has crashed, or has lost the store or its name"
_PLAN = "they are uploaded as soon as the store takes them"


def rescue_other_cluster(run: RunDir, node: NodeConfig, *, is_mounted: bool) -> str:
    """Sets aside an arena of another cluster than that of this *node*. Returns a warning, or "".

    *is_mounted*: the mount stays attached, without a worker. Otherwise it has ended.
    """
    if not node.cluster_id or not run.has_data() or run.is_of_job():
        return ""
    try:
        with opened(run, locks=not is_mounted) as index:
            identity = ClusterState(index).identity() if belongs_to_cluster(index) else None
            # a machine may boot with another name, or from the image of another one
            is_renamed = identity and identity.node != node.node and disk_copy.is_current(run.path)
            if identity is None or (identity.cluster_id == node.cluster_id and not is_renamed):
                return ""
            if is_mounted:
                path = run.path / KERNEL_FILE
                KernelState.of_arena(path, index, fences_for(index)).save(path)
    except ERRORS:
        return ""  # the mount says what is wrong with it
    return free_stored(_exchange_arena(run) if is_mounted else rename_aside(run))


def _exchange_arena(run: RunDir) -> RunDir:
    """Like `rename_aside`, but the mount has a run directory with its lock and its socket at every moment."""
    aside = unused_aside(run)
    aside.make()
    (aside.path / "lock").unlink()
    files = [path.name for path in run.path.iterdir() if not presence.is_dir(path)]
    for name in files:
        os.link(run.path / name, aside.path / name)
    exchange_names(bytes(run.path), bytes(aside.path))
    for name in {*files} - {active.CONFIG_FILE, run.mountpoint_file.name, disk_copy.TOP_FILE}:
        (aside.path / name).unlink()
    (aside.path / "lock").touch(mode=0o600)
    return aside


def free_stored(aside: RunDir, rescued: Collection[Path] = (), plan: str = _PLAN) -> str:
    """Frees the contents that the store has. Returns a warning about the others, and leaves it for the status."""
    disk_copy.note_change(aside.path)
    try:
        with opened(aside, locks=False) as index:
            files = LeftoverFiles(aside.arena, index, store_of(aside, index))
            left = files.keep_only_unsaved(_policy_of(aside), rescued)
            folder = os.path.join(aside.mountpoint(), folder_for(first_owner(index)))
            by_owner = _by_owner(index, left)
        if not left:
            discard_arena(aside)
            return ""
        command = shlex.join(["cp", "-RLT", str(aside.arena / UNSAVED), folder])
        if not active.read(aside).settings.durable:
            plan = "there is no store for them"
        for note in aside.path.glob(LEFT_FILE.format("*")):
            note.unlink()
        for uid in by_owner.keys() - {os.getuid()}:
            text = f"{_LOSS}, and has left {describe(by_owner[uid])}; {plan}; {_ask_for_them()}"
            _tell(uid, aside.path / LEFT_FILE.format(uid), text)
        text = f"{describe(left)}; {plan}; to copy them yourself: {command}"
    except ERRORS as error:
        text = f"files that cannot be checked ({error})"
    text = f"{_LOSS}, and has left {text}; {how_to_free(aside).strip()}"
    with contextlib.suppress(OSError):
        (aside.path / RESCUE_FILE).touch(mode=0o600)
        (aside.path / RESCUE_FILE).write_text(text, errors="replace")
    return text


def _by_owner(index: Index, files: list[LeftVersion]) -> dict[int, list[LeftVersion]]:
    """Returns the files of each user. The user of the mount has all."""
    by_owner: dict[int, list[LeftVersion]] = {}
    for contents in files:
        attr = index.attr(contents.node)
        for uid in {os.getuid(), attr.uid if attr else os.getuid()}:
            by_owner.setdefault(uid, []).append(contents)
    return by_owner


def _ask_for_them() -> str:
    return f"they are yours, so ask {user_name(os.getuid())} for them"


def _tell(uid: int, note: Path, text: str) -> None:
    """Adds a line to a note that only one user can read."""
    with contextlib.suppress(OSError):
        note.touch(mode=0o600)
        with note.open("a", errors="replace") as file:
            print(log_format.one_line(text), file=file)
        os.chown(note, uid, -1)


def _policy_of(aside: RunDir) -> Policy:
    return Policy(active.read(aside).settings.at(aside.mountpoint()).rules)


async def upload_aside(aside: RunDir, index: Index) -> tuple[list[LeftVersion], str]:
    """Returns the versions that the store has now, and the URL of their folder. Raises one of ERRORS."""
    if (store := store_of(aside, index)) is None:
        raise CkptfsError("the settings no longer lead to their store")
    identity = ClusterState(index).identity() or Identity("", first_owner(index), "", "", 0)
    index.index_names()
    with contextlib.closing(Arena(aside.arena)) as arena:
        caller = StoreCaller(trio.CapacityLimiter(active.read(aside).settings.transfers))
        tables = ObjectTable(index), ObjectKeys(index), MultipartTable(index)
        no_writers = cast("SnapshotSource", None)
        transfer = TransferContext(index, OpenFiles(arena), *tables, store, caller, no_writers)
        rescue = Rescue(
            transfer, store, _policy_of(aside), identity, lambda _: True, lambda _: None
        )
        return await rescue.copy_ended(), rescue.url


def _upload_and_free(run: RunDir, aside: RunDir) -> None:
    """Raises one of ERRORS."""
    with opened(aside, locks=False) as index:  # a lock would keep its user from erasing it
        copied, url = trio.run(upload_aside, aside, index)
        by_owner = _by_owner(index, copied)
    for uid, files in by_owner.items():
        text = f"{_LOSS}, and had left {describe(files)}; the store has them now, in {url}"
        if uid == os.getuid():
            say_lasting(log, run, logging.WARNING, text)
        else:
            text += f"; {_ask_for_them()}"
        _tell(uid, run.path / UPLOADED_FILE.format(uid), text)
    free_stored(
        aside, {path for one in copied for path in one.paths}, "rules keep them out of the store"
    )


def _lacks_nothing(run: RunDir) -> bool:
    """Returns whether the store has all files of a mount, except for new lines of logs.

    Newer files count too, since a job may have deleted the older ones for them. A wait would end that job's save.
    """
    with contextlib.suppress(CkptfsError):
        answer = ask_worker(run, UnsavedRequest(b""))
        return not answer.next_cookie and all(
            one.state == "skipped" or (one.state == "writing" and one.is_output)
            for one in answer.unsaved
        )
    return False


def _erase_used_copy(run: RunDir) -> None:
    """Waits until the copy on the disk is needless. Looks twice, because a node first has to publish its changes."""
    looks = 0
    while presence.exists(run.path / disk_copy.MARK):
        if (looks := looks + 1 if _lacks_nothing(run) else 0) > 1:
            with contextlib.suppress(OSError):  # the next stop tries again
                disk_copy.remove(run.path)
            return
        time.sleep(LOOK_S)


def main() -> int:
    """Uploads the asides of a mount that serves, and deletes its used copy (mount.daemon.supervision.leftovers)."""
    arguments = json.loads(sys.argv[1])
    exit_with_parent(arguments["supervisor_pid"])
    log_format.configure(arguments["settings"], "supervisor")
    path = Path(arguments["run_dir"])
    run, pause_s = RunDir(path.name, path.parent), LOOK_S
    notes = sorted(path.parent.glob(f"{run.name}{ASIDE}*/{RESCUE_FILE}"))
    while notes := list(filter(presence.exists, notes)):  # a user may erase an aside meanwhile
        aside = RunDir((note := notes.pop(0)).parent.name, path.parent)
        try:
            _upload_and_free(run, aside)
        except ERRORS as error:
            if pause_s < RENEW_S:
                log.warning("cannot upload the files of %s: %s; trying again", aside.name, error)
            notes.append(note)
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, RENEW_S)
    _erase_used_copy(run)
    return 0
