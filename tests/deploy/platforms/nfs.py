"""The archive and the store are on NFS, the user is not root, and the job keeps the path of its store.

Runs only in the virtual machine, which has the archive in /repo/ckptfs. Its kernel is both the server and the client.
"""

import contextlib
import functools
import os
import shutil
import signal
import socket
import subprocess
from pathlib import Path

import pytest

from tests.support.waiting import wait_until

USER, COLLEAGUE, PROJECT = 1000, 1001, 2000
EXPORT = Path("/export")
SETUP = f"""mkdir -p /export /fsx /var/lib/nfs/v4recovery; touch /var/lib/nfs/etab
ln -s /proc/self/mounts /etc/mtab
echo me:x:{USER}:{USER}::/nonexistent:/bin/sh >> /etc/passwd
mount -t tmpfs -o mode=755 export /export; mv /repo/ckptfs /export
install -d -o {USER} -g {PROJECT} -m 2750 /export/me
mount -t nfsd nfsd /proc/fs/nfsd
exportfs -i -o rw,fsid=0,root_squash,no_subtree_check 127.0.0.1:/export
rpc.mountd -N 2 -N 3; rpc.nfsd -N 3 --grace-time 10 4
mount -t nfs4 -o vers=4.2 127.0.0.1:/ /fsx
"""
# It saves in place and loads the highest step. Its first start stalls inside the third save.
TRAIN = """
import ctypes, os, sys
direct_bytes = ctypes.c_int64.in_dll(ctypes.CDLL(None), "ckptfs_direct_bytes")
os.chdir(sys.argv[1])
names = "model.bin", "optimizer.bin"
start = max((int(name[5:]) for name in os.listdir() if name.startswith("step_")), default=0)
if start:
    for name in names:
        assert open(f"step_{start}/{name}", "rb").read() == bytes([start]) * (2 << 20)
    print("resumed", start, os.readlink("latest"))
for step in range(start + 1, 5):
    os.mkdir(f"step_{step}")
    for name in names:
        if (start, step, name) == (0, 3, "optimizer.bin"):
            print(os.getpid(), flush=True)
            input()
        before = direct_bytes.value
        with open(f"step_{step}/{name}", "wb") as file:
            file.write(bytes([step]) * (2 << 20))
        assert direct_bytes.value - before > 1 << 20, "not in the direct lane"
    os.symlink(f"step_{step}", "latest.tmp")
    os.rename("latest.tmp", "latest")
    if (start, step) == (0, 2):
        input()
"""


@pytest.fixture(scope="module", autouse=True)
def _nfs() -> None:
    assert Path("/repo/ckptfs").is_dir(), "changes its machine: run `tests/run.sh --platforms nfs`"
    subprocess.run(["sh", "-ec", SETUP], check=True)


def start(user: int, *command: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        command,
        user=user,
        group=user,
        extra_groups=[PROJECT],
        umask=0o027,
        cwd="/fsx",
        env={"PATH": "/usr/bin", "HOME": "/nonexistent"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def lose_node() -> None:
    """Kills all processes of the user at once, and erases the user's files in memory."""
    pids = []
    for status in Path("/proc").glob("[0-9]*/status"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if f"Uid:\t{USER}\t" in status.read_text():
                pids.append(int(status.parent.name))
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
    subprocess.run(["umount", "-acil", "-t", "fuse.ckptfs"], check=True)
    shutil.rmtree(f"/dev/shm/ckptfs-{USER}")
    shutil.rmtree(f"/tmp/ckptfs-{USER}", ignore_errors=True)


@pytest.mark.parametrize("victim", ["job", "node"])
def test_job_resumes_after_a_death_inside_a_save(victim):
    store, on_server = f"/fsx/me/{victim}", EXPORT / "me" / victim
    line = f"/fsx/ckptfs/bin/ckptfs run --durable {store} --mountpoint {store} --".split()
    line += ["python3", "-Sc", TRAIN, store]
    start(USER, "mkdir", store).communicate()
    with start(USER, *line) as job:
        latest = on_server / "latest"
        wait_until(
            lambda: job.poll() is not None or latest.resolve().name == "step_2", "the upload", 0.5
        )
        print(file=job.stdin, flush=True)
        pid = int(job.stdout.readline())
        if victim == "job":
            os.kill(pid, signal.SIGKILL)
        else:
            lose_node()
    assert job.returncode == (128 + signal.SIGKILL if victim == "job" else -signal.SIGKILL)

    job = start(USER, *line)
    assert (job.communicate()[0], job.returncode) == ("resumed 2 step_2\n", 0)
    model, _ = start(COLLEAGUE, "cat", f"{store}/latest/model.bin").communicate()
    assert model == "\4" * (2 << 20)
    info = (on_server / "step_4/model.bin").stat()
    assert (info.st_uid, info.st_gid, info.st_mode) == (USER, PROJECT, 0o100640)


def become_node(rank: int) -> None:
    """Gives this process its own name, memory and cache of NFS, and makes it the user."""
    os.unshare(os.CLONE_NEWNS | os.CLONE_NEWUTS)
    socket.sethostname(f"node{rank}")
    mounts = """mount -t tmpfs shm /dev/shm; mount -t tmpfs tmp /tmp
        mount -t nfs4 -o vers=4.2,nosharecache 127.0.0.1:/ /fsx"""
    subprocess.run(["sh", "-ec", mounts], check=True)
    os.setgroups([PROJECT])
    os.setgid(USER)
    os.setuid(USER)


def test_nodes_with_their_own_caches_meet_and_upload():
    start(USER, "mkdir", "/fsx/me/team").communicate()
    run = (
        "/fsx/ckptfs/bin/ckptfs run --over /fsx/me/team --size 128MiB --listen 127.0.0.1 --nodes 3"
    )
    save = """cd /fsx/me/team; mkdir -p step_1; yes $0 | head -c 10M > step_1/rank_$0.bin
        until [ -e step_1/rank_$((($0 + 1) % 3)).bin ]; do sleep 0.2; done"""
    jobs = [
        subprocess.Popen(
            [*run.split(), f"--node-rank={rank}", "--", "sh", "-ec", save, str(rank)],
            env={"PATH": "/usr/bin", "HOME": "/nonexistent"},
            preexec_fn=functools.partial(become_node, rank),
        )
        for rank in range(3)
    ]
    assert [job.wait() for job in jobs] == [0, 0, 0]
    for rank in range(3):
        stored = EXPORT / f"me/team/step_1/rank_{rank}.bin"
        assert stored.read_text() == f"{rank}\n" * (5 << 20)
