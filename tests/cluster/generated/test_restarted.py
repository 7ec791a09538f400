"""Generated jobs under `ckptfs run` with a slow store: their step is killed, their nodes are lost, or they end."""

import contextlib
import json
import os
import pickle
import sys
from pathlib import Path

import pytest

from tests.cluster.generated import player
from tests.cluster.generated.oracle import StateOracle
from tests.cluster.generated.script import JobScript
from tests.cluster.generated.trees import read_directory
from tests.mount.run.lib import JobSite
from tests.s3.bucket import PREFIX, Bucket
from tests.support.services import s3_faults
from tests.support.services.amazon import AmazonBucket
from tests.support.services.rgw import REGION
from tests.support.slow_directory import MIB, SlowDirectory
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.services, pytest.mark.long]

PLAYER = f"cd {Path(__file__).parents[3]}; {sys.executable} -S -m {player.__name__}"
FIRST_SEED = int(os.environ.get("CKPTFS_SEED", 0))
NODES = [("abc", "abc"), ("a", "a"), ("abc", "cba"), ("ab", "bca"), ("ab", "ab")]


@contextlib.contextmanager
def slow_directory(request, base, bytes_per_s):
    """Yields the options of the store, a function that makes it fast, and one that reads it."""
    with contextlib.closing(SlowDirectory(base / "slow", os.getuid())) as store:
        store.limit(bytes_per_s / MIB)
        options = "--durable", str(store.path)
        yield options, lambda: store.limit(1000), lambda: read_directory(store.on_server)


@contextlib.contextmanager
def slow_bucket(request, base, bytes_per_s):
    rgw, proxy, patch = map(request.getfixturevalue, ("rgw", "proxy", "monkeypatch"))
    for name, value in rgw.credentials_env().items():
        patch.setenv(name, value)
    bucket, proxy.amazon = Bucket(rgw), AmazonBucket(rgw, request.node.name)
    proxy.inject(s3_faults.slow(bytes_per_s=bytes_per_s), times=None)
    options = (
        f"--durable s3://{bucket.name}/{PREFIX} --s3-endpoint {proxy.url} --s3-region {REGION}"
    )
    yield options.split(), proxy.heal, bucket.objects


def play(site, script, nodes, counter, stop, options):
    """Returns the tasks of a job after *stop* calls."""
    if rule := script.habits.rule():
        lines = (f"{key} = {json.dumps(value)}\n" for key, value in rule.items())
        site.config.write_text("[[rules]]\n" + "".join(lines))
    command = f"{PLAYER} play {counter} {script.seed} {stop}"
    scripts = {node: f"{command} {rank} {len(nodes)}" for rank, node in enumerate(nodes)}
    tasks = site.start_step(scripts, *options)
    wait_until(lambda: counter.stat().st_size == stop, "the job's last call")
    return tasks


@pytest.mark.usefixtures("_nothing_left")
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + 10))
def test_next_step_has_each_finished_save(seed, request, tmp_path):
    script, (before, later) = JobScript(seed, player.PAUSE_S), NODES[seed % len(NODES)]
    oracle, store = StateOracle(script), slow_bucket if seed % 4 == 3 else slow_directory
    print(vars(script.habits))
    (counter := tmp_path / "counter").touch()
    with (
        store(request, tmp_path, script.save_bytes / 4 / player.PAUSE_S) as (
            options,
            speed_up,
            read,
        ),
        contextlib.closing(JobSite(tmp_path)) as site,
    ):
        tasks, rule = (
            play(site, script, before, counter, script.stop, options),
            script.habits.rule(),
        )
        for task in tasks:
            task.kill_all()
        scripts = {node: f"{PLAYER} read {tmp_path / node}; echo read" for node in later}
        tasks = site.start_step(scripts, *options, step=1)
        tasks[0].until_printed("read\n")
        speed_up()
        assert not any(task.wait() for task in tasks)
        views = {node: pickle.loads((tmp_path / node).read_bytes()) for node in later}
        for place, found in (views | ({} if rule else {"store": read()})).items():
            result = oracle.judge(oracle.identify(found), script.stop)
            assert not result.faults, (place, result)
            if result.loads != result.loads_without_ckptfs:
                # Without replicas, only the saves that were chosen for the store can return.
                is_repaired = len(before) == 1 and not isinstance(result.loads_without_ckptfs, int)
                least = 1 if is_repaired else result.saves
                assert isinstance(result.loads, int) and result.loads >= least, (place, result)


@pytest.mark.usefixtures("_nothing_left")
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + 10))
@pytest.mark.parametrize("loss", ["all", "nothing"])
def test_the_store_has_a_state_of_the_run(loss, seed, request, tmp_path):
    script, nodes = JobScript(seed, player.PAUSE_S), "ab" if seed % 3 == 2 else "a"
    oracle, store = StateOracle(script), slow_bucket if seed % 4 == 3 else slow_directory
    stop = script.stop if loss == "all" else len(script.calls)
    print(vars(script.habits))
    (counter := tmp_path / "counter").touch()
    with (
        store(request, tmp_path, script.save_bytes / player.PAUSE_S) as (options, speed_up, read),
        contextlib.closing(JobSite(tmp_path)) as site,
    ):
        tasks = play(site, script, nodes, counter, stop, options)
        for task in tasks if loss == "all" else ():
            task.kill_all()
        speed_up()
        if loss == "all":
            site.start("true", *options, "--take-over", node="new").succeeds()
        else:
            assert not any(task.wait() for task in tasks)
        result = oracle.judge(oracle.identify(read()), stop)
        assert not result.faults, result
