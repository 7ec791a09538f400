"""Runs the deployment files for systemd and Slurm, and the example of a training script that is restarted."""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.frameworks import lib
from tests.support import harness
from tests.support.forking import shell_commands
from tests.support.harness import REPO_ROOT, Mount
from tests.support.services.etcd import EtcdCluster
from tests.support.services.rgw import free_ports
from tests.support.waiting import DEADLINE_S, PROGRAM_S

pytestmark = pytest.mark.mount

DEPLOY = REPO_ROOT / "examples/deploy"


class Manager:
    """Receives notifications like systemd."""

    def __init__(self, directory: Path) -> None:
        self.address = directory / "notify"
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(str(self.address))
        self._socket.settimeout(DEADLINE_S)
        self.received: list[str] = []

    def receive(self) -> None:
        self.received += self._socket.recv(4096).decode().splitlines()

    def wait_for(self, line: str) -> None:
        while line not in self.received:
            self.receive()

    def close(self) -> None:
        self._socket.close()


@pytest.fixture
def prepared() -> Iterator[Mount]:
    mount = Mount.prepare()
    yield mount
    mount.close()


def start(mount: Mount, manager: Manager, *options: str, **env: str) -> subprocess.Popen[bytes]:
    """Starts a mount like ExecStart of the systemd unit."""
    arguments = ["mount", str(mount.path), "--name", mount.name, "--size", "256MiB", "--foreground"]
    return subprocess.Popen(
        [sys.executable, "-m", "mount.cli.main", *arguments, *options],
        env=mount.env | {"NOTIFY_SOCKET": str(manager.address)} | env,
        stderr=subprocess.DEVNULL,
    )


def test_systemd_is_notified_and_stop_waits_for_uploads(prepared: Mount, tmp_path: Path) -> None:
    store = tmp_path / "tier"
    store.mkdir()
    manager = Manager(prepared.base)
    watched = {"WATCHDOG_USEC": "2000000"}
    process = start(prepared, manager, "--durable", f"file://{store}", **watched)
    try:
        manager.wait_for("READY=1")
        assert os.path.ismount(prepared.path)
        assert any(
            line.startswith(f"STATUS=mounted on {prepared.path}") for line in manager.received
        )
        manager.wait_for("WATCHDOG=1")
        worker = prepared.state()["worker_pid"]
        assert b"NOTIFY_SOCKET" not in Path(f"/proc/{worker}/environ").read_bytes()
        (prepared.path / "f").write_bytes(b"x" * 3_000_000)
        process.send_signal(signal.SIGTERM)
        manager.wait_for("STOPPING=1")
        assert process.wait(DEADLINE_S) == 0
        assert (store / "f").stat().st_size == 3_000_000
        assert not os.path.ismount(prepared.path)
        # after a crash, Restart= brings the files back
        again = start(prepared, manager, "--durable", f"file://{store}")
        manager.received.clear()
        manager.wait_for("READY=1")
        again.kill()
        again.wait(DEADLINE_S)
        third = start(prepared, manager, "--durable", f"file://{store}")
        manager.received.clear()
        manager.wait_for("READY=1")
        assert (prepared.path / "f").stat().st_size == 3_000_000
        third.terminate()
        assert third.wait(DEADLINE_S) == 0
    finally:
        manager.close()


def test_systemd_gets_the_reason_of_a_failed_mount(prepared: Mount) -> None:
    manager = Manager(prepared.base)
    process = start(prepared, manager, "--durable", "file:///no/such/directory")
    try:
        assert process.wait(DEADLINE_S) == 1
        manager.receive()
        assert any(line.startswith("STATUS=not mounted: ") for line in manager.received)
    finally:
        manager.close()


class Slurm:
    """Runs Prolog and Epilog like slurmd, with Slurm's variables only and without PATH."""

    def __init__(self, directory: Path, run: Path) -> None:
        self.store = directory / "tier"
        self.store.mkdir()
        self.jobs = run / "ckpt"
        self.run_dir = run / "run"
        self._directory = directory
        command = directory / "ckptfs"
        shell_commands.write_ckptfs(command)
        config = directory / "job.toml"
        config.write_text('size = "256MiB"\n')
        self.settings = {
            "CKPTFS": str(command),
            "CKPTFS_RUN_DIR": str(self.run_dir),
            "CKPTFS_JOBS": str(self.jobs),
            "CKPTFS_JOB_CONFIG": str(config),
        }

    def hook(
        self, name: str, job: int, comment: str = "", nodes: int = 1
    ) -> subprocess.CompletedProcess[str]:
        """Runs Prolog or Epilog with the variables of Slurm 22.05."""
        settings = self._directory / "slurm.env"
        settings.write_text("".join(f"{key}={value}\n" for key, value in self.settings.items()))
        env = {
            "SLURMD_NODENAME": "n1",
            "SLURM_CLUSTER_NAME": "cluster",
            "SLURM_CONF": "/etc/slurm/slurm.conf",
            "SLURM_JOBID": str(job),
            "SLURM_JOB_CPUS_PER_NODE": "2",
            "SLURM_JOB_GID": "65534",
            "SLURM_JOB_ID": str(job),
            "SLURM_JOB_NUM_NODES": str(nodes),
            "SLURM_JOB_PARTITION": "all",
            "SLURM_JOB_RESTART_COUNT": "0",
            "SLURM_JOB_STDIN": "/dev/null",
            "SLURM_JOB_STDOUT": "/home/alice/slurm-%j.out",
            "SLURM_JOB_UID": "65534",
            "SLURM_JOB_USER": "alice",
            "SLURM_JOB_WORK_DIR": "/home/alice",
            "SLURM_NODELIST": "n1",
            "SLURM_SCRIPT_CONTEXT": f"{name}_slurmd",
            "SLURM_UID": "65534",
        }
        env |= {"SLURM_JOB_COMMENT": comment} if comment else {}
        env |= {"CKPTFS_SLURM_ENV": str(settings)}  # replaces /etc/ckptfs/slurm.env
        script = DEPLOY / f"slurm/{name}.sh"
        return subprocess.run(
            [script], env=env, check=False, timeout=PROGRAM_S, capture_output=True, text=True
        )

    def prolog(self, job: int, comment: str = "", nodes: int = 1) -> Path:
        """Runs the Prolog and returns the directory for the job's files."""
        done = self.hook("prolog", job, comment, nodes)
        assert done.returncode == 0, done.stderr
        return self.jobs / str(job)

    def epilog(self, job: int) -> None:
        assert self.hook("epilog", job).returncode == 0
        assert not (self.jobs / str(job)).exists()

    def close(self) -> None:
        """Unmounts and erases the mounts of jobs without an epilog."""
        for run in self.run_dir.iterdir() if self.run_dir.exists() else ():
            subprocess.run(
                [self.settings["CKPTFS"], "umount", run.name, "--force", "--discard"],
                env=os.environ | {"CKPTFS_RUN_DIR": str(self.run_dir)},
                capture_output=True,
                check=False,
                timeout=DEADLINE_S,
            )


@pytest.fixture
def slurm(tmp_path: Path) -> Iterator[Slurm]:
    run = harness.session_base() / "slurm"
    run.mkdir()
    slurm = Slurm(tmp_path, run)
    yield slurm
    slurm.close()
    shutil.rmtree(run)


def test_slurm_jobs_continue_the_same_run(slurm: Slurm) -> None:
    slurm.settings["CKPTFS_JOB_TIER"] = f"file://{slurm.store}"
    first = slurm.prolog(4711, "night shift ckptfs=run-7")
    assert os.path.ismount(first)
    assert first.stat().st_uid == 65534
    slurm.prolog(4711, "night shift ckptfs=run-7")  # a second time changes nothing
    (first / "step_1").write_text("1")
    slurm.settings["CKPTFS_PROLOG_S"] = "0"
    other = slurm.prolog(4713, "ckptfs=run-7")  # at the same time
    assert "belongs to mount" in (other / "NOT-MOUNTED").read_text()
    slurm.epilog(4713)
    slurm.epilog(4711)
    assert (slurm.store / "alice/run-7/step_1").read_text() == "1"
    assert not (slurm.run_dir / "job-4711").exists()
    slurm.epilog(4711)  # the mount no longer exists
    # the follow-up job cannot save: its files stay in memory until it is requeued
    second = slurm.prolog(4712, "ckptfs=run-7")
    assert (second / "step_1").read_text() == "1"
    slurm.store.rename(slurm.store.with_name("away"))
    (second / "step_2").write_text("2")
    slurm.settings["CKPTFS_EPILOG_S"] = "1"
    slurm.epilog(4712)
    slurm.store.with_name("away").rename(slurm.store)
    assert (slurm.prolog(4712, "ckptfs=run-7") / "step_2").read_text() == "2"
    slurm.settings["CKPTFS_EPILOG_S"] = "60"
    slurm.epilog(4712)
    assert (slurm.store / "alice/run-7/step_2").read_text() == "2"


def test_slurm_jobs_need_a_store_or_an_explicit_request(slurm: Slurm) -> None:
    refused = slurm.hook("prolog", 4711)
    assert refused.returncode == 1
    assert "no store: set CKPTFS_JOB_TIER" in refused.stderr
    assert not slurm.jobs.exists()
    slurm.settings["CKPTFS_JOB_SCRATCH"] = "yes"
    (slurm.prolog(4711) / "a").write_text("a")
    slurm.epilog(4711)
    assert not (slurm.run_dir / "job-4711").exists()


@pytest.mark.parametrize(
    ("comment", "nodes", "reason"),
    [("ckptfs=../bob/run", 1, "--comment ckptfs=../bob/run"), ("", 2, "needs etcd")],
)
def test_an_invalid_slurm_job_does_not_drain_the_node(
    slurm: Slurm, comment: str, nodes: int, reason: str
) -> None:
    slurm.settings["CKPTFS_JOB_TIER"] = f"file://{slurm.store}"
    files = slurm.prolog(4711, comment, nodes)
    assert not os.path.ismount(files)
    assert reason in (files / "NOT-MOUNTED").read_text()
    slurm.epilog(4711)


@pytest.mark.services
def test_slurm_jobs_on_several_nodes(slurm: Slurm, etcd: EtcdCluster) -> None:
    config = Path(slurm.settings["CKPTFS_JOB_CONFIG"])
    config.write_text('size = "256MiB"\ninsecure_loopback = true\n')
    slurm.settings["CKPTFS_JOB_TIER"] = f"file://{slurm.store}"
    slurm.settings["CKPTFS_JOB_CLUSTER"] = etcd.url
    for job in (4711, 4712):  # each job has its own cluster
        files = slurm.prolog(job, "ckptfs=run-7", nodes=2)
        assert [path.name for path in files.iterdir()] == [str(n) for n in range(4711, job)]
        (files / str(job)).write_bytes(b"x" * 1_000_000)
        slurm.epilog(job)
        assert (slurm.store / f"alice/run-7/{job}").stat().st_size == 1_000_000


@pytest.mark.long
@pytest.mark.frameworks
def test_restarted_ranks_resume_from_the_newest_checkpoint(prepared: Mount, tmp_path: Path) -> None:
    lib.need_installed("torch")
    prepared.mount(size="512MiB")
    torchrun = str(Path(sys.executable).parent / "torchrun")
    env = lib.LOOPBACK | {
        "TORCHRUN": str(shell_commands.write_python(tmp_path / "torchrun", torchrun)),
        "PYTHON_EXEC": str(shell_commands.write_python(tmp_path / "python")),  # for the ranks
    }

    def run(name: str, *options: str, **settings: str) -> str:
        script = DEPLOY / "torchrun.sh"
        return lib.run(
            script,
            prepared.path / name,
            *options,
            env=prepared.env | env | settings,
        )

    steps = ("--steps", "12", "--every", "4")
    nodes = {"NODES": "2", "RENDEZVOUS": f"127.0.0.1:{free_ports(1)[0]}", "RANKS": "1"}
    with ThreadPoolExecutor(3) as pool:
        runs = [pool.submit(run, "killed", *steps, "--die-at", "10", **nodes) for _ in range(2)]
        # one rank is enough, because all ranks compute the same
        plain = pool.submit(run, "plain", *steps, RANKS="1").result()
        killed = "".join(each.result() for each in runs)
    done = re.compile(r"done: step 12, weights (\S+)")
    first, second = done.search(plain), done.search(killed)
    assert first is not None
    assert second is not None
    assert first[1] == second[1]
    assert "starting at step 8" in killed
    assert (prepared.path / "killed/step_12/.metadata").exists()
