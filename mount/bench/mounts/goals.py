"""Goals of benchmarks, and the table that shows which were met.

Invariant: a goal is checked against samples of the same run. Without samples it is "not measured", never "met".
"""

import math
import statistics
from collections.abc import Iterable, Sequence
from typing import Literal

import msgspec
from rich.table import Table

from mount.bench.report import MOUNT, BenchReport, Row

Statistic = Literal["median", "p99"]


class Goal(msgspec.Struct, frozen=True):
    """A limit for the mount: for its ratio to the target *against*, or for its own value if that is ""."""

    row: str
    against: str
    at_least: bool
    limit: float
    statistic: Statistic = "median"


class Verdict(msgspec.Struct):
    """A goal and the value reached; *met* is None if there are no samples."""

    goal: Goal
    reached: float | None
    met: bool | None


class GoalReport(BenchReport):
    """The result of one run that has goals."""

    verdicts: list[Verdict]

    def tables(self) -> list[Table]:
        """Returns the tables to print."""
        return [*super().tables(), goals_table(self.rows, self.verdicts)]


def percentile(samples: Iterable[float], percent: float) -> float:
    """Returns the nearest-rank percentile: always one of the samples."""
    ordered = sorted(samples)
    return ordered[max(0, math.ceil(len(ordered) * percent / 100) - 1)]


def _value(row: Row, target: str, statistic: Statistic) -> float | None:
    samples = row.samples.get(target)
    if not samples:
        return None
    return statistics.median(samples) if statistic == "median" else percentile(samples, 99)


def check_goals(rows: Iterable[Row], goals: Iterable[Goal]) -> list[Verdict]:
    by_name = {row.name: row for row in rows}
    return [_verdict(by_name.get(goal.row), goal) for goal in goals]


def _verdict(row: Row | None, goal: Goal) -> Verdict:
    reached = _value(row, MOUNT, goal.statistic) if row else None
    if row is not None and reached is not None and goal.against:
        other = _value(row, goal.against, goal.statistic)
        reached = reached / other if other else None
    if reached is None:
        return Verdict(goal, None, None)
    met = reached >= goal.limit if goal.at_least else reached <= goal.limit
    return Verdict(goal, reached, met)


def goals_table(rows: Sequence[Row], verdicts: Iterable[Verdict]) -> Table:
    """Makes a table of the goals, the values reached, and whether each goal was met."""
    table = Table("goal", "wanted", "reached", "", title="goals", box=None, pad_edge=False)
    units = {row.name: row.unit for row in rows}
    for verdict in verdicts:
        goal = verdict.goal
        unit = f"x {goal.against}" if goal.against else units.get(goal.row, "")
        name = goal.row if goal.statistic == "median" else f"{goal.row}, 99th percentile"
        sign = ">=" if goal.at_least else "<="
        words = {True: "met", False: "[red]missed[/red]", None: "not measured"}
        reached = "" if verdict.reached is None else f"{verdict.reached:.2f}"
        table.add_row(name, f"{sign} {goal.limit:g} {unit}", reached, words[verdict.met])
    return table
