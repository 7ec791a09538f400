"""Tests of fs.storage.checksums."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from fs.storage.checksums import MIN_BLOCK_BYTES, digest, hash_file

MIB = 1 << 20


@pytest.mark.parametrize("part_bytes", [0, 5 * MIB, 5 * MIB + 1, 8 * MIB, 16 * MIB])
@pytest.mark.parametrize("size", [0, 1, MIB, 8 * MIB, 41 * MIB + 5])
def test_checksums_of_blocks_and_parts(tmp_path: Path, size: int, part_bytes: int) -> None:
    def expected(step: int) -> list[bytes]:
        return (
            [digest(data[start : start + step]) for start in range(0, size, step)] if step else []
        )

    data = os.urandom(size)
    (tmp_path / "f").write_bytes(data)
    with open(tmp_path / "f", "rb") as file:
        digests, parts = hash_file(file.fileno(), size, part_bytes=part_bytes)
    assert digests.blocks == b"".join(expected(MIN_BLOCK_BYTES))
    assert parts == expected(part_bytes)
