"""`ckptfs run` sees each death on a kernel that reports no exit statuses."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.harness import Mount, kill_pid
from tests.support.seccomp import RHEL_8, without
from tests.support.tiers import mostly_long, only_long
from tests.support.waiting import PROGRAM_S

pytestmark = pytest.mark.mount
CKPTFS = Path(sys.executable).with_name("ckptfs")
# the namespace has no process connector
OLD_KERNEL = *without("pidfd_status"), "unshare", "--net"
KERNELS = {
    "old": OLD_KERNEL,
    "rhel8": (*without(*RHEL_8), "unshare", "--net"),
    "rhel8 with the connector": without(*RHEL_8),
}
# A subshell ends too quickly for polling, and its parent collects it at once.
SCRIPT = """
    sleep 600 >/dev/null 2>&1 & echo $! > "$SHARED/stray"
    cd "$CKPTFS_DIR"
    save() { mkdir -p $1; for name in $2; do printf %100000s > $1/$name.pt; done; }
    train() { save $1/step_1 "a b"; save $1/step_2 "a b"; "$0" wait -q $1; save $1/step_3 a; sleep 0.02; }
    eval "$1" >&2
    (train healthy; exit 0)
    (train failed; exit 3)
    (train killed; kill -9 $BASHPID)
    while [ -e failed/step_3 -o -e killed/step_3 ]; do sleep 0.1; done
    "$0" status --json
"""


@pytest.mark.parametrize("before", ["", only_long('"$0" restart "$CKPTFS_DIR"')])
@pytest.mark.parametrize("kernel", mostly_long(list(KERNELS), "rhel8"))
def test_deaths_are_seen_without_help_of_the_kernel(site, kernel, before):
    node = site.nodes["a"] = Mount.prepare()
    run = CKPTFS, "run", "--size", "256MiB", "--durable", site.store, "--mountpoint", node.path
    try:
        done = subprocess.run(
            [
                *KERNELS[kernel],
                *run,
                "--commit",
                "b.pt",
                "--",
                "bash",
                "-c",
                SCRIPT,
                CKPTFS,
                before,
            ],
            env=node.env | {"SHARED": str(site.base), "HOME": str(site.home)},
            capture_output=True,
            text=True,
            timeout=PROGRAM_S,
            check=False,
        )
        assert done.returncode == 0 and "resumes from killed/step_2" in done.stderr, done.stderr
        assert "warning" not in done.stderr.replace("warning: a save was undone", "")
        # a process that outlives the job has the tether too, and keeps nothing alive
        assert set(site.leftovers()) <= {int((site.base / "stray").read_text())}
    finally:
        kill_pid(int((site.base / "stray").read_text()), 9)
    assert "may not resume" not in str(json.loads(done.stdout))
    assert [path.parent.name for path in site.store.glob("*/step_3")] == ["healthy"]
    assert not list(site.store.glob("*tether*"))


@pytest.mark.parametrize("restarts", [False, only_long(True)])
@pytest.mark.parametrize("closes", [False, True])
def test_job_is_warned_only_if_it_writes_without_the_tether(site, closes, restarts):
    node = site.nodes["a"] = Mount.prepare()
    run = CKPTFS, "run", "--size", "256MiB", "--durable", site.store, "--mountpoint", node.path
    job = f"""import os, subprocess
os.closerange(3, {1 << 20 if closes else 3})
if {restarts}:  # no process closes the tether under the new worker
    subprocess.run(["sh", "-ec", "{CKPTFS} restart {node.path}; {CKPTFS} status | grep -c 'may not'"])
else:
    subprocess.run(["{CKPTFS}", "status"])
open("{node.path}/w.pt", "w")"""
    output = subprocess.check_output(
        [*OLD_KERNEL, *run, "--", sys.executable, "-c", job],
        env=node.env | {"HOME": str(site.home)},
        stderr=subprocess.STDOUT,
        text=True,
        timeout=PROGRAM_S,
    )
    assert output.count("may not resume") == closes, output
    assert not restarts or f"\n{closes:d}\n" in output, output
