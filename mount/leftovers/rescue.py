"""Sets the RAM of a node aside whose cluster has lost its store, so that the node can join the new one.

Invariant: only contents that the store has, or has superseded, are freed. The rest stays under its paths, and the
status of the new mount says how to copy it. In their old places, these files could undo later work.
"""

import contextlib
import os
import shlex

from fs import presence
from fs.fuse.kernel_state import KernelState
from fs.policy.rules import Policy
from fs.syscalls import exchange_names
from mount.config import active
from mount.leftovers.old_processes import fences_for
from mount.leftovers.unmounted import ERRORS, describe, first_owner, how_to_free, opened, store_of
from mount.lifecycle import discard_arena, rename_aside, unused_aside
from mount.system.run_dir import ASIDE, RunDir
from mount.system.shared_state import KERNEL_FILE, RESCUE_FILE
from replicator.cluster.cluster_state import belongs_to_cluster
from replicator.writeback.leftover_files import UNSAVED, LeftoverFiles, folder_for


def rescue_other_cluster(run: RunDir, cluster_id: str, *, is_mounted: bool) -> str:
    """Sets aside an arena of another cluster than this one. Returns a warning, or "".

    *is_mounted*: the mount stays attached, without a worker. Otherwise it has ended.
    """
    if not cluster_id or not run.has_data() or run.is_of_job():
        return ""
    try:
        with opened(run, locks=not is_mounted) as index:
            if not belongs_to_cluster(index) or first_owner(index) == cluster_id:
                return ""
            if is_mounted:
                path = run.path / KERNEL_FILE
                KernelState.of_arena(path, index, fences_for(index)).save(path)
    except ERRORS:
        return ""  # the mount says what is wrong with it
    # the store may have later saves by now
    for note in run.path.parent.glob(f"{run.name}{ASIDE}*/{RESCUE_FILE}"):
        _free(RunDir(note.parent.name, run.path.parent))
    return _free(_exchange_arena(run) if is_mounted else rename_aside(run))


def _exchange_arena(run: RunDir) -> RunDir:
    """Like `rename_aside`, but the mount has a run directory with its lock and its socket at every moment."""
    aside = unused_aside(run)
    aside.make()
    (aside.path / "lock").unlink()
    files = [path.name for path in run.path.iterdir() if not presence.is_dir(path)]
    for name in files:
        os.link(run.path / name, aside.path / name)
    exchange_names(bytes(run.path), bytes(aside.path))
    for name in {*files} - {active.CONFIG_FILE, run.mountpoint_file.name}:
        (aside.path / name).unlink()
    (aside.path / "lock").touch(mode=0o600)
    return aside


def _free(aside: RunDir) -> str:
    try:
        policy = Policy(active.read(aside).settings.at(aside.mountpoint()).rules)
        with opened(aside) as index:
            files = LeftoverFiles(aside.arena, index, store_of(aside, index))
            left = files.keep_only_unsaved(policy)
            folder = os.path.join(aside.mountpoint(), folder_for(first_owner(index)))
        if not left:
            discard_arena(aside)
            return ""
        command = shlex.join(["cp", "-RLT", str(aside.arena / UNSAVED), folder])
        text = f"{describe(left)}; to keep them: {command}"
    except ERRORS as error:
        text = f"files that cannot be checked ({error})"
    text = f"this node's earlier cluster has lost the store, and has left {text}; {how_to_free(aside).strip()}"
    with contextlib.suppress(OSError):
        (aside.path / RESCUE_FILE).touch(mode=0o600)
        (aside.path / RESCUE_FILE).write_text(text, errors="replace")
    return text
