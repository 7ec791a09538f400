"""A job with default settings and without root saves, however little memory is left for its files."""

import os
import shutil
import subprocess
import time

import pytest

from tests.mount.daemon.test_charges import JobCgroup
from tests.mount.run.node.test_containers import MAPPED_ROOT, UID, account  # noqa: F401 a fixture
from tests.support.local_disk import LoopDisk, ThinDisk
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.mount

MIB = 1 << 20
HELPERS = f"""
import errno, glob, json, os, random, shutil, subprocess, time
from concurrent.futures import ThreadPoolExecutor
MIB = 1 << 20
def blocks(name, mib):
    noise = random.Random(name).randbytes(MIB - 4)
    return (number.to_bytes(4) + noise for number in range(mib))
def save(name, mib):
    with open(name, "wb") as file:
        file.writelines(blocks(name, mib))
def check(name, mib, tail=b""):
    with open(name, "rb") as file:
        assert all(file.read(MIB) == block for block in blocks(name, mib)), name
        assert file.read() == tail, name
def fails(name, mib):
    try:
        save(name, mib)
    except OSError as error:
        os.unlink(name)
        return error.errno == errno.ENOSPC
def ckptfs(*words):
    return subprocess.check_output(["ckptfs", *words, "."])
def status():
    return json.loads(ckptfs("status", "--json"))
def warns(*parts):
    return any(all(part in text for part in parts) for text in status()["warnings"])
def until(condition):
    end_s = time.monotonic() + {DEADLINE_S}
    while not condition():
        assert time.monotonic() < end_s, status()
        time.sleep(0.05)
def fill_shm():
    subprocess.run("cat /dev/zero >> /dev/shm/other", shell=True, stderr=subprocess.DEVNULL)
"""


@pytest.fixture
def run(account):  # noqa: F811
    def run(job, *, shm_mib=64, before="", after=""):
        """Runs the Python code *job* under ckptfs, and then *after* on the bare directory."""
        (account.base / "job.py").write_text(HELPERS + job)
        (account.base / "after.py").write_text(HELPERS + after)
        script = f"""mount -t tmpfs -o size={shm_mib}m none /dev/shm
            {before}
            ckptfs run --over . -- python3 ../job.py; python3 ../after.py
            ! ls .ckptfs-tier | grep overflow"""
        return account.run(f"{MAPPED_ROOT} $JOB", script)

    return run


def test_files_above_the_memory_go_through_the_store(run):
    job = """
assert shutil.disk_usage(".").total == shutil.disk_usage("..").total
for step in range(4):
    save(f"step_{step}.pt", 12)
ckptfs("wait")
assert not warns("did not fit")
names, sizes = [f"rank{rank}.pt" for rank in range(8)], [70, 1, 30, 2, 9, 0, 20, 5]
list(ThreadPoolExecutor(8).map(save, names, sizes))
list(map(check, names, sizes))
ckptfs("wait")
with open("rank0.pt", "ab") as file:
    file.write(b"tail")
assert warns("did not fit", "/dev/shm leaves"), status()
"""
    run(job, after='check("rank0.pt", 70, b"tail"); check("rank2.pt", 30); check("step_0.pt", 12)')


@pytest.mark.long
def test_job_saves_while_another_program_fills_shm(run):
    job = """
save("first.pt", 4)
size_bytes = status()["arena"]["size_bytes"]
for number in range(300):
    if number % 10 == 0:
        fill_shm()
    os.mkdir(f"{number:0200}")
save("second.pt", 8)
ckptfs("wait")
check("first.pt", 4)
assert status()["arena"]["size_bytes"] < size_bytes / 4
os.unlink("/dev/shm/other")
until(lambda: status()["arena"]["size_bytes"] > size_bytes * 0.8)
"""
    run(job, after='check("second.pt", 8); assert len(glob.glob("0*")) == 300')


@pytest.fixture
def cgroup():
    group = JobCgroup()
    try:
        (group.path / "task").mkdir(parents=True)
    except OSError as error:
        pytest.skip(f"cannot create a cgroup: {error}")
    try:
        if not group._limit.exists():
            pytest.skip("new cgroups have no memory controller")
        group._limit.write_text(str(768 * MIB))
        os.chown(group.path / "task/cgroup.procs", UID, UID)
        if not group.is_v1:
            pytest.skip("a user cannot enter a cgroup of version 2")
        yield group.path / "task"
    finally:
        wait_until(lambda: not (group.path / "task/cgroup.procs").read_text(), "the job's end")
        (group.path / "task").rmdir()
        group.path.rmdir()


def test_uploaded_files_give_way_under_an_enforced_limit(cgroup, run):
    job = f"""
def is_free(mib):
    stat = dict(map(str.split, open("{cgroup}/memory.stat")))
    return int(stat["rss"]) + int(stat["shmem"]) < (768 - mib) * MIB
for step in range(8):
    save(f"step_{{step}}.pt", 40)
ckptfs("wait")
tensors = []
for _ in range(6):
    until(lambda: is_free(120))
    tensors.append(b"x" * (75 * MIB))
save("large.pt", 260)
check("step_0.pt", 40)
assert warns("did not fit", "the job's memory limit leaves"), status()
"""
    run(job, shm_mib=2048, before=f"echo 0 > {cgroup}/cgroup.procs", after='check("large.pt", 260)')


@pytest.mark.long
def test_full_store_and_full_memory_end_in_an_error(run):
    before = "mount -t tmpfs -o size=8m none ../other; cd ../other; export CKPTFS_FULL_WAIT_S=2"
    job = """
assert fails("large.pt", 70)
assert warns("has failed", "/dev/shm leaves", "need at least") and warns("cannot take"), status()
save("small.pt", 1)
"""
    run(job, before=before, after='check("small.pt", 1)')


@pytest.mark.long
def test_df_follows_the_space_of_the_store(run):
    before = "mount -t tmpfs -o size=500m none ../other; cd ../other; cp ../*.py .; mkdir d; cd d"
    job = """
assert shutil.disk_usage(".").free > 490 * MIB
save("../beside.pt", 50)
until(lambda: 440 * MIB < shutil.disk_usage(".").free <= 450 * MIB)
assert b"do not fit" in subprocess.run("ckptfs prefetch old.pt", shell=True, capture_output=True).stderr
"""
    run(job, before=f"{before}; truncate -s 100m old.pt")


@pytest.mark.long
def test_writer_does_not_wait_for_its_own_earlier_file(run):
    job = """
with open("first.pt", "wb", 0) as first, open("second.pt", "wb", 0) as second:
    first.writelines(blocks("first.pt", 28))  # it is now expected to take all memory
    for block in blocks("second.pt", 4):
        first.write(b"x")
        second.write(block)
assert warns("did not fit"), status()
"""
    run(job, after='check("first.pt", 28, b"xxxx"); check("second.pt", 4)')


@pytest.mark.long
def test_files_that_stay_in_memory_do_not_stop_a_save(account, run):  # noqa: F811
    (account.base / "rules.toml").write_text('[[rules]]\npath = "pinned.pt"\npin = true\n')
    before = f"export CKPTFS_CONFIG={account.base}/rules.toml CKPTFS_FULL_WAIT_S=10"
    job = 'save("pinned.pt", 28); save("a.pt", 20); assert warns("had to wait", "/dev/shm leaves")'
    run(job, before=before, after='check("a.pt", 20); check("pinned.pt", 28)')


@pytest.mark.long
def test_start_in_a_full_shm_is_explained(run):
    before = """head -c 64m /dev/zero > /dev/shm/other
        ckptfs run --over . -- echo began 2>&1 | grep 'only 0 MiB are free.*CKPTFS_RUN_DIR'
        truncate -s -13m /dev/shm/other"""
    run('save("a.pt", 8)', before=before, after='check("a.pt", 8)')


# Few kernels have quotas on a tmpfs. This reports one of 64 MiB, but does not enforce it.
QUOTA_C = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <sys/quota.h>
#include <sys/statvfs.h>
#include <sys/syscall.h>
unsigned geteuid(void);
long syscall(long number, long a, long b, long c, long d, long e, long f) {
    struct statvfs vfs;
    if (number != SYS_quotactl_fd || (unsigned)b != QCMD((unsigned)Q_GETQUOTA, USRQUOTA) || c != geteuid())
        return ((long (*)(long, ...))dlsym(RTLD_NEXT, "syscall"))(number, a, b, c, d, e, f);
    if (fstatvfs(a, &vfs)) return -1;
    *(struct if_dqblk *)d = (struct if_dqblk){
        .dqb_bhardlimit = (64 << 20) / QIF_DQBLKSIZE, .dqb_curspace = (vfs.f_blocks - vfs.f_bfree) * vfs.f_frsize};
    return 0;
}
"""


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("gcc"), reason="needs gcc")
def test_files_stay_below_the_users_quota_on_shm(account, run):  # noqa: F811
    library = account.base / "quota.so"
    command = ["gcc", "-shared", "-fPIC", "-xc", "-", "-o", library]
    subprocess.run(command, input=QUOTA_C, text=True, check=True)
    before = f"""export LD_PRELOAD={library}; head -c 64m /dev/zero > /dev/shm/other
        ckptfs run --over . -- echo began 2>&1 | grep 'only 0 MiB are free'
        truncate -s 20m /dev/shm/other"""
    job = """
with open("large.pt", "wb") as file:
    for block in blocks("large.pt", 70):
        file.write(block)
        assert shutil.disk_usage("/dev/shm").used < 64 * MIB
assert warns("did not fit", "/dev/shm leaves"), status()
"""
    run(job, shm_mib=1024, before=before, after='check("large.pt", 70)')


@pytest.mark.long
def test_file_that_fits_into_the_store_once_is_stored(run):
    job = """
save("large.pt", 70)
check("large.pt", 70)
ckptfs("wait")
"""
    run(
        job,
        before=small_store(100),
        after='check("large.pt", 70); assert os.stat("large.pt").st_nlink == 1',
    )


def small_store(mib):
    return f"mount -t tmpfs -o size={mib}m none ../other; cd ../other"


@pytest.mark.long
def test_change_of_an_overflowed_file_spares_its_stored_version(run):
    job = """
with open("large.pt", "wb") as file:
    reader = open("large.pt", "rb")  # so it stays in the overflow
    file.writelines(blocks("large.pt", 70))
ckptfs("wait")
stored = open("/dev/shm/bare/large.pt", "rb")
assert os.fstat(stored.fileno()).st_nlink == 2
with open("large.pt", "ab") as file:
    file.write(b"tail")
    file.flush()
    assert os.fstat(stored.fileno()).st_size == 70 * MIB
"""
    before = f"{small_store(180)}; mkdir /dev/shm/bare; mount --bind . /dev/shm/bare"
    run(
        job,
        before=before,
        after='check("large.pt", 70, b"tail"); assert not glob.glob(".*conflict*")',
    )


@pytest.mark.long
def test_overflow_goes_on_after_the_user_shares_the_run(run):
    job = """
save("step_1.pt", 70)
ckptfs("wait")
subprocess.run("chmod -R g+rwX,o+rX /dev/shm/bare", shell=True)
save("step_2.pt", 70)
assert [os.stat(path).st_mode & 0o77 for path in glob.glob("/dev/shm/bare/.*/overflow-*")] == [0]
"""
    run(
        job,
        before="mkdir /dev/shm/bare; mount --bind . /dev/shm/bare",
        after='check("step_2.pt", 70)',
    )


@pytest.mark.long
@pytest.mark.parametrize("mib", [2, 24])
def test_hung_store_does_not_stop_writes_to_memory(site, request, mib):
    disk = LoopDisk(site.base, 128 * MIB)
    request.addfinalizer(disk.close)
    site.store = disk.directory
    site.store.mkdir()
    script = f"""cd "$CKPTFS_DIR"; exec 3> large.pt 4> small.pt; head -c {mib}m /dev/urandom >&3
        echo began; await hung; touch -d yesterday large.pt & sleep 1; echo 1 >&4; echo written; wait"""
    options = "--mountpoint", str(site.store), "--size", "16MiB", "--force-plain"
    task = site.start(script, *options, CKPTFS_FULL_WAIT_S=2)
    task.until_printed("began")
    with disk.frozen():
        site.flag("hung")
        end_s = time.monotonic() + 10
        wait_until(lambda: "written" in task.output or time.monotonic() > end_s, "the write")
        is_written = "written" in task.output
    task.succeeds()
    assert (site.store / "large.pt").stat().st_size == mib * MIB
    assert is_written, "the write has waited for the store"


@pytest.mark.long
@pytest.mark.parametrize("before_mib", [4, 24], ids=["in the move", "after the move"])
def test_writer_learns_that_the_store_has_lost_bytes(site, request, before_mib):
    disk = ThinDisk(site.base, 256 * MIB)
    request.addfinalizer(disk.close)
    site.store = disk.directory
    site.store.mkdir()
    script = f"""cd "$CKPTFS_DIR"; (head -c {before_mib}m /dev/urandom; echo began >&2; await failing
        head -c 24m /dev/urandom || :; sleep 1; echo 1) | dd of=large.pt bs=1M || echo refused
        echo ended; await mended; rm large.pt"""
    options = "--mountpoint", str(site.store), "--size", "16MiB"
    task = site.start(script, *options, CKPTFS_FULL_WAIT_S=2)
    task.until_printed("began")
    disk.lose_writes()
    site.flag("failing")
    task.until_printed("ended\n")
    disk.keep_writes()
    site.flag("mended")
    task.wait()
    assert "refused\n" in task.output


def overflow_files(site):
    return list(site.store.glob(".ckptfs-tier/overflow-*/*.data"))


@pytest.mark.long
def test_overflow_is_private_and_only_exists_when_needed(site):
    (site.base / "data").write_bytes(data := os.urandom(24 * MIB))
    script = """cd "$CKPTFS_DIR"; echo 1 > small; ckptfs wait .; echo began; await large
        exec 3> large.pt; cat "$SHARED/data" >&3; echo written; await close; exec 3>&-
        await again; mkdir d; cp "$SHARED/data" d/kept.pt
        { cat "$SHARED/data"; echo stalls >&2; await never; } | tee torn.pt > /dev/null"""
    site.config.write_text('[[rules]]\npath = "d/kept.pt"\npersist = "never"\n')
    options = "--mountpoint", str(site.store), "--size", "16MiB"
    task = site.start(script, *options)
    task.until_printed("began")
    assert not list(site.store.glob(".ckptfs-tier/overflow-*"))
    site.flag("large")
    task.until_printed("written")
    (file,) = overflow_files(site)
    assert not (file.stat().st_mode | file.parent.stat().st_mode) & 0o077
    site.flag("close")
    wait_until(lambda: not overflow_files(site), "the eviction")
    assert (site.store / "large.pt").read_bytes() == data
    site.flag("again")
    task.until_printed("stalls")
    task.kill_all()
    assert len(overflow_files(site)) == 2
    output = site.start('ckptfs status --json "$CKPTFS_DIR"', *options, node="b").succeeds()
    assert f"rm -r {file.parent}" in output and len(overflow_files(site)) == 1
    assert (file.parent / "unsaved/d/kept.pt").read_bytes() == data


@pytest.mark.long
def test_next_job_on_the_node_uploads_from_the_overflow(site):
    (site.base / "data").write_bytes(data := os.urandom(24 * MIB))
    site.config.write_text('[[rules]]\npath = "large.pt"\npersist = "never"\n')
    options = "--mountpoint", str(site.store), "--size", "16MiB"
    script = (
        'cat "$SHARED/data" > "$CKPTFS_DIR/large.pt"; sync "$CKPTFS_DIR"; echo closed; await never'
    )
    task = site.start(script, *options)
    task.until_printed("closed")
    task.kill_all()
    assert overflow_files(site) and not (site.store / "large.pt").exists()
    site.config.write_text("")
    site.start("true", *options).succeeds()
    assert (site.store / "large.pt").read_bytes() == data
    assert not list(site.store.glob(".ckptfs-tier/overflow-*"))


@pytest.mark.long
@pytest.mark.parametrize("later_work", ["by hand", "job on another node", "idle job"])
def test_outdated_start_keeps_its_unsaved_overflow(site, later_work):
    (site.base / "data").write_bytes(data := os.urandom(24 * MIB))
    options = "--mountpoint", str(site.store), "--size", "16MiB"
    script = """cd "$CKPTFS_DIR"; exec 3> stored.pt 4< stored.pt; cat "$SHARED/data" >&3; exec 3>&-
        ckptfs wait stored.pt; echo uploaded; await refuses
        cat "$SHARED/data" > kept.pt; sync .; echo closed; await never"""
    task = site.start(script, *options)
    task.until_printed("uploaded")
    subprocess.run(["chattr", "+i", site.store], check=True)  # so the second upload fails
    try:
        site.flag("refuses")
        task.until_printed("closed")
        task.kill_all()
    finally:
        subprocess.run(["chattr", "-i", site.store], check=True)
    assert len(overflow_files(site)) == 2 and not (site.store / "kept.pt").exists()
    if later_work == "idle job":
        site.start("true", *options, node="b").succeeds()
    if later_work != "job on another node":
        (site.store / "kept.pt").write_text("later\n")
    else:
        site.start('echo later > "$CKPTFS_DIR/kept.pt"', *options, node="b").succeeds()
    script = 'cd "$CKPTFS_DIR"; grep -x later kept.pt; cmp "$SHARED/data" stored.pt'
    output = site.start(script, *options).succeeds()
    if later_work != "job on another node":  # its save of that name supersedes this one
        (kept,) = task.node.run_dir.glob("*/arena/unsaved/*")
        assert str(kept.parent) in output and kept.name == "kept.pt" and kept.read_bytes() == data
        assert overflow_files(site) == [kept.resolve()]
        task.node.cli("umount", kept.parents[2].name, "--discard", "--force")
    assert not list(site.store.glob(".ckptfs-tier/overflow-*"))
    assert (site.store / "kept.pt").read_text() == "later\n"
    assert (site.store / "stored.pt").read_bytes() == data


@pytest.mark.long
def test_user_overwrites_a_file_that_a_killed_job_has_lent_to_the_store(site, request):
    (site.base / "data").write_bytes(os.urandom(24 * MIB))
    subprocess.run(["mount", "-t", "tmpfs", "-osize=40m,mode=755", "none", site.store], check=True)
    request.addfinalizer(lambda: subprocess.run(["umount", "--lazy", site.store], check=True))
    options = "--mountpoint", str(site.store), "--size", "16MiB"
    script = """cd "$CKPTFS_DIR"; exec 3> lent.pt 4< lent.pt; cat "$SHARED/data" >&3; exec 3>&-
        ckptfs wait lent.pt; echo uploaded; await never"""
    task = site.start(script, *options)
    task.until_printed("uploaded")
    task.kill_all()
    assert (site.store / "lent.pt").samefile(*overflow_files(site))
    site.start("true", *options, node="b").succeeds()
    (site.store / "lent.pt").write_text("later\n")
    output = site.start('grep -x later "$CKPTFS_DIR/lent.pt"', *options).succeeds()
    assert (site.store / "lent.pt").read_text() == "later\n"
    reason = "its link in the overflow has changed too, and looks like an unsaved version"
    request.applymarker(pytest.mark.xfail(reason=reason, strict=True, raises=AssertionError))
    assert "may not be uploaded" not in output


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("etcd"), reason="needs etcd")
def test_nodes_read_the_large_files_of_each_other(site):
    (site.base / "data").write_bytes(data := os.urandom(48 * MIB))
    (site.store / f".ckptfs-tier/overflow-{0:016}").mkdir(parents=True)
    script = """cd "$CKPTFS_DIR"; for step in 1 2 3; do
        mkdir -p step_$step; cat "$SHARED/data" > step_$step/rank{0}.pt; touch "$SHARED/{0}-$step"
        await {1}-$step; cmp "$SHARED/data" step_$step/rank{1}.pt; done"""
    scripts = {"a": script.format(0, 1), "b": script.format(1, 0)}
    for task in site.start_step(scripts, "--mountpoint", str(site.store), "--size", "32MiB"):
        task.succeeds()
    assert [path.read_bytes() == data for path in site.store.glob("step_*/*")] == [True] * 6
    assert not list(site.store.glob(".ckptfs-tier/overflow-*"))
