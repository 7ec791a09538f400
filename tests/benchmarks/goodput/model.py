"""The scale of the site, the cases, and the figures that are derived from samples. Pure."""

import itertools
import math
import random
from statistics import fmean
from typing import NamedTuple

import msgspec

RANKS = 3
STEP_S = 0.5
FAILURES = "rank", "node", "preemption", "cleared"
PREFIXES = "run", "follows", "other"
CALLS = "save", "async"
WAYS = (*CALLS, *(f"{prefix}+{call}" for prefix in PREFIXES for call in CALLS))


class Scale(NamedTuple):
    """A site at a sixth of its times. *transfer_s*: for the store to write or to read one save of all ranks."""

    rank_mib: int = 32
    transfer_s: float = 20
    interval_s: float = 30
    kill_wait_s: float = 5
    between_failures_s: float = 600


TINY = Scale(rank_mib=2, transfer_s=2, interval_s=3, between_failures_s=60)


class Case(NamedTuple):
    failure: str
    way: str
    interval: str

    def __str__(self):
        return ":".join(self)

    @property
    def prefix(self):
        return self.way.rpartition("+")[0]

    @property
    def is_async(self):
        return self.way.endswith("async")

    def canonical(self):
        """Returns the case that is measured for this one. Without ckptfs, a job has nothing in /dev/shm."""
        is_same = self.failure == "cleared" and not self.prefix
        return self._replace(failure="node") if is_same else self


class Sample(msgspec.Struct):
    """One failure.

    stalls_s: of the saves before it. disturbed_stalls_s: of those that shared the CPUs with another job's start
    queued_s: the wait for other jobs' starts, which does not count
    """

    case: Case
    scale: Scale
    interval_s: float
    phase: float
    stalls_s: list[float]
    disturbed_stalls_s: list[float]
    lost_s: float
    end_s: float
    queued_s: float
    start_s: float
    import_s: float
    load_s: float
    read_bytes: int

    @property
    def restart_s(self):
        return self.end_s + self.start_s + self.import_s + self.load_s


def parse_cases(text):
    """Returns all combinations of FAILURE,...:WAY,...:INTERVAL,... Raises ValueError."""
    fields = [field.split(",") for field in text.split(":")]
    if len(fields) != len(Case._fields):
        raise ValueError(f"{text}: not FAILURE:WAY:INTERVAL; try node:async,run+save:equal")
    for words, known in zip(fields, (FAILURES, WAYS, ("equal", "best")), strict=True):
        if unknown := set(words) - set(known):
            raise ValueError(f"{text}: {min(unknown)!r} is unknown; choose from {', '.join(known)}")
    return [Case(*words).canonical() for words in itertools.product(*fields)]


def plan_failures(seed, count):
    """Returns the phase and the rank of each failure. Each of *count* equal parts of an interval gets one."""
    rng = random.Random(seed)
    parts = rng.sample(range(count), count)
    return [((part + rng.random()) / count, turn % RANKS) for turn, part in enumerate(parts)]


def best_interval_s(scale, stall_s, save_s):
    """Returns Young's optimum, but at least the time for which a save goes on in the background."""
    return max(math.sqrt(2 * stall_s * scale.between_failures_s), save_s - stall_s)


def mean_stall_s(samples):
    stalls_s = [stall_s for sample in samples for stall_s in sample.stalls_s]
    return fmean(stalls_s or [stall_s for one in samples for stall_s in one.disturbed_stalls_s])


def wasted_s(samples, spared_s=0):
    """Returns the mean time from one failure to the next that yields no lasting step. *spared_s*: of each restart."""
    stall_s, first = mean_stall_s(samples), samples[0]
    restart_s = fmean(sample.restart_s for sample in samples) - spared_s
    saves = (first.scale.between_failures_s - restart_s) / (first.interval_s + stall_s)
    return restart_s + fmean(sample.lost_s for sample in samples) + saves * stall_s


def summarise(samples, rival):
    """Returns the figures of a case. It has ratios only if *rival*, the background save, had the same failures."""
    first = samples[0]
    figures = {"samples": len(samples), "interval_s": first.interval_s}
    figures["stall_s"] = mean_stall_s(samples)
    for name in ("lost_s", "end_s", "start_s", "import_s", "load_s"):
        figures[name] = fmean(getattr(sample, name) for sample in samples)
    figures["read_mib"] = fmean(sample.read_bytes for sample in samples) / (1 << 20)
    figures["wasted_s"] = wasted_s(samples)
    figures["goodput"] = 1 - wasted_s(samples) / first.scale.between_failures_s
    figures["ratio"] = figures["without_import"] = None
    rival = rival[: len(samples)]
    if [(one.scale, one.phase) for one in rival] == [(one.scale, one.phase) for one in samples]:
        bare_s = wasted_s(samples, first.import_s)
        figures["ratio"] = wasted_s(samples) / wasted_s(rival, rival[0].import_s - first.import_s)
        figures["without_import"] = bare_s / wasted_s(rival, rival[0].import_s)
    return figures
