"""Tests that a new worker finds a consistent open table, wherever the last one was killed."""

import struct
from pathlib import Path

from hypothesis import given, settings
from hypothesis import strategies as st

from fs.fuse import protocol, takeover
from fs.fuse.takeover import OpenTable
from fs.types import FH_CACHED, FH_WRITABLE

READ = FH_CACHED
WRITE = FH_CACHED | FH_WRITABLE


def reopened(directory: Path) -> OpenTable:
    return OpenTable(directory, fresh=False)


def test_opens_survive_reopening(tmp_path: Path) -> None:
    table = OpenTable(tmp_path, fresh=True)
    for fh, backing_id in ((5 | READ, 1), (5 | WRITE, 1), (5 | READ, 1), (6 | WRITE, 2)):
        table.add_open(fh, backing_id, b"reply")
        table.clear_redo()
    again = reopened(tmp_path)
    assert dict(again.opens()) == {5 | READ: 2, 5 | WRITE: 1, 6 | WRITE: 1}
    assert again.backing_id(5) == 1
    assert again.backing_id(7) is None
    assert again.backing_ids() == {1, 2}
    assert not again.drop_open(5 | READ, b"")
    assert not again.drop_open(5 | READ, b"")
    assert again.drop_open(5 | WRITE, b"")
    again.forget(5)
    again.clear_redo()
    last = reopened(tmp_path)
    assert dict(last.opens()) == {6 | WRITE: 1}
    assert last.inodes_without_opens() == set()
    assert last.redo_reply == b""
    assert OpenTable(tmp_path, fresh=True).opens() == []


def test_reply_and_change_are_atomic(tmp_path: Path) -> None:
    """If the worker dies after it has written the redo log, the change is made once and the reply is sent again."""
    table = OpenTable(tmp_path, fresh=True)
    table.add_open(5 | READ, 1, b"the reply")
    for _ in range(3):
        again = reopened(tmp_path)
        assert again.redo_reply == b"the reply"
        assert dict(again.opens()) == {5 | READ: 1}
    again.clear_redo()
    assert again.drop_open(5 | READ, b"released")
    again = reopened(tmp_path)
    assert again.redo_reply == b"released"
    assert again.opens() == []
    assert again.inodes_without_opens() == {5}


def test_unfinished_request_is_found_and_deaths_counted(tmp_path: Path) -> None:
    table = OpenTable(tmp_path, fresh=True)
    assert table.find_unfinished() == 0
    protocol.REQUEST_HEADER.pack_into(table.request, 0, 40, protocol.MKDIR, 42, 1)
    for deaths in range(1, 4):
        again = reopened(tmp_path)
        assert again.find_unfinished() == 42
        assert again.suspect() == (42, deaths)
        # a worker killed before it executes the request does not count
        again = reopened(tmp_path)
        assert again.find_unfinished() == 42
        assert again.suspect() == (42, deaths)
        again.mark_retried(42 | 1 << 63)
    again.mark_answered(42)
    assert reopened(tmp_path).find_unfinished() == 0
    protocol.REQUEST_HEADER.pack_into(table.request, 0, 40, protocol.MKDIR, 44 | 1 << 63, 1)
    assert again.find_unfinished() == 44 | 1 << 63
    assert again.suspect() == (44, 1)


def test_init_request_survives_reopening(tmp_path: Path) -> None:
    table = OpenTable(tmp_path, fresh=True)
    assert table.init_request == b""
    table.init_request = b"i" * 104
    table.last_backing_id = 17
    assert reopened(tmp_path).init_request == b"i" * 104
    assert reopened(tmp_path).last_backing_id == 17


def test_table_grows(tmp_path: Path) -> None:
    table = OpenTable(tmp_path, fresh=True)
    count = 40_000
    for ino in range(2, count + 2):
        table.add_open(ino | READ, ino, b"")
    table.clear_redo()
    again = reopened(tmp_path)
    assert len(again.opens()) == count
    for ino in range(2, count + 2):
        assert again.drop_open(ino | READ, b"")
        again.forget(ino)
    assert again.opens() == []


class Killed(Exception):
    pass


@settings(max_examples=60, deadline=None)
@given(
    st.lists(st.tuples(st.booleans(), st.integers(2, 4), st.booleans()), max_size=12), st.integers()
)
def test_the_open_table_is_consistent_after_any_kill(
    tmp_path_factory: object, steps: list[tuple[bool, int, bool]], when: int
) -> None:
    """Kills the worker at one call of struct.pack_into, and compares the table with the replies sent so far."""
    directory = tmp_path_factory.mktemp("t")  # type: ignore[attr-defined]
    expected: dict[int, int] = {}
    stores = [when % 40]

    class Failing:
        def __init__(self, real: struct.Struct) -> None:
            self._real = real
            self.size = real.size

        def pack_into(self, *args: object) -> None:
            if stores[0] == 0:
                raise Killed
            stores[0] -= 1
            self._real.pack_into(*args)  # type: ignore[arg-type]

        def __getattr__(self, name: str) -> object:
            return getattr(self._real, name)

    real = {name: getattr(takeover, name) for name in ("_U32", "_U64", "_SLOT", "_REDO")}
    table = OpenTable(directory, fresh=True)
    reported: dict[int, int] = {}
    try:
        for name, value in real.items():
            setattr(takeover, name, Failing(value))
        for is_open, ino, writable in steps:
            fh = ino | (WRITE if writable else READ)
            if is_open:
                expected[fh] = expected.get(fh, 0) + 1
                table.add_open(fh, ino, b"r")
            elif expected.get(fh, 0):
                expected[fh] -= 1
                if table.drop_open(fh, b"r"):
                    reported = dict(expected)
                    table.forget(ino)
            reported = dict(expected)  # the reply was sent
            table.clear_redo()
    except Killed:
        pass
    finally:
        for name, value in real.items():
            setattr(takeover, name, value)
    again = OpenTable(directory, fresh=False)
    found = dict(again.opens())
    before = {fh: count for fh, count in reported.items() if count}
    after = {fh: count for fh, count in expected.items() if count}
    assert found in (before, after)
    if found != before:
        assert again.redo_reply == b"r", "the reply to the kernel is lost"
