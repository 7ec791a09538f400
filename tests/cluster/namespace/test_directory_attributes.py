"""The kernel caches the attributes of directories for as long as its node would, and no longer."""

import os
import stat
import time

from tests.support.waiting import wait_until

CACHE_S = 0.5


def test_a_change_of_a_directory_is_seen_after_the_cache_time(nodes):
    nodes.settings = f"directory_cache_s = {CACHE_S}\n"
    a, b = nodes.add("a"), nodes.add("b")
    (a.path / "d").mkdir()
    directory = os.open(b.path / "d", os.O_RDONLY)
    try:
        for mode in (0o700, 0o750):
            time.sleep(CACHE_S)
            os.fstat(directory)
            for path in (a.path, a.path / "d"):
                path.chmod(mode)
            changed_s = time.monotonic()
            time.sleep(CACHE_S / 2)
            os.stat(b.path / "d")  # gives the kernel attributes that are already old
            wait_until(lambda s=changed_s: time.monotonic() > s + CACHE_S, "the cache time")
            assert stat.S_IMODE(os.fstat(directory).st_mode) == mode
            assert stat.S_IMODE(b.path.stat().st_mode) == mode
    finally:
        os.close(directory)
