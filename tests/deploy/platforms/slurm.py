"""`ckptfs run` from the archive, under a real Slurm with three nodes, as a user other than root.

Each node has its own network, host name, /tmp and /dev/shm. Run it with `python -m`: it then has new PID,
network and mount namespaces, so that no process and no mount can stay behind.
"""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.network.net import Net
from tests.deploy.platforms import building
from tests.support import harness
from tests.support.waiting import NEVER_S, PROGRAM_S, wait_until

NODES = "abc"
# Not nobody: in a user namespace, the files of all other users have that owner.
USER, PROJECT = 42000, 42001
CONFIGURATION = """
ClusterName=test
SlurmctldHost={host}({net.hub})
SlurmUser=root
AuthInfo=socket={base}/munge/socket
StateSaveLocation={base}/state
SlurmctldPidFile={base}/slurmctld.pid
SlurmdSpoolDir={base}/spool-%n
SlurmdPidFile={base}/slurmd-%n.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
KillWait={kill_s}
SlurmdParameters=config_overrides
SchedulerParameters=sched_interval=1,batch_sched_delay=0
PartitionName=all Nodes=ALL Default=YES
"""
KILL_S = 20
NAMESPACES = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
# The copies of other mounts would keep those from ending. In a shared TMPDIR, the harness would take the directories of
# other test sessions for stale ones, because their processes are not visible.
ISOLATION = """set -e; ip link set lo up; umount -acil -t fuse.ckptfs
mount -t tmpfs -o mode=755 tmpfs /run; mkdir -m 1777 /run/tmp
TMPDIR=/run/tmp "$@"; exit
"""
NODE_SETUP = """set -e; hostname "$1"
mount -t tmpfs tmpfs /dev/shm
mount -t tmpfs tmpfs /tmp; mount --bind "$2" /etc/hosts
mknod -m 666 /dev/shm/fuse c 10 229; mount --bind /dev/shm/fuse /dev/fuse
"""
# Each node saves its part of a step, and waits for the others. The first start of a job then waits for its end.
TRAIN = """set -e
save() {
    mkdir -p "$CKPTFS_DIR/step_$1"; echo "$1" > "$CKPTFS_DIR/step_$1/rank_$SLURM_PROCID.pt"
}
if [ -n "${SLURM_RESTART_COUNT:-}" ]; then
    echo "resumed" $(cat "$CKPTFS_DIR"/step_$2/*) "in $CKPTFS_DIR"; save 3; exit 0
fi
save 1
if [ "$1" = graceful ]; then trap 'save 2; exit 0' TERM; else trap '' TERM; fi
trap 'echo warned' USR1
echo "ready in $CKPTFS_DIR"; set +e
while :; do sleep 0.2; done
"""


# Each of five ranks saves, and reads the files of all. Under MPICH and srun, it first passes a barrier of PMI.
RANK = """set -e; rank=${OMPI_COMM_WORLD_RANK:-$PMI_RANK}
pmi() { if [ "$PMI_FD" ]; then echo "cmd=$*" >&$PMI_FD; read -r -u $PMI_FD; fi; }
pmi init pmi_version=1 pmi_subversion=1; pmi barrier_in
cd "$CKPTFS_DIR"; echo $rank > rank_$rank.pt
for other in 0 1 2 3 4; do until [ -s rank_$other.pt ]; do sleep 0.1; done; done
echo loaded $(cat rank_?.pt) from $(findmnt -no FSTYPE .)
if [ "$1" = crash ]; then [ $rank = 1 ] || sleep infinity; kill -SEGV $$; fi
pmi finalize
"""
# Each of five ranks runs the program $1, saves a large file, and loads that of the next rank.
DIRECT = """set -eo pipefail; rank=${OMPI_COMM_WORLD_RANK:-$PMI_RANK}; next=../$(((rank + 1) % 5))
mkdir "$CKPTFS_DIR/$rank"; cd "$CKPTFS_DIR/$rank"; "$1"
dd if=~/weights of=weights bs=1M status=none; touch saved
until [ -e $next/saved ]; do sleep 0.1; done
dd if=$next/weights bs=1M status=none | cmp - ~/weights
"""
LAUNCHERS = {
    "srun": "srun -n5 --distribution=cyclic --mpi=pmi2 --kill-on-bad-exit",
    "openmpi": "mpirun.openmpi -n 5 --map-by node --bind-to none",
    "mpich": "mpirun.mpich -n 5 -ppn 2",
}


def add_user(base: Path, home: Path) -> None:
    """Adds the user of the jobs, only in this mount namespace."""
    accounts = {
        "passwd": f"me:x:{USER}:{USER}::{home}:/bin/sh\n",
        "group": f"me:x:{USER}:\nproject:x:{PROJECT}:me\n",
    }
    for name, lines in accounts.items():
        (base / name).write_text(lines + Path("/etc", name).read_text())
        subprocess.run(["mount", "--bind", base / name, f"/etc/{name}"], check=True)


def write_hosts(path: Path, net: Net) -> None:
    # torch waits for DNS unless it also finds the IPv6 form of an address
    hosts = "".join(
        f"{address} {name}\n::ffff:{address} {name}6\n" for name, address in net.address.items()
    )
    path.write_text(f"127.0.0.1 localhost\n{hosts}")


class Slurm:
    """munged, slurmctld and a slurmd for each node, with all files below *base*."""

    def __init__(self, base: Path, nodes: str = NODES, kill_s: int = KILL_S) -> None:
        self.shared = base / "fsx"
        self.shared.mkdir()
        subprocess.run(
            ["mount", "--make-shared", "-t", "tmpfs", "-o", "mode=755", "fsx", self.shared],
            check=True,
        )
        self.home = self.shared / "me"
        self.home.mkdir()
        os.chown(self.home, USER, PROJECT)
        self.home.chmod(0o2750)
        add_user(base, self.home)
        self._nodes, self._kill_s = nodes, kill_s
        self._base = base
        self._net = Net(nodes)
        self._daemons: list[subprocess.Popen[bytes]] = []
        self.share(building.unpack_archive(base), "ckptfs")
        self._env = {
            "PATH": f"{self.shared}/bin:/usr/local/bin:/usr/bin:/usr/sbin",
            "SLURM_CONF": f"{base}/slurm.conf",
            "HOME": str(self.home),
        }

    def start(self) -> None:
        base, net = self._base, self._net
        host = os.uname().nodename.partition(".")[0]
        nodes = "".join(
            f"NodeName={name} NodeAddr={net.address[name]} CPUs=4\n" for name in self._nodes
        )
        text = CONFIGURATION.format(host=host, net=net, base=base, kill_s=self._kill_s)
        (base / "slurm.conf").write_text(nodes + text)
        munge = base / "munge"
        munge.mkdir()
        (munge / "key").touch(mode=0o600)
        (munge / "key").write_bytes(os.urandom(128))
        files = {"key-file": "key", "socket": "socket", "pid-file": "pid", "seed-file": "seed"}
        self._daemon("munged", "-F", *(f"--{flag}={munge / name}" for flag, name in files.items()))
        wait_until((munge / "socket").exists, "the start of munged")
        self._daemon("slurmctld", "-D")
        write_hosts(base / "hosts", net)
        for name in self._nodes:
            route = ("ip", "route", "add", "default", "via", net.hub)
            subprocess.run([*net.prefix(name), *route], check=True)
            self._start_node(name)
        self.wait_until_idle()

    def wait_until_idle(self) -> None:
        states, idle = ("sinfo", "-h", "-o", "%D %t"), f"{len(self._nodes)} idle\n"
        wait_until(lambda: self.run(*states).stdout == idle, "idle nodes", 0.5)

    def share(self, directory: Path, name: str) -> None:
        """Shows a directory to all nodes. It is read-only on those that start later."""
        (self.shared / name).mkdir()
        subprocess.run(["mount", "-o", "bind,ro", directory, self.shared / name], check=True)

    def _start_node(self, name: str) -> None:
        namespaces = ("unshare", "--mount", "--uts", "--propagation=slave")
        setup = (
            "sh",
            "-c",
            NODE_SETUP + 'exec slurmd -D -N "$1"',
            "-",
            name,
            f"{self._base}/hosts",
        )
        self._daemon(*self._net.prefix(name), *namespaces, *setup)

    def processes(self, node: str) -> list[int]:
        namespace = Path(self._net.namespace_file(node)).name
        return list(map(int, subprocess.check_output(["ip", "netns", "pids", namespace]).split()))

    def replace_node(self, name: str) -> None:
        """Cuts the power of a node, so that Slurm requeues its job. Then starts it with empty memory."""
        self.power_off(name)
        wait_until(
            lambda: self.run("squeue", "-ho", "%T").stdout == "PENDING\n",
            "the requeue",
            0.5,
            limit_s=NEVER_S,
        )
        self.power_on(name)

    def power_off(self, name: str) -> None:
        """Tells Slurm at once, which would otherwise wait for SlurmdTimeout."""
        self._net.cut(name)
        while pids := self.processes(name):
            for number in (signal.SIGSTOP, signal.SIGKILL):
                for pid in pids:
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, number)
        update = ("scontrol", "update", f"NodeName={name}")
        self.run(*update, "State=DOWN", "Reason=power", as_root=True)

    def power_on(self, name: str) -> None:
        self._net.heal(name)
        self._start_node(name)
        self.run("scontrol", "update", f"NodeName={name}", "State=RESUME", as_root=True)

    def submit(self, line: str, tasks: int = 1) -> Job:
        """Submits a batch job for the first three nodes, with *tasks* on each."""
        options = ("--parsable", "-N3", "--nodelist=a,b,c", "--requeue", "--open-mode=append")
        return Job(
            self,
            self.run(
                "sbatch", *options, f"--ntasks-per-node={tasks}", "--wrap", line
            ).stdout.strip(),
        )

    def _daemon(self, *command: str) -> None:
        with open(self._base / "daemons.log", "ab") as log:
            self._daemons.append(subprocess.Popen(command, env=self._env, stdout=log, stderr=log))

    def run(self, *command: str, as_root: bool = False) -> subprocess.CompletedProcess[str]:
        user = {} if as_root else {"user": USER, "group": USER, "extra_groups": [PROJECT]}
        return subprocess.run(
            command,
            env=self._env,
            cwd=self.home,
            capture_output=True,
            text=True,
            timeout=PROGRAM_S,
            check=False,
            **user,
        )

    def job_line(self, store: Path) -> str:
        """Returns the start of a command line with a mount of a new store."""
        self.run("mkdir", str(store))
        return f"--ntasks-per-node=1 {self.shared}/ckptfs/bin/ckptfs run --size 256MiB --durable {store} --"

    def leftovers(self) -> str:
        """Returns the files and mounts of jobs on the nodes and in the home, except the notes of stores."""
        find = (
            "find /dev/shm .local */.ckptfs-tier/jobs-* -type f ! -path '*/+stores/*';"
            " grep ckptfs:job /proc/mounts; true"
        )
        done = self.run("srun", "-N3", "sh", "-c", find)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def close(self) -> None:
        for daemon in reversed(self._daemons):
            daemon.kill()
            daemon.wait()
        self._net.close()
        subprocess.run(["umount", "--lazy", self.shared], check=True)
        print((self._base / "daemons.log").read_text()[-5000:])


class Job:
    """A batch job. Its output goes to that of the test."""

    def __init__(self, slurm: Slurm, job_id: str) -> None:
        self.id = job_id
        self._slurm = slurm
        self._printed = 0

    def lines(self, start: str | tuple[str, ...]) -> list[str]:
        output = self._slurm.home / f"slurm-{self.id}.out"
        text = output.read_text() if output.exists() else ""
        print(text[self._printed :], end="")
        self._printed = len(text)
        return [line for line in text.splitlines() if line.startswith(start)]

    def _state(self) -> str:
        state = self._slurm.run("squeue", "-h", "-t", "all", "-j", self.id, "-o", "%T")
        self.lines("")
        return state.stdout.strip()

    def _has_ended(self) -> bool:
        return self._state() in ("COMPLETED", "FAILED")

    def wait_for_lines(self, start: str | tuple[str, ...], count: int) -> None:
        wait_until(
            lambda: len(self.lines(start)) >= count or self._has_ended(),
            f"{count} lines {start!r}",
            0.2,
            limit_s=NEVER_S,
        )
        assert len(self.lines(start)) >= count

    def start_again(self) -> None:
        """Waits until it is requeued, and skips Slurm's pause of two minutes."""
        wait_until(lambda: self._state() == "PENDING", "the requeue", 0.5)
        # slurmd refuses a job in the second in which it has revoked the job's last credential
        self._slurm.run("scontrol", "update", f"JobId={self.id}", "StartTime=now+3", as_root=True)

    def wait_for_end(self) -> str:
        """Returns its last state."""
        wait_until(self._has_ended, "the end of the job", 0.5, limit_s=NEVER_S)
        return self._state()


@contextlib.contextmanager
def running_slurm(nodes: str = NODES, kill_s: int = KILL_S) -> Iterator[Slurm]:
    assert os.getppid() == 1, f"needs its own namespaces: run `python -m {__name__}`"
    base = harness.session_base() / "slurm"
    base.mkdir()
    made = Slurm(base, nodes, kill_s)
    try:
        made.start()
        yield made
    finally:
        made.close()


@pytest.fixture(scope="module")
def slurm(_nothing_left: None) -> Iterator[Slurm]:
    with running_slurm() as made:
        yield made


def test_nodes_share_files_and_return_the_status(slurm: Slurm) -> None:
    store = slurm.home / "shared"
    script = """id -un > "$CKPTFS_DIR/$SLURMD_NODENAME"
        [ "$SLURM_PROCID" = 2 ] || exit 0
        until [ -s "$CKPTFS_DIR/a" -a -s "$CKPTFS_DIR/b" ]; do sleep 0.1; done
        cat "$CKPTFS_DIR"/?; exit 7"""
    done = slurm.run("srun", "-N3", *slurm.job_line(store).split(), "sh", "-c", script)
    assert (done.returncode, done.stdout) == (7, "me\n" * 3), done.stderr
    assert sorted(path.name for path in store.glob("?")) == list(NODES)
    assert slurm.leftovers() == ""


@pytest.mark.parametrize(("ending", "step"), [("graceful", 2), ("killed", 1)])
def test_requeued_job_resumes(slurm: Slurm, ending: str, step: int) -> None:
    store = slurm.home / ending
    (slurm.home / "train.sh").write_text(TRAIN)
    job = slurm.submit(f"srun {slurm.job_line(store)} sh train.sh {ending} {step}")
    job.wait_for_lines("ready", 3)
    slurm.run("scancel", "--signal=USR1", job.id)
    job.wait_for_lines("warned", 3)
    wait_until(lambda: len(list(store.glob("step_1/*.pt"))) == 3, "the upload")
    slurm.run("scontrol", "requeue", job.id, as_root=True)
    job.start_again()
    assert job.wait_for_end() == "COMPLETED"
    path = job.lines("ready")[0].removeprefix("ready in ")
    assert job.lines("resumed") == [f"resumed {step} {step} {step} in {path}"] * 3
    assert len(list(store.glob("step_3/*.pt"))) == 3
    left = slurm.leftovers().splitlines()
    assert [path for path in left if ending != "killed" or ".aside-" not in path] == []


@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_tasks_share_the_mounts_of_their_nodes(slurm: Slurm, launcher: str) -> None:
    """In the first start, one rank fails and the others hang, so the launcher must end them."""
    store = slurm.home / launcher
    slurm.run("mkdir", launcher)
    (slurm.home / "rank.sh").write_text(RANK)
    run = f"{slurm.shared}/ckptfs/bin/ckptfs run --size 256MiB --over {store} --"
    line = f"{LAUNCHERS[launcher]} {run} bash rank.sh"
    job = slurm.submit(f"{line} crash || echo stored $(cat {store}/*.pt); {line}", tasks=2)
    assert job.wait_for_end() == "COMPLETED"
    assert job.lines("stored") == ["stored 0 1 2 3 4"]
    assert job.lines("loaded") == ["loaded 0 1 2 3 4 from fuse.ckptfs"] * 10
    assert len(job.lines(f"ckptfs: serving {store} on 3 nodes")) == 2


@pytest.fixture(scope="module")
def lane_probe(slurm: Slurm) -> Path:
    """A program that writes and checks large files, and prints the lane that it has used."""
    source, program = (
        harness.REPO_ROOT / "tests/mount/run/node/busy_program.c",
        slurm.shared / "probe",
    )
    subprocess.run(["cc", "-fPIC", "-pthread", "-o", program, source], check=True)
    return program


@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_tasks_save_and_load_in_the_direct_lane(
    slurm: Slurm, lane_probe: Path, launcher: str
) -> None:
    store = slurm.home / f"direct-{launcher}"
    slurm.run("mkdir", str(store))
    (slurm.home / "weights").write_bytes(weights := os.urandom(8 << 20))
    (slurm.home / "direct.sh").write_text(DIRECT)
    run = f"{slurm.shared}/ckptfs/bin/ckptfs run --size 256MiB --over {store} --"
    line = f"{LAUNCHERS[launcher]} {run} bash direct.sh {lane_probe}"
    job = slurm.submit(line, tasks=2)
    assert job.wait_for_end() == "COMPLETED"
    assert job.lines(("direct", "plain")) == ["direct"] * 5
    assert [path.read_bytes() == weights for path in store.glob("?/weights")] == [True] * 5


@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_benchmark_gives_one_verdict_for_all_tasks(slurm: Slurm, launcher: str) -> None:
    directory = slurm.home / f"bench-{launcher}"
    slurm.run("mkdir", str(directory))
    bench = f"{slurm.shared}/ckptfs/bin/ckptfs bench {directory} --size-mib 10 --rounds 1"
    job = slurm.submit(f"{LAUNCHERS[launcher]} {bench}", tasks=2)
    assert job.wait_for_end() == "COMPLETED"
    output = " ".join(map(str.strip, job.lines("")))  # Open MPI's terminal wraps the lines
    assert "5 tasks on 3 nodes" in output and len(job.lines("verdict: ")) == 1
    assert list(directory.iterdir()) == [] and "bench" not in slurm.leftovers()


def run_isolated(file: str) -> int:
    """Runs the tests of a file in namespaces without a network, and returns pytest's status."""
    tests = [sys.executable, "-m", "pytest", "-q", file, *sys.argv[1:]]
    return subprocess.call([*NAMESPACES, "sh", "-c", ISOLATION, "-", *tests])


if __name__ == "__main__":
    subprocess.run(["slurmd", "--version"], check=True)
    building.release()
    sys.exit(run_isolated(__file__))
