"""Tests that all tests named in SEMANTICS.md exist, and that it names every POSIX test.

Each item of a list ends with a comment that names its tests. Semicolons separate the tests of different claims.
tests/support/test_tiers.py checks in which tiers they run.
"""

import ast
import functools
import re
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
DOCUMENT = TESTS.parent / "docs/internals/SEMANTICS.md"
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
    return set(re.findall(r"\b(?:test_|Test[A-Z])\w+", DOCUMENT.read_text()))


def guarantees() -> list[str]:
    text = re.sub(r"### Limits .*?\n#", "#", DOCUMENT.read_text(), flags=re.DOTALL)
    items = re.findall(r"^- .*(?:\n  .*)*", text, re.MULTILINE)
    assert len(items) > 100
    assert "\n|" not in text, "write guarantees as items of a list"
    return items


def test_every_named_test_exists():
    missing = documented_names() - set().union(*map(names_in, TESTS.rglob("test_*.py")))
    assert not missing, f"SEMANTICS.md names tests that do not exist: {sorted(missing)}"


def test_every_posix_test_is_named():
    files = [path for path in TESTS.glob("fs/posix/test_*.py") if path.name not in NOT_POSIX]
    assert files
    missing = set().union(*map(names_in, files)) - documented_names()
    assert not missing, f"SEMANTICS.md does not name these tests: {sorted(missing)}"
