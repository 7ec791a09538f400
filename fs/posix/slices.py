"""Applies the changes of one node's writers to the newest version of a file, which another node has written.

write(2) gives exact ranges, zeros included, and the later close wins where they overlap. A mapping gives only pages.
So a run of dirty pages counts as one slice, from its first changed byte to its last, and must have no other writer.

Invariants:
- The two versions are only read, so their writers may continue.
- A merge may therefore publish bytes that were written after its start. The next merge knows them as this node's own.
"""

import bisect
import enum
import errno
import os
from collections.abc import Iterable, Iterator
from mmap import PAGESIZE
from typing import NamedTuple

from xxhash import xxh3_64_digest

CHUNK_BYTES = 1 << 20
HASH_BYTES = 8
WORD_BYTES = 4
_IS_SET = b"\0" + b"\1" * 255
_HASH_OF_ZEROS = xxh3_64_digest(bytes(PAGESIZE))


class StepKind(enum.IntEnum):
    """The kinds of changes. A new worker reads these numbers."""

    WRITE = 1
    STORE = 2  # through a mapping
    RESIZE = 3  # from the size *start* to *stop*
    EMPTY = 4  # a truncation to no bytes
    UNKNOWN = 5
    NOTICE = 6  # says only that the file has changed
    EXTEND = 7  # to at least the size *stop*


class Step(NamedTuple):
    """One change of the bytes from *start* to *stop*.

    *before*: the checksums of the earlier and the new bytes of a WRITE, if its writer may have read the file. For a
    STORE, that of each earlier page, or nothing if all were zeros. *head*, *tail*: the unchanged bytes at the two ends
    of a STORE, up to a page.
    """

    kind: StepKind
    start: int = 0
    stop: int = 0
    head: int = 0
    tail: int = 0
    before: bytes = b""


class Conflict(Exception):
    """No merge can be proved right. The argument is the reason."""


class OutdatedRewrite(Conflict):
    """The writer has rewritten all of the file, but from outdated contents."""


class Ranges:
    """A set of offsets."""

    def __init__(self, steps: Iterable[Step] = ()) -> None:
        self._bounds: list[int] = []  # starts and stops in turn
        for step in steps:
            self.add(step.start, step.stop)

    def add(self, start: int, stop: int) -> None:
        low, high = bisect.bisect_left(self._bounds, start), bisect.bisect_right(self._bounds, stop)
        self._bounds[low:high] = [start] * (low % 2 == 0) + [stop] * (high % 2 == 0)

    def overlaps(self, start: int, stop: int) -> bool:
        low = bisect.bisect_right(self._bounds, start)
        return low % 2 == 1 or low != bisect.bisect_left(self._bounds, stop)

    def __iter__(self) -> Iterator[tuple[int, int]]:
        return zip(self._bounds[::2], self._bounds[1::2], strict=True)


def store_of(offset: int, old: bytes, new: bytes) -> Step:
    """Describes the pages at *offset*, whose bytes a mapping changes from *old* to *new*."""
    length = len(new) + -len(new) % PAGESIZE
    old, new = old.ljust(length, b"\0"), new.ljust(length, b"\0")
    first = int.from_bytes(old[:PAGESIZE]) ^ int.from_bytes(new[:PAGESIZE])
    last = int.from_bytes(old[-PAGESIZE:], "little") ^ int.from_bytes(new[-PAGESIZE:], "little")
    head, tail = (PAGESIZE - (bits.bit_length() + 7) // 8 for bits in (first, last))
    pages = () if old == bytes(length) else range(0, length, PAGESIZE)
    before = b"".join(xxh3_64_digest(old[at : at + PAGESIZE]) for at in pages)
    return Step(StepKind.STORE, offset, offset + length, head, tail, before)


def differences(base_fd: int, fd: int) -> Iterator[Step]:
    """Yields the pages in which a file differs from a copy of its earlier contents."""
    for offset, length in _chunks(0, os.fstat(fd).st_size):
        old, new = read(base_fd, offset, length), read(fd, offset, length)
        changed = Ranges()
        for at in range(0, length, PAGESIZE) if old != new else ():
            if old[at : at + PAGESIZE] != new[at : at + PAGESIZE]:
                changed.add(at, at + PAGESIZE)
        for start, stop in changed:
            yield store_of(offset + start, old[start:stop], new[start:stop])


def merge_last_slice(edit_fd: int, target_fd: int) -> bool:
    """Like `merge`, for a file that was emptied and written unseen. All after its leading zeros counts as written."""
    size = start = os.fstat(edit_fd).st_size
    if size == os.fstat(target_fd).st_size:
        raise Conflict("it was emptied and written with passthrough")  # two whole saves
    for offset, length in _chunks(0, size):
        if (data := read(edit_fd, offset, length)) != bytes(length):
            start = offset + length - len(data.lstrip(b"\0"))
            break
    return merge([Step(StepKind.EMPTY), Step(StepKind.WRITE, start, size)], edit_fd, target_fd)


def merge(
    steps: list[Step],
    edit_fd: int,
    target_fd: int,
    base_fd: int | None = None,
    next_base_fd: int | None = None,
) -> bool:
    """Applies an edit to a copy of the newest version. Returns whether that has changed. Raises Conflict, OSError.

    *base_fd*: the contents before the edit, if *steps* lacks its writes. *next_base_fd*: the same for the next merge.
    It is a copy from before this call, and gets the bytes that are merged.
    """
    emptied = (at + 1 for at, step in enumerate(steps) if step.kind == StepKind.EMPTY)
    after_emptying = max(emptied, default=0)
    steps, is_whole = steps[after_emptying:], False
    if any(step.kind == StepKind.UNKNOWN for step in steps):
        raise Conflict("the written ranges are unknown")
    own_size, other_size = os.fstat(edit_fd).st_size, os.fstat(target_fd).st_size
    written = Ranges(step for step in steps if step.kind == StepKind.WRITE)
    if after_emptying:
        _require_own_ranges(written, edit_fd, target_fd)
    ends = (step.stop for step in steps if step.kind in (StepKind.WRITE, StepKind.EXTEND))
    size = max(other_size, min(own_size, max(ends, default=0)))
    if base_fd is not None:
        steps = [*steps, *differences(base_fd, edit_fd)]
        if own_size > os.fstat(base_fd).st_size:
            size = max(size, own_size)
    if resizes := [step for step in steps if step.kind == StepKind.RESIZE]:
        # write(all), truncate(): one whole save. Any other truncation may have come before or after the other's writes.
        last = next(step for step in reversed(steps) if step.kind != StepKind.NOTICE)
        is_whole = last.kind == StepKind.RESIZE and any(
            not start and stop >= own_size for start, stop in written
        )
        cuts = [resizes[-1].stop, *(step.stop for step in resizes if step.stop < step.start)]
        if other_size > min(cuts) and not is_whole:
            raise Conflict("a truncation would cut the other node's version")
        size = own_size
    try:
        _require_current_reads(steps, edit_fd, target_fd)
    except Conflict as conflict:
        raise (OutdatedRewrite if is_whole else Conflict)(*conflict.args) from None
    os.ftruncate(target_fd, size)
    has_news = size != other_size
    for start, stop in written:
        has_news |= copy_range(edit_fd, target_fd, start, min(stop, own_size))
    stores = [step for step in steps if step.kind == StepKind.STORE]
    hashes = _hashes_by_page(stores)
    for start, stop in _slices(stores, own_size):
        if stop > size:
            raise Conflict("the other node has truncated pages that were changed here")
        _require_own_word(start, stop, edit_fd, target_fd)
        for page in range(start - start % PAGESIZE, stop, PAGESIZE):
            own, other = read(edit_fd, page, PAGESIZE), read(target_fd, page, PAGESIZE)
            part = slice(max(0, start - page), min(PAGESIZE, stop - page))
            is_only_writer = _is_untouched(own, other, part, hashes[page]) or (
                base_fd is not None and _agrees(own, other, part, base_fd, page)
            )
            if not is_only_writer:
                raise Conflict(f"both nodes have changed the page at offset {page}")
            if own[part] != other[part]:
                _write(target_fd, own[part], page + part.start)
                has_news = True
            if next_base_fd is not None:
                _write(next_base_fd, own[part], page + part.start)
    return has_news


def _require_own_ranges(written: Ranges, edit_fd: int, newest_fd: int) -> None:
    """Raises Conflict if writes would destroy data of the newest version. After O_TRUNC, that means two whole saves."""
    for start, stop in written:
        for chunk in _chunks(start, stop):
            other = read(newest_fd, *chunk)
            if other == bytes(len(other)):
                continue
            changed = int.from_bytes(other) ^ int.from_bytes(read(edit_fd, *chunk))
            if changed & int.from_bytes(other.translate(_IS_SET)) * 0xFF:
                raise Conflict(f"both nodes have emptied it, and written near offset {chunk[0]}")


def _require_current_reads(steps: list[Step], edit_fd: int, newest_fd: int) -> None:
    """Raises Conflict if a writer that has read the file would overwrite bytes that it has not seen.

    Such a writer is a database without locks, for example. Its other pages would not fit.
    """
    touched = Ranges()
    seen: dict[tuple[int, int], set[bytes]] = {}
    for kind, start, stop, _, _, before in steps:
        is_first = (start, stop) in seen or not touched.overlaps(start, stop)
        if kind == StepKind.WRITE and before and is_first:
            seen.setdefault((start, stop), set()).update((before[:HASH_BYTES], before[HASH_BYTES:]))
        if kind in (StepKind.WRITE, StepKind.STORE):
            touched.add(start, stop)
    for (start, stop), hashes in seen.items():
        other = read(newest_fd, start, stop - start)
        if xxh3_64_digest(other) not in hashes and other != read(edit_fd, start, stop - start):
            raise Conflict(f"the bytes at offset {start} were outdated when they were overwritten")


def _slices(stores: list[Step], size: int) -> Iterator[tuple[int, int]]:
    """Yields each run of dirty pages, without the unchanged bytes at its ends."""
    heads: dict[int, int] = {}
    tails: dict[int, int] = {}
    for step in stores:
        heads[step.start] = min(step.head, heads.get(step.start, PAGESIZE))
        tails[step.stop] = min(step.tail, tails.get(step.stop, PAGESIZE))
    for start, stop in Ranges(stores):
        first, end = start + heads[start], min(size, stop - tails[stop])
        if first < end:
            yield first, end


def _hashes_by_page(stores: list[Step]) -> dict[int, bytes]:
    """Returns the checksums of all earlier states of each page, joined."""
    hashes: dict[int, bytes] = {}
    for step in stores:
        for number, page in enumerate(range(step.start, step.stop, PAGESIZE)):
            before = step.before[number * HASH_BYTES : (number + 1) * HASH_BYTES] or _HASH_OF_ZEROS
            hashes[page] = hashes[page] + before if page in hashes else before
    return hashes


def _is_untouched(own: bytes, other: bytes, part: slice, hashes: bytes) -> bool:
    """Returns whether a part of the other node's page has bytes that this node has, or had before its stores."""
    if own[part] == other[part] or xxh3_64_digest(other) in hashes:
        return True
    return xxh3_64_digest(own[: part.start] + other[part] + own[part.stop :]) in hashes


def _agrees(own: bytes, other: bytes, part: slice, base_fd: int, page: int) -> bool:
    """Like `_is_untouched`, byte by byte: with passthrough, a version can have half of a page's stores."""
    columns = zip(other[part], own[part], read(base_fd, page, PAGESIZE)[part], strict=True)
    return all(byte in (new, old) for byte, new, old in columns)


def _require_own_word(start: int, stop: int, edit_fd: int, newest_fd: int) -> None:
    """Raises Conflict if two nodes have changed only one number: 255 and 256 differ from 0 in different bytes."""
    if start // WORD_BYTES != (stop - 1) // WORD_BYTES:
        return
    page = start - start % PAGESIZE
    pairs = zip(read(edit_fd, page, PAGESIZE), read(newest_fd, page, PAGESIZE), strict=True)
    theirs = (at for at, (own, other) in enumerate(pairs, page) if own != other)
    if {at // WORD_BYTES for at in theirs if not start <= at < stop} == {start // WORD_BYTES}:
        raise Conflict(f"both nodes have changed the number at offset {start}")


def is_equal(one_fd: int, other_fd: int) -> bool:
    size = os.fstat(one_fd).st_size
    return size == os.fstat(other_fd).st_size and all(
        read(one_fd, *chunk) == read(other_fd, *chunk) for chunk in _chunks(0, size)
    )


def copy_sparse(source_fd: int, target_fd: int, size: int) -> None:
    """Fills an empty file with the first bytes of another. Zeros take no memory."""
    os.ftruncate(target_fd, size)
    offset = 0
    while offset < size:
        try:
            offset = os.lseek(source_fd, offset, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            raise
        data = os.pread(source_fd, max(0, min(CHUNK_BYTES, size - offset)), offset)
        if data != bytes(len(data)):
            _write(target_fd, data, offset)
        offset += CHUNK_BYTES


def copy_range(source_fd: int, target_fd: int, start: int, stop: int, shift: int = 0) -> bool:
    """Copies a range to its offset plus *shift*. Returns whether the target has changed."""
    is_changed = False
    for offset, length in _chunks(start, stop):
        data = read(source_fd, offset, length)
        if data != os.pread(target_fd, length, offset + shift):
            _write(target_fd, data, offset + shift)
            is_changed = True
    return is_changed


def read(fd: int, offset: int, length: int) -> bytes:
    """Returns a range of a file, with zeros beyond its end."""
    return os.pread(fd, length, offset).ljust(length, b"\0")


def _chunks(start: int, stop: int) -> Iterator[tuple[int, int]]:
    return ((offset, min(CHUNK_BYTES, stop - offset)) for offset in range(start, stop, CHUNK_BYTES))


def _write(fd: int, data: bytes, offset: int) -> None:
    done = 0
    while done < len(data):
        done += os.pwrite(fd, data[done:], offset + done)
