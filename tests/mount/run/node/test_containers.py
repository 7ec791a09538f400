"""A user without root runs jobs on the path of their store, inside of containers and around them.

The containers are namespaces as Enroot makes them: one user, one group, and no_new_privs.
"""

import json
import os
import shutil
import subprocess
import sys
import sysconfig

import pytest

from tests.mount.run.lib import without_routine
from tests.support.harness import DROP_OTHER_MOUNTS, REPO_ROOT, Mount
from tests.support.waiting import PROGRAM_S

pytestmark = pytest.mark.mount

UID, PROJECT = 4001, 4100
CONTAINER = "unshare --user --map-current-user --mount setpriv --no-new-privs"
MAPPED_ROOT = "unshare --user --map-root-user --mount setpriv --no-new-privs"
RUN = "ckptfs run --size 64MiB"
SAVE = """mkdir step_1; echo 1 > step_1/w.pt; ckptfs wait step_1 > /dev/null
    python3 -c 'import ckptfs; print(*ckptfs.checkpoints("."))'
"""


class Account:
    """A user with an installation of ckptfs. The checkout and its Python may be closed to users."""

    def __init__(self, base):
        self.base, self.store = base, base / "store"
        python = "python{}.{}".format(*sys.version_info)
        package = base / f"env/lib/{python}/site-packages/ckptfs"
        for path in (package, "env/bin", "source", "libraries", "store", "other"):
            (base / path).mkdir(parents=True)
        program = shutil.which(python, path="/usr/bin:/usr/local/bin") or os.path.realpath(
            sys.executable
        )
        (base / "env/bin/python3").symlink_to(program)
        (base / "env/pyvenv.cfg").write_text(f"home = {os.path.dirname(program)}\n")
        shutil.copy(REPO_ROOT / "mount/launcher/ckptfs", base / "env/bin")
        (base / "env/bin/ckptfs").chmod(0o755)
        (package.parent / "libraries.pth").write_text(f"{base}/libraries\n")
        for name in (
            "fs",
            "replicator",
            "mount",
            "mount/launcher/__init__.py",
            "mount/launcher/api.py",
        ):
            (package / os.path.basename(name)).symlink_to(base / "source" / name)
        for name in ("store", "mnt"):
            os.chown(base / name, UID, UID)

    def run(self, line, job="", status=0, shm="50%", limit_s=PROGRAM_S, as_root=":"):
        """Runs a line of the shell in the store, and returns the output. $JOB runs the script *job*."""
        (self.base / "job").write_text(job)
        machine = f"""{DROP_OTHER_MOUNTS}; mount -t tmpfs -o size={shm} none /dev/shm; mount -t tmpfs none /run
            mknod -m 666 /run/fuse c 10 229; mount --bind /run/fuse /dev/fuse
            echo user:x:{UID}:{UID}::/:/bin/sh > /run/passwd; mount --bind /run/passwd /etc/passwd
            mount --bind -r "$1" source; mount --bind -r "$2" libraries
            mount --bind store store; cd store; {as_root}
            setpriv --reuid {UID} --regid {UID} --groups {PROJECT} sh -ec "$3" """
        # all processes and mounts end with the PID namespace
        isolated = "unshare --mount --pid --kill-child --mount-proc sh -ec".split()
        done = subprocess.run(
            [*isolated, machine, "sh", REPO_ROOT, sysconfig.get_path("purelib"), line],
            env={"PATH": f"{self.base}/env/bin:/usr/bin:/bin", "JOB": f"sh -e {self.base}/job"},
            cwd=self.base,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=limit_s,
            check=False,
        )
        assert done.returncode == status, done.stdout
        return without_routine(done.stdout)


@pytest.fixture
def account(_nothing_left):
    node = Mount.prepare()
    yield Account(node.base)
    node.close()


@pytest.mark.parametrize(
    "container", [CONTAINER, pytest.param("", marks=pytest.mark.long)], ids=["container", "host"]
)
def test_job_keeps_the_path_of_its_store(account, container):
    store = account.store
    (account.base / "rules.toml").write_text(
        f'[[rules]]\npath = "{store}/scratch"\npersist = "never"\n'
    )
    facts = "cat old; echo $CKPTFS_DIR; id -u; grep CapPrm /proc/self/status; echo x > scratch\n"
    line = f"echo old > old; {container} {RUN} --config ../rules.toml --over . -- $JOB; find /dev/shm -type f"
    output = account.run(line, facts + SAVE + "ckptfs ls | grep -q step_1; sleep 600 &")
    assert output.split() == ["old", str(store), str(UID), "CapPrm:", "0" * 16, f"{store}/step_1"]
    assert sorted(os.listdir(store)) == [".ckptfs-tier", "old", "step_1"]
    assert json.loads((store / ".ckptfs-tier/owner").read_bytes())["released"]


def test_mapped_root_is_the_same_user(account):
    change = "id -u; stat -c %u last.pt; echo x >> last.pt; ckptfs wait . > /dev/null"
    line = f"umask 077; touch last.pt; {MAPPED_ROOT} {RUN} --over . -- $JOB; {RUN} --over . -- $JOB"
    assert account.run(line, change).split() == ["0", "0", str(UID), str(UID)]
    assert (account.store / "last.pt").read_text() == "x\nx\n"


def test_job_in_a_container_cannot_check_logouts(account):
    starts = [f"{container} {RUN} --over . -- true 2>&1" for container in ("", MAPPED_ROOT)]
    line = "; ".join(f"{start} | grep -c 'cannot check .*RemoveIPC' || true" for start in starts)
    assert account.run(line).split() == ["0", "1"]


def test_commands_work_in_a_container_at_another_path(account):
    job = f"""mkdir ../mnt/run; mount --bind ../mnt/run ../other; cd ../other; {SAVE}
        ckptfs config show . > /dev/null; ckptfs umount . 2>&1 | grep -q 'a bind mount'
        mount -t tmpfs none /dev/shm; ckptfs wait . 2>&1 | grep -q 'bind /dev/shm'"""
    output = account.run(f'{RUN} --durable "$PWD" --mountpoint ../mnt -- {MAPPED_ROOT} $JOB', job)
    assert output == f"{account.base}/other/step_1\n"
    assert (account.store / "run/step_1/w.pt").exists()


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("fakeroot"), reason="needs fakeroot")
def test_command_keeps_fakeroot_and_finds_ckptfs(account):
    line = f"PATH=/usr/bin:/bin; {MAPPED_ROOT} fakeroot ../env/bin/{RUN} --over . -- $JOB"
    assert "libfakeroot" in account.run(line, "touch w.pt; ckptfs wait .; echo $LD_PRELOAD")
    assert (account.store / "w.pt").stat().st_uid == UID


def test_open_files_keep_their_paths_in_a_nested_container(account):
    job = f"exec 3> /dev/shm/file; exec {CONTAINER} readlink /proc/self/fd/3"
    assert account.run(f"{RUN} --over . -- $JOB", job) == "/dev/shm/file\n"


def test_unwritable_directory_is_refused_unless_read_only(account):
    (account.base / "other/w.pt").write_text("theirs\n")
    (account.store / ".ckptfs-tier").mkdir(0o755)
    for directory, named in (("../other", "other"), (".", "store/.ckptfs-tier")):
        output = account.run(f"{RUN} --over {directory} -- echo started", status=1)
        assert output.startswith(f"ckptfs: {account.base / named}: you may not write there")
        assert output.count("\n") == 1 and "--read-only" in output
    assert account.run(f"{RUN} --over ../other --read-only -- cat ../other/w.pt") == "theirs\n"


def test_name_of_the_directory_keeps_its_last_character(account):
    assert "carriage return" in account.run(f"{RUN} --over 'run\r' -- true", status=2)
    job = 'cd "$CKPTFS_DIR"; stat -fc %T .; echo new > w.pt; ckptfs wait .'
    line = f"mkdir run 'run '; echo old > run/w.pt; {RUN} --over 'run ' -- $JOB"
    assert account.run(line, job).startswith("fuse")
    texts = {path.name: (path / "w.pt").read_text() for path in account.store.iterdir()}
    assert texts == {"run": "old\n", "run ": "new\n"}


def test_job_needs_no_room_for_the_lines_of_ckptfs(account):
    line = f"{RUN} --over . -- touch w.pt 2> /dev/full; find /dev/shm -type f; ls"
    assert account.run(line) == "w.pt\n"


def test_site_without_namespaces_is_explained(account):
    forbid = f"echo 1 > /proc/sys/user/max_user_namespaces; exec unshare --map-user={UID} --map-group={UID}"
    for command, status in (
        ("ckptfs doctor", 1),
        (f"{RUN} --durable none -- true", 1),
        (f"{RUN} --over . -- true", 0),
    ):
        assert os.listdir(account.store) == []
        output = account.run(f"{MAPPED_ROOT} $JOB", f"{forbid} {command}", status=status)
        assert "ask the administrator to raise the sysctls user.max_user_namespaces" in output
    assert output.count("\n") == 2 and "--durable" not in output


@pytest.mark.long
def test_job_changes_files_with_the_group_of_a_project(account):
    os.chown(account.store, UID, PROJECT)
    account.store.chmod(0o2770)
    line = f"mkdir old; touch old/w.pt last.pt; {CONTAINER} {RUN} --over . -- $JOB"
    account.run(line, "rm -r old; echo x >> last.pt; echo y > new.pt")
    groups = {path.name: path.stat().st_gid for path in account.store.glob("[!.]*")}
    assert groups == {"last.pt": PROJECT, "new.pt": PROJECT}


PARTS = """import ckptfs, os, pathlib, subprocess, sys, time
def save(step, *parts):
    for part in parts:
        os.makedirs(f"run/{part}", exist_ok=True)
        pathlib.Path(f"run/{part}/w.pt").write_text(step * 200_000)
os.chdir(os.environ["CKPTFS_DIR"])
for step in "123":
    save(step, "actor", "critic")
    subprocess.run(["ckptfs", "wait", "."], check=True)
    time.sleep(3)
critic = open("run/critic/w.pt", "w")
save("4", "actor")
ckptfs.persist("run/actor")  # only a forced cut has half a save
time.sleep(600)
"""


@pytest.mark.long
def test_the_next_job_finds_no_mixture_of_parts_after_the_loss_of_its_node(account):
    run = f'{RUN} --durable "$PWD" --mountpoint ../mnt'
    is_stored = "grep -qs 4 run/actor/w.pt"
    account.run(f"{run} -- python3 ../job & until {is_stored}; do sleep 0.1; done", PARTS)
    output = account.run(f"{run} -- $JOB", 'echo "loaded $(head -qc1 ../mnt/run/*/w.pt)"')
    assert "loaded 33" in output


STEP_FILE = """import ckptfs, os, pathlib, subprocess, time
os.chdir(os.environ["CKPTFS_DIR"])
for step in "1234":
    pathlib.Path("state.json").write_text(step)
    time.sleep(0.05)
    with open("last.pt", "w") as file:
        if step == "4":
            ckptfs.persist("state.json")
        time.sleep(600 if step == "4" else 1)
        file.write(step * 200_000)
    subprocess.run(["ckptfs", "wait", "."], check=True)
    time.sleep(3)
"""


@pytest.mark.long
def test_the_next_job_finds_the_step_file_of_its_weights_after_the_loss_of_its_node(account):
    run = f'{RUN} --durable "$PWD" --mountpoint ../mnt'
    is_stored = "grep -qs 4 state.json && grep -qrs $(date -r state.json +%s%N) .ckptfs-tier/manifests/unfinished"
    account.run(f"{run} -- python3 ../job & until {is_stored}; do sleep 0.1; done", STEP_FILE)
    load = 'echo "loaded $(head -qc1 ../mnt/state.json ../mnt/last.pt)"'
    assert "loaded 33" in account.run(f"{run} -- $JOB", load)


@pytest.mark.long
@pytest.mark.parametrize("keeps", [2, 100])
def test_trainer_with_little_memory_alternates_with_the_bare_directory(account, keeps):
    """A checkpoint has 29 MiB, and the Trainer saves one every two steps."""
    train = f"python3 {account.base}/source/tests/frameworks/jobs/trainer.py"
    line = f"""export TRAINER_WIDTH=320 TRAINER_KEEPS={keeps} HOME={account.base}/mnt; TMPDIR=$HOME
        export TMPDIR; ckptfs run --over . -- $JOB &
        until [ -e $HOME/saved ]; do kill -0 $!; sleep 0.1; done
        kill -STOP -1; kill -KILL -1; wait; ls -d /dev/shm/ckptfs-*/job-*
        {train} . 46 resume; ckptfs run --over . -- {train} . 50 resume
        {train} $HOME/control 50; find /dev/shm -type f | sed s/^/left:/"""
    job = f"{train} . 40; ckptfs wait .; touch $HOME/saved; sleep 600"
    output = account.run(line, job, shm="90m", limit_s=2 * PROGRAM_S)  # four trainings
    print(output)
    runs = [json.loads(text) for text in output.splitlines() if text.startswith('{"weights"')]
    assert [run["started_at"] for run in runs] == [0, 40, 46, 0]
    assert runs[2]["weights"] == runs[3]["weights"]
    assert {*os.listdir(account.store)} == {
        ".ckptfs-tier",
        *os.listdir(account.base / "mnt/control"),
    }
    assert "left:" not in output
