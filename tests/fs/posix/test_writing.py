"""A report does not call a closed file "being written", whichever task is ending its last open."""

import contextlib
import os

import pytest
import trio
import trio.testing

from fs.posix.writing import CATCH_UP_S
from fs.types import FH_INO_MASK
from tests.fs.cache.test_open_files import Node


def run(story, tmp_path, record_s):
    """Runs *story* with a file that is open as by zipfile, and a catalog that takes *record_s* for a version."""
    node = Node(tmp_path)
    vfs, set_attr = node.vfs, node.vfs.catalog.set_attr

    async def set_attr_slowly(attr):
        await trio.sleep(record_s)
        await set_attr(attr)

    async def main():
        fh = node.create(flags=os.O_RDWR)
        node.write(fh, b"data")
        vfs.catalog.set_attr = set_attr_slowly
        async with trio.open_nursery() as nursery:
            nursery.start_soon(vfs.writing.run)
            nursery.start_soon(vfs.release, fh)
            await story(vfs, fh & FH_INO_MASK)
            nursery.cancel_scope.cancel()

    with contextlib.closing(node.index), contextlib.closing(node.arena):
        trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("asked_s", [0, 0.005, 0.05, 0.15])
@pytest.mark.parametrize("dropped_s", [0.001, 0.3])
def test_a_closed_file_is_not_reported_as_being_written(tmp_path, dropped_s, asked_s):
    async def story(vfs, ino):
        with vfs.arena.opened(ino):  # the kernel's own reference, or a mapping
            await trio.sleep(dropped_s)
        await trio.sleep(asked_s)
        await vfs.writing.catch_up()
        assert not vfs.open_files.has_writers(ino)

    run(story, tmp_path, record_s=0.1)


def test_a_slow_release_delays_reports_only_once(tmp_path):
    async def story(vfs, ino):
        await trio.sleep(0.001)
        for _ in range(10):
            await vfs.writing.catch_up()
            assert vfs.open_files.has_writers(ino)
        assert trio.current_time() < 2 * CATCH_UP_S

    run(story, tmp_path, record_s=60)
