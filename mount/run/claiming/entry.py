"""Lets a start enter a covered directory that other jobs and steps may use (mount.run.claiming.turns).

    turn.SESSION.ACTION=RUNNING    the decision. RUNNING: the session to join. The text: why the step cannot mount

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
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from fs import presence
from fs.errors import CkptfsError
from fs.safety_times import BEAT_S, FRESH_S
from fs.storage.base import HIDDEN
from fs.storage.boards import ERRORS, DirectoryBoard, make_hidden
from fs.storage.liveness import NEXT_JOB, Life, LifeEvidence, Silence, judge_life
from fs.storage.process import Process
from mount.config.settings import Settings
from mount.console.output import say_error, say_warnings, unicode_text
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

if TYPE_CHECKING:
    from mount.run.claiming.owner_uploads import OwnerUploads

POLL_S, KNOCK_S = 1.0, 5.0
CATCH_UP_S = 120.0  # a rule may delay an upload for an hour
_AWAITED = {
    Phase.ASKING: "to mount",
    Phase.STARTING: "to mount",
    Phase.RUNNING: "to answer, and to upload its closed files",
    Phase.STOPPING: "to end after its signal",
    Phase.UPLOADING: "to upload its last files",
}


class OtherStarts:
    """Follows the starts on *board* that matter to *me*. Create it before the nodes meet.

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
        for start, touched_s in read_starts(self._board, self._me.job).items():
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

    `survey`: of all nodes, after `take_turn`. Only the first node has more of it than the obstacle.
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
        self._uploads: OwnerUploads | None = None
        self._catch_up_until_s = 0.0
        self.survey = Survey()

    def runs_bare(self) -> bool:
        """Returns whether a start of this job has no mount, and has shown a sign of life since an earlier call."""
        with contextlib.suppress(OSError):
            starts = self._others.find(set())
            return any(one.phase is Phase.BARE and one.id in self._others.alive for one in starts)
        return False

    def take_turn(
        self,
        meeting: Meeting,
        settings: Settings,
        *,
        obstacle: str,
        why_bare: str,
        takes_over: bool,
    ) -> tuple[Action, Meeting]:
        """Returns the action of all nodes, and the meeting of their cluster. Raises CkptfsError, OSError.

        *obstacle*: why this node cannot mount. *why_bare*: why the step wants no mount. Both may be "".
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
                free = set(survey.free)
                turn = Turn(Action.CONTEND) if takes_over else self._decide(meeting, free, why_bare)
                action, session = turn.action, turn.cause.session if turn.cause else ""
                self._announce(turn, why_bare)
                if survey.obstacle and action is not Action.BARE:
                    action = Action.FALL_BACK
                meeting.post("turn", f"{action.value}={session}", unicode_text(survey.obstacle))
            whom = f"node {meeting.first}, which looks for other jobs in {self._directory}"
            meeting.wait_until(whom, lambda: meeting.posted("turn"))
            word, _, session = (words := min(meeting.posted("turn"))).partition("=")
            action = Action(word)
            if action is Action.FALL_BACK:
                self.survey = survey._replace(obstacle=meeting.await_text("turn", words))
            if action in (Action.MOUNT, Action.CONTEND, Action.FALL_BACK):
                leaving.pop_all()
                return action, meeting
            return action, meeting.joined(session) if action is Action.JOIN else meeting

    def _decide(self, meeting: Meeting, free: set[str], why_bare: str) -> Turn:
        with contextlib.suppress(*ERRORS):  # the mount explains a full or broken store
            if not presence.exists(self._board.path):
                make_hidden(self._claim.store)
        notice, shown = WaitNotice(3 * BEAT_S), None
        failing = Stopwatch()
        for pause_s in pauses():
            try:
                others = self._others.find(free)
            except OSError as error:
                # NFS also answers ESTALE for a note that was just replaced
                if not is_outage(error, failing.look()):
                    break
                notice.update(f"the store ({error})")
                pause_start(POLL_S)
                continue
            failing = Stopwatch()
            turn = choose_turn(self._me, others, self._others.alive, wants_mount=not why_bare)
            action, cause = turn
            if action is Action.JOIN and cause is not None and self.survey.obstacle:
                if cause.id in self._others.alive:
                    raise _cannot_join(self.survey.obstacle)
                action = Action.WAIT
            # train.py saves step_500, and submits its evaluation or its successor
            is_paused = cause is not None and cause.id in self._others.paused
            if self._awaits_uploads(cause) and action is Action.BARE and not is_paused:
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
            notice.update(self._awaited(cause))
            pause_start(min(pause_s, POLL_S) * random.uniform(0.5, 1))
        return Turn(Action.CONTEND)

    def _awaits_uploads(self, other: JobStart | None) -> bool:
        """Looks at the uploads of a start. Returns whether this one waits for files that were closed before it."""
        if other is None or other.id not in self._others.earlier:
            return False
        if self._uploads is None:
            from mount.run.claiming.owner_uploads import OwnerUploads  # slow to import

            self._uploads = OwnerUploads(self._directory)
            self._catch_up_until_s = time.monotonic() + CATCH_UP_S
        self._uploads.look()
        return not self._uploads.has_caught_up() and time.monotonic() < self._catch_up_until_s

    def _name(self, other: JobStart) -> str:
        if other.is_of_job(self._me):
            return "another step of this job"
        return f"job {other.job}" if other.job else "another job"

    def _awaited(self, other: JobStart) -> str:
        is_sibling = other.phase is Phase.RUNNING and other.is_of_job(self._me)
        aim = "to answer" if is_sibling else _AWAITED.get(other.phase, "to answer")
        progress = self._uploads.progress() if self._uploads and not is_sibling else ""
        return f"{self._name(other)} in {self._directory} {aim}{progress}"

    def _announce(self, turn: Turn, why_bare: str) -> None:
        """Tells the other starts and the user."""
        action, cause = turn
        if action is Action.JOIN and cause is not None:
            self._me = replace(self._me, session=cause.session)
        phase = {Action.BARE: Phase.BARE, Action.CONTEND: None}.get(action, Phase.STARTING)
        self._presence.keep(self._me, phase)
        if action is Action.MOUNT:
            with contextlib.suppress(OSError):
                remove_forgotten(self._board)
        elif action is Action.BARE:
            if cause is not None:
                shares = "has the mount, and shares no locks, so keep a common database elsewhere"
                does = "does so" if cause.phase is Phase.BARE else shares
                why_bare = f"{self._name(cause)} {does}; a directory of its own would give this job the speed"
            say_error(bare_line(self._directory, self.survey.obstacle or why_bare))
            is_earlier = cause is not None and cause.id in self._others.earlier
            if is_earlier and self._uploads and not self._uploads.has_caught_up():
                remedy = "to read one, run `ckptfs wait PATH` first"
                say_warnings([f"the directory may lack the newest files of that job; {remedy}"])


def bare_line(directory: Path, why: str, verb: str = "running") -> str:
    """Returns the line of a job without a mount. *why*: cause and remedy."""
    return f"{verb} on the bare directory {directory}, without a mount or any protection by ckptfs, because {why}"


def _cannot_join(obstacle: str) -> CkptfsError:
    return CkptfsError(f"the job's other nodes use a mount, so these need one too, but {obstacle}")
