"""Asks the worker for the facts about checkpoints that a listing does not show, such as rules and open files."""

import functools
import os
import posixpath
from collections.abc import Iterable

from fs.checkpoints.names import Group, Lessons, guess, recognise, series_by_stem
from fs.policy.rules import Policy, Rule, is_commit
from fs.storage.object_metadata import key_part
from mount.protocol.answers import CheckpointsAnswer
from mount.protocol.calls import ask_worker
from mount.protocol.errors import CommandError
from mount.protocol.requests import CheckpointsRequest
from mount.system.run_dir import RunDir


class MountView:
    """Groups the keys below a directory, *relative* to the mount, as the worker does.

    The user has named the directory, so its own name does not count: it may be temporary, or look like a checkpoint.
    """

    def __init__(
        self, run: RunDir, relative: str, *, after_recovery: bool, to_load: bool = False
    ) -> None:
        facts = _facts_of(run, relative, after_recovery=after_recovery)
        # a rank that has mapped a checkpoint must not send the next rank to an older one
        self.loaded = set(facts.loaded if to_load else ())
        self.writing: set[str] = set(facts.writing) - self.loaded
        self.whole: set[str] = set(facts.whole)
        self.committed, self.uncommitted = set(facts.committed), set(facts.uncommitted)
        self.lacking_rank = set(facts.lacking_rank)
        self.is_offline = facts.is_offline
        self._added = set(facts.added)
        self._prefix = "" if relative == "." else key_of(relative) + "/"
        self._policy = Policy([Rule(path, group=group) for path, group in facts.rules])
        self._commits = Policy([Rule(path, commit=commit) for path, commit in facts.commits])
        self._lessons = Lessons(
            learned=series_by_stem(self._below(facts.rotated)),
            rewritten=self._below(facts.rewritten),
        )

    def _below(self, keys: Iterable[str]) -> set[str]:
        return {key.removeprefix(self._prefix) for key in keys if key.startswith(self._prefix)}

    def learn(self, keys: Iterable[str]) -> None:
        for key in self._below(keys):
            self._lessons.learn(key)

    def group_of(self, key: str) -> Group | None:
        if pattern := self._policy.rule_for(key).pattern:
            return recognise(key, pattern)
        prefix = self._prefix
        group = recognise(key.removeprefix(prefix), None, self._lessons)
        if group is None or not key.startswith(prefix):
            return None
        return group._replace(
            series=prefix + group.series,
            name=prefix + group.name,
            directory=(prefix + group.directory).rstrip("/"),
            entry=prefix + group.entry,
        )

    def has_commit(self, keys: list[str]) -> bool:
        """Returns whether the files of a save include that of its `commit`."""
        name = self._commits.commit_for(keys)
        return bool(name) and any(is_commit(name, key) for key in keys)

    def belongs(self, key: str, group: Group) -> bool:
        own = self.group_of(key)
        return own is not None and own.name == group.name and key not in self._added

    def depends_on_contents(self, directory: str) -> bool:
        """Returns whether the files in a directory with an unknown name can make it a checkpoint."""
        has_patterns = any(rule.pattern for rule in self._policy.rules)
        return has_patterns or guess(posixpath.basename(directory) + "/") is not None


@functools.cache
def key_of(path: str) -> str:
    """Returns the key of a normalised path, relative to the mount."""
    return "/".join(key_part(name) for name in os.fsencode(path).split(b"/"))


def doubts_about(run: RunDir, relative: str, weights: list[str]) -> dict[str, str]:
    """Returns why ckptfs cannot vouch for the saves with some *weights*, by their paths relative to the mount."""
    if not weights:
        return {}
    request = CheckpointsRequest(
        os.fsencode(relative), timeout_s=0, weights=list(map(key_of, weights))
    )
    reasons = {doubt.key: doubt.reason for doubt in ask_worker(run, request).unproven}
    return {path: reasons[key_of(path)] for path in weights if key_of(path) in reasons}


def _facts_of(run: RunDir, relative: str, *, after_recovery: bool) -> CheckpointsAnswer:
    request = CheckpointsRequest(os.fsencode(relative), timeout_s=None if after_recovery else 0)
    try:
        return ask_worker(run, request)
    except CommandError:  # the worker cannot reach the cluster
        return CheckpointsAnswer()
