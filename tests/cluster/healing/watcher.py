"""Asks one machine after the other how safe the run is, also during faults, and notes the promises."""

import itertools
import logging
import time
from pathlib import Path

from tests.cluster.healing import probes
from tests.cluster.healing.calls import Call
from tests.cluster.healing.job import Job
from tests.cluster.healing.layout import RUN, step_of
from tests.cluster.healing.machines import PLACES, Machines
from tests.cluster.healing.promises import Promises

PERIOD_S = 0.7
log = logging.getLogger(__name__)


class Watcher:
    def __init__(self, machines: Machines, job: Job, promises: Promises, output: Path) -> None:
        self._machines, self._promises, self._output = machines, promises, output
        self._job = job
        self._loadable: dict[int, float] = {}  # when each question was asked
        self._places = itertools.cycle(PLACES)
        self._questions: dict[int, Call] = {}
        self._due_s = 0.0

    def tick(self) -> None:
        for place in [place for place, call in self._questions.items() if call.has_ended()]:
            self._note(place, self._questions.pop(place).value or {})
        if time.monotonic() < self._due_s:
            return
        self._due_s = time.monotonic() + PERIOD_S
        place = next(self._places)
        machine = self._machines[place]
        if place not in self._questions and machine.runs and machine.has_mount():
            self._loadable[place] = self._job.last_loadable_step()
            self._questions[place] = Call(machine, self._output, probes.safety_of, str(RUN))

    def _note(self, place: int, run: dict) -> None:
        steps = {
            tier: step_of(run[key]["path"]) for key, tier in probes.TIERS.items() if run.get(key)
        }
        log.debug("place %d calls safe: %s; %s", place, steps, run)
        for tier, step in steps.items():
            if step <= self._loadable[place]:
                self._promises.add(step, tier)
