"""The size of an arena follows the memory that other programs leave free."""

import random
from unittest.mock import MagicMock

import pytest
import trio
import trio.testing

from fs.cache import arena as arena_module
from fs.cache.arena import Arena
from fs.cache.open_files import OpenFiles
from fs.cache.options import CacheOwner
from fs.cache.room import CacheLag, Pool, room_in
from fs.cache.space.admission import Admission
from fs.cache.space.room_waits import RoomWaits
from mount.config.settings import Settings
from mount.node.memory.room import Pools
from mount.system import memory

MIB = 1 << 20


def test_room_fits_into_each_pool_whatever_the_arena_uses():
    chance = random.Random(1)
    for _ in range(2000):
        limit = int(2 ** chance.uniform(24, 41))
        totals = {cause: int(2 ** chance.uniform(24, 41)) for cause in ("filesystem", "cgroup")}
        left = {cause: chance.randrange(1, total) for cause, total in totals.items()}
        least = min(left.values())
        empty, room = (
            room_in([Pool(cause, totals[cause], left[cause] - used) for cause in left], limit, used)
            for used in (0, chance.randrange(least))
        )
        assert room == empty
        assert 0 <= room.cache_bytes <= room.size_bytes <= min(limit, least - 1)
        assert room.size_bytes >= min(limit, least - 1024 * MIB)
        assert room.cache_bytes <= least * 3 // 4 + 1
        assert (room.cause == "size") == (room.size_bytes == limit)


@pytest.mark.parametrize("counted_every_mib", [10, 70, 1000])
def test_files_that_displace_page_cache_gain_no_room_from_its_old_count(counted_every_mib):
    lag = CacheLag()
    for used_mib in range(0, 300, 10):
        if not used_mib % counted_every_mib:
            cached = min(250, 300 - used_mib) * MIB
        pool = Pool("cgroup", 768 * MIB, max(0, 50 - used_mib) * MIB + cached, cached_bytes=cached)
        room = room_in(lag.correct([pool], used_mib * MIB), 512 * MIB, used_mib * MIB)
        assert room.size_bytes == (300 - 64) * MIB


@pytest.mark.parametrize(
    ("limit", "usage", "cache"),
    [
        ("memory.max", "memory.current", "inactive_file"),
        ("memory.high", "memory.current", "slab_reclaimable"),
        ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_active_file"),
    ],
)
def test_size_follows_the_limit_of_an_ancestor(tmp_path, monkeypatch, limit, usage, cache):
    cgroups = [str(tmp_path / "task"), str(tmp_path)]
    monkeypatch.setattr(memory, "_cgroup_directories", lambda: cgroups)
    monkeypatch.setattr(arena_module, "ROOM_FRESH_S", 0)
    pools = Pools(tmp_path, Settings(), has_tmpfs=True)
    arena = Arena(tmp_path, size_bytes=512 * MIB, pools=pools.measure)

    def size_mib(limit_mib, used_mib, cached_mib):
        (tmp_path / limit).write_text(str(limit_mib * MIB))
        (tmp_path / usage).write_text(str(used_mib * MIB))
        (tmp_path / "memory.stat").write_text(f"{cache} {cached_mib * MIB}\n")
        return arena.space().size_bytes // MIB

    assert size_mib(1024, 100, 0) == 512 and arena.admit(MIB)
    assert size_mib(1024, 900, 0) == 60 and not arena.admit(61 * MIB)
    assert arena.room.cause == "cgroup"
    assert size_mib(1024, 1024, 900) == 512 and arena.admit(61 * MIB)
    assert size_mib(300, 100, 0) == 136
    assert not Pools(tmp_path, Settings(size="90%"), has_tmpfs=True).measure()
    arena.close()


def test_counts_below_a_limit_are_read_before_its_own(tmp_path, monkeypatch):
    (tmp_path / "memory.max").write_text(str(MIB))
    cgroups = [tmp_path / "step/task", tmp_path / "step", tmp_path, tmp_path.parent]
    monkeypatch.setattr(memory, "_cgroup_directories", lambda: map(str, cgroups))
    monkeypatch.setattr(memory, "_read", read := MagicMock(wraps=memory._read))
    assert len(memory.OwnCgroups().limits()) == 1
    counts = [call.args[0] for call in read.call_args_list if call.args[0].endswith(".stat")]
    assert counts[-3:] == [f"{path}/memory.stat" for path in cgroups[:3]]


def test_write_that_fails_despite_free_space_ends_at_its_deadline(tmp_path):
    """A quota on /dev/shm refuses writes although statvfs reports space."""
    arena = Arena(tmp_path, size_bytes=64 * MIB)
    evictor = MagicMock(waits=RoomWaits(None))
    admission = Admission(OpenFiles(arena), MagicMock(), MagicMock(), evictor, CacheOwner(), 3)

    async def retry():
        deadline_s, granted = trio.current_time() + 3, []
        for _ in range(3):
            granted.append(await admission.wait_for_space(2, 1, deadline_s))
            await trio.sleep(2)
        return granted

    assert trio.run(retry, clock=trio.testing.MockClock(autojump_threshold=0)) == [
        True,
        True,
        False,
    ]
    arena.close()
