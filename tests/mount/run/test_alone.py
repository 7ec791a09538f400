"""`ckptfs run` on one machine."""

import json
import os
import signal

import pytest

from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount

HOURLY = '[[rules]]\npath = "**"\npersist = "every 1h"\n'
SAVE = 'mkdir "$CKPTFS_DIR/step_{0}"; echo {0} > "$CKPTFS_DIR/step_{0}/w.pt"\n'


def test_job_uploads_and_the_next_one_resumes(site):
    site.config.write_text(HOURLY)
    first = site.start(SAVE.format(1) + SAVE.format(2) + 'echo "$CKPTFS_DIR"; exit 42')
    assert first.wait() == 42, first.output
    assert (site.store / "step_2/w.pt").read_text() == "2\n"
    assert site.leftovers() == []
    path = first.output.strip()
    assert not os.path.exists(path)
    second = site.start(
        'echo "$CKPTFS_DIR"; cat "$CKPTFS_DIR/step_2/w.pt"; kill -KILL $$', node="b"
    )
    assert (second.wait(), second.output) == (128 + signal.SIGKILL, f"{path}\n2\n")


def test_job_without_a_store_must_say_so(site):
    script = SAVE.format(1) + "echo saved"
    refused = site.start(script, "--durable", "")  # as from a variable that is not set
    assert refused.wait() == 2
    assert "`--durable none`" in refused.output and "saved" not in refused.output
    forgotten = refused.node.cli("run", "--", "echo", "saved", check=False)
    assert (forgotten.returncode, forgotten.stdout) == (2, "")
    assert site.start(script, "--durable", str(None)).wait() == 2
    assert site.start(script, "--durable", "none").succeeds() == "saved\n"
    assert site.leftovers() == []


def test_command_gets_signals_and_can_save_once_more(site):
    task = site.start(
        f"""trap 'echo warned' USR1
        trap 'echo stopping; {SAVE.format(1)} exit 3' TERM
        echo ready; set +e; await never"""
    )
    task.until_printed("ready")
    assert site.start("true").wait() == 4  # the same store
    os.kill(task.process.pid, signal.SIGUSR1)
    task.until_printed("warned")
    task.node.name = next(task.node.run_dir.glob("job-*")).name
    for pid in (task.process.pid, task.node.supervisor_pid):
        os.kill(pid, signal.SIGTERM)
    task.until_printed("stopping")
    assert task.wait() == 3, task.output
    assert (site.store / "step_1/w.pt").exists()
    assert site.leftovers() == []


def test_failed_upload_is_status_6_and_continues_later(site):
    away = site.base / "away"
    script = f'mv "$SHARED/store" {away}\n' + SAVE.format(1)
    task = site.start(script, CKPTFS_UMOUNT_DRAIN_S=0.5)
    assert task.wait() == 6, task.output
    assert "step_1/w.pt" in task.output
    away.rename(site.store)
    site.start("true").succeeds()
    assert (site.store / "step_1/w.pt").exists()
    assert site.leftovers() == []


def test_team_of_one_starts_no_etcd_and_posts_no_stages(site):
    script = SAVE.format(1) + "echo ready; await end"
    task = site.start(script, "--mountpoint", str(site.store), SLURMD_NODENAME="odd=name /ü")
    task.until_printed("ready")
    assert "on 1 node," in task.whole_output
    assert list(task.node.run_dir.glob(".jobs/*.running"))
    assert not list(task.node.run_dir.glob(".jobs/*.state"))
    assert not list(site.board.glob("[!.]*.*"))
    site.flag("end")
    task.succeeds()
    assert site.is_released()
    assert site.leftovers() == []


def test_killed_run_ends_its_command_and_its_mount(site):
    site.config.write_text(HOURLY)
    task = site.start(SAVE.format(1) + SAVE.format(2) + "echo ready; await never")
    task.until_printed("ready")
    os.kill(task.process.pid, signal.SIGKILL)
    wait_until(lambda: not task.node.pids(), "the end of all processes")
    assert (site.store / "step_2/w.pt").exists()
    assert not list(task.node.run_dir.glob("job-*"))


def test_requeued_job_resumes_from_memory_after_sigkill(site):
    site.config.write_text(HOURLY)
    script = SAVE.format(1) + SAVE.format(2) + "echo ready; await never"
    (task,) = site.start_step({"a": script})
    task.until_printed("ready")
    task.kill_all()
    (task,) = site.start_step({"a": 'cat "$CKPTFS_DIR/step_2/w.pt"'}, restarts=1)
    assert task.succeeds() == "2\n"
    assert site.leftovers() == []


def test_mistakes_get_one_line_and_change_nothing(site):
    for options, status, text in (
        (("--join", "x"), 2, "of `ckptfs mount` only"),
        (("--sise", "1GiB"), 2, "--sise"),
        (("--durable", str(site.base / "none")), 1, "does not exist"),
        (("--", "no-such-program"), 127, "cannot run no-such-program"),
    ):
        task = site.start("true", *options)
        assert (task.wait(), task.output.count("\n")) == (status, 1), task.output
        assert text in task.output
    node = site.nodes["a"]
    node.mount()
    (node.path / "precious").touch()
    assert site.start("true", "--name", node.name).wait() == 4
    assert (node.path / "precious").exists()


def test_refusals_of_a_store_have_codes(site):
    for name in "ab":
        site.start("true", node=name).succeeds()
    a, b = site.nodes["a"], site.nodes["b"]
    durable = ("--durable", str(site.store))

    def refusal(node):
        options = ("--name", node.name, "--size", "64MiB", "--json", *durable)
        return json.loads(node.cli("mount", str(node.path), *options, check=False).stdout)

    a.mount(extra_args=durable)
    (a.path / "first").touch()
    assert refusal(b)["code"] == "store_owned"
    a.cli("umount", str(a.path))
    b.mount(extra_args=durable)
    b.cli("umount", str(b.path))
    assert refusal(a)["code"] == "store_changed"
