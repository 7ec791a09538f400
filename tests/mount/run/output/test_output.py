"""`ckptfs run` tells trouble in the job's output, once, and is brief otherwise."""

import pickle
import random
import stat
import subprocess
import sys
import threading
from collections import defaultdict
from types import SimpleNamespace

import pytest

from fs.storage.boards import board_in_store
from fs.storage.directory.store import DirectoryStore
from fs.storage.request_metrics import MeteredStore
from mount.run.output.kept_log import MAX_BYTES, MAX_LOGS, KeptLog
from mount.run.output.problems import REPEAT_S, ProblemNews, problems_in
from tests.mount.run.test_cluster import with_etcd
from tests.support.waiting import wait_until

SAVES = """import os, pathlib, pickle, sys
os.chdir(os.environ["CKPTFS_DIR"])
for step in range(int(sys.argv[1])):
    os.makedirs(home := sys.argv[2].format(step + 1), exist_ok=True)
    pathlib.Path(home, "model.pt").write_bytes(pickle.dumps(b"w" * 2_000_000))
    pathlib.Path(home, "meta.json").write_text("{}")
"""


def saves(count, home="step_{}"):
    return f"{sys.executable} -c '{SAVES}' {count} '{home}'\n"


def kept_logs(site):
    return list(site.store.glob(".ckptfs-tier/logs-*/*.log"))


@pytest.mark.mount
@pytest.mark.parametrize(("home", "newest"), [("a/step_{}", "a/step_3"), ("a", "a/model.pt")])
def test_healthy_job_gets_a_start_and_an_end(site, home, newest):
    options = "--commit", "meta.json", "--force-plain", "--mountpoint", str(site.store)
    task = site.start(saves(3, home), *options)
    assert task.succeeds() == ""
    first, second, *_ = task.whole_output.splitlines()
    assert first.startswith(f"ckptfs: serving {site.store} on 1 node, with up to 256.0 MiB")
    assert "(I/O path: direct); saves get no replica and are uploaded" in first
    assert second == f"ckptfs: newest durable checkpoint: {site.store}/{newest}"
    assert not kept_logs(site)


@pytest.mark.mount
def test_one_file_of_a_save_is_not_called_the_checkpoint(site):
    task = site.start(saves(1, ".") + 'cd "$CKPTFS_DIR"; cp model.pt optimizer.pt')
    task.succeeds()
    assert ".pt and 1 more file\n" in task.whole_output


@pytest.mark.mount
@pytest.mark.long
def test_one_rank_of_a_numbered_save_is_not_called_the_checkpoint(site):
    ranks = 'cd "$CKPTFS_DIR"; cp model.pt ep1-ba10-rank0.pt; mv model.pt ep1-ba10-rank1.pt'
    task = site.start(saves(1, ".") + ranks)
    task.succeeds()
    assert "/ep1-ba10-rank0.pt and 1 more file\n" in task.whole_output


@pytest.mark.mount
@pytest.mark.long
@pytest.mark.parametrize("names", ["last.ckpt", "model.pt optim.pt", "step_1.pt", "step_1/a.pt"])
@pytest.mark.parametrize("lacking", [0, 800_000])
def test_truncated_save_is_not_called_the_checkpoint(site, tmp_path, names, lacking):
    """A recovery leaves a pickle without frames alone, because raw tensors can begin like one."""
    (tmp_path / "whole").write_bytes(pickle.dumps(bytes(2_000_000)))
    save = f"""for name in {names}; do mkdir -p $(dirname $name); cp {tmp_path}/whole $name; done
    [ {lacking} = 0 ] || truncate -s -{lacking} $name; ckptfs wait ."""
    for script in save, "ckptfs rollback * --dry-run || true":
        task = site.start(f'cd "$CKPTFS_DIR"; {script}')
        task.succeeds()
        assert ("newest durable checkpoint: none" in task.whole_output) == bool(lacking)


@pytest.mark.mount
def test_log_of_a_direct_job_names_no_other_io_path(site):
    task = site.start("echo ready; await end", "--force-plain")
    task.until_printed("ready")
    (log,) = task.node.run_dir.glob("job-*/log")
    assert "(I/O path: direct)" in task.whole_output and "(no passthrough: " in log.read_text()
    site.flag("end")
    task.succeeds()


@pytest.mark.mount
def test_empty_first_save_is_no_checkpoint(site):
    task = site.start('false > "$CKPTFS_DIR/last.pt"')
    assert task.wait() == 1 and "/last.pt" not in task.whole_output


@pytest.mark.mount
def test_job_that_saves_beside_the_mount_is_told(site):
    task = site.start(f"CKPTFS_DIR={site.store} " + saves(1))
    task.succeeds()
    assert "warning: nothing was written through the mount" in task.whole_output


@pytest.mark.mount
@pytest.mark.long
def test_command_that_only_uploads_gets_no_warning(site):
    (first := site.start(saves(1))).succeeds()
    done = first.node.cli("run", "--over", str(site.store), "--", "true")
    assert "/step_1" in done.stderr and "warning" not in done.stderr


@pytest.mark.mount
@pytest.mark.long
def test_last_lines_of_a_reader_a_new_run_and_a_moved_directory(site):
    def output_of(script):
        (task := site.start(script, CKPTFS_UMOUNT_DRAIN_S=5)).wait()
        return task.whole_output

    output_of(saves(1, "step_90{}"))
    output = output_of('cat "$CKPTFS_DIR/step_901/meta.json"')
    assert "nothing was written" in output and "step_901" in output and "warning" not in output
    assert f"step_901; the last save of this job has {site.store}/step_2/" in output_of(saves(2))
    wait = f'{sys.prefix}/bin/ckptfs wait "$CKPTFS_DIR"'
    output = output_of(saves(1, "step_99{}") + f"{wait}; mv {site.store} {site.base}/moved")
    assert "newest durable checkpoint: unknown" in output


@pytest.mark.mount
def test_misspelt_commit_is_told_even_after_one_save(site):
    output = site.start(saves(1), "--commit", "meta.jsno").succeeds()
    assert output.count("no save so far has a file meta.jsno") == 1
    (log,) = kept_logs(site)
    assert f"the log stays in {log}" in output and "meta.jsno" in log.read_text()


@pytest.mark.long
@with_etcd
def test_trouble_of_a_cluster_is_told_once_while_it_runs(site):
    def mount(*options):
        subprocess.run(["mount", "-t", "tmpfs", *options, "none", site.store], check=True)

    mount("-o", "size=1m,mode=755")
    try:
        scripts = {"a": "await told", "b": saves(3) + "await told"}
        tasks = site.start_step(scripts, "--commit", "done")

        def count(text):
            return sum(task.whole_output.count(text) for task in tasks)

        wait_until(lambda: count("No space left") and count("a file done"), "the warnings")
        mount("-o", "remount,size=64m")
        site.flag("told")
        assert [task.wait() for task in tasks] == [0, 0]
        for text in ("on 2 nodes", "No space left", "a file done", f"{site.store}/step_3\n"):
            assert count(text) == 1, text
        assert not count("nothing was written")
        assert any("No space left" in log.read_text() for log in kept_logs(site))
    finally:
        subprocess.run(["umount", "-l", site.store], check=True)


def test_kept_logs_are_bounded_and_private(tmp_path):
    (store := tmp_path / "store").mkdir()
    (log := tmp_path / "daemon.log").write_bytes(b"early \xff\n" * MAX_BYTES + b"late\n")
    board = board_in_store(DirectoryStore(str(store)), str(store), "logs")
    board.write("notes.txt")
    for node in range(MAX_LOGS + 3):
        KeptLog(log, board, f"n{node}").begin().join()
    logs = list(store.glob("*/logs-*/*.log"))
    assert len(logs) == MAX_LOGS
    assert "notes.txt" in board.names()
    for path in logs:
        assert path.stat().st_size <= MAX_BYTES and path.read_text().endswith("late\n")
        assert [stat.S_IMODE(one.stat().st_mode) for one in (path, path.parent)] == [0o600, 0o700]


def test_store_is_silent_only_while_a_request_hangs():
    answer = threading.Event()
    store = MeteredStore(SimpleNamespace(put=lambda *_: answer.wait(), head=lambda key: None))
    (upload := threading.Thread(target=store.put, args=("a", b""), daemon=True)).start()
    wait_until(lambda: store.silent_for_s() > 0.05, "the silence")
    store.head("b")  # the servers of names and of data fail apart
    assert store.silent_for_s() > 0.05
    answer.set()
    upload.join()
    assert store.silent_for_s() == 0


def random_report(rng, causes):
    """Returns the status of a busy cluster whose uploads fail for some causes."""
    troubles = [
        {
            "key": (key := "".join(rng.choices("ab7/: é", k=9))),
            "reason": f"storing {key}: {cause}",
            "age_s": rng.uniform(0, 9) ** 6,
            "attempts": rng.randint(1, 3),
            "permanent": True,
        }
        for cause in causes * rng.randint(1, 3)
    ]
    scrub, busy = defaultdict(int, damaged=[]), rng.randrange(3)
    durable = defaultdict(int, troubles=troubles, scrub=scrub, waiting_for_room=busy)
    cluster = defaultdict(int, members="ab", etcd="reachable", lost=[], under_replicated_files=busy)
    return {"state": "mounted", "durable": durable, "cluster": cluster}


@pytest.mark.parametrize("seed", range(5))
def test_each_lasting_cause_is_news_once(seed):
    rng, news, printed, lasting, before = random.Random(seed), ProblemNews(), [], set(), set()
    all_causes = [f"cause {letter}" for letter in "ABCDEFGH"]
    for now_s in range(40):
        causes = rng.sample(all_causes, rng.randrange(3))
        lasting, before = lasting | before & {*causes}, {*causes}
        printed += news.take(problems_in(random_report(rng, causes)), now_s).values()
        assert len(printed) == len(lasting)
        assert {cause for cause in all_causes if cause in str(printed)} == lasting


def test_new_events_and_returning_problems_are_news():
    news = ProblemNews()

    def is_news(now_s, *warnings):
        problems = problems_in({"state": "mounted", "warnings": warnings})
        return bool(news.take(problems, now_s, is_last=True))

    assert is_news(0, "undone at 10:00:00") and is_news(1, "undone at 10:00:01")
    assert is_news(2, "needs 900 MiB") and not is_news(9 * REPEAT_S, "needs 1.5 GiB")
    assert not is_news(11 * REPEAT_S) and is_news(11 * REPEAT_S, "needs 2 GiB")
