"""The end of a job waits for all that is slow or silent, and for nothing else."""

import contextlib
import math
import os
import pty
import re
import select
import signal
import subprocess
import sys
import time

import pytest

from mount.config.settings import Settings
from mount.protocol.answers import KeptSave, KeptSaves
from mount.run.scheduler.allocation import time_limit_s
from mount.run.uploading.last_whole_save import LONG_REST_S, LastUpload
from mount.run.uploading.upload_forecast import UploadForecast
from mount.run.uploading.upload_wait import Standstill
from tests.mount.run.node.test_containers import RUN, account
from tests.mount.run.test_alone import SAVE
from tests.support import harness
from tests.support.slow_directory import MIB, SlowDirectory
from tests.support.waiting import PROGRAM_S, wait_until

__all__ = ["account"]

LARGE_SAVE = 'head -c 40M /dev/zero > "$CKPTFS_DIR/final.pt"; echo saved'
IDLE = {
    "pending_objects": 2,
    "pending_bytes": 1000 * MIB,
    "sent_bytes": 0,
    "written_bytes": 0,
    "uploading_count": 0,
    "awaits_store": False,
    "uploading": [],
    "troubles": [],
}
SENDING = {"uploading": [{"sent_bytes": 0, "size_bytes": MIB}]}


def failing(reason, *, permanent=False):
    return {"troubles": [{"reason": reason, "permanent": permanent}]} | SENDING


@pytest.mark.parametrize(
    ("state_at", "ends"),
    [
        (lambda now_s: {"sent_bytes": now_s}, False),
        (lambda now_s: SENDING, False),
        (lambda now_s: {"awaits_store": True}, False),
        (lambda now_s: failing("connection refused"), False),
        (lambda now_s: failing("denied", permanent=True) | {"sent_bytes": now_s // 100}, False),
        (lambda now_s: failing("denied", permanent=True), True),
        (lambda now_s: failing("Disk quota exceeded") | {"sent_bytes": now_s % 9}, True),
        (lambda now_s: {"pending_objects": 2 + now_s % 2}, True),
        (lambda now_s: failing("writing a.pt: Stale file handle"), True),
        (lambda now_s: failing("denied", permanent=True) | {"awaits_store": True}, False),
        (lambda now_s: SENDING | {"pending_bytes": 2 * now_s, "written_bytes": now_s}, True),
    ],
    ids="slow one-part silent down one-file-refused refused quota stuck-beside-a-log stale then-silent loop".split(),
)
def test_only_a_refusal_or_a_standstill_ends_the_wait(state_at, ends):
    standstill, longest_s = Standstill(), 0
    for now_s in range(3600):
        standstill.note(IDLE | state_at(now_s), 1)
        longest_s = max(longest_s, standstill.stuck_s)
    assert (longest_s > Settings().umount_drain_s) == ends


def test_pause_does_not_make_a_last_save_look_stuck():
    upload = LastUpload(10)
    series = [KeptSaves("a.pt", KeptSave(), KeptSave("a.pt", 1), [], whole_ns=5)]
    assert not upload.is_done([], series, [], 0)
    upload.note_pause(3600)
    assert not upload.is_done([], series, [], 3600)
    assert upload.is_done([], series, [], 3600 + LONG_REST_S)


@pytest.mark.parametrize(("end", "warnings"), [("900", 1), ("1100", 0), ("0", 0), ("soon", 0)])
def test_time_limit_is_told_early_and_once(end, warnings):
    forecast, told = UploadForecast(time_limit_s({"SLURM_JOB_END_TIME": end})), []
    for now_s in range(11):
        forecast.note(IDLE | {"uploading_count": 1, "sent_bytes": now_s * MIB}, now_s)
        told += forecast.take_warnings()
    assert len(told) == warnings
    assert forecast.text() == "990.0 MiB left in 2 changes, 1.0 MiB/s, about 16m 30s"


@pytest.fixture
def slow(site):
    with contextlib.closing(SlowDirectory(site.base / "slow", os.getuid())) as store:
        store.limit(0.5)
        site.store = store.path
        yield store


@pytest.mark.mount
@pytest.mark.long
def test_slow_upload_shows_its_progress_and_the_time_limit(site, slow):
    task = site.start(LARGE_SAVE, SLURM_JOB_END_TIME=int(time.time()) + 50)
    task.until_printed("time limit")
    progress = r"last upload: .* MiB left in 1 change, .*iB/s, about \d"
    wait_until(lambda: re.search(progress, task.whole_output), "a line with the speed")
    slow.limit(math.inf)
    task.succeeds()
    assert (site.store / "final.pt").stat().st_size == 40 * MIB


@pytest.mark.mount
@pytest.mark.long
def test_limit_of_the_user_ends_an_upload_that_advances(site, slow):
    task = site.start(LARGE_SAVE, CKPTFS_UMOUNT_DRAIN_S=3)
    assert task.wait() == 6 and "final.pt" in task.output


@pytest.mark.mount
@pytest.mark.long
def test_refusal_ends_the_job_with_default_settings(site):
    task = site.start('mv "$SHARED/store" "$SHARED/away"\n' + SAVE.format(1))
    assert task.process.wait(Settings().umount_drain_s + PROGRAM_S) == 6
    assert "step_1/w.pt" in task.output


@pytest.mark.mount
def test_job_removes_a_checkpoint_that_was_write_protected(account):
    before = "mkdir -p step_1/sub best; echo 1 | tee step_1/w.pt step_1/sub/w.pt > best/w.pt; chmod -R a-w *"
    job = "ls -lR > /dev/null; head -c 1M /dev/zero > final.pt; "  # the save delays the next cut
    job += "chmod -R u+w step_1; rm -r step_1; ! rm -f best/w.pt 2> /dev/null"
    output = account.run(f"{before}; {RUN} --over . -- $JOB; stat -c '%n %a' [bs]* */*", job)
    assert output == "best 555\nbest/w.pt 444\n"


@pytest.mark.mount
@pytest.mark.long
def test_protection_from_outside_a_running_job_stays(account):
    job = "cat old/notes; touch ../mnt/read; until [ -e ../mnt/set ]; do sleep .1; done; rm -rf old || :"
    line = f"""mkdir old; echo 1 > old/notes; CKPTFS_UMOUNT_DRAIN_S=8 {RUN} --over . -- $JOB &
        until [ -e ../mnt/read ]; do sleep .1; done; chmod a-w old; touch ../mnt/set; wait"""
    account.run(line, job)
    assert (account.store / "old/notes").exists()
    assert not (account.store / "old").stat().st_mode & 0o222


@pytest.mark.mount
def test_ctrl_c_ends_the_wait_under_its_bar(site, slow):
    slow.limit(0.2)
    node = site.nodes["a"] = harness.Mount.prepare()
    terminal, theirs = pty.openpty()
    run = [sys.executable, harness.RUN_CKPTFS, "run", "--size", "256MiB", "--durable", site.store]
    job = subprocess.Popen(
        ["setsid", "--ctty", *run, "--", "sh", "-c", LARGE_SAVE],
        env=node.env | {"TERM": "xterm"},
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
    )
    shown = bytearray()

    def read():
        while select.select([terminal], [], [], 0)[0]:
            shown.extend(os.read(terminal, 1 << 16))
        return shown

    try:
        wait_until(lambda: b"MiB left in" in read(), "the bar")
        os.write(terminal, b"\x03")
        wait_until(lambda: read() and job.poll() is not None, "the exit")
    finally:
        job.send_signal(signal.SIGKILL)
        os.close(terminal)
        os.close(theirs)
    assert job.wait() == 6 and b"last upload:" not in shown, shown
    assert list(node.run_dir.glob("job-*/index/index.sqlite"))


@pytest.mark.mount
def test_directory_that_the_job_protects_again_stays_protected(account):
    before = "mkdir best; echo 1 | tee best/w.pt > best/optim.pt; chmod a-w best"
    job = "ls -lR > /dev/null; head -c 1M /dev/zero > final.pt; chmod u+w best; rm best/optim.pt; chmod a-w best"
    output = account.run(f"{before}; {RUN} --over . -- $JOB; stat -c '%n %a' best; ls best", job)
    assert output == "best 555\nw.pt\n"


@pytest.mark.mount
def test_truncated_weights_of_an_undone_save_reach_the_store(site):
    (program := site.base / "train.py").write_text("""import os, pathlib, pickle, subprocess
os.chdir(os.environ["CKPTFS_DIR"])
weights = pickle.dumps(bytes(2_000_000))
for step in 1, 2, 3:
    os.mkdir(f"step_{step}")
    with open(f"step_{step}/model.pt", "wb", 0) as file:
        file.write(weights[:1_500_000] if step == 3 else weights)
        if step == 3:
            os.kill(os.getpid(), 9)
    subprocess.run(["ckptfs", "wait", "."], check=True)
""")
    task = site.start(f"{sys.executable} {program}")
    assert task.wait() == 137, task.output
    (torn,) = site.store.glob(".ckptfs-aside/*-recovery/step_3/model.pt")
    assert (torn.stat().st_size, (site.store / "step_3").exists()) == (1_500_000, False)
