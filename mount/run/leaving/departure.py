"""The ways in which a node leaves a job: its last lines, its unmount, and its exit status.

Invariants:
- The last node whose daemons end releases the store, unless the upload has failed.
- After a failed upload, each node writes its RAM to its disk, because many sites erase the RAM after a job.
"""

import contextlib
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from fs.errors import CkptfsError
from mount.cli.report.last_line import last_line
from mount.cli.unsaved import unsaved_line
from mount.console.output import say_error, say_some, say_warnings
from mount.protocol.answers import UnsavedReport
from mount.protocol.calls import ask_within
from mount.protocol.client import CLIENT_S
from mount.protocol.requests import JobEndRequest
from mount.run.leaving.early_exit import EarlyExit
from mount.run.meeting.meeting import listed
from mount.run.mounting.job_mount import JobMount
from mount.run.node.kill_daemons import halt
from mount.run.output import summary
from mount.run.output.relay import Relay
from mount.run.running import CommandEnd
from mount.run.team.team import Team
from mount.run.uploading.drain import UploadResult
from mount.system.exit_status import EXIT_NOT_DURABLE
from replicator.saves.history.events import JobEnd


class EndOptions(NamedTuple):
    """*directory*: where the command sees the mount. *is_srun*: Slurm ends the processes that the command leaves."""

    directory: Path
    restart_follows: bool
    kill_on_bad_exit: bool
    is_srun: bool


class JobDeparture:
    """Each public method leaves, and returns the exit status of `ckptfs run`."""

    def __init__(
        self, mount: JobMount, team: Team, relay: Relay, command: CommandEnd, options: EndOptions
    ) -> None:
        self._mount = mount
        self._team = team
        self._relay = relay
        self._command = command
        self._options = options

    def after_upload(
        self, upload: UploadResult, *, keeps: bool, is_unwritten: bool, silent: Iterable[str] = ()
    ) -> int:
        """Leaves with all nodes but the *silent* ones. *keeps*: the files stay in RAM for the next start."""
        mount, team, began_ns = self._mount, self._team, self._command.began_ns
        problem, left, period, undeleted, has_killed = upload
        speaks, stored = team.speaks, None
        if speaks and mount.uploads:  # all nodes wait for this search, so it begins first
            stored = ThreadPoolExecutor(1).submit(
                summary.stored_line, mount.run, mount.settings, began_ns, is_uploaded=not problem
            )
        self._relay.finish(has_failed=bool(problem), is_uploaded=not problem)
        if problem:
            self._say_problem(problem, left)
        status = EXIT_NOT_DURABLE if problem else self._report_conflicts()
        if has_killed and not (status or self._options.is_srun):
            say_error("failing, because the output of a background process may be incomplete")
            status = EXIT_NOT_DURABLE
        end = JobEnd(began_ns, period, frozenset(silent))
        costs = last_line(mount.run, mount.settings, end) if speaks and not problem else ""
        only_uploads = list(mount.command) == ["true"]  # the remedy that messages name
        if speaks and is_unwritten and not (problem or self._command.status or only_uploads):
            say_error(summary.unwritten_line(mount.run, self._options.directory))
        if stored is not None:
            for line in undeleted:
                say_error(f"warning: {line}")
            say_error(stored.result())
        if speaks and keeps and not problem:
            say_error(summary.restart_line(mount.run, team.upload_command()))
        is_only_open = bool(left) and all(report.state == "writing" for report in left)
        releases = not problem or is_only_open
        if mount.claim is not None:
            mount.claim.is_unwritten = is_unwritten
        self._end_together(erase=not (problem or keeps), releases=releases, keeps=keeps)
        if problem:
            self._save_to_disk()
        if costs:
            say_error(costs)
        return status

    def without_nodes(self, silent: set[str], *, keeps: bool) -> int:
        """Leaves with the nodes that answer. The store has all files (mount.run.leaving.silent_nodes)."""
        if self._team.speaks:
            nodes = listed("node", sorted(silent))
            say_error(f"warning: ending without {nodes}: unreachable since SIGTERM")
        return self.after_upload(UploadResult(), keeps=keeps, is_unwritten=False, silent=silent)

    def for_restart(self, *, is_intact: bool) -> int:
        """Leaves the upload to the next start. *is_intact*: see Team.is_intact."""
        mount, team = self._mount, self._team
        self._relay.finish(has_failed=False, is_hurried=True)
        if team.speaks:
            if is_intact:  # this stores the history
                last_line(mount.run, mount.settings, JobEnd(self._command.began_ns))
            say_error(summary.restart_line(mount.run, team.upload_command()))
        self._end_together(erase=False, releases=True, keeps=True)
        return self._command.status

    def early(self, early: EarlyExit, *, is_restarting: bool) -> int:
        """Leaves a cluster that goes on. This node speaks for it, as the others may be killed next."""
        mount = self._mount
        is_safe = is_restarting or not early.problem
        self._relay.finish(has_failed=not is_safe, is_hurried=is_restarting)
        if early.problem:
            self._say_problem(early.problem, early.left)
        elif is_restarting:
            say_error(summary.restart_line(mount.run, self._team.upload_command()))
        elif mount.uploads:
            began_ns = self._command.began_ns
            say_error(summary.stored_line(mount.run, mount.settings, began_ns, is_uploaded=False))
        status = self._report_conflicts()
        may_restart = self._options.restart_follows and mount.uploads
        self._close(erase=not (early.problem or may_restart), releases=False, halts=False)
        if not is_safe:
            self._save_to_disk()
        return status if is_safe else EXIT_NOT_DURABLE

    def dropped(self) -> int:
        """Leaves a job that has recovered its quorum without this node."""
        self._relay.finish(has_failed=False, is_hurried=True)
        say_error(f"{self._mount.path}: files that no other node has stay in this node's RAM")
        self._close(erase=False, releases=False, halts=True)
        self._save_to_disk()
        return EXIT_NOT_DURABLE

    def replaced(self) -> int:
        """Leaves after another job has taken this one for dead. In their places, its files could undo later work."""
        from mount.run.leftovers.freeing import rescue  # slow to import

        mount = self._mount
        self._relay.finish(has_failed=False, is_hurried=True)
        say_error(
            f"{mount.settings.durable}: taken over by {mount.run.successor()} while this job was paused or cut off; "
            "the two share no locks, so this one has stopped; check what both have done"
        )
        self._close(erase=False, releases=False, halts=True)
        rescue(mount.run)
        return EXIT_NOT_DURABLE

    def without_files(self) -> int:
        """Leaves after another program has deleted the mount's files in RAM."""
        say_error(self._mount.run.deleted_text())
        try:
            self._mount.close_deleted()
        except (CkptfsError, OSError) as error:
            say_warnings([f"cannot clean up {self._mount.path}: {error}"])
        return EXIT_NOT_DURABLE

    def _save_to_disk(self) -> None:
        from mount.leftovers.reboots import save_one  # slow to import
        from mount.run.restart.surviving import retire_state

        run = self._mount.run
        if not (self._mount.uploads and run.has_data()) or run.is_live():
            return
        with contextlib.suppress(OSError):  # the files count without their etcd too
            retire_state(run)
        if outcome := save_one(run):
            say_error(outcome.describe())

    def _say_problem(self, problem: str, left: Sequence[UnsavedReport]) -> None:
        place = self._mount.settings.durable or self._mount.path
        say_error(f"{place}: {problem}; {self._team.fate_of_files()}")
        say_some([unsaved_line(report) for report in left])

    def _report_conflicts(self) -> int:
        """Names the databases that lack commits of this start, or may have failed its command. Returns the status."""
        conflicts = []
        with contextlib.suppress(CkptfsError):
            answer = ask_within(self._mount.run, JobEndRequest("list_conflicts"), CLIENT_S)
            news = [one for one in answer.unsaved if one.since_ns > self._command.began_ns]
            conflicts = [one for one in news if one.state == "conflict"]
            for report in conflicts or (news if self._command.status else ()):
                say_error(report.reason)
        return self._command.status or (EXIT_NOT_DURABLE if conflicts else 0)

    def _end_together(self, *, erase: bool, releases: bool, keeps: bool) -> None:
        """Waits until no node needs this one, and unmounts."""
        halts = self._team.end_together(keeps=keeps)
        self._close(erase=erase, releases=releases, halts=halts)
        if halts and self._team.needs_exit_note(is_released=releases):
            self._relay.note_exit(self._team.gone)

    def _close(self, *, erase: bool, releases: bool, halts: bool) -> None:
        mount = self._mount
        try:
            if halts:
                halt(mount.run)
            is_last = self._team.leave(is_killed=halts)
            mount.close(erase=erase, owned=mount.store if releases and is_last else None)
        except (CkptfsError, OSError) as error:
            say_warnings([f"cannot clean up {mount.path}: {error}"])
