"""Tests of fs.storage.checksums."""

import itertools
import os
from pathlib import Path

import pytest

from fs.storage.body import FileBody
from fs.storage.checksums import MIN_BLOCK_BYTES, digest, hash_file

MIB = 1 << 20


@pytest.mark.parametrize("part_bytes", [0, 5 * MIB, 5 * MIB + 1, 8 * MIB, 16 * MIB])
@pytest.mark.parametrize("size", [0, 1, MIB, 8 * MIB, 41 * MIB + 5])
def test_checksums_of_blocks_and_parts(tmp_path: Path, size: int, part_bytes: int) -> None:
    def expected(start: int, length: int) -> bytes:
        end = min(start + length, size)
        cuts = sorted({start, end, *(at for at in range(0, end, MIN_BLOCK_BYTES) if at > start)})
        return b"".join(digest(data[left:right]) for left, right in itertools.pairwise(cuts))

    data = os.urandom(size)
    (tmp_path / "f").write_bytes(data)
    with open(tmp_path / "f", "rb") as file:
        digests, parts = hash_file(file.fileno(), size, part_bytes=part_bytes)
        starts = range(0, size, part_bytes) if part_bytes else ()
        for start, part in zip(starts, parts, strict=True):
            body = FileBody(file.fileno(), start, min(part_bytes, size - start))
            for _ in range(2):  # a request may be repeated
                body.seek(0)
                while body.read():
                    assert (body.digest() is None) == (body.tell() < len(body))
                assert body.digest() == part == expected(start, part_bytes)
    assert digests.blocks == expected(0, size)
