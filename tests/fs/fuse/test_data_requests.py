"""Tests requests that the kernel of the test machine does not send. A file takes the place of /dev/fuse."""

import contextlib
import os
import random
import struct

import pytest

from fs.cache.arena import Arena
from fs.fuse import protocol
from fs.fuse.backing import BackingFiles
from fs.fuse.data_requests import DataRequests
from fs.fuse.takeover import OpenTable
from fs.types import FH_CACHED


@pytest.mark.parametrize("page_kib", [4, 16, 64])
def test_read_of_256_pages_is_answered_in_full(tmp_path, page_kib):
    ino, unique, size = 5, 8, 256 * page_kib << 10
    data = random.Random(0).randbytes(size + 2)
    request = bytes(protocol.REQUEST_HEADER_BYTES) + struct.pack("<QQI", ino | FH_CACHED, 1, size)
    with contextlib.closing(Arena(tmp_path)) as arena, open(tmp_path / "device", "wb") as device:
        arena.create(ino)
        backings = BackingFiles(device.fileno(), arena, OpenTable(tmp_path, fresh=True))
        os.write(backings.fd(ino), data)
        requests = DataRequests(backings, None, lambda unique: None)
        assert requests.serve(protocol.READ, unique, memoryview(request))
        backings.close(ino)
    reply = (tmp_path / "device").read_bytes()
    assert len(reply) == protocol.REPLY_HEADER_BYTES + size
    assert reply == protocol.reply(unique, data[1:-1])
