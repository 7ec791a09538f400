"""The same random work under `--over` and in a bare directory, with the user's changes between the jobs."""

import subprocess
import sys

import pytest

from tests.mount.run import random_work
from tests.mount.run.test_cluster import with_etcd
from tests.mount.run.test_directory_is_truth import start_all

WORK = f"{sys.executable} -S {random_work.__file__}"


def case(seed):
    marks = [] if seed == 5 else [pytest.mark.long]
    return pytest.param(seed, "ab" if seed % 4 == 3 else "a", marks=marks)


def work(directory, seed, count):
    return subprocess.check_output(f"{WORK} {seed} {count}", shell=True, cwd=directory, text=True)


@with_etcd
@pytest.mark.parametrize(("seed", "nodes"), [case(seed) for seed in range(8)])
def test_jobs_see_and_leave_what_they_would_without_ckptfs(site, seed, nodes):
    (bare := site.base / "bare").mkdir()
    site.config.write_text("umount_drain_s = 30\n")
    count = 60 // len(nodes)
    for job in range(2):
        for directory in (bare, site.store):
            work(directory, f"{seed}-user-{job}", 8 if job else 70)
        wanted = "".join(work(bare, f"{seed}-{job}-{node}", count) for node in nodes)
        site.flag(f"{job}-0")
        # the pause: other nodes cache attributes for a second
        scripts = {
            node: f'await {job}-{rank}; cd "$CKPTFS_DIR"; sleep {1.2 * rank}; '
            f'{WORK} {seed}-{job}-{node} {count} >> "$SHARED/seen-{job}"; touch "$SHARED/{job}-{rank + 1}"'
            for rank, node in enumerate(nodes)
        }
        for task in site.start_step(scripts, "--mountpoint", str(site.store), step=job):
            task.succeeds()
        assert (site.base / f"seen-{job}").read_text().splitlines() == wanted.splitlines()
        assert work(site.store, 0, 0).splitlines() == work(bare, 0, 0).splitlines()


@with_etcd
@pytest.mark.parametrize("nodes", ["a", pytest.param("ab", marks=pytest.mark.long)])
@pytest.mark.parametrize("status", [pytest.param(0, marks=pytest.mark.long), 1])
def test_a_deleted_file_leaves_the_store_or_the_job_names_it(site, nodes, status):
    def job(script):
        tasks = start_all(site, dict.fromkeys(nodes, "true") | {nodes[-1]: script})
        return "".join(task.succeeds() for task in tasks)

    job("for name in a b c; do yes $name | head -c 2000000 > $name.pt; done")
    # the pause: an editor that ends at once may end unseen on an old kernel
    editor = f"sh -c 'echo x >> a.pt; sleep 1; exit {status}' || true"
    output = job(f"{editor}; rm c.pt")
    assert (site.store / "c.pt").exists() == bool(status)
    assert output.count("c.pt: deleted, but stays in the store") == status
    assert ("(sh) exited with status 1" in output) == bool(status)
