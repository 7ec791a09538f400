"""Decides which checkpoint of a series is uploaded next: the newest, every Nth, or one per interval. Pure.

Invariants:
- A chosen checkpoint stays chosen, so no checkpoint is uploaded in part.
- The newest checkpoint is held until it is chosen or a newer one arrives. Then it is skipped, or, with `always`,
  uploaded as soon as nothing newer waits. So the newest durable checkpoint advances, however slow the uploads are.
- With `always`, a long backlog behind a chosen checkpoint is chosen in batches, because each round plans all of it.
- While the newest checkpoint may be half written and another one waits, that one is chosen.
- The newest checkpoint is the one that was saved last, whatever its step number, because a run may restart from an
  earlier step.
"""

import enum
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from fs.policy.rules import NumberedRule, PersistMode

MAX_REMEMBERED = 256  # checkpoints per series
BACKLOG_SHARE = 8  # a batch is this part of a backlog


class UploadAction(enum.Enum):
    """The action for a file that the object store does not have."""

    UPLOAD = "upload"
    HOLD = "hold"
    SKIP = "skip"


class UploadDecision(NamedTuple):
    """An action and the reason shown to users, which is empty for UPLOAD."""

    action: UploadAction
    reason: str = ""


UPLOAD = UploadDecision(UploadAction.UPLOAD)
QUEUED = UploadDecision(UploadAction.HOLD, "other checkpoints are uploaded first")


class SeenCheckpoint(msgspec.Struct):
    """A checkpoint, and whether it was chosen for upload."""

    name: str
    chosen: bool = False


class Series(msgspec.Struct):
    """The checkpoints of one series, in the order in which they were saved.

    *count* is the number of checkpoints so far, *chosen_ns* the time when one was last chosen. *waiting_ns* is the
    time since which a checkpoint waits to be chosen, or 0.
    """

    groups: list[SeenCheckpoint] = []
    count: int = 0
    chosen_ns: int = 0
    waiting_ns: int = 0

    def find(self, name: str) -> SeenCheckpoint | None:
        return next((seen for seen in reversed(self.groups) if seen.name == name), None)

    def after(self, name: str) -> list[SeenCheckpoint]:
        """Returns the checkpoints that were saved after this one; all, if it is not remembered any more."""
        start = next((at for at, seen in enumerate(self.groups, 1) if seen.name == name), 0)
        return self.groups[start:]

    # events

    def record_save(self, rule: NumberedRule, name: str, now_ns: int) -> None:
        """Records that the first files of a checkpoint were saved, or that a finished one is being rewritten."""
        seen = self.find(name)
        if seen is not None:
            self.groups.remove(seen)
            self.groups.append(seen)
        else:
            self._forget_old(rule)
            self.groups.append(SeenCheckpoint(name))
            self.count += 1
            if rule.persist.mode is PersistMode.NTH and self.count % rule.persist.nth == 0:
                self._choose(self.groups[-1], now_ns)
        if not self.groups[-1].chosen and not self.waiting_ns:
            self.waiting_ns = now_ns

    def _forget_old(self, rule: NumberedRule) -> None:
        """Makes room for one more checkpoint, but remembers those that are still to be uploaded."""
        may_skip = rule.persist.mode is not PersistMode.ALWAYS
        old = [seen for seen in self.groups if seen.chosen or may_skip]
        for seen in old[: max(0, len(self.groups) - MAX_REMEMBERED + 1)]:
            self.groups.remove(seen)

    def _choose(self, seen: SeenCheckpoint, now_ns: int) -> None:
        seen.chosen = True
        self.chosen_ns = now_ns
        self.waiting_ns = 0

    def choose(self, name: str, now_ns: int) -> bool:
        """Chooses a checkpoint at a user's request. Returns whether this changed anything."""
        seen = self.find(name)
        if seen is None or seen.chosen:
            return False
        self._choose(seen, now_ns)
        return True

    def forget_deleted(self, exists: Callable[[str], bool]) -> bool:
        """Forgets checkpoints that were deleted before they were chosen. Returns whether there were any."""
        kept = [seen for seen in self.groups if seen.chosen or exists(seen.name)]
        if len(kept) == len(self.groups):
            return False
        self.groups = kept
        if kept and kept[-1].chosen:
            self.waiting_ns = 0
        return True

    def review(
        self,
        rule: NumberedRule,
        now_ns: int,
        *,
        retry_now: bool,
        is_busy: Callable[[str], bool],
        is_whole: Callable[[str], bool],
    ) -> bool:
        """Chooses a checkpoint if an upload is due, and returns whether it was.

        *retry_now* makes an upload due at once. *is_busy* returns whether files of a checkpoint are not uploaded yet,
        *is_whole* whether all its files have been saved.
        """
        mode = rule.persist.mode
        chosen = [seen.name for seen in self.groups if seen.chosen]
        # a checkpoint that is older than a chosen one stays skipped
        may_skip = chosen and mode is not PersistMode.ALWAYS
        waiting = self.after(chosen[-1]) if may_skip else self.groups
        waiting = [seen for seen in waiting if not seen.chosen and is_busy(seen.name)]
        if not waiting:
            return False
        due = retry_now
        if mode is PersistMode.INTERVAL:
            due = due or now_ns - self.chosen_ns >= rule.persist.every_ns
        if mode in (PersistMode.LATEST, PersistMode.ALWAYS):
            due = due or not any(seen.chosen and is_busy(seen.name) for seen in self.groups)
        if rule.max_age_ns and self.waiting_ns:
            due = due or now_ns - self.waiting_ns >= rule.max_age_ns
        if due:
            is_behind = len(waiting) > 1 and not is_whole(waiting[-1].name)
            is_backlog = mode is PersistMode.ALWAYS and self.groups[-1].chosen
            count = max(1, len(waiting) // BACKLOG_SHARE) if is_backlog else 1
            for seen in (waiting[:-1] if is_behind else waiting)[-count:]:
                self._choose(seen, now_ns)
        return due

    # decisions

    def decide(self, rule: NumberedRule, name: str, now_ns: int) -> UploadDecision:
        """Decides whether the files of a checkpoint are uploaded now."""
        seen = self.find(name)
        if rule.persist.nth == 1 or (seen is not None and seen.chosen):
            return UPLOAD
        if rule.persist.mode is PersistMode.ALWAYS:
            return QUEUED
        if seen is not None and seen is not self.groups[-1]:
            newer = self.groups[-1].name
            return UploadDecision(
                UploadAction.SKIP, f"{rule.label()}: replaced by the newer {newer}"
            )
        return UploadDecision(
            UploadAction.HOLD, f"{rule.label()}: {self._describe_wait(rule, now_ns)}"
        )

    def _describe_wait(self, rule: NumberedRule, now_ns: int) -> str:
        persist = rule.persist
        if persist.mode is PersistMode.INTERVAL:
            left_s = (self.chosen_ns + persist.every_ns - now_ns) / 1e9
            text = f"the next upload is due in {max(0, left_s):.0f} s"
        elif persist.mode is PersistMode.NTH:
            more = persist.nth - self.count % persist.nth
            text = f"the next checkpoint to be uploaded is {more} later"
        else:
            text = "an earlier checkpoint is being uploaded"
        if rule.max_age_ns and self.waiting_ns:
            left_s = (self.waiting_ns + rule.max_age_ns - now_ns) / 1e9
            text += f", at the latest in {max(0, left_s):.0f} s (max_age)"
        return text
