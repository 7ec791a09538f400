"""The loop that restarts the job whenever a rank fails or stalls, and judges each resume."""

import json
import logging
import math
import time
from pathlib import Path
from typing import Any

from fs.safety_times import RENEW_S
from tests.cluster.healing import training
from tests.cluster.healing.calls import Call
from tests.cluster.healing.machines import PLACES, Machines
from tests.cluster.healing.promises import Promises

STALL_S = 10 + RENEW_S
RESTART_S = 2.0
log = logging.getLogger(__name__)


class Job:
    """*resumed*, *saved*: the steps that this attempt has loaded, and saved last. *highest*: that any has saved."""

    def __init__(
        self,
        machines: Machines,
        promises: Promises,
        control: Path,
        logs: Path,
        *,
        follows_pointer: bool,
    ) -> None:
        self._machines, self._promises = machines, promises
        self._control, self._logs = control, logs
        self._follows_pointer = follows_pointer
        self.attempt = self.highest = self._pointer = 0
        self.resumed: int | None = None
        self.saved: int | None = None
        self._ranks: list[Call] = []
        self._loads: list[dict[str, Any]] = []
        self._is_ending = False
        self._began_s = self._active_s = 0.0
        self._events_read = 0
        (control / "events").touch()
        self.hold("")

    def last_loadable_step(self) -> float:
        """A job that follows the pointer has not finished a save before it has written that, on any filesystem."""
        return self._pointer if self._follows_pointer else math.inf

    def hold(self, moment: str) -> None:
        """Lets the job stay at a moment of its next save, or with "" go on."""
        self.is_held = False
        (self._control / "hold").write_text(moment)

    def kill(self, why: str) -> None:
        if self._ranks and not self._is_ending:
            log.debug("attempt %d ends: %s", self.attempt, why)
            self._is_ending = True
            for rank in self._ranks:
                rank.kill()

    def tick(self) -> None:
        ended = [rank for rank in self._ranks if rank.has_ended()]
        self._read_events()
        if ended:
            self.kill(f"rank {self._ranks.index(ended[0])}: {ended[0].error}")
        elif time.monotonic() > self._active_s + STALL_S:
            self.kill("it stalls")
        is_due = len(ended) == len(self._ranks) and time.monotonic() > self._began_s + RESTART_S
        if is_due and all(machine.runs and machine.has_mount() for machine in self._machines):
            self._start()

    def _start(self) -> None:
        self.attempt += 1
        self.resumed = self.saved = None
        self._loads, self._is_ending = [], False
        self._began_s = self._active_s = time.monotonic()
        log.debug("attempt %d begins", self.attempt)
        self._ranks = [
            Call(
                self._machines[rank],
                self._logs / f"rank-{rank}.log",
                *(training.train, self._control, self.attempt, rank, self._follows_pointer),
            )
            for rank in PLACES
        ]

    def _read_events(self) -> None:
        with (self._control / "events").open("rb") as events:
            events.seek(self._events_read)
            lines = [line for line in events if line.endswith(b"\n")]
        self._events_read += sum(map(len, lines))
        for event in map(json.loads, lines):
            log.debug("job: %s", event)
            self._active_s = time.monotonic()
            if event["kind"] == "held":
                self.is_held = True
            elif event["kind"] == "saved":
                self.saved = self._pointer = event["step"]
                self.highest = max(self.highest, self.saved)
            else:
                self._judge(event)

    def _judge(self, load: dict[str, Any]) -> None:
        self._loads.append(load)
        assert load["is_right"], f"a rank has loaded wrong values: {load}"
        if len(self._loads) < len(PLACES):
            return
        saves = {(one["step"], one["writer"]) for one in self._loads}
        assert len(saves) == 1, f"the ranks resume from different saves: {self._loads}"
        self.resumed = self._pointer = load["step"]
        self._promises.check_resume(load["step"], self._began_s)
