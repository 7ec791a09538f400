"""Only replicator/saves/book.py changes the state of the keeper, and it knows the order of the changes."""

import ast
import dataclasses
import re
from unittest import mock

import pytest

from fs.checkpoints.records import SeriesRecord
from replicator.saves.book import KeptSeries, SeriesBook
from tests.support.harness import REPO_ROOT

FIELDS = {field.name for field in dataclasses.fields(KeptSeries)} | {*vars(SeriesBook(mock.Mock()))}
MUTATORS = {
    *("add", "append", "clear", "discard", "extend", "insert", "pop", "popitem", "remove"),
    *("reverse", "setdefault", "sort", "update", "difference_update", "intersection_update"),
}
# fields of other classes
NAMESAKES = {
    "mount/node/elected/keeper.py: answer.kept",
    "mount/node/elected/publisher.py: answer.progress",
}


def is_state(node: ast.expr, aliases: set[str]) -> bool:
    """Returns whether an expression is a field of a series or of the book, or a part of one."""
    if isinstance(node, ast.Subscript):
        return is_state(node.value, aliases)
    if isinstance(node, ast.Attribute):
        is_own = isinstance(node.value, ast.Name) and node.value.id == "self"
        return (node.attr in FIELDS and not is_own) or is_state(node.value, aliases)
    return isinstance(node, ast.Name) and node.id in aliases


def aliases_in(nodes: list[ast.AST]) -> set[str]:
    """Returns the variables that stand for a field, as in `notes = book.notes`."""
    pairs = []
    for node in nodes:
        if isinstance(node, ast.NamedExpr):
            pairs.append((node.target, node.value))
        for target in node.targets if isinstance(node, ast.Assign) else ():
            values = getattr(node.value, "elts", [node.value])
            pairs += zip(getattr(target, "elts", [target]), values, strict=False)
    return {
        name.id
        for name, value in pairs
        if isinstance(name, ast.Name) and isinstance(value, ast.Attribute)
        if is_state(value, set())
    }


def changes_in(source: str) -> set[str]:
    """Returns the expressions by which a module changes the state. It goes by names, not by types."""
    changes = set()
    for top in ast.parse(source).body:
        for function in top.body if isinstance(top, ast.ClassDef) else [top]:
            aliases = aliases_in(nodes := list(ast.walk(function)))
            for node in nodes:
                if isinstance(node, ast.AugAssign) and isinstance(node.target, ast.Name):
                    changed = node.target if isinstance(node.op, ast.BitOr) else None
                elif isinstance(node, ast.Attribute) and node.attr in MUTATORS:
                    changed = node.value
                elif isinstance(node, ast.Attribute | ast.Subscript):
                    changed = None if isinstance(node.ctx, ast.Load) else node
                else:
                    continue
                if changed is not None and is_state(changed, aliases):
                    changes.add(ast.unparse(changed))
    return changes


def test_only_the_book_changes_series_and_itself() -> None:
    changes = {
        f"{path.relative_to(REPO_ROOT)}: {change}"
        for package in ("replicator", "mount")
        for path in (REPO_ROOT / package).rglob("*.py")
        if path != REPO_ROOT / "replicator/saves/book.py"
        if re.search(r"saves\.book import|book\.[a-z]", source := path.read_text())
        for change in changes_in(source)
    }
    assert sorted(changes - NAMESAKES) == [], "tell the series or the book of the event instead"


@pytest.mark.parametrize(
    "statement",
    [
        "series.record = replace(series.record)",
        "one, series.stored = 1, None",
        "series.deaths |= more",
        "del series.verdicts[key]",
        "series.spared.add(ino)",
        "series.history.pause_ns = 0",
        "now, notes = 0, self._book.notes; notes.rotated.append(lesson)",
        "joined = book.notes.joined; joined |= more",
    ],
)
def test_the_check_sees_each_way_to_change_a_field(statement: str) -> None:
    assert changes_in(f"def change():\n    {statement}")


def test_the_book_finds_the_series_that_have_changed_since_a_time() -> None:
    book = SeriesBook(mock.Mock())
    idle, gone, old, again = (book.add(SeriesRecord(f"{name}/*", True)) for name in "abcd")
    for at_ns, series in enumerate((again, idle, gone, old, again), 1):
        series.wake(has_changed=True)
        series.begin_listing(at_ns)
        book.note_listing(series)
    book.note_listing(idle)  # a recovery lists a series that has not changed
    book.forget(gone)
    assert list(book.changed_since(3)) == [again, old]
