"""A terminated job ends without an unreachable node."""

import signal
import sys

import pytest

from mount.protocol.calls import ask_worker
from mount.protocol.requests import CheckpointsRequest
from mount.system.run_dir import RunDir
from tests.mount.run.team.test_quorum import net  # noqa: F401
from tests.mount.run.test_alone import SAVE
from tests.mount.run.test_cluster import with_etcd
from tests.support import harness
from tests.support.waiting import wait_until

pytestmark = pytest.mark.long
STORED = SAVE.format(1) + 'ckptfs wait "$CKPTFS_DIR"; touch "$SHARED/stored"\n'
SYNCED = 'exec 3>> "$CKPTFS_DIR/a.log"; echo 1 >&3; sync "$CKPTFS_DIR/a.log"\n'
TRAINER = """import os, pathlib, pickle, signal, subprocess, time
os.chdir(os.environ["CKPTFS_DIR"])
for step in (1, 2, 3):
    time.sleep(1.5)
    pathlib.Path(f"step_{step}.pt").write_bytes(pickle.dumps(b"w" * 2_000_000))
subprocess.run(["ckptfs", "wait", "-q", "."], check=True)
print("ready", flush=True)
signal.pause()
"""


@with_etcd
@pytest.mark.parametrize("has_open_file", [False, True])
def test_only_a_job_with_all_stored_skips_the_verdict(site, net, has_open_file):  # noqa: F811
    scripts = {"a": STORED, "b": "", "c": "await stored\n" + SYNCED * has_open_file}
    a, b, c = site.start_step(
        {node: f"{text}echo ready; await never" for node, text in scripts.items()}
    )
    for task in (a, b, c):
        task.until_printed("ready")
    if has_open_file:
        run = RunDir(next(a.node.run_dir.glob("job-*/log")).parent.name, a.node.run_dir)
        wait_until(lambda: ask_worker(run, CheckpointsRequest(b"", 0)).writing, "the file's mark")
    net.cut("c")
    c.kill_all()
    for task in (a, b):
        harness.kill_pid(task.process.pid, signal.SIGTERM)
    assert (a.wait(), b.wait()) == (143, 143), a.output + b.output
    assert (site.store / "step_1/w.pt").exists() and site.is_released()
    assert ("ending without node c" in a.output) != has_open_file, a.output


@with_etcd
@pytest.mark.parametrize("saver", "ac")
def test_report_blames_the_silent_node(site, net, saver):  # noqa: F811
    scripts = dict.fromkeys("abc", "echo ready; await never")
    a, b, c = site.start_step(scripts | {saver: f"exec {sys.executable} -c '{TRAINER}'"})
    for task in (a, b, c):
        task.until_printed("ready")
    net.cut("c")
    c.kill_all()
    for task in (a, b):
        harness.kill_pid(task.process.pid, signal.SIGTERM)
    assert (a.wait(), b.wait()) == (143, 143), a.output + b.output
    assert "ending without node c" in a.output
    assert "1 failure lost" in a.last_line and "(on node c)" in a.last_line


@pytest.mark.mount
def test_crash_before_the_first_save_is_not_blamed_on_the_path(site):
    task = site.start("exit 3")
    assert task.wait() == 3 and "nothing was written" not in task.whole_output
