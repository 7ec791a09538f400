"""Tests that the checker accepts exactly the results that some order of the calls explains."""

import random
from typing import Any

import pytest

from tests.support.linearisability import Call, History


def history(*calls: tuple[str, int, int, str, tuple[Any, ...], Any]) -> History:
    """Creates a history. Each call: process, start, end, name, arguments, result."""
    return History(
        Call(process, name, args, start, end, result)
        for process, start, end, name, args, result in calls
    )


def is_explained(*calls: tuple[str, int, int, str, tuple[Any, ...], Any]) -> bool:
    return history(*calls).find_unexplained() is None


def test_a_read_during_a_write_can_see_either_version() -> None:
    first = ("a", 0, 1, "replace", ("f", b"1"), None)
    second = ("a", 2, 6, "replace", ("f", b"2"), None)
    for data in (b"1", b"2"):
        assert is_explained(first, second, ("b", 3, 4, "read", ("f",), data))
    assert not is_explained(first, second, ("b", 7, 8, "read", ("f",), b"1"))
    assert not is_explained(first, second, ("b", 3, 4, "read", ("f",), "ENOENT"))


def test_readers_agree_on_the_order() -> None:
    writes = [("a", 0, 9, "replace", ("f", b"1"), None), ("b", 0, 9, "replace", ("f", b"2"), None)]
    reads = [("c", 1, 2, "read", ("f",), b"1"), ("c", 3, 4, "read", ("f",), b"2")]
    assert is_explained(*writes, *reads)
    assert not is_explained(*writes, *reads, ("d", 5, 6, "read", ("f",), b"1"))


@pytest.mark.parametrize("name", ["mkdir", "create"])
def test_only_one_of_two_processes_creates_a_name(name: str) -> None:
    args = ("d",) if name == "mkdir" else ("d", b"1")
    assert is_explained(("a", 0, 5, name, args, None), ("b", 1, 4, name, args, "EEXIST"))
    assert not is_explained(("a", 0, 5, name, args, None), ("b", 1, 4, name, args, None))
    assert not is_explained(("a", 0, 5, name, args, "EEXIST"), ("b", 1, 4, name, args, "EEXIST"))


def test_a_directory_can_move_while_a_path_is_resolved() -> None:
    begin = [("a", 0, 1, "mkdir", ("d",), None), ("a", 2, 3, "replace", ("d/f", b"1"), None)]
    moves = [("a", 5, 6, "rename", ("d", "e"), None), ("a", 7, 8, "mkdir", ("d",), None)]
    assert is_explained(*begin, *moves, ("b", 4, 9, "unlink", ("d/f",), None))
    assert not is_explained(*begin, *moves, ("b", 9, 10, "unlink", ("d/f",), None))


def test_rename_may_resolve_its_target_first() -> None:
    begin = [("a", 0, 1, "mkdir", ("d",), None), ("a", 2, 3, "replace", ("d/f", b"1"), None)]
    begin += [("a", 4, 5, "mkdir", ("d/s",), None), ("a", 7, 8, "rename", ("d", "e"), None)]
    assert is_explained(*begin, ("b", 6, 9, "rename", ("e/f", "d/s"), "EISDIR"))
    assert not is_explained(*begin, ("b", 9, 10, "rename", ("e/f", "d/s"), "EISDIR"))


def test_a_new_file_is_visible_after_its_first_close() -> None:
    write = ("a", 0, 5, "write", ("f", b"12"), None)
    for result in ("ENOENT", ("file", 1, 2)):
        assert is_explained(write, ("b", 1, 2, "stat", ("f",), result))
    assert not is_explained(write, ("b", 1, 2, "stat", ("f",), ("file", 1, 0)))
    assert not is_explained(write, ("b", 6, 7, "stat", ("f",), "ENOENT"))


def test_a_path_can_be_stale_if_it_changes_twice() -> None:
    calls = [("a", 2, 3, "replace", ("f", b"1"), None), ("a", 4, 5, "unlink", ("f",), None)]
    assert is_explained(*calls, ("b", 1, 6, "read", ("f",), "ESTALE"))
    assert not is_explained(*calls, ("b", 4, 6, "read", ("f",), "ESTALE"))


def test_the_close_of_a_new_file_can_fail_only_if_another_call_has_rewritten_it() -> None:
    create = ("a", 1, 6, "create", ("f", b"1"), "ESTALE")
    overwrite = ("b", 2, 3, "overwrite", ("f", b"2"), None)
    assert is_explained(create, overwrite, ("b", 7, 8, "read", ("f",), b"2"))
    assert not is_explained(create, overwrite, ("b", 7, 8, "read", ("f",), b"1"))
    assert not is_explained(create, ("b", 2, 3, "read", ("f",), b""))


def test_links_and_errors() -> None:
    assert is_explained(
        ("a", 0, 1, "replace", ("f", b"1"), None),
        ("a", 2, 3, "link", ("f", "g"), None),
        ("a", 4, 5, "stat", ("g",), ("file", 2, 1)),
        ("a", 6, 7, "overwrite", ("g", b"two"), None),
        ("a", 8, 9, "read", ("f",), b"two"),
        ("a", 10, 11, "unlink", ("f",), None),
        ("a", 12, 13, "mkdir", ("d",), None),
        ("a", 14, 15, "rename", ("g", "d"), "EISDIR"),
        ("a", 16, 17, "rename", ("d", "g"), "ENOTDIR"),
        ("a", 18, 19, "rename", ("g", "d/g"), None),
        ("a", 20, 21, "rmdir", ("d",), "ENOTEMPTY"),
        ("a", 22, 23, "rename", ("d", "d/x"), "EINVAL"),
        ("a", 22, 23, "rename", ("d/g", "d"), "ENOTEMPTY"),
        ("a", 24, 25, "listdir", ("d",), ("g",)),
        ("a", 26, 27, "listdir", ("",), ("d",)),
    )


@pytest.mark.slow
def test_random_histories_of_one_tree_are_explained() -> None:
    """Calls of several processes that take effect at a random moment between their start and end."""
    rng = random.Random(1)
    for _ in range(20):
        data = b""
        free_at = dict.fromkeys("abc", 0)
        calls = []
        for now in range(10, 2000, 10):
            process = min(free_at, key=lambda name: free_at[name])
            if free_at[process] >= now - 1:
                continue
            start = rng.randrange(free_at[process] + 1, now)
            end = free_at[process] = now + rng.randrange(1, 40)
            if rng.random() < 0.5:
                data = b"%d" % now
                calls.append((process, start, end, "replace", ("f", data), None))
            else:
                calls.append((process, start, end, "read", ("f",), data or "ENOENT"))
        assert is_explained(*calls)
        number = next(n for n in range(50, 200) if calls[n][3] == "read")
        calls[number] = (*calls[number][:5], b"0")
        assert not is_explained(*calls)
