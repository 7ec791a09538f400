"""Nodes meet in the store, whatever has started them."""

import json
import os
import random
import stat
import struct
import threading
from concurrent.futures import ThreadPoolExecutor

import click
import pytest
import trio
import trio.testing

from fs.storage.base import OWNER_KEY
from fs.storage.boards import NotPrivate, board_in_store
from fs.storage.directory.store import DirectoryStore
from fs.storage.owner import Owner, release_ended
from fs.storage.ownership import Ownership
from mount.config.settings import ConfigError, check_node
from mount.run.claiming.claim import release
from mount.run.command import run
from mount.run.meeting import meeting
from mount.run.meeting.meeting import Stage
from mount.run.scheduler.allocation import own_variables, why_ranks_miss_mount
from mount.run.scheduler.step import JobStep, find_step, find_tasks, lone_step
from mount.system.run_dir import RunDir
from tests.mount.run.test_cluster import with_etcd
from tests.support.nodes.memory_store import MemoryStore
from tests.support.waiting import DEADLINE_S, wait_until

LAUNCHERS = [
    ("PET_NNODES", "PET_NODE_RANK"),
    ("SKYPILOT_NUM_NODES", "SKYPILOT_NODE_RANK"),
    ("OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_RANK"),
    ("PMI_SIZE", "PMI_RANK"),
    ("GROUP_WORLD_SIZE", "GROUP_RANK"),
    ("WORLD_SIZE", "RANK"),
]
KUBEFLOW = {"PET_NNODES": 2, "PET_NODE_RANK": "{}"}
LOOPBACK = ("--listen", "127.0.0.1")
EXCHANGE = {
    "a": 'echo 1 > "$CKPTFS_DIR/w.pt"; touch "$SHARED/saved"',
    "b": 'await saved; cat "$CKPTFS_DIR/w.pt"',
}


@pytest.mark.parametrize(("count", "rank"), LAUNCHERS)
def test_launcher_gives_count_and_rank(count, rank):
    environ = {count: "3", rank: "2", "SLURM_JOB_ID": "7"}
    assert find_step(environ, "h") == JobStep("", "", 0, 3, 2, "h-2", may_be_alone=True)
    assert find_step(environ, "h", nodes=3) == JobStep("", "", 0, 3, 2, "h-2")
    assert find_step(environ, "h", nodes=1).nodes == 1
    assert (find_step({count: "1:4", rank: "0"}, "h") == lone_step("h")) == (count != "PET_NNODES")


def test_the_launcher_of_this_process_counts():
    slurm = {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURM_STEP_NUM_NODES": "2"}
    mpirun = {"OMPI_COMM_WORLD_SIZE": "3", "OMPI_COMM_WORLD_RANK": "1"}
    ranks = {"WORLD_SIZE": "16", "RANK": "0"}
    assert find_step(slurm | mpirun, "h").nodes == 3
    assert find_step(slurm | ranks, "h").nodes == 2
    assert find_step(ranks | {"SLURM_JOB_ID": "7", "SLURM_JOB_NUM_NODES": "1"}, "h").nodes == 1
    assert find_step(ranks | {"PET_NNODES": "1", "PET_NODE_RANK": "0"}, "h") == lone_step("h")


def test_cray_with_pmix_has_its_size_in_a_file(tmp_path):
    pals = {"APINFO": str(tmp_path / "apinfo"), "RANKID": "13", "NODEID": "1", "LOCAL_SIZE": "12"}
    environ = {f"PALS_{name}": value for name, value in pals.items()}
    # a container may lack the file
    assert find_step(own_variables(environ), "h") == lone_step("h")
    assert find_step(own_variables(environ), "h", nodes=2) == JobStep("", "", 0, 2, 1, "h-1")
    # size, offset and count of profiles, commands, ranks and nodes
    tables = 40, 0, 0, 12, 0, 1, 12, 0, 24, 68, 0, 2
    for version, counts in ((1, (24, 12)), (5, (24, 12)), (99, (1, 1))):
        (tmp_path / "apinfo").write_bytes(struct.pack("iN" + "NNi" * 4, version, 0, *tables))
        step = find_step(own_variables(environ), "h")
        assert (step.nodes, step.share) == counts


def test_batch_script_ignores_the_pals_of_its_submitter():
    environ = {"SLURM_JOB_ID": "7", "PALS_RANKID": "0", "PMI_LOCAL_SIZE": "4"}
    assert find_tasks(own_variables(environ)).size == 1


@pytest.mark.parametrize(
    ("text", "is_bare"),
    [
        ("python prepare.py\nsrun python train.py", True),
        ("until srun -n4 train; do sleep 1; done", True),
        ("cd run && time pdsh -w a,b train", True),
        ("for host in a b; do ssh $host cd run \\&\\& torchrun train.py & done", True),
        ("docker run -v $PWD:/out \\\n  image python3 train.py", True),
        ('ssh "$host" "cd run; python -u pretrain.py --rank 1" &', True),
        ("ssh b 'cd run && python -m torch.distributed.run main.py'", True),
        ("docker start redis && python train.py", False),
        ("ssh -fN -L 5000:localhost:5000 login && torchrun train.py", False),
        ("ssh -N -R 6006:localhost:6006 login & python train.py", False),
        ("ssh data 'cat corpus.txt' | python train.py", False),
        ("python train.py\nssh login python3 notify.py done; python train.py", False),
        ("docker pull image\npython train.py", False),
        ("# then srun it\necho use srun next time; ssh login date; python train.py", False),
    ],
)
def test_script_that_launches_ranks_gets_no_mount(tmp_path, text, is_bare):
    (script := tmp_path / "job.sh").write_text(text)
    for command in (["bash", str(script)], [str(script)], ["sh", "-c", text]):
        assert bool(why_ranks_miss_mount(lone_step("a"), command)) == is_bare
        assert not why_ranks_miss_mount(lone_step("a")._replace(step="0"), command)


def test_mpiexec_of_several_nodes_gets_no_mount(tmp_path, monkeypatch):
    monkeypatch.setenv("PBS_NODEFILE", str(tmp_path / "nodes"))
    for hosts, command, is_bare in (("aa", "mpiexec", 0), ("ab", "sh", 0), ("ab", "mpiexec", 1)):
        (tmp_path / "nodes").write_text("\n".join(hosts))
        assert bool(why_ranks_miss_mount(lone_step("a"), [command])) == is_bare


def test_any_variables_and_flags_give_a_valid_step():
    names = [name for pair in LAUNCHERS for name in pair]
    values = ["", "0", "1", "2", "3", "2:2", "1:4", "-1", "../x", "²", "9" * 5000]
    rng, clusters = random.Random(1), 0
    for _ in range(3000):
        environ = {name: rng.choice(values) for name in rng.sample(names, 8)}
        flags = rng.choice([None, None, 1, 2]), rng.choice([None, None, 0, 2])
        try:
            step = find_step(environ, host := rng.choice(["h", "ü/" * 40]), *flags)
        except ConfigError:
            assert flags != (None, None), environ
            continue
        if step != lone_step(host):
            assert 0 <= step.rank < step.nodes, environ
            check_node(step.node, {})
            clusters += step.nodes > 1
    assert clusters


def board_of(directory):
    directory.mkdir(exist_ok=True)
    return board_in_store(DirectoryStore(str(directory)), str(directory))


def step_of(rank, nodes, **more):
    return JobStep("", "", 0, nodes, rank, f"n.{rank}", **more)


def gather_all(nodes, boards_of):
    with ThreadPoolExecutor(nodes) as pool:
        return list(
            pool.map(lambda n: meeting.gather(step_of(n, nodes), boards_of(n)), range(nodes))
        )


def test_jobs_in_one_store_do_not_mix_their_notes(tmp_path):
    killed = gather_all(8, lambda _: [board_of(tmp_path)])
    killed[0].invite("old")
    killed[3].mark(Stage.FAILED)
    nodes = gather_all(8, lambda _: [board_of(tmp_path)])
    for node in nodes:
        node.mark(Stage.MOUNTED)
        assert (node.invitation(), node.at(Stage.FAILED)) == (None, set())
    killed[1].refresh()  # it could still run
    assert (killed[1].at(Stage.FAILED), killed[1].at(Stage.MOUNTED)) == ({"n.3"}, set())
    nodes[0].tidy()
    for node in nodes:
        node.close(set())
    assert not list(tmp_path.glob("*/jobs-*"))


def test_nodes_without_a_common_store_use_the_second_board(tmp_path, monkeypatch):
    monkeypatch.setattr(meeting, "SECOND_BOARD_S", 0)
    nodes = gather_all(2, lambda n: [board_of(tmp_path / str(n)), board_of(tmp_path / "home")])
    assert nodes[1].nodes == {"n.0", "n.1"}
    assert not list(tmp_path.glob("[01]/*/jobs-*"))


def test_node_says_for_whom_it_waits(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(meeting, "pauses", lambda _: [0, 0])
    monkeypatch.setattr(meeting, "FIRST_NOTICE_S", 0)
    monkeypatch.setattr(meeting, "ALONE_S", -1)
    board, step = board_of(tmp_path), step_of(1, 4, may_be_alone=True)
    board.write(f"hello.{step.key}.2.0.other")
    meeting.gather(step, [board])
    assert capsys.readouterr().err.count("waiting for ranks 0, 3 of 4 nodes") == 1
    assert meeting.gather(step, [board]) is None
    assert not capsys.readouterr().err
    assert meeting.gather(step, [board], may_be_late=True) is None
    assert "--nodes 1" in capsys.readouterr().err
    meeting.gather(step_of(1, 4), [board])
    assert "ranks 0, 2, 3" in capsys.readouterr().err


@pytest.mark.parametrize("fault", ["mode", "link", pytest.param("owner", marks=pytest.mark.mount)])
def test_only_the_owner_can_read_the_token(tmp_path, fault):
    board = board_of(tmp_path)
    board.write("first", "secret")
    (path,) = tmp_path.glob("*/jobs-*")
    assert [stat.S_IMODE(one.stat().st_mode) for one in (path, path / "first")] == [0o700, 0o600]
    if fault == "mode":
        path.chmod(0o757)
    elif fault == "link":
        path.symlink_to(path.rename(tmp_path / "elsewhere"))
    else:
        os.chown(path, 4002, 4002)
    with pytest.raises(NotPrivate):
        board.write("second", "secret")
    with pytest.raises(NotPrivate):
        meeting.gather(step_of(0, 2), [board])
    assert os.listdir(path) == ["first"]


def test_board_is_closed_again_after_a_recursive_chmod(tmp_path):
    board = board_of(tmp_path)
    for name in ("readable", "writable"):
        board.write(name, "text")
    (path,) = tmp_path.glob("*/jobs-*")
    for name, mode in ((".", 0o770), ("readable", 0o640), ("writable", 0o660)):
        (path / name).chmod(mode)
    assert (board.read("readable"), stat.S_IMODE(path.stat().st_mode)) == ("text", 0o700)
    with pytest.raises(NotPrivate):
        board.read("writable")


def is_released(store):
    return json.loads(store.read(OWNER_KEY, 4096)[0])["released"]


def test_second_release_waits_for_the_first(monkeypatch):
    store, has_begun, may_end = MemoryStore(), threading.Event(), threading.Event()
    ownership, put, seen = Ownership(store, Owner("me", "me")), store.put, []
    ownership.claim()

    def slow_put(*arguments):
        has_begun.set()
        may_end.wait(DEADLINE_S)
        return put(*arguments)

    async def release():
        await ownership.release()
        seen.append(is_released(store))

    async def release_twice():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(release)
            await trio.to_thread.run_sync(has_begun.wait, DEADLINE_S)
            nursery.start_soon(release)
            await trio.testing.wait_all_tasks_blocked()
            may_end.set()

    monkeypatch.setattr(store, "put", slow_put)
    trio.run(release_twice, clock=trio.testing.MockClock())
    assert seen == [True, True]


def test_claim_of_another_owner_is_not_released():
    store = MemoryStore()
    Ownership(store, Owner("other", "other")).claim()
    release_ended(store, "me")
    assert not is_released(store)


@with_etcd
@pytest.mark.parametrize("options", [(), pytest.param(LOOPBACK, marks=pytest.mark.long)])
def test_job_releases_the_claim_if_its_worker_does_not(site, tmp_path, options):
    """The record is put back after the worker's release, as if that had taken too long."""

    site.start("true", "--help").succeeds()
    node, store = site.nodes["a"], DirectoryStore(str(site.store))
    if options:
        options += ("--new-cluster", "--port", "0", "--state-dir", str(tmp_path / "state"))
    node.mount(extra_args=("--durable", str(site.store), *options))
    record = store.read(OWNER_KEY, 4096)[0]
    node.cli("umount", str(node.path))
    store.put(OWNER_KEY, bytes(record), {})
    assert not site.is_released()
    release(store, RunDir(node.name, node.run_dir))
    assert site.is_released()


@with_etcd
@pytest.mark.timed  # its mount namespaces would keep the mounts of other tests busy
def test_cluster_on_the_path_of_its_store(site):
    a, b = site.start_ranks(EXCHANGE, *LOOPBACK, "--mountpoint", str(site.store), **KUBEFLOW)
    assert (a.succeeds(), b.succeeds()) == ("", "1\n")
    assert (site.store / "w.pt").read_text() == "1\n"
    assert site.is_released() and site.leftovers() == []


@with_etcd
@pytest.mark.long
@pytest.mark.timed  # as above
def test_cluster_follows_the_store_that_it_covers(site):
    job = """cd "$CKPTFS_DIR"; echo go | tee old control > /dev/null; exec 3> train.log; echo one >&3
        until grep -q stop control && [ ! -e old ]; do sleep 0.1; done; echo three >&3"""
    options = *LOOPBACK, "--mountpoint", str(site.store)
    tasks = site.start_ranks({"a": "true", "b": job}, *options, **KUBEFLOW)
    old, control, log = (site.store / name for name in ("old", "control", "train.log"))
    wait_until(
        lambda: all(path.exists() and path.read_text() for path in (old, control, log)),
        "the uploads",
    )
    log.write_text("one\ntwo\n")
    control.write_text("stop")
    old.unlink()
    for task in tasks:
        task.succeeds()
    assert (old.exists(), control.read_text(), log.read_text()) == (
        False,
        "stop",
        "one\ntwo\nthree\n",
    )
    assert not list(site.store.glob(".*.conflict-*"))


@pytest.mark.mount
@pytest.mark.long
def test_each_node_may_have_its_own_store(site):
    for rank in "01":
        (site.store / rank).mkdir()
    scripts = dict.fromkeys("ab", 'echo $PET_NODE_RANK > "$CKPTFS_DIR/w.pt"')
    tasks = site.start_ranks(scripts, "--durable", f"{site.store}/{{}}", **KUBEFLOW)
    for rank, task in enumerate(tasks):
        assert "mounts alone" in " ".join(task.succeeds().split())
        assert (site.store / f"{rank}/w.pt").read_text() == f"{rank}\n"


@with_etcd
@pytest.mark.long
def test_cluster_ends_during_an_outage_of_its_store(site):
    scripts = {
        "a": 'await started; mv "$SHARED/store" "$SHARED/away"; ' + EXCHANGE["a"],
        "b": 'touch "$SHARED/started"; ' + EXCHANGE["b"],
    }
    a, b = site.start_ranks(scripts, *LOOPBACK, CKPTFS_UMOUNT_DRAIN_S=0.5, **KUBEFLOW)
    assert (a.wait(), b.wait()) == (6, 6), a.output + b.output
    assert b.output.startswith("1\n")
    assert not site.store.exists()


def test_short_spelling_and_flags_refuse_mistakes(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "environ", {})
    for options, text in (
        (f"--over {tmp_path} --durable=/x", "replaces --durable"),
        ("--over s3://bucket/run", "not a directory"),
        (f"--durable {tmp_path}\u200b --mountpoint {tmp_path}\u200b", "invisible character"),
        ("--nodes 2", "both --nodes and --node-rank"),
        ("--nodes 2 --node-rank 2", "must be below"),
        ("--nodes 2 --node-rank 1", "needs --durable"),
    ):
        with pytest.raises((click.UsageError, ConfigError), match=text):
            run.main([*options.split(), "--", "true"], standalone_mode=False)
