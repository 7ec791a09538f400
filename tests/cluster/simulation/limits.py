"""The known limits of the keeper. They are counted apart, and each has an example."""

from collections.abc import Callable
from typing import NamedTuple

from tests.cluster.simulation.jobs import LAYOUTS
from tests.cluster.simulation.trial import (
    BUCKET,
    FAILED,
    LEAK,
    MIXTURE,
    MOVED,
    STALE,
)


class Limit(NamedTuple):
    applies: Callable
    outcomes: set
    example: str


LIMITS = {
    "half a save counts after ten minutes": Limit(
        lambda case, result: (case.fault, case.pace) == ("job crash", "rare"),
        {BUCKET, FAILED, MIXTURE},
        "straggler, in place/fast/rare/job crash/0",
    ),
    "two unfinished saves in a row confirm each other": Limit(
        lambda case, result: case.fault == "job crash" and case.layout.startswith("overlap"),
        {BUCKET, FAILED},
        "overlap/fast/frequent/job crash/0",
    ),
    "the loss of a node that has not written yet starts no recovery": Limit(
        lambda case, result: result.has_lost_newcomer,
        {BUCKET, FAILED, MIXTURE},
        "delete first/no store/frequent/two writers/0",
    ),
    "fixed names with a late rank look like two saves at first": Limit(
        lambda case, result: case.layout == "straggler, in place",
        {MOVED},
        "straggler, in place/fast/frequent/all nodes and etcd/0",
    ),
    "on a slow link, replacing lost replicas delays newer saves": Limit(
        lambda case, result: (case.speed, case.fault) == ("slow, no store", "elected"),
        {STALE},
        "tmp file/slow, no store/usual/elected/0",
    ),
    "a new cluster never deletes spare objects that no manifest names": Limit(
        lambda case, result: (
            case.fault == "all nodes and etcd" and LAYOUTS[case.layout].resume == "fixed"
        ),
        {LEAK},
        "status file/every 5th/frequent/all nodes and etcd/0",
    ),
}


def limit_of(case, result):
    """Returns the name of the limit that explains the wrong outcomes of a case, or ""."""
    names = (
        name
        for name, each in LIMITS.items()
        if each.applies(case, result) and result.wrong <= each.outcomes
    )
    return next(names, "")
