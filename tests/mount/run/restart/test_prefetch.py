"""A job that starts cold finds its checkpoint in RAM. The tests count the bytes that leave the store."""

import contextlib
import os
import re
import sys

import pytest

from mount.run.mounting.prefetch import request_for
from mount.run.scheduler.step import find_step
from tests.frameworks.lib import ENVIRONMENT, JOBS, LOOPBACK, need_installed
from tests.mount.run.output.test_report import JOB
from tests.mount.run.test_directory_is_truth import bare, in_bucket, start_all
from tests.support.slow_directory import SlowDirectory
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount
long = pytest.mark.long
MIB = 1 << 20
FILL = 'fill() { mkdir -p "$(dirname $2)"; head -c $1M /dev/urandom > $2; }; '


@pytest.fixture
def store(site):
    with contextlib.closing(SlowDirectory(site.base / "share", os.getuid())) as directory:
        site.store = directory.path
        yield directory


def log_of(task):
    return "".join(path.read_text() for path in task.node.run_dir.glob("job-*/*log"))


def prefetched(task):
    """Waits for the end of a node's prefetch. Returns its MiB, its checkpoint and its outcome."""
    line = re.compile(r"prefetched (\d+) MiB of (\S+) in \S+ s: (.*)")
    wait_until(lambda: line.search(log_of(task)), "the end of the prefetch")
    mib, key, outcome = line.search(log_of(task)).groups()
    return int(mib), key, outcome


def start(site, scripts, *options, **variables):
    """The scripts wait for the flag "go". They are files, so that the command names no checkpoint."""
    for node, script in scripts.items():
        (site.base / f"{node}.sh").write_text(FILL + script)
    commands = {node: f'await go; . "$SHARED/{node}.sh"' for node in scripts}
    return start_all(site, commands, *options, **variables)


def finish(site, tasks):
    site.flag("go")
    outputs = [task.succeeds() for task in tasks]
    (site.base / "go").unlink()
    return outputs


@pytest.mark.parametrize("nodes", ["a", pytest.param("ab", marks=long)])
def test_job_loads_from_ram_unless_the_file_has_changed(site, store, nodes):
    bare(
        store.path,
        FILL + "for n in 9 10; do fill 4 step_$n/model.pt; fill 1 step_$n/optim.pt; done",
    )
    tasks = start(site, dict.fromkeys(nodes, "cksum step_10/*"))
    assert set(map(prefetched, tasks)) == {(5, "step_10/", "done")}
    before = store.read_bytes
    bare(store.path, FILL + "fill 1 step_10/optim.pt")
    assert set(finish(site, tasks)) == {bare(store.on_server, "cksum step_10/*")}
    assert store.read_bytes - before < 4 * MIB


@long
def test_report_says_that_the_checkpoint_came_from_the_store(site):
    (site.base / "job.py").write_text(JOB)
    job = f'{sys.executable} "$SHARED/job.py" %d "$SHARED/notes"'
    assert start_all(site, {"a": job % 0})[0].wait() == 137
    (task,) = start(site, {"b": job % 20})
    assert prefetched(task) == (1, "step_20.pt", "done")
    finish(site, [task])
    assert "this job loaded step 20 from the store" in task.last_line


@long
@pytest.mark.timed  # a node that is silent for LATE_S is passed over for the store
@pytest.mark.parametrize("writer", ["bare", "job"])
def test_each_byte_leaves_the_store_once(site, store, writer):
    """All nodes read one file, and each reads the share of another."""
    save = "fill 40 last/model.pt; for rank in 0 1 2; do fill 17 last/rank_$rank.pt; done"
    if writer == "job":
        finish(site, start(site, {"w": save}))
    else:
        bare(store.path, FILL + save)
    before = store.read_bytes
    loads = {
        node: f"cksum last/model.pt last/rank_{rank}.pt"
        for node, rank in zip("abc", "120", strict=True)
    }
    scripts = {node: f"{load}; echo loaded; await end" for node, load in loads.items()}
    tasks = start(site, scripts)
    assert [prefetched(task)[::2] for task in tasks] == [(57, "done")] * 3
    fetched = store.read_bytes - before
    assert 91 * MIB <= fetched < 99 * MIB  # the store's kernel reads beyond each part
    site.flag("go")
    for task in tasks:
        task.until_printed("loaded")
    assert store.read_bytes - before == fetched
    site.flag("end")
    expected = [f"{bare(store.on_server, load)}loaded\n" for load in loads.values()]
    assert finish(site, tasks) == expected
    # To name the newest checkpoint, a job's last line reads the headers of files that its node has not opened.
    assert store.read_bytes - before - fetched < MIB


@long
def test_checkpoint_larger_than_ram_is_prefetched_in_part(site, store):
    bare(store.path, "truncate -s 300M last.ckpt")
    (task,) = start(site, {"a": "cksum last.ckpt"})
    mib, _, outcome = prefetched(task)
    assert 64 <= mib <= 128 and outcome == "the rest does not fit into memory"
    assert finish(site, [task])[0].startswith(bare(store.on_server, "cksum last.ckpt"))
    assert store.read_bytes < (300 + 32) * MIB


@long
def test_save_takes_the_ram_of_an_unused_checkpoint(site, store):
    bare(store.path, FILL + "fill 112 step_1.pt")
    (task,) = start(site, {"a": "fill 220 step_2.pt"})
    assert prefetched(task) == (112, "step_1.pt", "done")
    finish(site, [task])
    assert (store.on_server / "step_2.pt").stat().st_size == 220 * MIB


@long
def test_reads_and_saves_of_one_node_hold_back_all(site, store):
    bare(store.path, "truncate -s 2M $(seq -f %g.data 48); truncate -s 1G rank_0.pt rank_1.pt")
    store.limit(8)
    script = "cat *.data > /dev/null; fill 2 new.pt; await end"
    tasks = start(site, {"a": "await end", "b": script})
    wait_until(lambda: store.read_bytes, "the start of the prefetch")
    site.flag("go")
    for mib, _, outcome in map(prefetched, tasks):
        assert mib <= 40 and outcome == "the job no longer needs the rest"
    site.flag("end")
    finish(site, tasks)


@long
@pytest.mark.parametrize("nodes", ["a", "ab"])
@pytest.mark.parametrize(
    ("other", "outcome"),
    [("step_1.pt", "the job no longer needs the rest"), ("base.data", "done")],
    ids=["step", "input"],
)
def test_running_requests_give_way_to_another_file(site, store, nodes, other, outcome):
    """Requests that ran on would get as much of the link as the job, which is most of their blocks."""
    bare(store.path, FILL + f"fill 7 {other}; fill 32 step_2.pt")
    store.limit(0.25)
    script = f"cat {other} > /dev/null; echo ready; await end; cksum step_2.pt"
    tasks = start(site, dict.fromkeys(nodes, "await end") | {"a": script})
    wait_until(lambda: store.read_bytes, "the start of the prefetch")
    site.flag("go")
    before = store.read_bytes + 7 * MIB * other.endswith(".pt")
    store.limit(1)
    tasks[0].until_printed("ready")
    assert store.read_bytes - before < (2 + 2 * len(nodes)) * MIB
    store.limit(100)
    assert {prefetched(task)[2] for task in tasks} == {outcome}
    site.flag("end")
    assert bare(store.on_server, "cksum step_2.pt") in finish(site, tasks)[0]


@long
def test_outputs_of_the_initialisation_do_not_end_the_prefetch(site, store):
    bare(store.path, "truncate -s 64M last.ckpt")
    store.limit(1)
    site.flag("go")
    (task,) = start(site, {"a": "fill 2 tokenizer.model; fill 2 model.log; echo ready; await end"})
    task.until_printed("ready")
    store.limit(100)
    assert prefetched(task) == (64, "last.ckpt", "done")
    site.flag("end")
    task.succeeds()


def test_paths_outside_the_directory_choose_no_checkpoint(tmp_path):
    command = ["train", "--init=/models/step_5", "--out", f"{tmp_path}/run"]
    assert request_for(find_step({}, "a"), ["a"], command, tmp_path).names == ["train", "run"]


@long
def test_end_of_a_job_does_not_wait_for_the_prefetch(site, store):
    bare(store.path, "truncate -s 64M last.ckpt")
    store.limit(0.1)
    tasks = start(site, {"a": "true"})
    wait_until(lambda: store.read_bytes, "the start of the prefetch")
    assert finish(site, tasks) == [""]
    assert store.read_bytes < 8 * MIB
    assert not site.leftovers()


@long
@pytest.mark.frameworks
@pytest.mark.parametrize("kind", ["directory", pytest.param("s3", marks=pytest.mark.services)])
def test_dcp_on_three_new_nodes_loads_from_ram(site, request, kind):
    need_installed("torch")
    options, variables = [], ENVIRONMENT | LOOPBACK
    if kind == "s3":
        rgw, proxy = request.getfixturevalue("rgw"), request.getfixturevalue("proxy")
        _, options, keys = in_bucket(site, rgw)
        options[options.index(rgw.endpoint_url)] = proxy.url
        site.config.write_text("")
        variables |= keys
    else:
        store = request.getfixturevalue("store")
        store.limit(50)

    def read_bytes():
        if kind == "directory":
            return store.read_bytes
        ranges = (
            get.headers["range"] for get in proxy.seen("get_object") if get.key.endswith(".distcp")
        )
        return sum(
            int(last) + 1 - int(first)
            for first, last in (re.findall(r"\d+", text) for text in ranges)
        )

    def job(action, nodes):
        command = f'{sys.executable} {JOBS}/dcp_resume.py {action} "$SHARED/{action}" 3'
        scripts = {node: f"{command} {rank}" for rank, node in enumerate(nodes)}
        return start(site, scripts, *options, **variables)

    finish(site, job("save", "abc"))
    before = read_bytes()
    tasks = job("load", "def")
    assert list(map(prefetched, tasks)) == [(24, "step_20/", "done")] * 3
    assert (read_bytes() - before) // MIB == 72
    assert all("loaded step 20" in output for output in finish(site, tasks))
    assert (read_bytes() - before) // MIB == 72
