"""Replicas are dropped only for programs on their node, never because other replicas arrive."""

from unittest import mock

import pytest
import trio
import trio.testing

from fs.cache.arena import SpaceUse
from fs.cache.options import CacheOptions, CacheOwner
from fs.cache.reclaimer import Reclaimer
from fs.cache.space.eviction import Evictor


def drops(space: SpaceUse, *, writers: list[int], download_bytes: int = 0) -> bool:
    """Returns whether a node in which nothing can be evicted drops replicas."""
    open_files = mock.Mock(**{"arena.space.return_value": space})
    open_files.arena.reclaimer, open_files.arena.disk = Reclaimer(), None
    open_files.writing_inodes.return_value = writers
    index = mock.Mock(**{"inos_upto.return_value": None})
    fetcher = mock.Mock(fetched_bytes=0, **{"drop_blocks.return_value": 0})
    owner = CacheOwner()
    owner.drop_replicas = mock.AsyncMock(return_value=0)
    evictor = Evictor(index, open_files, mock.Mock(), fetcher, owner, CacheOptions())

    async def run() -> None:
        with trio.move_on_after(10):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(evictor.run, lambda: 0)
                nursery.start_soon(evictor.make_room, download_bytes, True)

    trio.run(run, clock=trio.testing.MockClock(autojump_threshold=0))
    return owner.drop_replicas.called


@pytest.mark.parametrize("download_bytes", [0, 8])
def test_blocks_that_arrive_drop_no_replica(download_bytes: int) -> None:
    assert not drops(SpaceUse(450, 410, 40), writers=[], download_bytes=download_bytes)


def test_only_programs_are_worth_a_replica() -> None:
    full = SpaceUse(450, 445, 0)
    assert not drops(full, writers=[])
    assert drops(full, writers=[7])
    assert drops(full, writers=[], download_bytes=8)
