"""Jobs save and resume in a cluster that has nodes of the previous release and of this one."""

import contextlib
import fcntl
import os
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import trio

from fs.metadata.database import Index
from mount import VERSION
from replicator.cluster.cluster_state import ClusterState, WrongCluster
from replicator.cluster.etcd import Etcd
from replicator.cluster.joining import JoinRequest, join
from replicator.cluster.schema import prefix_of
from tests.cluster.conftest import SHORT_LEASE_S
from tests.cluster.namespace.test_flock import try_lock
from tests.cluster.recovery.jobs import (
    JOBS,
    SIZE,
    InPlace,
    Linked,
    Numbered,
    Patched,
    inside_second_rank,
    resume_all,
    save_all,
    wait,
)
from tests.cluster.recovery.test_node_loss import SLOW_LINK, TOO_LARGE_TO_COPY
from tests.support.harness import REPO_ROOT
from tests.support.local_disk import is_on_disk, wait_sealed
from tests.support.tiers import only_long
from tests.support.waiting import DEADLINE, wait_until
from tests.upgrade.files import change, describe, expected, fill
from tests.upgrade.installing import PREVIOUS, RELEASE_0_7, VERSIONS, has_history, install
from tests.upgrade.test_restart import job

pytestmark = pytest.mark.skipif(not has_history(), reason="needs the git history")
LEASE = f"lease_s = {2 * SHORT_LEASE_S}\n"  # a restart has to fit in
RELEASE_0_2 = "7e34fd0"  # has no habits
RELEASE_0_4 = "7d7467c"  # the last that works beside 0.2.0
# A node that does not know ReachesEtcd (32) counts as cut off, so a save without its rank waits.
MISUNDERSTANDING = (
    r".*(invalid message(?!: Invalid value 32 )|unexpected request|is invalid in this version).*"
)


class Cluster:
    """Nodes that each have an installation of their own. The first, which has the lowest name, is elected."""

    def __init__(self, site, *kinds: str) -> None:
        self.site, self.kinds = site, ("cluster", *kinds)

    def __getitem__(self, name: str):
        return self.site.mounts[name]

    def install(self, name: str, commit: str | None) -> None:
        command = install(self.site.directory / name, commit)
        self.site.node(name).prefix = command if commit else ()

    def start(self, names: str, commit: str | None = None) -> None:
        for name in names:
            self.install(name, commit)
        first = self.site.mount(names[0], *self.kinds)
        if len(self.kinds) > 1:
            wait_until(
                lambda: first.status()["durable"].get("publishing_node"), "the election", 0.2
            )
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda name: self.site.mount(name, *self.kinds), names[1:]))

    def restart(self, name: str, commit: str | None = None) -> None:
        self.install(name, commit)
        self[name].run("restart")

    def remount(self, name: str, commit: str | None = None) -> None:
        self[name].run("drain", "--timeout", DEADLINE)
        self.start(name, commit)

    def check_logs(self) -> None:
        for mount in self.site.mounts.values():
            assert not re.search(MISUNDERSTANDING, mount.log(1 << 30))


def roll_back_fixed_names(mount) -> None:
    """Release 0.2.0 records no habit of a job, so nothing proves that a save under fixed names lacks a file."""
    for each in JOBS:
        if isinstance(each, InPlace):
            mount.run("rollback", path=f"{each.name}/optim_0.pt")


def remove_broken_saves(mount) -> None:
    """Their copies would occupy the slow link for minutes."""
    for folder in mount.path.glob(".ckptfs-aside/*"):
        shutil.rmtree(folder)


def begin_patched_job(ranks) -> None:
    """Creates its files in an unrelated process. Release 0.4.0 cannot undo them as part of another job's save."""
    code = (
        "import pathlib, sys; from tests.cluster.recovery.jobs import Patched; "
        "Patched().save(list(map(pathlib.Path, sys.argv[1:])), 0); print('saved')"
    )
    command = ["setsid", "--fork", sys.executable, "-c", code, *(rank.path for rank in ranks)]
    assert subprocess.check_output(command, cwd=REPO_ROOT) == b"saved\n"
    wait(ranks[0], "replicated")


def save_safely(ranks, step: int) -> None:
    save_all(ranks, step)
    wait(ranks[0], "replicated")


@pytest.mark.timed
@pytest.mark.parametrize(
    ("upgraded", "victim", "defect"),
    [
        ("a", "c", "unfinished"),
        only_long("a", "c", "not copied"),
        only_long("a", "a", "unfinished"),
        only_long("a", "a", "not copied"),
        only_long("bc", "c", "unfinished"),
        only_long("bc", "c", "not copied"),
        only_long("bc", "a", "unfinished"),
        only_long("bc", "a", "not copied"),
    ],
)
def test_job_resumes_after_a_loss_during_the_upgrade(site, upgraded, victim, defect):
    site.settings = LEASE + SLOW_LINK
    cluster = Cluster(site)
    cluster.start("abc", PREVIOUS)
    ranks = [cluster["b"], cluster[victim]]
    is_keeper_upgraded = ("b" if victim == "a" else "a") in upgraded
    if defect == "not copied" and not is_keeper_upgraded:
        begin_patched_job(ranks)
    for step in (1, 2):
        save_safely(ranks, step)
    for name in upgraded:
        cluster.restart(name)
    if defect == "unfinished":
        save_safely(ranks, step := 3)
        save_all(ranks, 4, finishes=False)
    else:
        save_all(ranks, 3, TOO_LARGE_TO_COPY)
    inside = inside_second_rank(ranks[1], 4, witness=cluster[upgraded[0]])
    with inside if defect == "unfinished" else contextlib.nullcontext():
        cluster[victim].kill_supervisor()
    cluster.start("n")
    ranks[1] = cluster["n"]
    assert resume_all(ranks) == {step}
    remove_broken_saves(ranks[0])
    save_safely(ranks, step + 1)
    assert resume_all(ranks) == {step + 1}
    cluster.check_logs()


@pytest.mark.long
@pytest.mark.parametrize("how", ["restart", "remount"])
def test_checkpoint_that_the_release_held_comes_back(site, how):
    """The job has deleted or overwritten it before the upgrade, so it has no name."""
    cluster = Cluster(site)
    cluster.start("abc", RELEASE_0_2)
    ranks = [cluster["b"], cluster["c"]]
    for step in (1, 2):
        save_safely(ranks, step)
    save_all(ranks, 3, finishes=False)
    Patched().save([rank.path for rank in ranks], 3, finishes=False)
    Numbered().finish(ranks[0].path / Numbered.name, 3)
    for commit in (RELEASE_0_4, RELEASE_0_7, PREVIOUS):
        for name in "abc":
            cluster.restart(name, commit)
    for name in "abc":
        getattr(cluster, how)(name)
    # it brings the checkpoint back, and then objects that torch has not written these files
    ranks[0].run("rollback", path="numbered/step_2", check=False)
    roll_back_fixed_names(ranks[0])
    for each in (Numbered(), *JOBS[3:]):
        assert each.resume([rank.path for rank in ranks]) == 2
    cluster.check_logs()


@pytest.mark.long
@pytest.mark.parametrize("order", ["abc", "cba"], ids=["elected first", "elected last"])
def test_job_resumes_at_each_step_of_the_upgrade(site, order):
    """Follows the steps of the changelog, and then takes one node back."""
    cluster = Cluster(site, "s3")
    cluster.start("abc", PREVIOUS)
    ranks, steps = [cluster["b"], cluster["c"]], iter(range(1, 100))

    def train() -> None:
        save_all(ranks, step := next(steps), 16 * SIZE)  # large enough to be remembered
        wait(ranks[0], "durable", Numbered.name)
        assert resume_all(ranks) == resume_all([cluster["a"]] * 2) == {step}

    train()
    for name in order:
        with job(*ranks, f"during-{name}"):
            cluster.restart(name)
        train()
    for name in order:
        cluster.remount(name)
        train()
    cluster["b"].run("umount")
    cluster.start("b", PREVIOUS)
    train()
    cluster["c"].run("wait")
    assert cluster["c"].status()["checkpoints"]["recoveries"] == 0
    cluster.check_logs()
    for name in "bca":
        cluster[name].run("umount", "--force", "--discard")
    assert resume_all([site.mount("alone", "s3")] * 2) == {next(steps) - 1}


@pytest.mark.long
def test_upgrade_under_a_job_keeps_the_disk_and_a_flock(site):
    cluster = Cluster(site, "s3", "disk")
    cluster.start("abc", PREVIOUS)
    a, b, c = (cluster[name] for name in "abc")
    with b.full_ram():
        fill(b.path / "before")
        wait_sealed(b, large := b.path / "before/run/step_1/large")
    with open(a.path / "locked", "ab", buffering=0) as file, job(b, c, "run"):
        fcntl.flock(file, fcntl.LOCK_EX)
        for name in "abc":
            cluster.restart(name)
            file.write(name.encode())
            assert try_lock(b.path / "locked") == "EAGAIN"
        fcntl.flock(file, fcntl.LOCK_UN)
    wait_until(lambda: try_lock(b.path / "locked") is None, "the release of the lock")
    assert (b.path / "locked").read_bytes() == b"abc"
    assert {node["version"] for node in c.json("nodes")["nodes"].values()} == {VERSION}
    assert is_on_disk(b, large)
    for node in (a, b, c):
        assert describe(node.path / "before") == expected(fill)
    c.run("wait")
    c.run("verify", "--from", "durable")
    cluster.check_logs()


@pytest.mark.long
@pytest.mark.parametrize("order", ["abc", "cba"], ids=["elected first", "elected last"])
def test_upgrade_under_a_job_keeps_symlinks_in_a_directory(site, order):
    """Release 0.4.0 stores a symlink as a regular file, and this one as a symlink."""
    cluster, linked, steps = Cluster(site, "directory"), Linked(), iter(range(1, 100))
    cluster.start("abc", RELEASE_0_4)
    a, b, c = (cluster[name] for name in "abc")

    def train() -> int:
        linked.save([b.path, c.path], step := next(steps), 16 * SIZE)
        wait(b, "durable", linked.name)
        assert linked.resume([a.path] * 2) == linked.resume([site.store] * 2) == step
        return step

    fill(b.path / "before")
    b.run("wait")
    train()
    assert not (site.store / "linked/latest").is_symlink()
    for commit in (RELEASE_0_7, PREVIOUS):
        for name in order:
            cluster.restart(name, commit)
    with job(b, c, "run"):
        for name in order:
            cluster.restart(name)
            train()
            assert " took " in cluster[name].run("report", path=linked.name).stdout
            assert describe(cluster[name].path / "before") == expected(fill)
    step = train()
    change(c.path / "before")
    c.run("wait")
    c.run("verify", "--from", "durable", path="before")
    assert os.readlink(site.store / "linked/latest") == f"step_{step}"
    assert os.readlink(site.store / "before/run/latest") == "step_2"
    assert not list(site.store.rglob("*.conflict-*"))
    assert c.status()["checkpoints"]["recoveries"] == 0
    assert {len(run["failures"]) for run in c.json("report")["runs"]} == {0}
    cluster.check_logs()
    for name in "bca":
        cluster[name].run("umount", "--force", "--discard")
    alone = site.mount("alone", "directory").path
    assert describe(alone / "before", from_store=True) == expected(fill, change, from_store=True)
    assert linked.resume([alone] * 2) == step


@pytest.mark.long
@pytest.mark.parametrize("commit", [RELEASE_0_7, only_long(RELEASE_0_4)])
def test_nodes_of_an_old_release_are_refused(site, commit):
    cluster, problem = Cluster(site), f"runs ckptfs {VERSIONS[commit]}, which does not work"
    cluster.start("n")
    cluster.start("ab", commit)
    wait_until(lambda: problem in str(cluster["n"].status()["warnings"]), "the warning", 0.2)
    (cluster["a"].path / "file").write_text("saved")

    client = Etcd(site.etcd.endpoints, prefix_of(site.name))
    with contextlib.closing(Index(site.directory / "new.sqlite")) as index:
        joining = partial(join, client, index, ClusterState(index), JoinRequest(site.name, "c"))
        with pytest.raises(WrongCluster, match=rf"node a \(and 1 more\) {problem}"):
            trio.run(joining)

    cluster.install("a", None)
    refused = cluster["a"].run("restart", check=False)
    assert refused.returncode == 1 and f"node b {problem}" in refused.stderr
    assert (cluster["a"].path / "file").read_text() == "saved"
    for name in "ba":
        cluster[name].run("umount", "--force")
    cluster.start("a")
    assert (cluster["a"].path / "file").read_text() == "saved"
    assert problem not in str(cluster["a"].status()["warnings"])
