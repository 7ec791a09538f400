"""Assigns files to upload rules and checkpoints.

Invariants:
- The answer depends on the path alone, and on the lessons from other paths.
- `persist` skips checkpoints of a learned series only if the job itself deletes the old files of each of its stems.
"""

from collections.abc import Collection

from fs.checkpoints.aside import original_key
from fs.checkpoints.names import Group, Lessons, guesses, recognise, series_by_stem, stems_of
from fs.metadata.object_table import ObjectTable
from fs.metadata.paths import ObjectKeys
from fs.policy.rules import NumberedRule, Persist, PersistMode, Policy

MAX_CACHED = 1 << 16
EVERY_CHECKPOINT = Persist(PersistMode.NTH, nth=1)


class Grouping:
    """Applies *policy* to the paths of files and objects."""

    def __init__(self, objects: ObjectTable, paths: ObjectKeys, policy: Policy) -> None:
        self.policy = policy
        self._objects = objects
        self._paths = paths
        self._groups: dict[str, Group | None] = {}
        self._generation = policy.generation
        self.lessons = Lessons()
        self._learned: set[str] = set()
        self._unrotated: set[str] = set()

    def learn_rotated(self, series: Collection[str]) -> None:
        """Sets all series of unknown names. A stem that is listed by itself is one that its job rotates."""
        if (learned := set(series)) != self._learned:
            self._learned, self.lessons.learned = learned, series_by_stem(learned)
            self._unrotated = {name for name in learned if not learned.issuperset(stems_of(name))}
            self._groups.clear()

    def place(self, key: str) -> tuple[NumberedRule, Group | None]:
        """Returns the rule that applies to a key, and the checkpoint that it belongs to."""
        rule = self.policy.rule_for(original_key(key))
        if len(self._groups) >= MAX_CACHED or self._generation != self.policy.generation:
            self._groups, self._generation = {}, self.policy.generation
        if key not in self._groups:
            self._learn(key)
            self._groups[key] = recognise(key, rule.pattern, self.lessons)
        group = self._groups[key]
        if group is not None and rule.by_group and group.series in self._unrotated:
            rule = rule._replace(persist=EVERY_CHECKPOINT)
        return rule, group

    def _learn(self, key: str) -> None:
        keys = [key]
        for group in guesses(key):
            index = group.entry + "/.metadata"
            # it may have been deleted here, or not be uploaded yet
            if group.entry != key and (self._objects.get(index) or self._paths.find(index)):
                keys.append(index)
        if sum(map(self.lessons.learn, keys)):
            self._groups.clear()
