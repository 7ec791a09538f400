"""Finds the locks, pid files and flags among the changes of a job. They are no part of its saves. Pure.

A save is what the job leaves while it trains. A *lock* is a tiny file, a link or a directory without weights that the
job removes, and that is then absent for longer than it was present. If it could also be a marker or state, it must be
absent for much longer.

Invariants:
- Only its use makes a file a lock. Its name can at most raise a doubt.
- A file that goes when its weights go is no lock. Nor is one that the job goes on to overwrite.
"""

import bisect
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from fs.checkpoints.kinds import NOTE_BYTES, Suffix
from fs.checkpoints.learning import is_named_like_state
from fs.checkpoints.names import recognise
from fs.writers.writes import SECOND_NS, Kind, Write

MARKER_FACTOR, STATE_FACTOR = 4, 2


@dataclass
class _Hold:
    """The life of one small file. *weights*: those nearest to its creation."""

    key: str
    created_ns: int
    weights: Write | None
    removed_ns: int = 0
    present_ns: int = 0  # without the save that it has enclosed
    has_outlasted: bool = False  # weights of another save have followed its own

    @property
    def has_enclosed(self) -> bool:
        return self.weights is not None and self.created_ns < self.weights.began_ns

    @property
    def may_be_state(self) -> bool:
        return Suffix.TEXT.fits(self.key) or recognise(self.key) is not None

    @property
    def least_absence_ns(self) -> int:
        """A job may remove `done` or state.json, and then gather its next save for longer than it has trained."""
        factor = 1 if self.has_enclosed else MARKER_FACTOR
        return self.present_ns * factor * (STATE_FACTOR if Suffix.TEXT.fits(self.key) else 1)


def without_locks(writes: list[Write]) -> list[Write]:
    """Leaves out the locks of a job. *writes* are in their order, and have their final names."""
    weights = sorted((write for write in writes if write.is_data), key=lambda one: one.began_ns)
    if not weights:
        return writes
    released_ns = {one.key: one.began_ns for one in writes if one.kind is Kind.DELETE}
    locks = _lock_roles(writes, _small_roles(writes, weights)) if released_ns else set()
    held = (one for one in writes if one.began_ns > released_ns.get(one.key, 0))
    counts = Counter(write.key for write in held if locks and write.role in locks)
    return [
        write
        for write in writes
        if not (locks and write.role in locks and counts[write.key] < 2)
        and not _is_held_empty(write, weights)
    ]


def _is_held_empty(write: Write, weights: Sequence[Write]) -> bool:
    """Returns whether a file has stayed open and empty while its process wrote weights, as it does for flock(2)."""
    if write.size or write.kind is not Kind.FILE or write.is_open or write.source or write.is_data:
        return False
    first, end = (
        bisect.bisect(weights, at_ns, key=lambda one: one.began_ns)
        for at_ns in (write.began_ns, write.ended_ns)
    )
    inside = (one for one in weights[first:end] if one.ended_ns <= write.ended_ns)
    return any(one.writer == write.writer for one in inside)


def _small_roles(writes: list[Write], weights: list[Write]) -> set[str]:
    """Returns the removed roles that hold no weights. step_3/ is made and removed too."""
    roles = {write.role for write in writes if write.kind is Kind.DELETE}
    roles -= {write.role for write in weights}
    for write in writes if roles else ():
        if write.role not in roles:
            continue
        if write.key.endswith("/"):
            is_home = write.kind is Kind.MOVE or any(
                one.key.startswith(write.key) for one in weights
            )
            roles -= {write.role} if is_home else set()
        elif write.size > NOTE_BYTES or write.kind is Kind.MOVE:
            roles.remove(write.role)
    return roles


def _lock_roles(writes: list[Write], roles: set[str]) -> set[str]:
    """Returns those of some roles that are absent for longer than they are present.

    `done` is removed just before the next weights, and step_3/meta.json when step_4/meta.json exists.
    """
    live: defaultdict[str, dict[str, _Hold]] = defaultdict(dict)  # by role and key
    fresh: list[_Hold] = []  # no weights have followed these
    absent: dict[str, _Hold] = {}  # by role
    lead_ns, longest_ns = Counter[str](), Counter[str]()
    last: Write | None = None  # the newest weights
    newest: dict[str, Write] = {}  # weights, by role
    existing: set[str] = set()  # the keys of weights

    def end_absence(role: str, at_ns: int) -> None:
        hold = absent.pop(role)
        lead_ns[role] += at_ns - hold.removed_ns - hold.least_absence_ns
        longest_ns[role] = max(longest_ns[role], at_ns - hold.removed_ns)

    for write in writes if roles else ():
        key, role, at_ns = write.key, write.role, write.began_ns
        if write.is_data:
            for new in fresh:
                if last is None or _belongs_to_next(new, last, write):
                    new.weights = write
            for other in list(absent):
                end_absence(other, at_ns)
            last, fresh, newest[role] = write, [], write
            existing.add(key)
        elif write.kind is Kind.DELETE and key in existing:
            existing.remove(key)
            for other in [one for one, old in absent.items() if _has_lost_weights(old, existing)]:
                end_absence(other, at_ns)
        elif role in roles and write.kind is not Kind.DELETE:
            if key not in live[role]:
                fresh.append(live[role].setdefault(key, _Hold(key, at_ns, last)))
            if role in absent:
                end_absence(role, at_ns)
        elif role in roles and (hold := live[role].pop(key, None)) is not None:
            since_ns = last.ended_ns if last and hold.has_enclosed else hold.created_ns
            hold.removed_ns, hold.present_ns = at_ns, max(0, at_ns - since_ns)
            is_repeated = hold.weights is not None and newest[hold.weights.role] != hold.weights
            is_elsewhere = bool(last and recognise(key) and not _is_beside(key, last))
            hold.has_outlasted = is_repeated or is_elsewhere
            absent[role] = hold
            if live[role] or _has_lost_weights(hold, existing):
                end_absence(role, at_ns)
    locks = {role for role in lead_ns if lead_ns[role] > 0 and longest_ns[role] >= SECOND_NS}
    return locks | {role for role in absent.keys() - lead_ns.keys() if _is_released(absent[role])}


def _belongs_to_next(hold: _Hold, last: Write, following: Write) -> bool:
    """Returns whether a file goes with the weights after its creation. step_3/done does not go with best.pt."""
    if _is_beside(hold.key, last) and not _is_beside(hold.key, following):
        return False
    return following.began_ns - hold.created_ns < hold.created_ns - last.ended_ns


def _is_beside(key: str, weights: Write) -> bool:
    """Returns whether weights are in the checkpoint of a key, or else below its directory."""
    if (own := recognise(key)) is not None:
        return (other := recognise(weights.key)) is not None and other.name == own.name
    return weights.key.startswith(key.rstrip("/").rpartition("/")[0] + "/")


def _has_lost_weights(hold: _Hold, existing: set[str]) -> bool:
    return hold.weights is None or hold.weights.key not in existing


def _is_released(hold: _Hold) -> bool:
    """Judges the only removal of a role, if nothing has followed it. The next save may begin by removing `done`."""
    if hold.may_be_state and hold.has_outlasted:
        return False  # the rotation of its save has begun
    return hold.present_ns < SECOND_NS or (hold.has_enclosed and not is_named_like_state(hold.key))
