"""Decides what a start does in a directory that other jobs and steps use. Pure.

Invariants:
- All commands that run in a directory have one view of it: one mount, or the bare directory. Locks and exclusive
  creations hold only within a view.
- A start gives up the mount only for one that has shown a sign of life. A killed job must not slow its successor.
"""

import enum
from collections.abc import Collection
from typing import NamedTuple

import msgspec

from fs.storage.process import Process


class Phase(enum.Enum):
    """The progress of a start."""

    ASKING = "asking"  # it mounts unless another start asks too
    STARTING = "starting"
    RUNNING = "running"
    STOPPING = "stopping"  # its command has got a signal, and may be making its last save
    UPLOADING = "uploading"
    BARE = "bare"


class JobStart(msgspec.Struct, frozen=True):
    """The `ckptfs run` of all nodes of one step.

    job: "" if its launcher does not name it
    places: of its nodes (mount.run.claiming.claim.place_of)
    session: of its cluster, if further steps can join that
    process: on its first node
    """

    id: str
    job: str = ""
    restarts: int = 0
    phase: Phase = Phase.ASKING
    places: frozenset[str] = frozenset()
    session: str = ""
    process: Process | None = None

    @property
    def has_mounted(self) -> bool:
        return self.phase in (Phase.RUNNING, Phase.STOPPING, Phase.UPLOADING)

    def is_of_job(self, other: JobStart) -> bool:
        """Returns whether both are known to belong to one job."""
        return self.job == other.job != ""


class Action(enum.Enum):
    MOUNT = "mount"
    CONTEND = "contend"  # as without --over: it is refused unless the owner ends
    JOIN = "join"
    BARE = "bare"
    FALL_BACK = (
        "fall-back"  # it runs without a mount if its nodes consent (mount.run.mounting.fallback)
    )
    WAIT = "wait"
    INSIST = "insist"  # it waits until another start has stopped asking


class Turn(NamedTuple):
    """*cause*: the start that it depends on."""

    action: Action
    cause: JobStart | None = None


def choose_turn(me: JobStart, others: Collection[JobStart], alive: Collection[str]) -> Turn:
    """*others*: the starts that have not ended. *alive*: the IDs of those with a sign of life."""
    others = sorted(others, key=lambda other: other.id)
    owners = [other for other in others if other.phase is not Phase.BARE]
    bare = [other for other in others if other.phase is Phase.BARE]
    running = [owner for owner in owners if owner.phase is Phase.RUNNING]
    if siblings := [owner for owner in running if owner.is_of_job(me)]:
        # for node in a b c; do srun -w $node ... & done
        is_apart = all(one.places.isdisjoint(me.places) for one in siblings)
        if is_apart and all(one.session for one in (me, *siblings)):
            return Turn(Action.JOIN, max(siblings, key=lambda one: one.id in alive))
        are_alive = all(one.id in alive for one in siblings)
        return Turn(Action.CONTEND if are_alive else Action.WAIT, siblings[0])
    for owner in running:
        # Without names, these may be two ranks of one job.
        if not (me.job or owner.job):
            return Turn(Action.CONTEND, owner)
    if not owners and (live := [other for other in bare if other.id in alive]):
        return Turn(Action.BARE, max(live, key=lambda other: other.job == me.job))
    for other in (*running, *owners, *bare):
        # A start may undo a broken save, and an end uploads the checkpoint that this job resumes from.
        if other.phase is not Phase.ASKING or other.id < me.id:
            return Turn(Action.WAIT, other)
    return Turn(Action.INSIST, owners[0]) if owners else Turn(Action.MOUNT)


def phase_for(action: Action) -> Phase | None:
    """Returns the phase that a start must show, before the look at the others on which it acts."""
    if action in (Action.MOUNT, Action.INSIST):
        return Phase.ASKING
    return Phase.BARE if action is Action.BARE else None
