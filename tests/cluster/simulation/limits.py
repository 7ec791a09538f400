"""The known limits of the keeper. They are counted apart, and each has an example."""

from collections.abc import Callable
from typing import NamedTuple

from tests.cluster.simulation.jobs import LAYOUTS, SEVERAL
from tests.cluster.simulation.trial import (
    FAILED,
    LEAK,
    MIXTURE,
    STALE,
)


class Limit(NamedTuple):
    applies: Callable
    outcomes: set
    example: str


LIMITS = {
    # A file is one block here, so the request for a replaced version takes as long as a whole copy.
    "on a slow link, requests for replaced versions delay the safe checkpoint": Limit(
        lambda case: case.speed == "slow, no store",
        {FAILED, LEAK, STALE},
        "false series/slow, no store/frequent/writer/0",
    ),
    # A bare directory has the same mixture.
    "nothing proves that an undeclared job has died between two files": Limit(
        lambda case: LAYOUTS[case.layout].names == SEVERAL,
        {MIXTURE},
        "status file/fast/usual/partition/0",
    ),
}


def limit_of(case, result):
    """Returns the name of the limit that explains the wrong outcomes of a case, or ""."""
    names = (
        name
        for name, each in LIMITS.items()
        if each.applies(case) and result.wrong <= each.outcomes
    )
    return next(names, "")
