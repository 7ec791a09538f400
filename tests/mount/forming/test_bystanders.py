"""The fences and stops of real nodes leave healthy jobs alone, and end with their cause."""

import signal
import subprocess
import sys
import time

import pytest

from tests.mount.forming.test_healing import save, send, site  # noqa: F401
from tests.mount.forming.test_rejoining import evaluate, program, start_run, store_taken  # noqa: F401

pytestmark = [pytest.mark.mount, pytest.mark.services, pytest.mark.long]
SAVE = "os.makedirs('step_{0}', exist_ok=True) or pathlib.Path('step_{0}/model.pt').write_bytes(bytes(70000))"


def test_a_new_worker_fences_no_trainer(site, program):  # noqa: F811
    """A user copies an old checkpoint back on another node. Then the trainer's worker is restarted. No outage."""
    a, b = site.start("ab")
    (a.path / "run").mkdir()
    trainer, copier = program(a.path / "run"), None
    for step in (2, 3):
        assert evaluate(trainer, SAVE.format(step)) == "70000"
    time.sleep(1)
    copier = program(b.path / "run")
    assert evaluate(copier, SAVE.format(1)) == "70000"
    copier.stdin.close()
    copier.wait()
    time.sleep(1)
    a.mount.cli("restart", str(a.path))
    result = evaluate(trainer, SAVE.format(4))
    assert result == "70000", [line for line in a.mount.log().splitlines() if "fenced" in line]


def test_a_launcher_and_an_evaluator_go_on_in_the_next_cluster(site, program):  # noqa: F811
    """Neither has saved weights or holds a lock. The launcher notes each attempt, and starts the trainer again."""
    a = start_run(site)
    launcher, evaluator = program(a.path / "run"), program(a.path / "run")
    train = f"import os, pathlib; {SAVE}"
    attempt = f"__import__('subprocess').run([sys.executable, '-Ic', {train!r}]).returncode"
    assert evaluate(launcher, "pathlib.Path('attempt.txt').write_text('1')") == "1"
    assert evaluate(launcher, attempt.format(2)) == "0"
    assert evaluate(evaluator, "len(pathlib.Path('step_2/model.pt').read_bytes())") == "70000"
    assert evaluate(evaluator, "pathlib.Path('scores.json').write_text('1')") == "1"
    a.mount.cli("wait", str(a.path))
    with store_taken(site, a, "b", "2"):
        pass
    assert (a.path / "run/latest").read_text() == "2"
    results = {
        "the next trainer": evaluate(launcher, attempt.format(3)),
        "the evaluator": evaluate(evaluator, "pathlib.Path('scores.json').write_text('2')"),
    }
    assert results == {"the next trainer": "0", "the evaluator": "1"}


def test_a_job_that_has_loaded_old_weights_overwrites_no_newer_ones(site, program):  # noqa: F811
    a = start_run(site)
    first, resumed = program(a.path / "run"), program(a.path / "run")
    assert evaluate(first, SAVE.format(2)) == "70000"
    assert evaluate(resumed, "len(pathlib.Path('step_2/model.pt').read_bytes())") == "70000"
    a.mount.cli("wait", str(a.path))
    with store_taken(site, a, "b", "8"):
        pass
    assert evaluate(resumed, SAVE.format(3)) == "Input/output error"


def test_calls_go_on_when_the_store_is_back(site):  # noqa: F811
    """One of three nodes hangs during an outage of the store, so that the others stop etcd. The store returns."""
    a, b, c = site.start("abc")
    site.await_listed(3)
    save(a, "latest", "1")
    away = site.store.with_name("away")
    site.store.rename(away)
    send([c], signal.SIGSTOP)
    try:
        time.sleep(55)
        away.rename(site.store)
        code = f"open('{a.path}/new', 'w').close(); print(open('{b.path}/latest').read())"
        done = subprocess.run([sys.executable, "-Ic", code], capture_output=True, timeout=60)
        assert done.stdout == b"1\n", done.stderr
    finally:
        send([c], signal.SIGCONT)
