"""Estimates from the changes of a run when its job is between two saves. Pure.

Invariants:
- It only chooses a moment. Whichever it chooses, the run has had that state.
- Small files alone postpone that moment only once after each save, however often they change.
"""

import math
from collections import deque
from dataclasses import dataclass, field

from fs.checkpoints.completeness import role_of
from fs.checkpoints.names import is_best, without_ranks
from fs.checkpoints.saves import BREAK_RATIO
from fs.checkpoints.vocabulary import is_result

MIN_PAUSE_S = 1.0
MIN_TAIL_S, MAX_TAIL_S = 0.25, 5.0  # for the markers, pointers and deletions after the weights
MAX_ROLES, MAX_KEYS = 256, 10_000


@dataclass
class _Beat:
    """One save. *pause_s*: before it. *gap_s*: the longest time between two of its weights.

    *leads_s*: by role, how long before its first weights a small file has changed. *tails_s*: how long after its last.
    *names*: by role, a key of weights without its rank, and its checkpoint.
    *after_gap*: the key, checkpoint and time of the weights after that gap. *earlier_gap_s*: the longest before it.
    """

    last_s: float
    pause_s: float
    leads_s: dict[str, float]
    tails_s: dict[str, float] = field(default_factory=dict)
    gap_s: float = 0.0
    count: int = 0
    after_gap: list[tuple[str, str, float]] = field(default_factory=list)
    earlier_gap_s: float = 0.0
    keys: dict[str, str] = field(default_factory=dict)  # with their checkpoints
    names: dict[str, tuple[str, str]] = field(default_factory=dict)


class Rhythm:
    """The last saves of a run that began at *began_s*. No estimate is later than *settle_s* after a change."""

    def __init__(self, began_s: float, settle_s: float) -> None:
        self.began_s = began_s
        self.changed_s = self.weights_s = -math.inf
        self.saves = 0  # including a running one
        self._settle_s = settle_s
        self._beats: deque[_Beat] = deque(maxlen=3)
        self._first_role = ""  # of the first weights of the run
        self._small_s: dict[str, float] = {}  # by role: its last change since the last weights
        self._opening_s: dict[str, float] = {}  # the first one that was no tail

    @property
    def previous_s(self) -> float:
        """The end of the save before the last one."""
        return self._beats[-2].last_s if self.saves > 1 else -math.inf

    def knows(self, key: str) -> bool:
        """Returns whether a recent save had weights like these."""
        return any(role_of(key) in beat.names for beat in self._beats)

    def note_small(self, key: str, now_s: float) -> None:
        """Notes any change but new weights."""
        self.changed_s = now_s
        self._note_role(role_of(key), now_s)

    def _note_role(self, role: str, now_s: float) -> None:
        if len(self._small_s) >= MAX_ROLES and role not in self._small_s:
            return
        self._small_s[role] = now_s
        if self._beats:
            beat = self._beats[-1]
            # The usual state.json after the weights stays a tail, also after a stall.
            is_due = self.saves > 1 and role in self._beats[-2].tails_s and role not in beat.tails_s
            longest_s = MAX_TAIL_S if is_due else max(MIN_TAIL_S, beat.pause_s / 2)
            if now_s - beat.last_s <= min(MAX_TAIL_S, longest_s):
                beat.tails_s.setdefault(role, now_s - beat.last_s)
            else:
                self._opening_s.setdefault(role, now_s)

    def note_weights(self, key: str, checkpoint: str, now_s: float) -> None:
        """Notes a closed file of weights. *checkpoint*: its name, or ""."""
        self._first_role = self._first_role or role_of(key)
        if not self._beats or self._begins_save(key, checkpoint, now_s):
            early = self._take_early(key, checkpoint, now_s)
            self._begin(early[0][2] if early else now_s)
            for file in early:
                self._add(*file)
        self._add(key, checkpoint, now_s)

    def absorb(self, other: Rhythm) -> None:
        """Adds the last save of a directory that has turned out to be a part of this run."""
        for beat in list(other._beats)[-1:]:
            for key, checkpoint in beat.keys.items():
                self.note_weights(key, checkpoint, max(self.weights_s, beat.last_s))
        self.began_s = min(self.began_s, other.began_s)
        self.changed_s = max(self.changed_s, other.changed_s)
        if self.saves == 1:
            (first,) = self._beats
            first.pause_s = first.last_s - self.began_s
            leads = ((role, first.last_s - at_s) for role, at_s in other._small_s.items())
            first.leads_s |= {
                role: lead_s for role, lead_s in leads if 0 <= lead_s < self._settle_s
            }
        for role, at_s in other._small_s.items():
            if at_s > self.weights_s:
                self._note_role(role, at_s)

    def _take_early(self, key: str, checkpoint: str, now_s: float) -> list[tuple[str, str, float]]:
        """Removes the files of a new save that have come before its first known name, and returns them."""
        beat = self._beats[-1] if self._beats else None
        if beat is None or beat.gap_s < max(MIN_PAUSE_S, BREAK_RATIO * (now_s - beat.last_s)):
            return []
        if any(one == key or other not in ("", checkpoint) for one, other, _ in beat.after_gap):
            return []
        if self._is_stall(beat.after_gap[0][0], beat.gap_s):
            return []
        beat.count -= len(beat.after_gap)
        beat.last_s, beat.gap_s = beat.after_gap[0][2] - beat.gap_s, beat.earlier_gap_s
        return beat.after_gap

    def _begin(self, now_s: float) -> None:
        pause_s = now_s - (self._beats[-1].last_s if self._beats else self.began_s)
        longest_s = pause_s / 2 if self._beats else self._settle_s
        leads = ((role, now_s - at_s) for role, at_s in self._small_s.items())
        leads_s = {role: lead_s for role, lead_s in leads if 0 <= lead_s < longest_s}
        self.saves += 1
        self._beats.append(_Beat(now_s, pause_s, leads_s))

    def _add(self, key: str, checkpoint: str, now_s: float) -> None:
        beat = self._beats[-1]
        if now_s - beat.last_s > beat.gap_s:
            beat.earlier_gap_s, beat.gap_s, beat.after_gap = beat.gap_s, now_s - beat.last_s, []
        if len(beat.after_gap) < MAX_KEYS:
            beat.after_gap.append((key, checkpoint, now_s))
        beat.last_s = self.changed_s = self.weights_s = now_s
        beat.count += 1
        if len(beat.keys) < MAX_KEYS:
            beat.keys[key] = checkpoint
            beat.names[role_of(key)] = without_ranks(key), checkpoint
        beat.tails_s, self._small_s, self._opening_s = {}, {}, {}

    def _begins_save(self, key: str, checkpoint: str, now_s: float) -> bool:
        beat = self._beats[-1]
        gap_s, own = now_s - beat.last_s, without_ranks(key)
        name, other = beat.names.get(role_of(key), (own, checkpoint))
        if key in beat.keys or other != checkpoint:
            return True
        if gap_s < MIN_PAUSE_S or any(one == checkpoint != "" for _, one in beat.names.values()):
            return False
        if self._is_stall(key, gap_s):
            return False
        if name != own and gap_s > 2 * beat.gap_s:
            return True  # snap2/ follows snap1/
        return gap_s > min(self._settle_s, beat.pause_s / 2 if self.saves > 1 else math.inf)

    def _is_stall(self, key: str, gap_s: float) -> bool:
        """Returns whether a gap lies between two fixed names of the save before, as on a busy machine."""
        if self.saves < 2 or gap_s > self._settle_s:
            return False
        before, beat = self._beats[-2], self._beats[-1]
        if any(next(iter(one.names)) != self._first_role for one in (before, beat)):
            return False
        if before.count < len(before.keys) or not {key, *beat.keys} <= before.keys.keys():
            return False
        # Two slots are always far apart.
        return gap_s < MAX_TAIL_S or gap_s > 2 * before.gap_s

    def _patience_s(self) -> float:
        """Returns a pause that is longer than the gaps inside a save."""
        gap_s = max(beat.gap_s for beat in self._beats)
        return min(self._settle_s, max(MIN_PAUSE_S, self._beats[-1].pause_s / 2, 2 * gap_s))

    def first_until_s(self) -> float:
        """Returns until when more files may follow, if there is no earlier save to compare with."""
        return self._beats[0].last_s + self._patience_s() if self.saves == 1 else -math.inf

    def unfinished_until_s(self, *, is_whole: bool = False) -> float:
        """Returns until when the files that earlier saves had may still come.

        *is_whole*: the last save lacks none, so only the beginning of the next one counts.
        """
        if not self._beats:
            return -math.inf
        *earlier, beat = self._beats
        times_s = [
            at_s + min(self._settle_s, 1.5 * beat.leads_s[role] + MIN_TAIL_S)
            for role, at_s in self._opening_s.items()
            if beat.leads_s.get(role, math.inf) < MAX_TAIL_S
            or all(role in one.leads_s for one in (beat, *earlier[-1:]))
        ]
        earlier = [] if is_whole else earlier
        if earlier and beat.count < min(one.count for one in earlier):
            is_usual = len(earlier) > 1 and earlier[0].count == earlier[1].count
            is_usual &= all(beat.names.keys() <= one.names.keys() for one in earlier)
            times_s.append(beat.last_s + (self._settle_s if is_usual else self._patience_s()))
        for role in earlier[-1].tails_s.keys() - beat.tails_s.keys() if earlier else ():
            if role in earlier[0].tails_s:
                # New weights beside the old state.json would load without an error.
                may_mix = not ("#" in role or is_best(role) or is_result(role))
                may_mix = may_mix and not beat.keys.keys().isdisjoint(earlier[-1].keys)
                late_s = MAX_TAIL_S if may_mix else MIN_TAIL_S
                times_s.append(beat.last_s + 2 * earlier[-1].tails_s[role] + late_s)
        return max(times_s, default=-math.inf)
