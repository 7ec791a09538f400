"""Divides the default tier into the short tier and the rest, and lets a test do more with `--long`.

tests/conftest.py selects the tests of a tier.
"""

import functools
import os
from pathlib import Path
from typing import Any

import pytest

LONG_VARIABLE = "CKPTFS_TEST_LONG"
TABLE = Path(__file__).resolve().parents[1] / "tiers.txt"


@functools.cache
def listed_tiers() -> dict[str, str]:
    """Returns the tier of each file, function and case that tests/tiers.txt names."""
    tiers = {}
    for line in TABLE.read_text().splitlines():
        if line and not line.startswith("#"):
            tier, _, name = map(str.strip, line.partition(" "))
            if tier not in ("short", "rest") or name in tiers:
                raise pytest.UsageError(f"{TABLE}: {line!r}: name a test once, after short or rest")
            tiers[name] = tier
    return tiers


def names_of(test_id: str) -> tuple[str, str, str]:
    """Returns the names of a case, of its function and of its file."""
    return test_id, test_id.partition("[")[0], test_id.partition("::")[0]


def tier_of(test_id: str) -> str:
    """Returns "short" or "rest" for a test that is not marked `long`."""
    return next(filter(None, map(listed_tiers().get, names_of(test_id))), "short")


def tiers_in(file: str) -> set[str]:
    listed = (tier for name, tier in listed_tiers().items() if name.startswith(f"{file}::"))
    return {tier_of(file), *listed}


def by_tier[T](default: T, long: T) -> T:
    """Returns the number of rounds or seeds for the tier that runs."""
    return long if os.environ.get(LONG_VARIABLE) else default


def only_long(*values: Any) -> Any:
    """Returns the parameters of a case that runs only with --long."""
    return pytest.param(*values, marks=pytest.mark.long)


def mostly_long(cases: Any, *default: Any) -> list[Any]:
    """Returns all *cases* as parameters, of which only those in *default* run without --long."""
    assert all(case in cases for case in default)
    return [
        case if case in default else only_long(*case if isinstance(case, tuple) else [case])
        for case in cases
    ]
