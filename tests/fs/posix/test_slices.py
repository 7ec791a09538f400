"""The record of a file's changes and their merge, without a mount."""

import contextlib
import os
import random
import stat
from mmap import PAGESIZE

import pytest
import trio

from fs.cache.arena import Arena
from fs.cache.open_files import OpenFiles
from fs.metadata.database import Index
from fs.posix import changes, slices
from fs.posix.slices import Conflict, Step, StepKind
from fs.syscalls import memfd_create
from fs.types import ROOT_INO, Attr

INO = 7


class Edit:
    """A file in the plain lane, with one writer."""

    def __init__(self, index, arena, fd):
        self._index, self._fd = index, fd
        self._open_files = OpenFiles(arena)
        self.replace_worker()
        self._open_files.note_open(INO, os.O_RDWR)

    def replace_worker(self):
        self.changes = changes.Changes(self._index, self._open_files)
        self.changes.recover()

    def begin(self, contents):
        os.ftruncate(self._fd, 0)
        os.pwrite(self._fd, contents, 0)
        self.changes.end(INO)
        self.changes.note_open(INO, os.O_RDWR)

    def write(self, offset, data):
        self.changes.pwrite(INO, self._fd, data, offset, is_mapped=False)

    def store(self, offset, data):
        """Writes whole pages, as the kernel does for a mapping."""
        new = bytearray(os.pread(self._fd, 1 << 20, 0))
        new[offset : offset + len(data)] = data
        for page in range(offset - offset % PAGESIZE, offset + len(data), PAGESIZE):
            self.changes.pwrite(INO, self._fd, new[page : page + PAGESIZE], page, is_mapped=True)

    def truncate(self, size):
        self.changes.add(INO, Step(StepKind.RESIZE, os.fstat(self._fd).st_size, size))
        os.ftruncate(self._fd, size)

    def onto(self, newest):
        """Returns the union with another version, or None after a conflict."""
        with open(memfd_create("union"), "r+b", 0) as union, contextlib.suppress(Conflict):
            os.pwrite(union.fileno(), newest, 0)
            steps = changes.decode(self.changes.steps(INO))
            has_news, merged = slices.merge(steps, self._fd, union.fileno()), union.read()
            assert has_news == (merged != newest)
            return merged
        return None


@pytest.fixture
def edit(tmp_path):
    with (
        contextlib.closing(Arena(tmp_path)) as arena,
        contextlib.closing(Index(tmp_path / "index.sqlite")) as index,
    ):
        arena.create(INO)
        with index.transaction():
            index.insert_inode(Attr(INO, stat.S_IFREG, 1, *[0] * 9), ROOT_INO, None)
        with arena.opened(INO) as fd:
            yield Edit(index, arena, fd)


def test_writes_are_merged_by_their_ranges_zeros_included(edit):
    chance = random.Random(0)

    def mask():
        return bytes(chance.choices((0, 1), k=chance.randint(1, 30)))

    for _ in range(200):
        edit.begin(mask())
        expected = bytearray(newest := mask())
        for _ in range(chance.randrange(5)):
            edit.write(offset := chance.randrange(60), data := mask())
            expected = expected.ljust(offset, b"\0")
            expected[offset : offset + len(data)] = data
        assert edit.onto(newest) == expected


def test_mapped_slices_keep_their_neighbours_in_a_page(edit):
    chance, size = random.Random(0), 3 * PAGESIZE + 9
    for _ in range(100):
        start, stop = sorted(chance.sample(range(size + 1), 2))
        edit.begin(base := bytes(chance.choices((0, 1), k=size)))
        edit.store(start, own := b"a" * (stop - start))
        left, right = b"b" * start, b"c" * (size - stop)
        assert edit.onto(left + base[start:stop] + right) == left + own + right


@pytest.mark.parametrize("width", [8, 3072, 1])
def test_interleaved_mapped_rows_are_a_conflict(edit, width):
    def table(*cells):
        return b"header.." + b"".join(bytes([cell]) * width for cell in cells) * 9

    edit.begin(table(1, 0, 0))
    for row in range(9):
        edit.store(8 + (3 * row + 1) * width, b"\2" * width)
    assert edit.onto(table(1, 0, 3)) is None  # NFS would lose one node's page


def mask_of(*ones):
    return b"".join((number in ones).to_bytes(4) for number in range(100))


@pytest.mark.parametrize(
    ("own", "other"),
    [
        ((255).to_bytes(8, "little"), (256).to_bytes(8, "little")),
        (b"\1\0" * 99, b"\0\1" * 99),
        (bytes(3 * PAGESIZE), b"\1" * 3 * PAGESIZE),
        (mask_of(0, 7, 9, 30, 99), mask_of(3, 12, 50)),
        (mask_of(*range(0, 99, 2)), mask_of(*range(0, 99, 3))),
        pytest.param(
            mask_of(3), mask_of(50), marks=pytest.mark.xfail(reason="they look like slices")
        ),
    ],
    ids=["numbers", "masks", "zeros", "scattered", "regular", "one-hot"],
)
def test_two_mapped_saves_are_not_blended(edit, own, other):
    edit.begin(bytes(len(own)))
    edit.store(0, own)
    assert (edit.onto(other), edit.onto(own)) == (None, own)


def test_a_reader_overwrites_only_bytes_that_it_could_see(edit):
    edit.begin(b"0000")
    edit.changes.note_read(INO)
    edit.write(0, b"11")
    assert [edit.onto(other) for other in (b"0022", b"1122", b"0222")] == [b"1122", b"1122", None]


def test_a_truncation_is_a_conflict_unless_it_ends_a_save(edit):
    edit.begin(b"000")
    edit.truncate(5)
    assert (edit.onto(b"1111"), edit.onto(b"111111")) == (b"1111\0", None)
    edit.truncate(2)
    assert (edit.onto(b"11"), edit.onto(b"111")) == (b"11", None)
    edit.write(0, b"22")
    edit.truncate(2)
    assert edit.onto(b"111") == b"22"


def test_a_write_during_a_close_reaches_the_next_worker(edit):
    async def close():
        async with edit.changes.publishing(INO):
            edit.write(1, b"b")

    edit.begin(b"000")
    edit.write(0, b"a")
    trio.run(close)
    edit.replace_worker()
    assert edit.onto(b"101") == b"1b1"


def test_too_many_writes_are_a_conflict_for_each_worker(edit, monkeypatch):
    monkeypatch.setattr(changes, "MAX_BYTES", 100)
    edit.begin(bytes(99))
    for offset in range(99):
        edit.write(offset, b"a")
    assert len(edit.changes.steps(INO)) < 200 and edit.onto(bytes(99)) is None
    edit.replace_worker()
    assert edit.onto(bytes(99)) is None
