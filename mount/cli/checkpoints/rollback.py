"""`ckptfs rollback`: makes a job resume from an earlier checkpoint.

Invariant: after exit status 0, a new mount of the object store shows the same checkpoint as the newest.
"""

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

from fs.checkpoints.aside import RECOVERY, ROLLBACK, is_aside
from fs.checkpoints.kinds import LOG, kind_of
from fs.checkpoints.names import recognise
from fs.errors import CkptfsError
from mount.cli.checkpoints.mount_tree import MountTree
from mount.cli.checkpoints.mount_view import MountView, key_of
from mount.cli.checkpoints.rollback_journal import JOURNAL, Rollbacks
from mount.cli.checkpoints.rollback_plan import RollbackPlan, RollbackPlanner, path_of
from mount.cli.unsaved import unsaved_line
from mount.console.output import Duration, json_option, print_json, say, say_error, say_warnings
from mount.login.places import locate
from mount.protocol.answers import UnsavedReport
from mount.protocol.calls import WithoutMount, ask_worker
from mount.protocol.requests import (
    BringBackRequest,
    PersistRequest,
    PolicyRequest,
    RestoreRequest,
    StatusRequest,
    UndoRequest,
    UnsavedRequest,
    WaitRequest,
)
from mount.system import run_dir
from mount.system.exit_status import EXIT_TIMED_OUT

POLL_S = 0.2


@click.command(short_help="Make a job resume from an earlier checkpoint.")
@click.argument("checkpoint", type=click.Path())
@click.option("--dry-run", is_flag=True, help="List the changes, and make none.")
@click.option(
    "--undo",
    is_flag=True,
    help="Undo the last rollback or recovery to CHECKPOINT, or in this directory.",
)
@click.option(
    "--timeout",
    "timeout_s",
    type=Duration(),
    default=600.0,
    show_default="10m",
    help="How long to wait for the store.",
)
@json_option
def rollback(checkpoint: str, dry_run: bool, undo: bool, timeout_s: float, as_json: bool) -> int:
    """Make CHECKPOINT the newest of its series, on all nodes and in the store. Stop the job first.

    Newer checkpoints move to .ckptfs-aside at the top of the mount, and pointers such as `latest` name CHECKPOINT. For
    a fixed name such as last.ckpt, the last complete save replaces an incomplete one. After an interruption, run the
    command again.

    Exit status 5: the mount has changed, but the store has not yet. 4: CHECKPOINT lies in a directory store
    without a mount, and a job is running there.

    Example: ckptfs rollback /fsx/me/run/step_100 --dry-run
    """
    run, path = locate(os.path.realpath(checkpoint))
    path = "" if path == "." else path
    if is_aside(path):
        raise CkptfsError(
            f"{checkpoint}: was moved to .ckptfs-aside; to bring it back, pass --undo and its run directory"
        )
    command = _RollbackCommand(run, is_dry_run=dry_run)
    if isinstance(run, WithoutMount):
        plan, folder = _change_plain(Path(run.mountpoint()), path, undo=undo, is_dry_run=dry_run)
    else:
        plan, folder = command.undo(path) if undo else command.roll_back(path)
    pending = "" if dry_run else command.wait_for_store(plan, folder, timeout_s, is_undo=undo)
    absolute = command.tree.absolute
    warnings = [] if undo else plan.warnings
    say_warnings(warnings)
    if as_json:
        lists = {
            "paths": plan.chosen,
            "moved": plan.aside,
            "pointers": plan.rewritten,
        }
        print_json(
            {name: list(map(absolute, paths)) for name, paths in lists.items()}
            | {"folder": absolute(folder) if folder else None, "warnings": warnings}
            | {"dry_run": dry_run, "undo": undo, "timed_out": bool(pending)}
        )
    else:
        for moved in plan.aside:
            say(f"{'move back' if undo else 'move to .ckptfs-aside'}: {absolute(moved)}")
        for pointer in plan.rewritten:
            say(f"rewrite: {absolute(pointer)}")
        if dry_run or undo:
            kind = RECOVERY if folder.endswith(f"{RECOVERY}/") else ROLLBACK
            say("dry run: nothing was changed" if dry_run else f"the {kind} is undone")
        else:
            expiry = "are deleted after a day, once the job has saved again"
            place = f"; newer ones are in {absolute(folder)}, and {expiry}" if folder else ""
            say(f"{absolute(plan.chosen[0])} is the newest checkpoint{place}")
    if pending:
        say_error(f"timed out: the store follows in the background; it lacks {pending}")
    return EXIT_TIMED_OUT if pending else 0


def _change_plain(
    root: Path, path: str, *, undo: bool, is_dry_run: bool
) -> tuple[RollbackPlan, str]:
    """Runs the command on a directory store without a mount."""
    from fs.storage.manifests import unfinished_key  # these are slow to import
    from mount.login.claim import await_end, claimed
    from mount.login.store import PlainStore

    def change(*, is_dry_run: bool) -> tuple[RollbackPlan, str]:
        command = _RollbackCommand(PlainStore(root), is_dry_run=is_dry_run)
        return command.undo(path) if undo else command.roll_back(path)

    store = PlainStore(root)
    if is_dry_run:
        store.tell_job(".", quiet=False)
        return change(is_dry_run=True)
    job = await_end(root)
    change(is_dry_run=True)  # a refusal must not cost a killed job its RAM
    with claimed(store, job):
        plan, folder = change(is_dry_run=False)
        for series in () if undo else plan.series:
            # otherwise the next mount could bring the save of its manifest back
            store.objects.delete(unfinished_key(series))
    return plan, folder


class _RollbackCommand:
    """The steps of the command. Those that change names return their plan, and the directory of moved checkpoints."""

    def __init__(self, run: run_dir.RunDir, *, is_dry_run: bool) -> None:
        self._run = run
        self._is_dry_run = is_dry_run
        if os.statvfs(run.mountpoint()).f_flag & os.ST_RDONLY:
            raise CkptfsError(
                f"{run.mountpoint()}: mounted read-only; roll back where the job saves"
            )
        status: dict[str, Any] = {"durable": None, "cluster": None}
        if not isinstance(run, WithoutMount):
            status = ask_worker(run, StatusRequest()).status
        if run.top != ".":
            raise CkptfsError(
                f"{run.mountpoint()}: only a part of the mount; roll back where all of it is mounted"
            )
        self._has_store = bool(status["durable"])
        self._recoveries = (status.get("checkpoints") or {}).get("last_recoveries", [])
        self._has_keeper = self._has_store or bool(status["cluster"])
        self.tree = MountTree(run.mountpoint())
        self._planner = RollbackPlanner(run, self.tree, has_store=self._has_store)
        self._rollbacks = Rollbacks(self.tree, run)

    def roll_back(self, path: str) -> tuple[RollbackPlan, str]:
        plan = self._plan(path)
        if plan is not None and plan.retained and not self._is_dry_run:
            for retained in plan.retained:
                self._restore(retained)
            plan = self._plan(path)
        if plan is None:
            returned = self._bring_back(path)
            # a numbered checkpoint that is back may have whole successors
            if (
                self._is_dry_run
                or (plan := self._plan(path)) is None
                or not (plan.aside or plan.rewritten)
            ):
                return returned
        journal = None if self._is_dry_run else self._rollbacks.execute(plan)
        return (plan, "") if journal is None else (journal.plan, journal.folder)

    def _plan(self, path: str) -> RollbackPlan | None:
        plan = self._planner.plan(path)
        if plan is not None:
            self._rollbacks.check_owners(plan)
        return plan

    def _restore(self, path: str) -> None:
        ask_worker(self._run, RestoreRequest(os.fsencode(path)))
        with contextlib.suppress(FileExistsError):
            # fails, and makes the kernel drop its cached answer that the path does not exist
            os.mkdir(self.tree.absolute(path))

    def _bring_back(self, path: str) -> tuple[RollbackPlan, str]:
        """Asks the keeper for the last whole save under a fixed name, or for one that the job has deleted."""
        directory, key, shown = os.path.dirname(path), key_of(path), self.tree.absolute(path)
        view = MountView(self._run, directory or ".", after_recovery=False)
        if isinstance(self._run, WithoutMount):
            raise CkptfsError(
                f"{shown}: no numbered checkpoint in the directory; `ckptfs ls` lists them, and for other saves run "
                "this command inside `ckptfs run`"
            )
        if any(
            f"{writing}/".startswith(f"{key}/")
            for writing in view.writing
            if kind_of(writing) is not LOG
        ):
            raise CkptfsError(f"{shown}: it is being written: stop the job first")
        report = None
        is_numbered = view.group_of(key) or recognise(key)
        if self._has_keeper and not (is_numbered and os.path.lexists(shown)):
            request = BringBackRequest(os.fsencode(path), self._is_dry_run)
            report = ask_worker(self._run, request).report
        if report is None:
            why = (
                "neither a numbered checkpoint nor an interrupted save"
                if os.path.lexists(shown)
                else "no such checkpoint"
            )
            raise CkptfsError(
                f"{shown}: {why}; `ckptfs ls` lists the checkpoints of a directory, and other names need a rule "
                "with `group`"
            )
        plan = RollbackPlan(directory, [path_of(report.path)], list(map(path_of, report.paths)))
        return plan, report.folder

    def undo(self, path: str) -> tuple[RollbackPlan, str]:
        journal = self._rollbacks.newest(path)
        if self._has_keeper and (journal is None or self._has_recovered(path, journal.folder)):
            request = UndoRequest(os.fsencode(path), self._is_dry_run)
            if (report := ask_worker(self._run, request).report) is not None:
                moved = [path_of(key.rstrip("/")) for key in report.paths]
                chosen = path_of(report.path)
                return RollbackPlan(os.path.dirname(chosen), [chosen], moved), report.folder
        if journal is None:
            raise CkptfsError(
                f"{self.tree.absolute(path)}: no rollback to this checkpoint or in this directory is recorded "
                "for this user, and no recovery since its last save can be undone here; the files of an earlier job's "
                "recovery may still be in .ckptfs-aside, from where you can copy them back"
            )
        self._rollbacks.check_undo(journal, self._planner.saved_since(journal.plan))
        if not self._is_dry_run:
            self._rollbacks.undo(journal)
        return journal.plan, journal.folder

    def _has_recovered(self, path: str, folder: str) -> bool:
        """Returns whether a recovery at or below a path has followed the rollback into *folder*."""
        below = f"{key_of(path)}/".lstrip("/")
        return any(
            each["folder"] > folder and f"{each['path']}/".startswith(below)
            for each in self._recoveries
        )

    def wait_for_store(
        self, plan: RollbackPlan, folder: str, timeout_s: float, *, is_undo: bool
    ) -> str:
        """Waits until the object store has the changes. Describes one that it lacks after *timeout_s*, else ""."""
        if not self._has_store:
            return ""
        deadline_s = time.monotonic() + timeout_s
        wanted = [*(plan.aside if is_undo else plan.chosen), *plan.pointers, *plan.copies]
        wanted += [] if is_undo else plan.added
        wanted = list(filter(self._may_upload, wanted))
        if wanted and folder and self.tree.exists(folder + JOURNAL):
            wanted.append(folder + JOURNAL)
        for path in wanted:
            ask_worker(self._run, PersistRequest(os.fsencode(path)))
        for path in wanted:
            left_s = max(0.0, deadline_s - time.monotonic())
            answer = ask_worker(self._run, WaitRequest(os.fsencode(path), left_s))
            if answer.timed_out:
                return next(map(unsaved_line, answer.unsaved), path)
        # a repeated command has nothing to move, but the store may still have the old names
        last = None if is_undo else self._rollbacks.newest(plan.chosen[0])
        moved = [
            path
            for path in (last.plan.aside if last and wanted else [])
            if not self.tree.exists(path)
        ]
        moved += plan.added if is_undo else []
        while report := next(self._unsaved(moved), None):
            if time.monotonic() > deadline_s:
                return f"the removal of {unsaved_line(report)}"
            time.sleep(POLL_S)
        return ""

    def _may_upload(self, path: str) -> bool:
        policy = ask_worker(self._run, PolicyRequest(os.fsencode(path))).explanation
        is_excluded = policy.settings.lower().startswith("persist never")
        return bool(policy.override == "always" or not (is_excluded or policy.override))

    def _unsaved(self, paths: list[str]) -> Iterator[UnsavedReport]:
        """Yields the changes that wait at or below paths which no longer exist."""
        if not self._run.is_own():  # the names below deleted directories are hidden from users
            for path in paths:
                above, name = os.path.split(os.fsencode(path))
                yield from ask_worker(self._run, UnsavedRequest(above, name=name)).unsaved
            return
        heads = tuple(f"{key_of(path)}/" for path in paths)
        for directory in {os.path.dirname(path) for path in paths}:
            request = UnsavedRequest(os.fsencode(directory))
            while True:
                answer = ask_worker(self._run, request)
                yield from (each for each in answer.unsaved if f"{each.key}/".startswith(heads))
                if not answer.next_cookie:
                    break
                request.after_cookie = answer.next_cookie
