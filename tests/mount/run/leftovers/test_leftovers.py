"""The RAM of ended jobs is freed on proof, and the printed commands save the rest."""

import glob
import random
import re
import shlex
import socket
import subprocess
from pathlib import Path

import msgspec
import pytest

from fs.checkpoints.records import pack, unpack
from fs.storage.manifests import ListedFile, Manifest
from replicator.saves.cluster.held_names import ORDER_BYTES, with_names
from replicator.saves.cluster.keys import Hold
from replicator.writeback.leftover_files import supersedes
from tests.mount.run.lib import Task
from tests.mount.run.test_alone import HOURLY
from tests.mount.run.test_directory_is_truth import TOOLS, bare, in_bucket, killed, start_on
from tests.support.waiting import wait_until
from tests.upgrade import installing

long, mount = pytest.mark.long, pytest.mark.mount
STORE = "ckptfs persist .; ckptfs wait . --timeout 1m"
AT_RISK = f"save 1; {STORE}; save 2; {STORE}; save 3"


def manifest(label, *paths):
    files = tuple(ListedFile(path, 9, 1, 100, 0o100644, 0, 0) for path in paths)
    return Manifest(1, "", not label, ("",), label=label, files=files)


@pytest.mark.parametrize("seed", range(10))
def test_only_a_later_save_of_its_series_supersedes(seed):
    chance = random.Random(seed)
    old, new, rank = chance.sample(range(2000), 3)
    step = chance.choice(["step_{}", "checkpoint-{}", "global_step{}"])
    label, earlier = step.format(new), step.format(old)
    safe = manifest(label, f"lr_1/{label}/rank_0.pt")
    assert supersedes(safe, f"lr_1/{earlier}/rank_{rank}.pt", 99)
    assert not supersedes(safe, f"lr_1/{earlier}/rank_0.pt", 100)
    for other in (
        f"lr_2/{earlier}/rank_0.pt",
        "lr_1/final/rank_0.pt",
        f"lr_1/{earlier}_final/rank_0.pt",
        f"lr_1/{earlier}/ema.pt",
    ):
        assert not supersedes(safe, other, 99)
    fixed = manifest("", f"model_{new}.pt", "best.pt")
    keys = f"model_{new}.pt", f"model_{old}.pt", "best.pt"
    assert [supersedes(fixed, key, 99) for key in keys] == [True, False, False]


def test_orders_name_the_largest_files_for_any_release():
    class OldHold(msgspec.Struct, array_like=True):
        id: tuple[int, int]
        size: int
        sources: tuple[int, ...] = ()
        twin: tuple[int, int] | None = None

    holds = [Hold((size, 1), size) for size in range(50)]
    named = with_names(holds, {hold.id: "k" * (ORDER_BYTES // 3) for hold in holds})
    assert [hold.size for hold in named if hold.key] == [47, 48, 49]
    assert [old.id for old in unpack(list[OldHold], pack(named))] == [hold.id for hold in holds]


def in_ram(site, pattern="*"):
    """Returns the last words of the first lines of all shards in the RAM of the nodes."""
    words = set()
    for node in site.nodes.values():
        # unlike that of pathlib, this glob skips a directory that is removed meanwhile
        for path in map(Path, glob.glob(f"{node.run_dir}/{pattern}/arena/**", recursive=True)):
            try:
                if path.stat().st_size == 99999:
                    words.add(path.read_text().partition("\n")[0].split()[-1])
            except FileNotFoundError:
                continue
    return words


def other_job(site, node, **variables):
    """Starts a job with another directory, which runs until the flag "done"."""
    (other := site.base / f"other-{node}").mkdir()
    return site.start("echo ready; await done", "--durable", str(other), node=node, **variables)


def printed(task):
    task.until_printed("--discard --force")
    return shlex.split(re.search(r"to upload them[^:]*: (.*)", task.output)[1], comments=True)


def run_printed(site, words, nodes, **variables):
    if words[0] == "cp":
        subprocess.check_call(words)
        return
    for rank, node in enumerate(nodes):
        env = site.nodes[node].env | {"HOME": str(site.home)} | variables
        if words[0] == "srun":
            env |= dict.fromkeys(["SLURM_STEP_NUM_NODES", "SLURM_STEP_NUM_TASKS"], str(len(nodes)))
            env |= {"SLURM_JOB_ID": "9", "SLURM_STEP_ID": "0", "SLURM_PROCID": str(rank)}
            env |= {"SLURMD_NODENAME": node, "CKPTFS_LISTEN": "127.0.0.1"}
        output = site.base / f"output-{len(site.tasks)}"
        arguments = [word.replace("RANK", str(rank)) for word in words[words.index("run") + 1 :]]
        site.tasks.append(Task(site.nodes[node], output, arguments, env))
    for task in site.tasks[-len(nodes) :]:
        task.succeeds()


@mount
@pytest.mark.parametrize("nodes", ["a", pytest.param("abc", marks=long)])
def test_job_with_another_directory_frees_stored_files(site, nodes):
    site.config.write_text(HOURLY)
    killed(site, nodes, AT_RISK)
    assert in_ram(site) == {"1", "2", "3"}
    tasks = [other_job(site, node) for node in nodes]
    words = printed(tasks[-1])
    wait_until(lambda: in_ram(site) == {"3"}, "only the pending save")
    site.flag("done")
    for task in tasks:
        task.succeeds()
    assert not (site.store / "step_3/model.data").exists()
    run_printed(site, words, nodes)
    (site.base / "control").mkdir()
    assert bare(site.store, "look") == bare(site.base / "control", "save 1; save 2; save 3; look")
    assert site.leftovers() == []


@mount
@long
@pytest.mark.parametrize("nodes", ["a", "abc"])
def test_later_save_frees_all_but_an_export(site, nodes):
    site.config.write_text(HOURLY)
    export = f"mkdir final; echo 0 > final/model.data; {STORE}"
    killed(site, nodes, f"{export}; {AT_RISK}; yes export | head -c 99999 > final/model.data")
    bare(site.store, "printf step_1 > latest")
    tasks = start_on(site, nodes, f"echo ready; await go; save 4; {STORE}; await done")
    words = printed(tasks[-1])
    assert in_ram(site, "*.aside-*") == {"3", "export"}
    site.flag("go")
    wait_until(lambda: in_ram(site, "*.aside-*") == {"export"}, "the superseded save to be freed")
    site.flag("done")
    for task in tasks:
        task.succeeds()
    run_printed(site, words, nodes[-1])
    (copy,) = site.store.glob("unsaved-*/*/*")
    assert (copy.parent.name, copy.read_text()[:7]) == ("final", "export\n")


@mount
@long
def test_live_jobs_and_other_mounts_stay(site):
    (live,) = start_on(site, "a", f"save 1; {STORE}; echo ready; await end")
    node = site.nodes["a"]
    (kept := site.base / "kept").mkdir()
    node.cli("mount", str(node.path), "--name", "job-mine", "--durable", str(kept))
    bare(node.path, "save 2")
    node.cli("umount", str(node.path))
    site.flag("done")
    assert other_job(site, "a").succeeds() == "ready\n"
    assert in_ram(site) == {"1", "2"}
    site.flag("end")
    live.succeeds()


@mount
@long
def test_missing_directory_costs_no_only_copy(site):
    site.config.write_text(HOURLY)
    killed(site, "a", AT_RISK)
    moved = site.store.rename(site.base / "moved")
    task = other_job(site, "a")
    task.until_printed("that store is missing")
    site.flag("done")
    task.succeeds()
    moved.rename(site.store)
    site.start("true").succeeds()
    assert (site.store / "step_3/model.data").stat().st_size == 99999


@mount
@long
def test_bucket_that_hangs_and_then_has_another_owner(site, rgw):
    bucket, options, keys = in_bucket(site, rgw)
    killed(site, "a", AT_RISK, *options, **keys)
    (config,) = site.nodes["a"].run_dir.glob("job-*/config.json")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        proxy = f"http://127.0.0.1:{silent.getsockname()[1]}"
        task = other_job(site, "a", http_proxy=proxy, no_proxy="", NO_PROXY="", **keys)
        task.until_printed("ready")
        silent.settimeout(60)
        with silent.accept()[0]:
            site.flag("done")
            task.succeeds()
    assert config.exists() and "3" in in_ram(site)

    site.start("true", *options, node="b", **keys).succeeds()
    task = site.start("await end", **keys)
    words = printed(task)
    assert in_ram(site) == in_ram(site, "*.aside-*") == {"3"}
    site.flag("end")
    task.succeeds()
    run_printed(site, words, "a", **keys)
    listed = bucket.client.list_objects_v2(Bucket=bucket.name)["Contents"]
    (copy,) = (one for one in listed if one["Key"].endswith("step_3/model.data"))
    assert ("/unsaved-" in copy["Key"], copy["Size"]) == (True, 99999)

    site.start(f'{TOOLS}cd "$CKPTFS_DIR"; save 4', *options, node="b", **keys).succeeds()
    task = site.start("await freed", **keys)
    wait_until(lambda: not [*task.node.run_dir.glob("*.aside-*")], "the arena to be freed")
    site.flag("freed")
    task.succeeds()


@mount
@long
def test_rule_keeps_a_superseded_save(site):
    site.config.write_text(HOURLY + 'retain = "all"')
    killed(site, "a", AT_RISK)
    site.start(f'{TOOLS}cd "$CKPTFS_DIR"; save 4', node="b").succeeds()
    assert "step_3/" in site.start("true").succeeds()
    assert in_ram(site) == {"3"}


@mount
@long
def test_cluster_of_release_0_5_0_is_freed_and_uploaded(site, monkeypatch):
    command = installing.install(site.base / "release", "45acb91")

    def start_release(arguments, server, **options):
        return subprocess.Popen([*command, *arguments[1:]], **options)

    site.config.write_text(HOURLY)
    with monkeypatch.context() as patch:
        patch.setattr("tests.mount.run.lib.Script", start_release)
        killed(site, "ab", AT_RISK)
    tasks = [other_job(site, node) for node in "ab"]
    words, _ = map(printed, tasks)
    assert in_ram(site) == {"3"}
    site.flag("done")
    for task in tasks:
        task.succeeds()
    run_printed(site, words, "a")  # the writer is lost
    assert (site.store / "step_3/model.data").stat().st_size == 99999
