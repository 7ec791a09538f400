"""Which names the keeper learns to take for series."""

from types import SimpleNamespace

import pytest

from fs.policy.grouping import Grouping
from fs.policy.keeping.book import SeriesBook
from fs.policy.keeping.habits import Habits
from fs.policy.rules import Policy
from tests.fs.checkpoints.keeping.scripted import LARGE, saved_file


def habits_of(files):
    names = SimpleNamespace(find=files.get)
    book = SeriesBook(Grouping({}, names, Policy()))
    return Habits(book, names), book


@pytest.mark.parametrize(
    ("name", "numbers", "keep", "rotated"),
    [
        ("snap", [1, 2, 3, 4], 1, ["run/snap#"]),
        ("snap", [1, 2, 3], 1, []),
        ("snap", range(9), 3, ["run/snap#"]),
        ("snap", range(9), 9, []),
        ("snap", range(9, 0, -1), 1, []),
        ("seed_", range(9), 1, []),
    ],
)
def test_unknown_names_are_a_series_after_two_rotations(name, numbers, keep, rotated):
    files = {}
    habits, book = habits_of(files)
    for number in numbers:
        files[f"run/{name}{number}"] = file = saved_file(f"run/{name}{number}/weights", number)
        habits.learn_from_file(file)
        for key in list(files)[:-keep]:
            del files[key]
    assert book.notes.rotated == rotated


@pytest.mark.parametrize(
    ("key", "sizes", "is_save"),
    [
        ("run/state", (LARGE, LARGE + 9), True),
        ("run/state", (LARGE, 2 * LARGE), False),
        ("run/state", (100, 100), False),
        ("run/train.log", (LARGE, LARGE), False),
    ],
)
def test_overwriting_a_large_file_shows_fixed_names(key, sizes, is_save):
    habits, _ = habits_of({})
    assert not habits.learn_from_file(saved_file(key, 1, sizes[0], at_s=1))
    assert habits.learn_from_file(saved_file(key, 2, sizes[1], at_s=2)) == is_save
