"""The merge of two versions, compared with a model that knows the bytes of their base."""

import contextlib
import os
import random
from collections import Counter

import pytest

from fs.posix import slices
from fs.storage import checksums
from fs.syscalls import memfd_create


def changed(chance, base):
    data = bytearray(base) + bytes(chance.choice((0, 0, 7)))
    for _ in range(chance.randrange(3)):
        start = chance.randrange(len(data))
        for at in range(start, min(len(data), start + chance.randint(1, 20))):
            data[at] = chance.choice((0, 1, 2, 255))
    return bytes(data)


def merge(*versions):
    with contextlib.ExitStack() as stack:
        fds = [memfd_create("version") for _ in range(4)]
        for fd, data in zip(fds, (*versions, b"left over"), strict=True):
            stack.callback(os.close, fd)
            os.write(fd, data)
        base, edit, newest = (checksums.hash_file(fd, os.fstat(fd).st_size)[0] for fd in fds[:3])
        if (merged := slices.merge(base, *fds[1:])) is None:
            return None
        union = os.pread(fds[3], 1000, 0)
        assert merged == (edit, newest, union != versions[2])
        return union


@pytest.mark.parametrize("seed", range(3))
def test_only_edits_that_fill_zeros_are_merged(monkeypatch, seed):
    monkeypatch.setattr(checksums, "MIN_BLOCK_BYTES", 64)
    monkeypatch.setattr(slices, "CHUNK_BYTES", 16)
    chance, outcomes = random.Random(seed), Counter()
    for _ in range(200):
        base = changed(chance, bytes(chance.randint(1, 150)))
        versions = base, changed(chance, base), changed(chance, base)
        size = max(map(len, versions))
        columns = list(zip(*(data.ljust(size, b"\0") for data in versions), strict=True))
        edited = [(old, own, other) for old, own, other in columns if own != old]
        union = merge(*versions)
        outcomes[union is None] += 1
        if union is None:
            is_cleared = any(old and not other for old, _, other in columns)
            assert is_cleared or any(old or other for old, _, other in edited)
        else:
            assert all(not old and other in (0, own) for old, own, other in edited)
            assert union == bytes(other if own == old else own for old, own, other in columns)
    assert min(outcomes[True], outcomes[False]) > 20


def test_a_truncation_is_a_conflict():
    assert merge(b"a\0\0", b"ab", b"a\0c") is merge(b"a\0\0", b"a\0c", b"ab") is None
