"""A bucket and five machines. One thread drives them and their programs, whenever it waits."""

import json
import logging
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from fs.safety_times import CLAIM_S
from mount.system import isolated
from tests.cluster.healing import network, probes, unit
from tests.cluster.healing.bucket import Bucket
from tests.cluster.healing.calls import Call
from tests.cluster.healing.machine import MOUNTPOINT, Machine
from tests.cluster.healing.machines import Machines
from tests.support.waiting import DEADLINE_S, wait_until

HEALING_S = DEADLINE_S + 3 * CLAIM_S  # only ends a series that would hang
TICK_S = 0.05
LOOK_S = 1.0
ANSWER_S = 15.0
log = logging.getLogger(__name__)


class Site:
    """Needs namespaces of its own, whose end removes it (see `launching`)."""

    def __init__(self, seed: int, logs: Path) -> None:
        self.logs, self.scratch = logs, Path("scratch").absolute()
        self.scratch.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "scratch", self.scratch], check=True)
        network.create()
        self.bucket = Bucket(self.scratch / "ceph", seed)
        options = *self.bucket.options, "--cluster", "auto", "--foreground"
        command = isolated.command("mount.cli.main", "mount", MOUNTPOINT, *options)
        env = {name: os.environ[name] for name in ("PATH", "HOME")} | self.bucket.env
        self.machines = Machines(self.scratch, logs, command, env)
        self.owner: dict[str, Any] = {}  # the store's owner record, at most LOOK_S old
        self._look_s = 0.0

    def wait(self, condition: Callable[[], Any], what: str) -> Any:
        return wait_until(lambda: self.tick() or condition(), what, TICK_S, limit_s=HEALING_S)

    def sleep(self, seconds: float) -> None:
        end_s = time.monotonic() + seconds
        self.wait(lambda: time.monotonic() >= end_s, "the end of a delay")

    def call(self, machine: Machine | None, function: Callable[..., Any], *arguments: Any) -> Call:
        return Call(machine, self.logs / "probes.log", function, *arguments)

    def values(self, calls: list[Call]) -> list[Any]:
        """Returns the results of calls, with None for each that fails or hangs."""
        end_s = time.monotonic() + ANSWER_S
        self.wait(lambda: all(map(Call.has_ended, calls)) or time.monotonic() > end_s, "answers")
        for call in calls:
            if not call.has_ended():
                call.kill()
        return [call.value for call in calls]

    def check_logs(self) -> None:
        for path in sorted(self.logs.glob("boot-*.log")):
            _, found, rest = path.read_text(errors="replace").partition(
                "Traceback (most recent call"
            )
            assert not found, f"a daemon has logged a traceback in {path}:\n{found}{rest[:3000]}"
        self.bucket.check_proxy()

    def keep_evidence(self) -> None:
        (self.logs / "bucket-keys.log").write_text("\n".join(self.bucket.keys()))
        (self.logs / "bucket-requests.log").write_text("\n".join(self.bucket.requests()))
        running = [machine for machine in self.machines if machine.runs]
        calls = [self.call(machine, probes.status_of, MOUNTPOINT) for machine in running]
        end_s = time.monotonic() + ANSWER_S
        wait_until(lambda: all(map(Call.has_ended, calls)) or time.monotonic() > end_s, "answers")
        for machine, call in zip(running, calls, strict=True):
            status = json.dumps(call.value or call.error, indent=1)
            machine.log.with_suffix(".status.json").write_text(status)

    def tick(self) -> None:
        """Runs during each wait. A subclass looks after its programs here."""
        if time.monotonic() < self._look_s:
            return
        self._look_s = time.monotonic() + LOOK_S
        if (owner := self.bucket.owner()) != self.owner:
            self.owner = owner
            log.debug("owner: %s", owner)
        for machine in self.machines:
            is_final = unit.GAVE_UP.encode() in machine.log.read_bytes()
            assert not is_final, f"the unit has ended for good: {machine.log}"
