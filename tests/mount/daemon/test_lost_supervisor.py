"""A job whose supervisor dies inside a save resumes from the save before, unless it can finish that save."""

import os
import subprocess
import sys

import pytest

SIZE = 200_000
# Each line names a file and a step. "open" leaves half of it open.
JOB = f"""
import sys
for line in sys.stdin:
    path, step, *is_open = line.split()
    file = open(path, "wb", buffering=0)
    file.write(step.encode() * ({SIZE} // 2 if is_open else {SIZE}))
    if not is_open:
        file.close()
    print(flush=True)
"""


@pytest.mark.parametrize("end", ["torn", "goes on", pytest.param("zombie", marks=pytest.mark.long)])
def test_the_next_mount_undoes_only_an_interrupted_save(make_mount, lane, tmp_path, end):
    mount = make_mount(lane=lane, extra_args=(store := ("--durable", str(tmp_path))))
    (run := mount.path / "run").mkdir()
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", JOB], **pipes) as job:

        def write(name, words):
            print(run / name, words, file=job.stdin, flush=True)
            assert job.stdout.readline()

        for step in (1, 2, 3):
            write("model.bin", step)
            write("optim.bin", step)
            mount.cli("wait", str(run))
        write("model.bin", 4)
        if end == "torn":
            write("optim.bin", "4 open")
        elif end == "zombie":  # as in a container whose first process reaps no orphans
            write("optim.bin.tmp", "4 open")
        mount.kill_supervisor()
        if end != "goes on":
            job.kill()
            os.waitid(os.P_PID, job.pid, os.WEXITED | os.WNOWAIT)
        if end == "torn":
            job.wait()
        mount.mount(extra_args=store)
        if end == "goes on":
            assert (run / "model.bin").read_bytes() == b"4" * SIZE
            write("optim.bin", 4)

    loaded = subprocess.check_output(["cat", run / "model.bin", run / "optim.bin"])
    assert (set(loaded), len(loaded)) == (set(b"4" if end == "goes on" else b"3"), 2 * SIZE)
