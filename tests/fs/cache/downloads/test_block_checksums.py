"""A block's checksum does not depend on the order in which its ranges arrive."""

import os
import random
import tempfile

from fs.cache.downloads.block_download import BlockChecksum
from fs.storage.checksums import digest

PIECE = 1000


def test_ranges_in_any_order_give_the_same_checksum():
    data = random.Random(1).randbytes(9 * PIECE + 17)
    for seed in range(20):
        checksum = BlockChecksum(5 * PIECE)
        starts = list(range(0, len(data), PIECE))
        random.Random(seed).shuffle(starts)
        with tempfile.TemporaryFile() as file:
            for start in starts:
                piece = bytearray(data[start : start + PIECE])
                os.pwrite(file.fileno(), piece, 5 * PIECE + start)
                offsets = range(5 * PIECE + start, 5 * PIECE + start + len(piece))
                checksum.add(file.fileno(), offsets, memoryview(bytearray(PIECE)))
        assert checksum.digest() == digest(data)
