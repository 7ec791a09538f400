"""A job that saves in processes of `multiprocessing` is treated the same under each start method, in each lane."""

import itertools
import re
import subprocess
import sys

import pytest

from tests.frameworks.lib import ENVIRONMENT, LOOPBACK, need_installed
from tests.mount.run.node.test_containers import account as account
from tests.support.harness import REPO_ROOT
from tests.support.tiers import mostly_long
from tests.support.waiting import PROGRAM_S

pytestmark = pytest.mark.mount
METHODS, LANES = ("fork", "forkserver"), ("passthrough", "direct", "plain")
LAYOUTS = "pool", "one by one", "with the trainer", "state"
# as the end of a `with Pool()` does
TERMINATING = """import multiprocessing, pathlib, time
def save():
    for step in range(3):
        pathlib.Path(f"step_{step}.pt").write_bytes(bytes(2 << 20))
    done.set()
    time.sleep(600)
multiprocessing.set_start_method("fork")
done = multiprocessing.Event()
(worker := multiprocessing.Process(target=save)).start()
done.wait()
worker.terminate()
worker.join()"""


def run_job(account, lane, script, options=""):
    """Returns the output of a script that finds the checkout in $SOURCE. Only root has passthrough."""
    run = f"ckptfs run --size 256MiB {'--no-preload' * (lane == 'plain')} {options} --over . --"
    variables = " ".join(f"{name}={value}" for name, value in (ENVIRONMENT | LOOPBACK).items())
    script = f"export {variables}\n{script}"
    if lane != "passthrough":
        return account.run(f"SOURCE=../source {run} $JOB", script)
    env = {"PATH": f"{sys.prefix}/bin:/usr/bin", "CKPTFS_RUN_DIR": account.base / "run"}
    output = subprocess.check_output(
        [*run.split(), "sh", "-ec", script],
        env=env | {"SOURCE": REPO_ROOT, "HOME": account.base},
        cwd=account.store,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=PROGRAM_S,
    )
    assert "I/O path: passthrough" in output
    return output


@pytest.mark.parametrize(
    ("method", "lane", "layout", "victim"),
    mostly_long(
        list(itertools.product(METHODS, LANES, LAYOUTS, ("trainer", "all"))),
        ("forkserver", "passthrough", "one by one", "trainer"),
        ("forkserver", "direct", "state", "trainer"),
        ("forkserver", "plain", "pool", "all"),
        ("fork", "direct", "pool", "all"),
    ),
)
def test_workers_belong_to_their_trainer(account, method, lane, layout, victim):
    train = f"python3 $SOURCE/tests/support/workloads/saving_workers.py {method} '{layout}'"
    # Only a declaration proves that a death between two files has broken a save.
    commit = f"--commit {'shard_1.pt' if layout == 'pool' else 'model.pt'}" * (victim == "trainer")
    output = run_job(account, lane, f"! {train} 4 {victim}; {train} 0", commit)
    assert re.findall("loaded:.*", output) == ["loaded:", "loaded: 3 3"], output
    if lane != "passthrough":
        assert set(re.findall("direct: (.*)", output)) == {str(lane == "direct")}


@pytest.mark.frameworks
@pytest.mark.parametrize(
    ("method", "lane"),
    mostly_long(list(itertools.product(METHODS, LANES)), ("forkserver", "direct")),
)
@pytest.mark.long
def test_killed_data_loader_takes_no_async_save_along(account, method, lane):
    need_installed("torch")
    train = f"python3 $SOURCE/tests/frameworks/jobs/start_methods.py {method}"
    output = run_job(account, lane, f"! {train} save; {train} load")
    assert "loaded: step_3 [84.0] 8" in output and "undone" not in output, output
    assert (account.store / "run/step_3/.metadata").exists()


@pytest.mark.long
@pytest.mark.parametrize("method", METHODS)
def test_state_of_a_resumed_trainer_goes_back_too(account, method):
    train = f"python3 $SOURCE/tests/support/workloads/saving_workers.py {method} state"
    script = f"{train} 2; ! {train} 4 trainer; {train} 0"
    output = run_job(account, "direct", script, "--commit model.pt")
    assert re.findall("loaded:.*", output)[-1] == "loaded: 3 3", output


@pytest.mark.long
@pytest.mark.xfail(strict=True, raises=AssertionError, reason="each death of a saver counts")
def test_worker_that_its_trainer_terminates_is_no_failure(account):
    output = run_job(
        account, "direct", f"python3 -c '{TERMINATING}'; ckptfs wait .; ckptfs report ."
    )
    assert "SIGTERM" not in output
