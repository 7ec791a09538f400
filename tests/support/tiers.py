"""Lets a test do more in the tier `--long` than in the default one. tests/conftest.py selects the tests of a tier."""

from __future__ import annotations

import os
from typing import Any, TypeVar

import pytest

T = TypeVar("T")
LONG_VARIABLE = "CKPTFS_TEST_LONG"


def by_tier(default: T, long: T) -> T:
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
