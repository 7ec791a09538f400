"""Generated programs under `ckptfs run --over`, without root, with real mappings and SQLite, lose one node or all.

They mostly sleep, so several run at once.
"""

import contextlib
import os
import pickle
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from fs.storage.intents import INTENTS
from tests.cluster.generated.trees import read_directory
from tests.cluster.ordinary import player
from tests.cluster.ordinary.limits import faults_among, judge_with_limits
from tests.cluster.ordinary.oracle import SyncOracle
from tests.cluster.ordinary.programs import LONG_PAUSE_S
from tests.mount.run.losable import LosableNodes
from tests.support.waiting import PROGRAM_S

pytestmark = [pytest.mark.mount, pytest.mark.services, pytest.mark.long]

FIRST_SEED, AT_ONCE = int(os.environ.get("CKPTFS_SEED", 0)), 5
SLOW_MIB_S = 4


def play(site, seed):
    """Returns the violations by place."""
    program, nodes = player.real_program(seed), "a" if seed % AT_ONCE else "abc"
    command = f"PYTHONPATH={site.source} python3 -SP -m {player.__name__}"
    floor = len(program.calls) if program.last_pause_s == LONG_PAUSE_S else program.earlier
    oracle = SyncOracle(program.calls, floor)

    def judge(found, *, is_in_switch=False):
        found = player.with_rows(program, found)
        return judge_with_limits(program, oracle, found, is_in_switch=is_in_switch)

    def judge_mount(node):
        _, output = site.finish(node)
        assert (site.home / node).exists(), output
        return judge(pickle.loads((site.home / node).read_bytes()))

    site.start("e", f"touch ~/counter; {command} earlier {seed}", prefix="")
    assert site.finish("e") == (0, "")
    read = f"{command} read ~/$SLURMD_NODENAME"
    site.start(
        nodes,
        f"""{command} play {seed} ~/counter $SLURM_PROCID {len(nodes)} &
        until [ -e ~/failed ]; do kill -0 $!; sleep 1; done; kill -KILL $!; wait; {read}""",
    )
    count, counter = len(program.calls) - program.earlier, site.home / "counter"
    site.until(lambda: counter.stat().st_size == count, "the last call", limit_s=PROGRAM_S)
    if program.last_pause_s == LONG_PAUSE_S:
        site.until(lambda: not judge(read_directory(site.on_server)), "the upload of all bytes", 2)
    else:
        time.sleep(min(program.last_pause_s, player.MAX_PAUSE_S))

    if len(nodes) > 1 and seed % 3 != 2:
        site.lose(lost := nodes[program.calls[0].process])
        (site.home / "failed").touch()
        survivors = {f"survivor {node}": judge_mount(node) for node in nodes.replace(lost, "")}
        return survivors | {"store of survivors": judge(read_directory(site.on_server))}
    site.lose(nodes)
    is_in_switch = any((site.on_server / INTENTS).glob("*.json"))
    stored = judge(read_directory(site.on_server), is_in_switch=is_in_switch)
    site.start("n", read)
    return {"store": stored, "new mount": judge_mount("n")}


@pytest.mark.usefixtures("_nothing_left")
@pytest.mark.parametrize("first", range(FIRST_SEED, FIRST_SEED + 50, AT_ONCE))
def test_synced_bytes_survive_on_real_mounts(first):
    seeds = range(first, first + AT_ONCE)
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(AT_ONCE) as threads:
        sites = [
            stack.enter_context(contextlib.closing(LosableNodes(None if seed % 3 else SLOW_MIB_S)))
            for seed in seeds
        ]
        plays = {
            seed: threads.submit(play, site, seed) for site, seed in zip(sites, seeds, strict=True)
        }
    faults = {}
    for seed, played in plays.items():
        print(f"seed {seed}:", played.exception() or played.result())
        if wrong := played.exception() or faults_among(played.result()):
            faults[seed] = wrong
            print(*player.real_program(seed).outputs, sep="\n")
    assert not faults
