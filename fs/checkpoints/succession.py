"""Tells saves that replace each other from saves that build on each other. Pure.

Invariant: only the job's deletions show that a save needs no predecessor. Sizes and names can only speak against it.
"""

import re
from collections.abc import Container, Mapping
from dataclasses import dataclass

from fs.checkpoints.save import SaveListing

FULL_SHARE = 0.9  # of the largest save of its series; a smaller one may be a delta
_DELTA = re.compile(r"(?<![a-z])(?:deltas?|diffs?|incr|incremental)(?![a-z])", re.IGNORECASE)


@dataclass(slots=True)
class _Checkpoint:
    """*serial* counts the checkpoints of its series. *size_bytes*: of its weights; 0 if they were never listed."""

    serial: int
    size_bytes: int = 0
    is_named_delta: bool = False


class Succession:
    """Follows all checkpoints of a series by their labels. A SaveHistory has only the newest."""

    def __init__(self) -> None:
        self._existing: dict[str, _Checkpoint] = {}
        self._count = 0
        self._deleted = 0  # the highest serial that is gone
        self._count_at_deletion = 0
        self._rotates = False

    def observe(self, listings: Mapping[str, SaveListing]) -> None:
        """Takes all checkpoints that exist now. The listings of old ones may lack their files."""
        existing = self._existing
        for _, label in sorted((listings[new].numbers, new) for new in listings.keys() - existing):
            self._count += 1
            existing[label] = _Checkpoint(self._count)
        for serial in [existing.pop(label).serial for label in existing.keys() - listings]:
            # A rotation deletes one checkpoint for each save, in their order. A chain goes all at once.
            has_saved = self._count > self._count_at_deletion
            self._rotates = has_saved and self._deleted < serial < self._count
            self._deleted, self._count_at_deletion = max(self._deleted, serial), self._count
        for label, checkpoint in existing.items():
            if weights := [file for file in listings[label].files.values() if file.is_data]:
                name = max(weights, key=lambda file: file.size).key.rpartition("/")[2]
                checkpoint.is_named_delta = bool(_DELTA.search(f"{label}/{name}"))
                checkpoint.size_bytes = sum(file.size for file in weights)

    def chain(self, complete: Container[str]) -> set[str]:
        """Returns the newest save and those that it may build on; nothing if it looks like a full save."""
        labels, chain, base = list(self._existing), set(), 0
        if labels and labels[-1] not in complete:
            labels.pop()  # it may still grow
        sizes = (checkpoint.size_bytes for checkpoint in self._existing.values())
        full_bytes = FULL_SHARE * max(sizes, default=0)
        for label in reversed(labels):
            chain.add(label)
            checkpoint = self._existing[label]
            if checkpoint.size_bytes >= full_bytes and not checkpoint.is_named_delta:
                base = checkpoint.serial
                break
        if self._rotates and base < self._deleted:
            return set()  # the job has deleted a link, as it does with diff_model.pt or after a large milestone
        return chain if len(chain) > 1 else set()

    def replaced(self, complete: Container[str]) -> set[str]:
        """Returns the saves that the newest *complete* one replaces: the job is going to delete them in turn."""
        serials = {label: checkpoint.serial for label, checkpoint in self._existing.items()}
        newest = max((serials[label] for label in serials if label in complete), default=0)
        has_stopped_deleting = self._count_at_deletion < newest - 1
        if not self._rotates or has_stopped_deleting or self.chain(complete):
            return set()
        # The job keeps those that are older than a deleted one, such as its best.
        return {label for label, serial in serials.items() if self._deleted < serial < newest}
