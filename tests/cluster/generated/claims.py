"""Compares "safe" with what a job then loads: python -m tests.cluster.generated.claims KIND 0 200

running  the job runs, and all nodes are lost just after `status`
killed   the job was killed, and its mount goes on
lost     a new mount follows the loss of all nodes
deleted  the job has ended, and a rule deletes random objects, a checkpoint or a pointer before the next mount
copied   another tool has copied some of the objects into an empty bucket, with or without their metadata
"""

import argparse
import random
from collections import Counter

from fs.storage.base import HIDDEN
from mount.cli.checkpoints.run_text import headline
from tests.cluster.generated.habits import special_habits
from tests.cluster.generated.oracle import StateOracle
from tests.cluster.generated.script import JobScript
from tests.cluster.generated.simulated import PATIENCE_S, Play, run_script
from tests.support.virtual.commands import status_of

KINDS = "running", "killed", "lost", "deleted", "copied"
SAFE, WRONGLY_SAFE, NOT_SAFE, MODEST = "safe", "WRONGLY SAFE", "not safe", "not safe, but loads"


def script_of(seed):
    kind = random.Random(f"claims {seed}").choice(("", "", "", "resized", "late"))
    chosen = {
        "has_commit": seed % 3 == 0,
        "samplers": 0,
        "log": "",
        "persist": "always",
        "finale": "",
    }
    return JobScript(
        seed,
        **chosen | {"upload": 0.02, "size": 140_000} | (special_habits(kind, seed) if kind else {}),
    )


async def is_called_safe(node):
    return headline(await status_of(node, ".", reads=True))[0].startswith("safe")


def _delete_some(store, script, rng):
    keys = sorted(key for key in store._objects if not key.startswith(HIDDEN) and key[-1] != "/")
    newest = script.habits.files(len(script.ends))
    choices = (
        rng.sample(keys, 1),
        rng.sample(keys, len(keys) // 3),
        newest,
        rng.sample(sorted(newest), 1),
    )
    for key in rng.choice(choices):
        store.delete(key)


def _copy_some(store, rng):
    objects = {key: store.read(key, 1 << 24) for key in sorted(store._objects)}
    keys, keeps_metadata = (
        [key for key in objects if not key.startswith(HIDDEN)],
        rng.random() < 0.5,
    )
    for key in objects:
        store.delete(key)
    if rng.random() < 0.5:  # a tool copies several files at once
        rng.shuffle(keys)
    for key in keys[: len(keys) - rng.choice((1, 2, rng.randrange(len(keys))))]:
        data, info = objects[key]
        store.put(key, data, info.meta if keeps_metadata else {})


def claim(kind, seed, *, is_traced=False):
    """Returns what `status` has said, beside what the job loads."""
    script, rng = script_of(seed), random.Random(f"{kind} {seed}")

    async def story(cluster):
        play = Play(cluster, script, set())
        done = len(script.calls) if kind in ("deleted", "copied") else script.stop
        nodes, processes = await play.until_failure(1, done)
        is_safe = kind == "running" and await is_called_safe(nodes[0])
        await play.end(
            {"killed": "job", "running": "all", "lost": "all"}.get(kind, "nothing"),
            nodes,
            processes,
        )
        if kind == "deleted":
            _delete_some(cluster.store, script, rng)
        if kind == "copied":
            _copy_some(cluster.store, rng)
        await cluster.sleep(rng.choice((1, 3 * PATIENCE_S)))
        node = nodes[0] if kind == "killed" else await cluster.add(cluster="")
        found = await play.read(node)
        return is_safe if kind == "running" else await is_called_safe(node), found

    is_safe, found = run_script(story, script, 1, is_traced=is_traced)
    loads = script.habits.load(StateOracle(script).identify(found))
    if is_traced:
        print(vars(script.habits), sorted(found), f"loads {loads}", sep="\n")
    resumes = isinstance(loads, int) and loads > 0
    return (SAFE if resumes else WRONGLY_SAFE) if is_safe else MODEST if resumes else NOT_SAFE


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("kind", choices=KINDS)
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("end", type=int, nargs="?", help="without it, trace the first seed")
    options, counts = parser.parse_args(), Counter()
    for seed in range(options.first, options.end or options.first + 1):
        counts[found := claim(options.kind, seed, is_traced=options.end is None)] += 1
        if found == WRONGLY_SAFE:
            print(f"seed {seed}: {found}", flush=True)
    print(dict(counts))


if __name__ == "__main__":
    main()
