"""Tests of the examples: training resumes exactly, and the scripts leave nothing behind, even if interrupted."""

import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.frameworks import lib
from tests.support import harness
from tests.support.forking import shell_commands
from tests.support.services import etcd
from tests.support.waiting import DEADLINE_S, wait_until

EXAMPLES = harness.REPO_ROOT / "examples"
TRAIN = (sys.executable, EXAMPLES / "train.py")
OPTIONS = ("--steps", "60", "--every", "5", "--keep", "2", "--width", "256")


def last_line(output: str) -> str:
    return output.splitlines()[-1]


def kill_after(directory: Path, checkpoint: str) -> None:
    """Starts training, and kills it at a random moment after it has saved *checkpoint*."""
    with open(os.devnull, "wb") as output:
        process = lib.start([*TRAIN, directory, *OPTIONS, "--pause-s", "0.01"], output)
    try:
        # newer ones count too, because `--keep` may already have deleted this one
        seen = lambda: any(p.name >= checkpoint for p in directory.glob("step-*.pt"))  # noqa: E731
        wait_until(seen, f"{checkpoint} of train.py", interval_s=0.005)
        assert process.poll() is None, "training ended before it could be killed"
    finally:
        lib.kill_session(process)


@pytest.mark.parametrize("lane", ["passthrough"], indirect=True)
def test_train_killed_and_resumed(has_torch: None, ckpt: Path, tmpfs_dir: Path) -> None:
    uninterrupted = last_line(lib.run(*TRAIN, tmpfs_dir / "run", *OPTIONS))
    assert re.fullmatch(r"done: step 60, loss [0-9.e-]+", uninterrupted)

    run = ckpt / "run"
    kill_after(run, "step-000030.pt")
    output = lib.run(*TRAIN, run, *OPTIONS)
    assert output.startswith("resumed from step-0000")
    assert last_line(output) == uninterrupted
    assert sorted(path.name for path in run.iterdir()) == ["step-000055.pt", "step-000060.pt"]
    # the next run has nothing left to do, and prints the same result
    assert last_line(lib.run(*TRAIN, run, *OPTIONS)) == uninterrupted


@pytest.mark.long
def test_train_removes_unfinished_checkpoints(has_torch: None, ckpt: Path) -> None:
    (ckpt / "step-000003.pt.tmp").write_bytes(b"half a checkpoint")
    output = lib.run(*TRAIN, ckpt, "--steps", "4", "--every", "2", "--width", "16")
    assert output.startswith("starting anew")
    assert sorted(path.name for path in ckpt.iterdir()) == ["step-000002.pt", "step-000004.pt"]


@pytest.fixture
def quickstart_env(has_torch: None, tmp_path: Path) -> dict[str, str]:
    """Lets the quickstart use this environment for both venvs, because tests/run.sh already tests the installation."""
    reason = harness.why_no_passthrough() or etcd.why_not()
    if reason is not None:
        pytest.skip(reason)
    if not (Path(sys.prefix) / "bin" / "ckptfs").exists():
        pytest.skip("the package is not installed in this environment; tests/run.sh installs it")
    # a short path, because it contains a socket
    run_dir = harness.session_base() / "quickstart"
    return {
        "QUICKSTART_DAEMON_VENV": sys.prefix,
        "QUICKSTART_TRAIN_VENV": sys.prefix,
        "QUICKSTART_SIZE": "1GiB",
        "CKPTFS_RUN_DIR": str(run_dir),
        "PYTHONPATH": str(harness.REPO_ROOT),
    }


@pytest.fixture
def forked_env(quickstart_env: dict[str, str], tmp_path: Path) -> dict[str, str]:
    """Like `quickstart_env`, but commands start faster. test_quickstart_interrupted uses the installed ones."""
    venv = tmp_path / "venv"
    (venv / "bin").mkdir(parents=True)
    shell_commands.write_ckptfs(venv / "bin/ckptfs")
    shell_commands.write_python(venv / "bin/python")
    venvs = ("QUICKSTART_DAEMON_VENV", "QUICKSTART_TRAIN_VENV")
    return quickstart_env | dict.fromkeys(venvs, str(venv))


def assert_nothing_left(env: dict[str, str], mountpoint: Path) -> None:
    assert not mountpoint.exists(), "the quickstart did not remove its directory"
    assert harness.mounts_under(mountpoint.parent) == []
    assert_no_daemons(Path(env["CKPTFS_RUN_DIR"]))


def assert_no_daemons(run_dir: Path) -> None:
    assert harness.mounts_under(run_dir) == []
    wait_until(lambda: not harness.pids_carrying(str(run_dir)), "the end of the daemons")


@pytest.mark.services
@pytest.mark.timed
def test_quickstart(forked_env: dict[str, str], tmp_path: Path) -> None:
    mountpoint = tmp_path / "ckpt"
    # The script looks at the open files of the job, which must therefore be its own child.
    env = forked_env | {"QUICKSTART_TRAIN_VENV": sys.prefix}
    output = lib.run(EXAMPLES / "quickstart.sh", mountpoint, env=env)
    assert "the job is killed while it writes step-0000" in output
    assert "node a dies with its memory while the job writes step-0000" in output
    assert "resumed from step-0000" in output
    undisturbed, _, resumed = (line for line in output.splitlines() if line.startswith("done: "))
    assert resumed == undisturbed
    assert last_line(output) == "== done"
    assert_nothing_left(forked_env, mountpoint)


@pytest.mark.services
@pytest.mark.timed
@pytest.mark.long
def test_three_nodes(forked_env: dict[str, str]) -> None:
    if (reason := etcd.why_not()) is not None:
        pytest.skip(reason)
    before = set(Path("/mnt").glob("ckptfs-nodes-*"))
    env = forked_env | {"CKPTFS_LEASE_S": "3"}  # a dead node is detected sooner
    output = lib.run(EXAMPLES / "three_nodes.sh", env=env)
    assert "without a: no file would be lost" in output
    assert "every value is as it was saved" in output
    assert "node b: 2 nodes" in output
    assert last_line(output) == "== done"
    assert set(Path("/mnt").glob("ckptfs-nodes-*")) == before, (
        "the example did not remove its files"
    )
    assert_no_daemons(Path(env["CKPTFS_RUN_DIR"]))


@pytest.mark.long
@pytest.mark.services
def test_quickstart_interrupted(quickstart_env: dict[str, str], tmp_path: Path) -> None:
    mountpoint = tmp_path / "ckpt"
    process = subprocess.Popen(
        [EXAMPLES / "quickstart.sh", mountpoint],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        env={**os.environ, **quickstart_env},
        start_new_session=True,
    )
    try:
        wait_until(lambda: os.path.ismount(mountpoint), "the mount")
        time.sleep(1)  # so that one of the next steps is interrupted
        os.killpg(process.pid, signal.SIGTERM)
        assert process.wait(DEADLINE_S) == 143
    finally:
        lib.kill_session(process)
    assert_nothing_left(quickstart_env, mountpoint)
