"""Lets a start enter a covered directory that other jobs and steps may use (mount.run.claiming.turns).

    turn.SESSION.ACTION=RUNNING    the decision. RUNNING: the session to join. The text: why the step has no mount

Invariants:
- The first node decides for all, before any takes a lock or touches its RAM.
- A start shows its note before the look on which it acts. So of two simultaneous starts, at least one sees the other.
- A free lock proves the end of a start only if that had mounted before the lock was tried.
"""

import contextlib
import math
import os
import random
import secrets
import time
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from fs import presence
from fs.errors import CkptfsError
from fs.safety_times import BEAT_S, FRESH_S, OVERDUE_S
from fs.storage.base import HIDDEN, ObjectStore, StoreError
from fs.storage.boards import ERRORS, DirectoryBoard, make_hidden
from fs.storage.liveness import NEXT_JOB, Life, LifeEvidence, Silence, judge_life
from fs.storage.nested_stores import find_nested
from fs.storage.process import Process
from mount.config.settings import Settings
from mount.console.output import count_text, say_error, size_text, unicode_text
from mount.run.claiming.claim import JobClaim
from mount.run.claiming.presence import (
    StartPresence,
    read_starts,
    remove_forgotten,
    remove_start,
)
from mount.run.claiming.survey import Survey, survey_nodes
from mount.run.claiming.turns import Action, JobStart, Phase, Turn, choose_turn, phase_for
from mount.run.meeting.meeting import Meeting, pauses
from mount.run.node.processes import pause_start
from mount.run.node.start_waits import NOTICE_S, Stopwatch, WaitNotice, is_outage
from mount.run.scheduler.allocation import job_of, restarts_of
from mount.run.scheduler.step import JobStep
from mount.system.run_dir import RunDir

POLL_S, KNOCK_S = 1.0, 5.0
_REMEDY = "give each job its own directory, or pass --read-only if this one only reads"
_AWAITED = {
    Phase.ASKING: "to mount",
    Phase.STARTING: "to mount",
    Phase.STOPPING: "to end after its signal",
    Phase.UPLOADING: "to upload its last files",
}


class OtherStarts:
    """Follows the starts on *board* other than *me*. Create it before the nodes meet.

    `earlier`: the IDs of those that had mounted by then. `paused`: of those that are silent, but provably exist,
    with the time of that proof.
    """

    def __init__(self, board: DirectoryBoard, me: JobStart, claim: JobClaim) -> None:
        self._board = board
        self._me = me
        self._claim = claim
        self._silences: dict[str, Silence] = {}
        self.paused: dict[str, float] = {}
        self._knock_s = 0.0
        self.earlier: set[str] = set()
        with contextlib.suppress(OSError):
            self.earlier = {start.id for start in self._look() if start.has_mounted}

    @property
    def alive(self) -> set[str]:
        since_s = time.monotonic() - FRESH_S
        beating = {name for name, one in self._silences.items() if one.broken_s > since_s}
        return beating | self.paused.keys()

    def _look(self) -> list[JobStart]:
        starts = []
        for start, touched_s in read_starts(self._board).items():
            if start.id == self._me.id:
                continue
            if self._life_of(start, touched_s).is_over:
                remove_start(self._board, start)
            else:
                starts.append(start)
        return starts

    def _life_of(self, start: JobStart, touched_s: float) -> Life:
        me, now_s = self._me, time.monotonic()
        is_requeued = start.is_of_job(me) and start.restarts < me.restarts
        has_died = bool(start.process and me.process and start.process.has_ended_for(me.process))
        watched_s = self._silences.setdefault(start.id, Silence()).look(touched_s, now_s)
        # the proof is kept for a while, because each knock stays in the backlog of a paused node
        exists = now_s < self.paused.get(start.id, -math.inf) + NOTICE_S / 2
        evidence = LifeEvidence(time.time() - touched_s, watched_s, is_requeued or has_died, exists)
        life = judge_life(evidence, NEXT_JOB)
        if life is Life.SILENT and start.has_mounted and self._claim.is_paused_at(start.places):
            # Slurm has suspended it, and given its node to this job
            life, self.paused[start.id] = Life.PAUSED, time.monotonic()
        if life is not Life.PAUSED:
            self.paused.pop(start.id, None)
        return life

    def find(self, free: set[str]) -> list[JobStart]:
        """Returns those that have not ended. *free*: the places of this start without a lock. Raises OSError."""
        starts = self._look()
        doubted = [one for one in starts if one.has_mounted and one.id not in self.alive]
        if doubted and time.monotonic() > self._knock_s:
            for start in doubted:
                unlocked = free if start.id in self.earlier else set()
                if start.places <= unlocked or self._claim.has_ended_at(start.places, unlocked):
                    remove_start(self._board, start)
                    starts.remove(start)
            self._knock_s = time.monotonic() + KNOCK_S
        return starts


class JobEntry:
    """One node's way into *directory*. Create it before the nodes meet.

    After `take_turn`, the first node has the `survey` of all nodes, and `why_bare` explains FALL_BACK.
    """

    def __init__(
        self,
        directory: Path,
        run: RunDir,
        claim: JobClaim,
        presence: StartPresence,
        step: JobStep,
    ) -> None:
        self._directory = directory
        self._run = run
        self._claim = claim
        self._board = DirectoryBoard(directory / HIDDEN)
        job, restarts = job_of(os.environ, step), restarts_of(os.environ)
        self._me = JobStart(secrets.token_hex(8), job, restarts, process=Process.of(os.getpid()))
        self._others = OtherStarts(self._board, self._me, claim)
        self._presence = presence
        self.survey = Survey()
        self.why_bare = ""

    def runs_bare(self) -> bool:
        """Returns whether a start of this job has no mount, and has shown a sign of life since an earlier call."""
        with contextlib.suppress(OSError):
            own = [one for one in self._bare_starts() if one.job == self._me.job]
            return any(one.id in self._others.alive for one in own)
        return False

    def _bare_starts(self) -> list[JobStart]:
        return [one for one in self._others.find(set()) if one.phase is Phase.BARE]

    def require_no_bare_job(self) -> None:
        """Takes the place of `take_turn` for a mount that does not cover the directory. Raises CkptfsError."""
        notice = WaitNotice(3 * BEAT_S)
        with contextlib.suppress(OSError):  # the mount explains a broken store
            while starts := self._bare_starts():
                name = self._name(starts[0])
                if starts[0].id in self._others.alive:
                    raise CkptfsError(
                        f"{self._directory}: {name} runs there without a mount, and would share no locks with this "
                        f"job; {_REMEDY}"
                    )
                notice.update(f"{name} in {self._directory} to answer")
                pause_start(POLL_S)

    def take_turn(
        self,
        meeting: Meeting,
        settings: Settings,
        *,
        obstacle: str,
        why_bare: Callable[[], str],
        takes_over: bool,
    ) -> tuple[Action, Meeting]:
        """Returns the action of all nodes, and the meeting of their cluster. Raises CkptfsError, OSError.

        *obstacle*: why this node cannot mount. *why_bare*: returns why the step wants no mount. Both may be "".
        After BARE, the meeting is closed.
        """
        if meeting.is_late and not obstacle:
            return Action.JOIN, meeting
        with contextlib.ExitStack() as leaving:
            leaving.callback(meeting.close, set())
            if meeting.is_late:
                raise _cannot_join(obstacle)
            self.survey = survey = survey_nodes(meeting, self._run, settings, obstacle)
            if meeting.is_first:
                session = meeting.session if meeting.step.job_nodes else ""
                self._me = replace(self._me, places=survey.places, session=session)
                turn = Turn(Action.CONTEND) if takes_over else self._decide(meeting)
                self._announce(turn)
                action, why = self._with_reason(turn, why_bare)
                session = turn.cause.session if turn.cause else ""
                meeting.post("turn", f"{action.value}={session}", unicode_text(why))
            whom = f"node {meeting.first}, which looks for other jobs in {self._directory}"
            meeting.wait_until(whom, lambda: meeting.posted("turn"))
            word, _, session = (words := min(meeting.posted("turn"))).partition("=")
            action = Action(word)
            if action is Action.FALL_BACK:
                self.why_bare = meeting.await_text("turn", words)
            if action in (Action.MOUNT, Action.CONTEND, Action.FALL_BACK):
                leaving.pop_all()
                return action, meeting
            return action, meeting.joined(session) if action is Action.JOIN else meeting

    def _with_reason(self, turn: Turn, why_bare: Callable[[], str]) -> tuple[Action, str]:
        """Returns the action for all nodes, and why it leads to no mount."""
        (action, cause), why = turn, self.survey.obstacle
        if action is Action.BARE and cause is not None:
            remedy = "a directory of its own would give this job the speed"
            why = why or f"{self._name(cause)} runs there without a mount; {remedy}"
            if cause.job == self._me.job:  # that step has prepared the directory
                say_error(bare_line(self._directory, why))
                return action, why
        elif action is Action.MOUNT:
            why = why or why_bare()
        return Action.FALL_BACK if why else action, why

    def _decide(self, meeting: Meeting) -> Turn:
        with contextlib.suppress(*ERRORS):  # the mount explains a full or broken store
            if not presence.exists(self._board.path):
                make_hidden(self._claim.store)
        notice, queued, shown = WaitNotice(3 * BEAT_S), WaitNotice(0), None
        failing = Stopwatch()
        for pause_s in pauses():
            try:
                others = self._others.find(set(self.survey.free))
            except OSError as error:
                # NFS also answers ESTALE for a note that was just replaced
                if not is_outage(error, failing.look()):
                    break
                notice.update(f"the store ({error})")
                pause_start(POLL_S)
                continue
            failing = Stopwatch()
            turn = choose_turn(self._me, others, self._others.alive)
            action, cause = turn
            if action is Action.JOIN and cause is not None and self.survey.obstacle:
                if cause.id in self._others.alive:
                    raise _cannot_join(self.survey.obstacle)
                action = Action.WAIT
            was_shown, shown = shown, phase_for(action)
            self._presence.show(shown and replace(self._me, phase=shown))
            if shown is not None and shown is not was_shown:
                continue
            if cause is None or action in (Action.BARE, Action.CONTEND):
                return turn
            if action is Action.JOIN and meeting.ask_to_join(cause.session):
                return turn
            if action is Action.JOIN:
                meeting.pause(notice, self._awaited(cause), 0)  # the board may refuse the request
            if not self._runs_as_other_job(cause):
                notice.update(self._awaited(cause))
            elif cause.id in self._others.paused:
                # Slurm resumes it only after the end of this job
                raise CkptfsError(
                    f"{self._directory}: {self._name(cause)} has the mount, and is suspended; resume or cancel it, "
                    f"{_REMEDY}"
                )
            else:
                queued.update(
                    f"the end of {self._name(cause)}, because two jobs in {self._directory} would share no locks; "
                    f"{_REMEDY}"
                )
            pause_start(min(pause_s, POLL_S) * random.uniform(0.5, 1))
        return Turn(Action.CONTEND)

    def _runs_as_other_job(self, other: JobStart) -> bool:
        is_running = other.phase is Phase.RUNNING and other.id in self._others.alive
        return is_running and not other.is_of_job(self._me)

    def _name(self, other: JobStart) -> str:
        if other.is_of_job(self._me):
            return "another step of this job"
        return f"job {other.job}" if other.job else "another job"

    def _awaited(self, other: JobStart) -> str:
        aim = _AWAITED.get(other.phase, "to answer")
        if other.phase in (Phase.STOPPING, Phase.UPLOADING):
            from mount.login.job import read_job  # slow to import

            changes = read_job(self._directory).pending(".")
            if sizes := [one.size_bytes for one in changes if one.state != "skipped"]:
                aim += f" ({count_text(len(sizes), 'change')} left, {size_text(sum(sizes))})"
        return f"{self._name(other)} in {self._directory} {aim}"

    def _announce(self, turn: Turn) -> None:
        """Tells the other starts."""
        action, cause = turn
        if action is Action.JOIN and cause is not None:
            self._me = replace(self._me, session=cause.session)
        phase = {Action.BARE: Phase.BARE, Action.CONTEND: None}.get(action, Phase.STARTING)
        self._presence.keep(self._me, phase)
        if action is Action.MOUNT:
            with contextlib.suppress(OSError):
                remove_forgotten(self._board)


def require_no_nested_bare_job(store: ObjectStore, directory: Path) -> None:
    """Raises CkptfsError if a job without a mount runs above or below a store. It has no claim that would show."""
    top, below = Path(os.path.realpath(directory)), set[str]()
    with contextlib.suppress(StoreError):  # the mount explains a broken store
        below = find_nested(store).prefixes
    for other in (*top.parents, *(top / prefix for prefix in below)):
        with contextlib.suppress(OSError):
            # any user could plant a note in a directory like /tmp
            if (other / HIDDEN).lstat().st_uid not in (0, os.geteuid(), other.stat().st_uid):
                continue
            for start, touched_s in read_starts(DirectoryBoard(other / HIDDEN)).items():
                if start.phase is Phase.BARE and time.time() - touched_s < OVERDUE_S:
                    raise CkptfsError(
                        f"{directory}: a job runs in {other} without a mount, and would share no locks with this "
                        f"job; wait for its end, or {_REMEDY}"
                    )


def bare_line(directory: Path, why: str, verb: str = "running") -> str:
    """Returns the line of a job without a mount. *why*: cause and remedy."""
    return f"{verb} on the bare directory {directory}, without a mount or any protection by ckptfs, because {why}"


def _cannot_join(obstacle: str) -> CkptfsError:
    return CkptfsError(f"the job's other nodes use a mount, so these need one too, but {obstacle}")
