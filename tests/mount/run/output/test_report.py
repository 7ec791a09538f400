"""The figures of `ckptfs report` lie between the times that a real job reads from its own clock."""

import json
import socket
import sys
import time
import uuid

import pytest

from mount.cli import main
from mount.cli.report.words import seconds_text

pytestmark = pytest.mark.mount

JOB = """
import json, os, sys, time
first, notes = int(sys.argv[1]), open(sys.argv[2], "a", buffering=1)
os.chdir(os.environ["CKPTFS_DIR"])

def timed(name, mode, work):
    times = [time.time()]
    with open(name, mode) as file:
        times.append(time.time())
        work(file)
        time.sleep(0.1)
        times.append(time.time())
    print(json.dumps([*times, time.time()]), file=notes)

if first:
    timed(f"step_{first}.pt", "rb", lambda file: file.read())
for step in (first + 10, first + 20):
    time.sleep(0.3)
    timed(f"step_{step}.pt", "wb", lambda file: file.write(bytes(1 << 20)))
if not first:
    time.sleep(0.2)
    print(time.time(), file=notes)
    os.kill(os.getpid(), 9)
"""
TICK_S = 0.02  # of the clock of files


def test_figures_match_the_clock_of_two_jobs(site, tmp_path, capsys):
    (tmp_path / "job.py").write_text(JOB)
    script = f"{sys.executable} {tmp_path}/job.py %d {tmp_path}/notes"
    assert site.start(script % 0).wait() == 137
    ended_s = time.time()
    # the next job has two other nodes, and the first of them reports
    first, second = site.start_step({"b": "echo idle", "c": script % 20})
    assert (first.succeeds(), second.succeeds()) == ("idle\n", "")
    assert "4 saves took" in first.last_line
    assert "1 failure lost" in first.last_line
    assert "this job loaded step 20 from the store" in first.last_line
    assert f"`ckptfs report {site.store}`" in first.last_line

    assert main.run(main.cli, ["report", str(site.store), "--json"]) == 0
    (run,) = json.loads(capsys.readouterr().out)["runs"]
    *saves, killed_s, load, third, fourth = map(
        json.loads, (tmp_path / "notes").read_text().splitlines()
    )
    for own, save in zip((*saves, third, fourth), run["timeline"]["saves"], strict=True):
        assert own[0] - TICK_S <= save["began_ns"] / 1e9 <= own[1]
        assert own[2] - TICK_S <= save["ended_ns"] / 1e9 <= own[3]
    assert save["ended_ns"] < save["durable_ns"] < time.time_ns()
    assert run["saves"]["total_bytes"] == 4 << 20
    assert 0 < run["last_uploads_s"][-1] < time.time() - fourth[3]
    assert f"the last upload took {seconds_text(run['last_uploads_s'][-1])}" in first.last_line
    (failure,) = run["failures"]
    died_s = failure["at_ns"] / 1e9
    assert killed_s - TICK_S <= died_s <= ended_s
    assert saves[-1][2] - TICK_S <= died_s - failure["lost_s"] <= saves[-1][3]
    assert load[2] - TICK_S <= died_s + failure["reload_s"] <= third[1]
    assert (failure["resumed_step"], run["advice"]) == (20, None)
    assert (failure["node"], failure["resumed_from"]) == (socket.gethostname(), "store")


FORKING = """
import os, time
for step in (1, 2, 3):
    time.sleep(1.5)
    if not os.fork():
        with open(f"forking/step_{step}.pt", "wb") as file:
            file.write(bytes(1 << 20))
        os._exit(0)
    os.wait()
os.kill(os.getpid(), 9)
"""


@pytest.mark.long
def test_death_of_a_forking_job_is_seen_beside_another_job(site, tmp_path):
    (tmp_path / "job.py").write_text(FORKING)
    other = "cd $CKPTFS_DIR; dd if=/dev/zero of=other.pt bs=1M count=1; /bin/mkdir forking"
    task = site.start(f"{other}; {sys.executable} {tmp_path}/job.py || true")
    task.succeeds()
    assert "1 failure lost" in task.last_line


@pytest.mark.long
def test_history_in_s3_continues_across_jobs(site, rgw, tmp_path):
    rgw.owner.create_bucket(Bucket=(bucket := f"report-{uuid.uuid4().hex[:8]}"))
    site.config.write_text(
        f'[s3]\nendpoint_url = "{rgw.endpoint_url}"\naddressing_style = "path"\n'
    )
    (tmp_path / "job.py").write_text(JOB)
    job = f"{sys.executable} {tmp_path}/job.py %d {tmp_path}/notes"
    crash = f"""{sys.executable} -c 'open("step_20.pt", "rb").read(); exit(1)'"""

    def start(node, script, *options):
        url = f"s3://{bucket}/run"
        return site.start(script, "--durable", url, *options, node=node, **rgw.credentials_env())

    assert start("a", job % 0).wait() == 137
    assert start("b", f"cd $CKPTFS_DIR; {crash}").wait() == 1
    start("c", job % 20).succeeds()
    report = json.loads(
        start("d", f"{sys.prefix}/bin/ckptfs report --json", "--read-only").succeeds()
    )
    (run,) = report["runs"]
    assert run["saves"]["count"] == 4 and run["saves"]["durable_s"]
    assert [failure["resumed_step"] for failure in run["failures"]] == [20, 20]
    assert report["space_by_run"][0]["store_bytes"] == 4 << 20
