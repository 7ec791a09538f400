"""A real job while its shared filesystem pauses."""

import os
import time

import pytest

from tests.support.slow_directory import SlowDirectory

pytestmark = pytest.mark.mount

MIB = 1 << 20


@pytest.fixture
def shared(site, request):
    directory = SlowDirectory(site.base / "shared", os.getuid(), getattr(request, "param", 0))
    site.store = directory.path / "run"
    site.store.mkdir()
    yield directory
    directory.close()


def start(site, script):
    options = "--mountpoint", str(site.store), "--size", "16MiB", "--force-plain"
    return site.start(f'cd "$CKPTFS_DIR"; {script}', *options)


def test_mount_answers_while_a_write_to_the_overflow_hangs(site, shared):
    (site.base / "data").write_bytes(data := os.urandom(24 * MIB))
    job = """import os, threading, time
large, small = open("large.pt", "wb", 0), open("small.pt", "wb", 0)
shared = os.environ["SHARED"]
large.write(open(shared + "/data", "rb").read())
print("began", flush=True)
while not os.path.exists(shared + "/paused"):
    time.sleep(0.05)
os.utime(large.fileno(), (5, 5))
assert os.fstat(large.fileno()).st_mtime == 5
(writer := threading.Thread(target=large.write, args=[b"tail"])).start()
for _ in range(20):
    time.sleep(0.05)
    small.write(b"1")
print("written", flush=True)
writer.join()
assert os.fstat(large.fileno()).st_mtime > 5
large.close()
os.utime("large.pt", (1000, 1000))
"""
    (site.base / "job.py").write_text(job)
    task = start(site, 'python3 "$SHARED/job.py"')
    task.until_printed("began")
    with shared.paused():
        site.flag("paused")
        task.until_printed("written")
    task.succeeds()
    stored = shared.on_server / "run/large.pt"
    assert stored.read_bytes() == data + b"tail" and stored.stat().st_mtime == 1000


@pytest.mark.long
def test_overflow_and_stale_look_outwait_a_pause(site, shared):
    (site.store / "flags").mkdir()
    (site.store / "flags/old").touch()
    script = """ls flags; exec 3> large.pt; echo began; await paused
        head -c 24m /dev/zero >&3 &
        exec 3>&-; await stale; test -e flags/STOP; wait $!"""
    task = start(site, script)
    task.until_printed("began")
    with shared.paused():
        (shared.on_server / "run/flags/STOP").touch()
        site.flag("paused")
        time.sleep(45)
        site.flag("stale")
        time.sleep(30)
    task.succeeds()
    assert (shared.on_server / "run/large.pt").stat().st_size == 24 * MIB


@pytest.mark.long
def test_store_without_symlinks_keeps_only_the_closed_overflow(site, shared):
    with pytest.raises(OSError, match="not implemented"):
        (site.store / "link").symlink_to("target")
    (site.base / "data").write_bytes(data := os.urandom(24 * MIB))
    site.config.write_text('[[rules]]\npath = "kept.pt"\npersist = "never"\n')
    script = """cp "$SHARED/data" kept.pt
        { cat "$SHARED/data"; echo stalls >&2; await never; } | tee torn.pt > /dev/null"""
    task = start(site, script)
    task.until_printed("stalls")
    task.kill_all()
    site.start("true", "--mountpoint", str(site.store), node="b").succeeds()
    (file,) = site.store.glob(".ckptfs-tier/overflow-*/*.data")
    assert (file.parent / "unsaved/kept.pt").read_bytes() == data


@pytest.mark.long
@pytest.mark.parametrize(("shared", "fits"), [(0o755, True), (0o775, False)], indirect=["shared"])
def test_store_with_fixed_modes_has_an_overflow_unless_others_can_write(site, shared, fits):
    (site.base / "data").write_bytes(data := os.urandom(24 * MIB))
    task = start(site, 'cp "$SHARED/data" last.pt || rm last.pt')
    task.succeeds()
    assert [file.read_bytes() == data for file in site.store.glob("*.pt")] == [True] * fits
    assert ("other users have access" in task.whole_output) != fits
