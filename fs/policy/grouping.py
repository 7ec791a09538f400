"""Assigns files to upload rules and checkpoints.

Invariant: the answer depends on the path alone, and on the lessons from other paths.
"""

from __future__ import annotations

from collections.abc import Collection

from fs.checkpoints.keeping.aside import original_key
from fs.checkpoints.names import Group, Lessons, guesses, recognise
from fs.metadata.object_table import ObjectTable
from fs.metadata.paths import ObjectKeys
from fs.policy.rules import NumberedRule, Policy

MAX_CACHED = 1 << 16


class Grouping:
    """Applies *policy* to the paths of files and objects."""

    def __init__(self, objects: ObjectTable, paths: ObjectKeys, policy: Policy) -> None:
        self.policy = policy
        self._objects = objects
        self._paths = paths
        self._groups: dict[str, Group | None] = {}
        self._generation = policy.generation
        self.lessons = Lessons()

    def learn_rotated(self, series: Collection[str]) -> None:
        """Treats unknown numbered names as series from now on."""
        if not self.lessons.rotated.issuperset(series):
            self.lessons.rotated.update(series)
            self._groups.clear()

    def place(self, key: str) -> tuple[NumberedRule, Group | None]:
        """Returns the rule that applies to a key, and the checkpoint that it belongs to."""
        rule = self.policy.rule_for(original_key(key))
        if len(self._groups) >= MAX_CACHED or self._generation != self.policy.generation:
            self._groups, self._generation = {}, self.policy.generation
        if key not in self._groups:
            self._learn(key)
            self._groups[key] = recognise(key, rule.pattern, self.lessons)
        return rule, self._groups[key]

    def _learn(self, key: str) -> None:
        keys = [key]
        for group in guesses(key):
            index = group.entry + "/.metadata"
            # it may have been deleted here, or not be uploaded yet
            if group.entry != key and (self._objects.get(index) or self._paths.find(index)):
                keys.append(index)
        if sum(map(self.lessons.learn, keys)):
            self._groups.clear()
