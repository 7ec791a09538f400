"""Executes and undoes the plan of a rollback. A journal beside the moved checkpoints records it.

Invariants:
- The journal is written before any name changes. An interrupted rollback or undo can be run again.
- Trackers name an existing checkpoint at every moment.
- No checkpoint is deleted or overwritten.
- Nobody follows the journal of another user, who could have written anything into it.
- A user other than root and the one who mounted changes only own files.
"""

import contextlib
import json
import os
from collections.abc import Iterator

import msgspec

from fs.checkpoints.aside import ROLLBACK
from fs.checkpoints.names import ASIDE
from fs.checkpoints.pointers import MAX_TRACKER_BYTES
from fs.errors import CkptfsError
from mount.cli.checkpoints.mount_tree import MountTree
from mount.cli.checkpoints.rollback_plan import RollbackPlan
from mount.protocol.calls import WithoutMount, ask_worker
from mount.protocol.requests import AsideRequest
from mount.system.run_dir import RunDir

JOURNAL = ".rollback.json"
MAX_JOURNAL_BYTES = 64 << 20


class RollbackJournal(msgspec.Struct):
    """A rollback. *folder* ends in "/". *copied_ns*: the modification time of each copy in the plan."""

    folder: str
    plan: RollbackPlan
    copied_ns: dict[str, int] = {}
    is_done: bool = False


class Rollbacks:
    """The rollbacks of this user on the mount *run*. Methods raise CkptfsError, OSError."""

    def __init__(self, tree: MountTree, run: RunDir) -> None:
        self._tree = tree
        self._run = run
        self._uid = os.getuid()

    def newest(self, path: str) -> RollbackJournal | None:
        """Returns the last rollback to the checkpoint *path*, or in the directory *path*."""
        return next(
            (each for each in self._journals() if path in (each.plan.directory, *each.plan.chosen)),
            None,
        )

    def _journals(self) -> Iterator[RollbackJournal]:
        tree = self._tree
        if not tree.exists(ASIDE):
            return
        owners = {self._run.path.stat().st_uid}
        if isinstance(self._run, WithoutMount):
            owners.add(self._uid)  # the command itself has made the directory
        if tree.status(ASIDE).st_uid not in owners:
            return
        for folder in reversed(tree.entries(ASIDE)):
            if folder.endswith(ROLLBACK):
                # a lost or damaged journal of one job must not stop the rollbacks of others
                with contextlib.suppress(
                    OSError, ValueError, msgspec.ValidationError, RecursionError
                ):
                    if self._tree.status(folder).st_uid != self._uid:
                        continue
                    fields = json.loads(self._tree.read(f"{folder}/{JOURNAL}", MAX_JOURNAL_BYTES))
                    yield msgspec.convert(fields, RollbackJournal)

    def _save(self, journal: RollbackJournal) -> None:
        self._tree.write(journal.folder + JOURNAL, json.dumps(msgspec.to_builtins(journal)))

    def check_owners(self, plan: RollbackPlan) -> None:
        """Raises CkptfsError if a plan concerns a file that this user must not change."""
        if self._run.is_own():
            return
        for path in filter(self._tree.exists, (*plan.chosen, *plan.aside, *plan.rewritten)):
            if foreign := self._tree.first_foreign(path, self._uid):
                raise CkptfsError(
                    f"{self._tree.absolute(foreign)}: permission denied: it belongs to another user; ask root"
                )
        for path in (*plan.aside, *plan.rewritten):
            directory = self._tree.absolute(os.path.dirname(path))
            if os.path.isdir(directory) and not os.access(directory, os.W_OK):
                raise CkptfsError(
                    f"{directory}: permission denied: you cannot write in it; ask root"
                )

    def _make_folder(self, plan: RollbackPlan) -> str:
        folder = ask_worker(self._run, AsideRequest(os.fsencode(plan.chosen[0]))).folder
        for directory in (ASIDE, folder):
            with contextlib.suppress(FileExistsError):
                # fails, and makes the kernel drop its cached answer that the path does not exist
                os.mkdir(self._tree.absolute(directory))
        return folder

    def execute(self, plan: RollbackPlan) -> RollbackJournal | None:
        """Executes a plan, as a part of an interrupted rollback if there is one. None: there is nothing to do."""
        tree = self._tree
        journal = self._interrupted(plan)
        if journal is None:
            if not (plan.aside or plan.pointers or plan.copies):
                return None
            journal = RollbackJournal(self._make_folder(plan), plan)
        whole = journal.plan
        whole.aside = list(dict.fromkeys(whole.aside + plan.aside))
        whole.pointers, whole.copies = whole.pointers | plan.pointers, whole.copies | plan.copies
        whole.added = whole.added | plan.added
        journal.copied_ns = {path: tree.saved_ns(source) for path, source in whole.copies.items()}
        self._save(journal)
        for directory in _directories_above([*plan.aside, *plan.copies]):
            tree.mirror_directory(directory, journal.folder + directory)
        for path, source in (whole.copies | whole.added).items():
            if path in plan.copies or not tree.exists(path):
                # not a link: the job may overwrite this name in place
                with tree.temporary(path) as temporary:
                    tree.copy(source, temporary)
                    if path in plan.copies:
                        tree.rename(path, journal.folder + path)
                    tree.rename(temporary, path)
        for path, (_, text) in plan.pointers.items():
            tree.write(path, text)
        # the newest moves last, so that a job which starts too early does not resume from a third save
        for path in reversed(plan.aside):
            tree.rename(path, journal.folder + path)
        journal.is_done = True
        self._save(journal)
        return journal

    def _interrupted(self, plan: RollbackPlan) -> RollbackJournal | None:
        journal = self.newest(plan.chosen[0])
        if journal is None or journal.is_done:
            return None
        is_saved_again = any(
            self._tree.exists(journal.folder + path) for path in (*plan.aside, *plan.copies)
        )
        return None if is_saved_again else journal

    def check_undo(self, journal: RollbackJournal, saved_since: list[str]) -> None:
        """Raises CkptfsError if an undo would replace or mix with something saved since, or lacks a checkpoint."""
        tree, plan = self._tree, journal.plan
        self.check_owners(plan)
        changed = [
            path
            for path, texts in plan.pointers.items()
            if not tree.exists(path) or tree.read(path, MAX_TRACKER_BYTES) not in texts
        ]
        for path in (*plan.aside, *plan.copies):
            is_aside, is_back = tree.exists(journal.folder + path), tree.exists(path)
            if not is_aside and not is_back:
                raise CkptfsError(
                    f"{tree.absolute(journal.folder + path)}: no longer exists; move the other checkpoints back with mv"
                )
            if is_aside and is_back and journal.copied_ns.get(path) != tree.saved_ns(path):
                changed.append(path)
        if changed:
            raise CkptfsError(
                f"{tree.absolute(changed[0])}: has changed since the rollback, so nothing was undone; the earlier "
                f"checkpoints are in {tree.absolute(journal.folder)}"
            )
        if added := [path for path in saved_since if path not in plan.aside]:
            more = f" and {len(added) - 1} more" if len(added) > 1 else ""
            raise CkptfsError(
                f"{tree.absolute(added[0])}{more}: saved since the rollback, so an undo would mix two histories; "
                "stop the job, move the new checkpoints to another directory, and try again"
            )

    def undo(self, journal: RollbackJournal) -> None:
        """Moves checkpoints back, and restores the trackers. Call `check_undo` first."""
        tree, plan = self._tree, journal.plan
        journal.is_done = False
        self._save(journal)
        for path in (*plan.aside, *plan.copies):
            if tree.exists(journal.folder + path):
                if tree.exists(path):
                    tree.rename(path, f"{journal.folder}{path}.undone")
                tree.rename(journal.folder + path, path)
        for path, source in plan.added.items():
            if tree.exists(path) and tree.exists(source):
                tree.rename(path, f"{journal.folder}{path}.undone")
            elif tree.exists(path):  # it is the only copy now
                tree.rename(path, source)
        for path, (text, _) in plan.pointers.items():
            tree.write(path, text)
        tree.remove(journal.folder + JOURNAL)
        tree.remove_empty(journal.folder.rstrip("/"))


def _directories_above(paths: list[str]) -> list[str]:
    """Returns the directories that contain these paths, outer ones first."""
    directories = set()
    for path in paths:
        above = path
        while above := os.path.dirname(above):
            directories.add(above)
    return sorted(directories)
