"""Tests that all tests named in SEMANTICS.md exist, and that it names every POSIX test."""

from __future__ import annotations

import ast
import functools
import re
from pathlib import Path

from tests.conftest import ONLY_LONG

TESTS = Path(__file__).resolve().parents[1]
DOCUMENT = TESTS.parent / "SEMANTICS.md"
NOT_POSIX = ("test_side_by_side.py", "test_vfs_model.py", "test_virtual_xattrs.py")


@functools.cache
def names_in(path: Path) -> set[str]:
    """Returns the names of test functions and classes in a source file."""
    return {
        node.name
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
        and node.name.startswith(("test_", "Test"))
    }


def documented_names() -> set[str]:
    return set(re.findall(r"`((?:test_|Test)\w+)`", DOCUMENT.read_text()))


def test_every_named_test_exists():
    missing = documented_names() - set().union(*map(names_in, TESTS.rglob("test_*.py")))
    assert not missing, f"SEMANTICS.md names tests that do not exist: {sorted(missing)}"


def test_every_posix_test_is_named():
    files = [path for path in TESTS.glob("fs/posix/test_*.py") if path.name not in NOT_POSIX]
    assert files
    missing = set().union(*map(names_in, files)) - documented_names()
    assert not missing, f"SEMANTICS.md does not name these tests: {sorted(missing)}"


def test_every_row_names_a_test_of_the_default_tier(pytestconfig):
    for line in DOCUMENT.read_text().splitlines():
        if line.startswith("| ") and not line.startswith(("| ---", "| guarantee", "| where")):
            names = set(re.findall(r"`((?:test_|Test)\w+)`", line.split("|")[2]))
            assert names - pytestconfig.stash[ONLY_LONG], line
