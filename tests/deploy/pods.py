"""Runs the containers of a manifest on this machine like a kubelet, but without images and cgroups.

Invariant: commands, scripts, environments and volumes come from the manifest. Only the paths of volumes and the DNS
names of the cluster are replaced by those of this machine.
"""

import re
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml

from tests.support.waiting import DEADLINE_S


def documents(path: Path) -> dict[str, dict[str, Any]]:
    """Returns the objects of a manifest by kind."""
    return {each["kind"]: each for each in yaml.safe_load_all(path.read_text()) if each}


def tolerates(pod: Mapping[str, Any], key: str, effect: str) -> bool:
    """Returns whether a pod's spec tolerates a taint without a value."""
    return any(
        toleration.get("key", key) == key and toleration.get("effect", effect) == effect
        for toleration in pod.get("tolerations", ())
    )


class Pod:
    """One pod of a workload.

    *volumes* maps each volume to a directory, and *names* other names of the manifest to those of this machine. *facts*
    contains the values for `fieldRef` and `resourceFieldRef`. *prefix* is a command that enters the pod's namespaces.
    """

    def __init__(
        self,
        workload: Mapping[str, Any],
        volumes: Mapping[str, Path],
        names: Mapping[str, str],
        facts: Mapping[str, str],
        env: Mapping[str, str],
        prefix: Sequence[str],
    ) -> None:
        self.spec = workload["spec"]["template"]["spec"]
        self._volumes = volumes
        self._names = names
        self._facts = facts
        self._env = env
        self.prefix = prefix

    def _translate(self, container: Mapping[str, Any], text: str) -> str:
        """Replaces paths and names of the manifest by those of this machine."""
        mounts = {each["mountPath"]: each["name"] for each in container["volumeMounts"]}
        known = {path: str(self._volumes[name]) for path, name in mounts.items()} | self._names
        longest_first = sorted(known, key=len, reverse=True)
        pattern = "|".join(re.escape(each) for each in longest_first)
        return re.sub(rf"(?<![\w.-])(?:{pattern})(?![\w-])", lambda at: known[at[0]], text)

    def environment(self, container: Mapping[str, Any]) -> dict[str, str]:
        """Returns the environment of a container. Later variables may refer to earlier ones."""
        env: dict[str, str] = {}
        for each in container.get("env", ()):
            if "value" in each:
                env[each["name"]] = self._translate(
                    container, _expand_variables(each["value"], env)
                )
            else:
                (reference,) = each["valueFrom"].values()
                fact = reference.get("fieldPath") or reference["resource"]
                env[each["name"]] = self._facts[fact]
        return env

    def command(self, container: Mapping[str, Any], command: Sequence[str]) -> list[str]:
        """Translates a command of the manifest for this machine."""
        env = self.environment(container)
        return [self._translate(container, _expand_variables(each, env)) for each in command]

    def prepare(self) -> None:
        """Runs the init containers."""
        for container in self.spec.get("initContainers", ()):
            done = subprocess.run(
                self.command(container, container["command"]),
                env={**self._env, **self.environment(container)},
                capture_output=True,
                text=True,
                check=False,
                timeout=DEADLINE_S,
            )
            assert done.returncode == 0, done.stderr

    def start(self, log: Path) -> subprocess.Popen[bytes]:
        """Starts the pod's first container."""
        container = self.spec["containers"][0]
        # without a command, the entry point of the ckptfs image
        command = container.get("command") or ["ckptfs", *container["args"]]
        with log.open("ab") as out:
            return subprocess.Popen(
                [*self.prefix, *self.command(container, command)],
                env={**self._env, **self.environment(container)},
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
            )

    def probe(self, kind: str) -> bool:
        """Runs a command probe and returns whether it succeeds."""
        container = self.spec["containers"][0]
        command = self.command(container, container[kind]["exec"]["command"])
        timeout_s = container[kind]["timeoutSeconds"]
        try:
            return subprocess.run(command, check=False, timeout=timeout_s).returncode == 0
        except subprocess.TimeoutExpired:
            return False  # as for the kubelet, which then probes again


def _expand_variables(text: str, env: Mapping[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda at: env.get(at[1], at[0]), text)
