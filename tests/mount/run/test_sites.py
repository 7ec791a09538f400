"""One unchanged batch script trains and resumes at each simulated site, as a user without root.

Each node has its own mounts, processes, address and /dev/shm. The site has a network of its own.
"""

import contextlib
import shlex
import shutil
import subprocess
import sysconfig
import tempfile
from pathlib import Path

import pytest

from tests.mount.run.node.test_containers import UID
from tests.mount.run.node.test_containers import account as account
from tests.mount.run.tasks.test_tasks import cray, srun
from tests.mount.run.test_alone import HOURLY
from tests.support.harness import DROP_OTHER_MOUNTS, REPO_ROOT
from tests.support.seccomp import RHEL_8, without
from tests.support.waiting import PROGRAM_S, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.services]
long = pytest.mark.long

BARE, FLAGS = "ckptfs: running on the bare directory", "--nodes COUNT --node-rank RANK"
HELPERS = """cd run; all() { touch $FLAGS/$1.$ME; until [ $(ls $FLAGS/$1.* | wc -l) = $RANKS ]; do sleep 0.05; done; }
    save() { mkdir -p step_$1; yes $1 | head -c 2000000 > step_$1/rank_$2.data; }
"""
TRAIN = """if mountpoint -q .; then echo on-mount; else echo on-bare; fi
    if last=$(ckptfs latest -q .); then step=$(head -n1 $last/rank_$ME.data); else [ $? = 1 ]; step=0; fi
    all loaded; step=$((step + 1)); save $step $ME; all saved
    if [ $ME = 0 ]; then ckptfs persist -q step_$step; ckptfs wait step_$step .; fi
    echo trained to $step; all ended
"""


def lacking(*features):
    return f"KERNEL={shlex.quote(shlex.join(without(*features)))}"


# commands of root on a node
NO_DEVICE = """mount -t tmpfs -o mode=755 none /dev; mkdir /dev/shm; mount --bind /run/shm /dev/shm
    mknod -m 666 /dev/null c 1 3; mknod -m 666 /dev/urandom c 1 9"""
NO_NAMESPACES = lacking("user_namespaces")
UBUNTU_24 = f"""{lacking("mount")}; cp /proc/sys/kernel/random/boot_id /run; mount -t tmpfs none /proc/sys/kernel
    install -D /run/boot_id /proc/sys/kernel/random/boot_id
    echo 1 > /proc/sys/kernel/apparmor_restrict_unprivileged_userns"""
SMALL_SHM = "mount -t tmpfs -o size=64m none /dev/shm"
FULL_SHM = "mount -t tmpfs -o size=1m none /dev/shm; fallocate -l 1m /dev/shm/other"
CLOSED_SHM = "mount -t tmpfs -o ro none /dev/shm"
_RULE = "ip rule add pref 9 table local 2> /dev/null && ip rule del pref 0 && ip rule add pref 1"
REJECTS = f"{_RULE} to $CKPTFS_LISTEN dport 25000-29000 prohibit"
DROPS = f"{_RULE} from $CKPTFS_LISTEN sport 25000-29000 blackhole"


def ranks_only(layout, rank):
    return {"WORLD_SIZE": len(layout), "RANK": rank}


def no_variables(layout, rank):
    return {}


class Site:
    """Runs one job at a time. All its ranks append to one output."""

    def __init__(self, account, stack):
        self.base, self.run = account.base, account.store / "run"
        self._memory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
        network = ["unshare", "--net", "sh", "-c", "ip link set lo up; echo; exec cat"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self._network = stack.enter_context(subprocess.Popen(network, **pipes))
        self._network.stdout.readline()
        self._nodes, self._jobs = [], 0
        stack.callback(self.kill)

    @property
    def output(self):
        return (self.base / "output").read_text()

    def submit(self, layout, faults=None, *, launcher=srun, script=TRAIN, options=""):
        """*layout*: the node of each rank. *faults*: by node."""
        self._jobs += 1
        (self.base / "job").write_text(HELPERS + script)
        (self.base / "output").write_text("")
        tasks = {}
        for rank, node in enumerate(layout):
            variables = launcher(layout, rank) | {"ME": rank, "RANKS": len(layout)}
            variables |= dict.fromkeys(variables.keys() & {"SLURM_JOB_ID", "PBS_JOBID"}, self._jobs)
            words = shlex.join(f"{name}={value}" for name, value in variables.items())
            line = f"env {words} ckptfs run --over run {options} -- sh -e ../job"
            tasks.setdefault(node, []).append(f'{line} & pids="$pids $!"\n')
        self._nodes = [
            self._boot(node, (faults or {}).get(node, ""), "".join(tasks[node])) for node in tasks
        ]
        return self

    def _boot(self, node, fault, tasks):
        machine = f"""{DROP_OTHER_MOUNTS}; mount -t tmpfs none /run; mkdir -pm 1777 $MEMORY /run/shm $FLAGS
            mount --bind $MEMORY /run/shm; mount --bind /run/shm /dev/shm; hostname {node}
            mknod -m 666 /run/fuse c 10 229; mount --bind /run/fuse /dev/fuse
            echo user:x:{UID}:{UID}::/:/bin/sh > /run/passwd; mount --bind /run/passwd /etc/passwd
            mount --bind -r "$1" source; mount --bind -r "$2" libraries; cd store
            {fault}
            $KERNEL setpriv --reuid {UID} --regid {UID} --clear-groups sh -c "$3" """
        isolated = f"nsenter -t {self._network.pid} --net unshare --mount --uts --pid --kill-child --mount-proc sh -ec"
        tasks += "for pid in $pids; do wait $pid || status=$?; done; exit $status"
        env = {
            "PATH": f"{self.base}/env/bin:/usr/bin:/usr/sbin:{Path(shutil.which('etcd')).parent}",
            "MEMORY": self._memory / node,
            "FLAGS": self.base / f"flags-{self._jobs}",
            "CKPTFS_LISTEN": f"127.0.0.{ord(node)}",
        }
        if "RANKS=1 " in tasks:  # the setting would make a single node a cluster
            del env["CKPTFS_LISTEN"]
        with open(self.base / "output", "ab") as output:
            command = [
                *isolated.split(),
                machine,
                "sh",
                REPO_ROOT,
                sysconfig.get_path("purelib"),
                tasks,
            ]
            return subprocess.Popen(command, env=env, cwd=self.base, stdout=output, stderr=output)

    def wait(self, *, fails=False):
        """Returns the lines of the output, without the notices of a slow machine."""
        for node in self._nodes:
            assert bool(node.wait(PROGRAM_S)) == fails, self.output
        return [line for line in self.output.splitlines() if "ckptfs: waiting" not in line]

    def kill(self):
        print(self.output)
        for node in self._nodes:
            if node.poll() is None:
                # all processes of a node have ended before its first one does
                first = Path(f"/proc/{node.pid}/task/{node.pid}/children").read_text().split()
                subprocess.run(["sh", "-c", 'kill -9 "$@"', "sh", *first], check=False)
        for node in self._nodes:
            node.wait(PROGRAM_S)

    def kill_after(self, layout, script):
        """Kills a job whose first rank has run a script. A rule keeps its second save in RAM."""
        (self.base / "rules.toml").write_text(HOURLY)
        script = f"{TRAIN}if [ $ME = 0 ]; then {script}; echo ready; fi; sleep 600"
        self.submit(layout, script=script, options="--config ../rules.toml")
        wait_until(lambda: "ready\n" in self.output, "the saves")
        self.kill()


@pytest.fixture
def site(account):
    with contextlib.ExitStack() as stack:
        yield Site(account, stack)


# the node of each rank, the launcher, the faults, and why the job gets no mount
SITES = {
    "ordinary": ("ab", srun, {}, ""),
    "rhel-8": ("aab", srun, dict.fromkeys("ab", lacking(*RHEL_8)), ""),
    "cray": ("aabb", cray, {}, ""),
    "small-shm-alone": ("a", srun, {"a": SMALL_SHM}, ""),
    "unknown-launcher": ("aab", ranks_only, {}, FLAGS),
    "pod": ("a", no_variables, {"a": NO_DEVICE}, "/dev/fuse does not exist"),
    "one-without-device": ("ab", srun, {"b": NO_DEVICE}, "on node b, /dev/fuse does not exist"),
    "no-namespaces": (
        "aab",
        cray,
        dict.fromkeys("ab", NO_NAMESPACES),
        "fusermount3: ckptfs run --durable /",
    ),
    "ubuntu-24": ("ab", srun, {"a": UBUNTU_24}, "on node a, AppArmor restricts"),
    "small-shm": ("ab", srun, {"b": SMALL_SHM}, "on node b, only 64 MiB are free"),
    "full-shm": ("aa", srun, {"a": FULL_SHM}, "only 0 MiB are free"),
    "closed-shm": ("abb", srun, {"b": CLOSED_SHM}, "Read-only file system"),
    "first-rejects": ("ab", srun, {"a": REJECTS}, "on node b, node a is unreachable"),
    "last-drops": ("abc", srun, {"c": DROPS}, "on node a, node c is unreachable"),
}


@pytest.mark.parametrize(
    "name",
    [name if name == "one-without-device" else pytest.param(name, marks=long) for name in SITES],
)
def test_one_script_trains_and_resumes_at_each_site(site, name):
    layout, launcher, faults, cause = SITES[name]
    for step in (1, 2):
        first, *lines = site.submit(layout, faults, launcher=launcher).wait()
        assert lines.count(f"trained to {step}") == len(layout)
        assert lines.count("on-bare" if cause else "on-mount") == len(layout)
        if cause:
            assert first.startswith(f"{BARE} {site.run}, without a mount") and cause in first
            assert lines[-1] == first.replace("running", "this job ran", 1)
        else:
            assert first.startswith(f"ckptfs: serving {site.run} on {len(set(layout))} node")
            assert f"get {'1' if 'b' in layout else 'no'} replica and are uploaded" in first
    assert [path.read_text()[-2:] for path in site.run.glob("step_2/*")] == ["2\n"] * len(layout)
    assert not list(site.run.glob(".ckptfs-tier/jobs-*/*"))


SECOND_SAVE = "for rank in $(seq 0 $((RANKS - 1))); do save 2 $rank; done"


@long
@pytest.mark.parametrize(("before", "after"), [("a", "a"), ("ab", "ca")])
def test_newer_save_in_ram_stops_a_job_without_a_mount(site, before, after):
    site.kill_after(
        before, SECOND_SAVE + "; ckptfs wait --until replicated step_2" * (before != "a")
    )
    site.submit(after, {after[0]: NO_DEVICE}).wait(fails=True)
    assert "such as step_2/rank_" in site.output and "on-bare" not in site.output
    first, *lines = site.submit(before).wait()
    assert first.startswith("ckptfs: serving") and "trained to 3" in lines


@long
@pytest.mark.parametrize("layout", ["a", "ab"])
def test_killed_job_whose_saves_are_stored_stops_no_job(site, layout):
    site.kill_after(layout, "echo {} > progress.json; exec 5> train.log; echo loss >&5")
    assert {"on-bare", "trained to 2"} <= {*site.submit(layout, {"a": NO_DEVICE}).wait()}
    # the `wait` of the other rank may have uploaded both files
    outputs = site.run / "progress.json", site.run / "train.log"
    is_stored = all(path.exists() and path.stat().st_size for path in outputs)
    assert ("does not see the RAM of the last start" in site.output) != is_stored
    assert {"on-mount", "trained to 3"} <= {*site.submit(layout).wait()}


@long
def test_ram_that_a_later_job_has_passed_stops_no_job(site):
    site.kill_after("a", SECOND_SAVE)
    assert "trained to 2" in site.submit("b", {"b": NO_DEVICE}).wait()
    assert "trained to 3" in site.submit("a", {"a": NO_DEVICE}).wait()
    assert {"on-mount", "trained to 4"} <= {*site.submit("a").wait()}


@long
@pytest.mark.parametrize(
    ("options", "text"),
    [("--size 900TiB", "choose a smaller --size"), ("--require-passthrough", "needs a mount")],
)
def test_wrong_options_are_refused_without_a_mount_too(site, options, text):
    site.submit("ab", {"b": NO_DEVICE}, options=options).wait(fails=True)
    assert text in site.output and "on-bare" not in site.output


@long
def test_job_without_a_mount_names_the_host_and_has_a_status(site):
    site.submit("ab", {"b": NO_DEVICE}, launcher=cray).wait()
    assert "because on node b, /dev/fuse" in site.output
    site.submit("a", {"a": NO_DEVICE}, script="ckptfs status .", options="--read-only").wait()
    assert "no job has had a mount" in site.output and "unknown" not in site.output


@long
def test_wait_for_replicas_on_one_node_waits_for_the_store(site):
    site.submit("a", script="save 1 0; ckptfs wait --until replicated .; ckptfs latest .").wait()
    assert "step_1 (durable" in site.output


@long
def test_reader_runs_without_a_mount_and_keeps_its_status(site):
    site.run.mkdir()
    site.submit("a", {"a": NO_DEVICE}, script="echo read; exit 3", options="--read-only")
    first, *lines = site.wait(fails=True)
    assert first.startswith(BARE) and "read" in lines and not list(site.run.iterdir())


@long
@pytest.mark.parametrize("layout", ["aa", "ab"])
def test_launcher_without_variables_is_told_the_flags(site, layout):
    site.submit(layout, launcher=no_variables)
    assert wait_until(lambda: FLAGS in site.output, "the flags")


@long
def test_memory_that_fills_up_after_a_kill_stops_no_job(site):
    (memory := site._memory / "a").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "none", memory], check=True)
    try:
        site.submit("a", script="save 1 0; ckptfs wait -q .; echo ready; sleep 600")
        wait_until(lambda: "ready\n" in site.output, "the upload")
        site.kill()
        with pytest.raises(OSError, match="No space"):
            (memory / "other").write_bytes(bytes(65 << 20))
        assert {"on-bare", "trained to 2"} <= {*site.submit("a").wait()}
    finally:
        site.kill()
        subprocess.run(["umount", "-l", memory], check=True)
