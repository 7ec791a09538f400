"""Applies the rules to replicas: how many a file needs, and whether fsync(2) waits for them."""

from __future__ import annotations

from fs.metadata.paths import ObjectKeys
from fs.policy.rules import Policy, Rule


class ReplicaRules:
    """The rules of *policy*. *default*: the number of replicas for files without one."""

    def __init__(self, policy: Policy, paths: ObjectKeys, default: int) -> None:
        self._policy = policy
        self._paths = paths
        self._default = default

    def replicas_of_path(self, path: str) -> int:
        wanted = self._policy.rule_for(path).rule.replicas
        return self._default if wanted is None else wanted

    def replicas_of(self, ino: int) -> int:
        if not self._policy.rules:
            return self._default
        replicas = [rule.replicas for rule in self._rules_of(ino) if rule.replicas is not None]
        return max(replicas, default=self._default)

    def fsync_waits(self, ino: int) -> bool:
        """Returns whether fsync(2) waits for the replicas of a file."""
        return any(rule.fsync == "replicated" for rule in self._rules_of(ino))

    def any_fsync_waits(self) -> bool:
        return any(numbered.rule.fsync == "replicated" for numbered in self._policy.rules)

    def _rules_of(self, ino: int) -> list[Rule]:
        self._paths.invalidate()  # other nodes may have renamed directories
        return [self._policy.rule_for(key).rule for key in self._paths.keys(ino)]
