"""Training jobs that save checkpoints as frameworks do, for histories of a node."""

import json
from posixpath import basename, dirname, join

from tests.support.nodes.history import History, is_within


async def _point(world: History, path: str, target: str, kind: str) -> None:
    """Creates or replaces a pointer to a file or directory next to it."""
    if kind == "symlink":
        if world.exists(path):
            await world.remove(path)
            await world.pause(0.01)
        await world.symlink(path, target)
    elif kind == "new symlink":
        await world.symlink(path + ".tmp", target)
        await world.rename(path + ".tmp", path)
    elif kind == "renamed":
        await world.write(path + ".tmp", names=(target,))
        await world.pause(0.01)
        await world.rename(path + ".tmp", path)
    else:
        await world.write(path, names=(target,))


async def save_dcp(world: History, path: str, parts: int) -> None:
    """Saves like torch.distributed.checkpoint: the shards, then .metadata."""
    shards = tuple(f"__{rank}_0.distcp" for rank in range(world.rng.randint(1, 3)))
    for shard in shards:
        await world.write(join(path, shard), parts)
        await world.pause(0.01)
    if world.rng.random() < 0.5:
        await world.write(join(path, ".metadata.tmp"), names=shards)
        await world.pause(0.01)
        await world.rename(join(path, ".metadata.tmp"), join(path, ".metadata"))
    else:
        await world.write(join(path, ".metadata"), names=shards)


async def save_trainer(world: History, path: str, parts: int) -> None:
    """Saves like transformers: weights with an index, then the state."""
    count = world.rng.randint(1, 3)
    names = tuple(f"model-{number + 1:05}-of-{count:05}.safetensors" for number in range(count))
    for name in names:
        await world.write(join(path, name), parts)
        await world.pause(0.01)
    index = json.dumps({"weight_map": {f"layer.{name}": name for name in names}})
    await world.write(join(path, "model.safetensors.index.json"), names=names, text=index)
    await world.write(join(path, "optimizer.pt"), parts)
    await world.pause(0.01)
    await world.write(join(path, "trainer_state.json"))


async def numbered(world: History, base: str) -> None:
    """Saves each checkpoint in its own directory, often with a pointer next to them, and deletes the oldest ones."""
    rng = world.rng
    save = rng.choice([save_dcp, save_trainer])
    word = rng.choice(["step_", "checkpoint-", "global_step", "iter_000"])
    pointer = rng.choice(["latest", "latest", "latest_checkpointed_iteration.txt", ""])
    kind = rng.choice(["symlink", "new symlink", "renamed", "in place"])
    parts, keep, staged = rng.randint(0, 4), rng.randint(1, 3), rng.random() < 0.3
    slowly, interval_s = rng.random() < 0.5, rng.choice([0.05, 0.5, 3])
    saved: list[str] = []
    for number in range(1, rng.randint(3, 9)):
        # a job that starts again saves the same checkpoint again
        step = number if rng.random() < 0.9 else 1
        path = join(base, f"{word}{step}")
        if path in saved:
            saved.remove(path)
            await world.remove(path)
            await world.pause(0.01)
        work = join(base, f"tmp-{step}") if staged else path
        await save(world, work, parts)
        if staged:
            await world.rename(work, path)
            await world.pause(0.01)
        if pointer == "latest":
            await _point(world, join(base, pointer), basename(path), kind)
        elif pointer:
            await world.write(join(base, pointer), names=(basename(path),), text=str(step))
        await world.pause(interval_s)
        if rng.random() < 0.2:
            await world.write(join(path, "evaluation"))
        if rng.random() < 0.1:
            await world.chmod(path)
        saved.append(path)
        while len(saved) > keep:
            await world.remove(saved.pop(0), slowly=slowly)
            await world.pause(0.01)
    if saved and rng.random() < 0.3:
        await world.rename(saved[-1], join(base, "final"))


async def single_files(world: History, base: str) -> None:
    """Saves like Lightning: one file for each checkpoint, and next to them a symlink or text that names the last."""
    rng = world.rng
    parts, keep, kind = (
        rng.randint(0, 4),
        rng.randint(1, 3),
        rng.choice(["new symlink", "in place"]),
    )
    interval_s = rng.choice([0.05, 0.5])
    for number in range(rng.randint(2, 9)):
        path = join(base, f"step_{number}.pt")
        await world.write(path, parts)
        await _point(world, join(base, "last"), basename(path), kind)
        await world.pause(interval_s)
        if number >= keep:
            await world.remove(join(base, f"step_{number - keep}.pt"))
            await world.pause(0.01)


async def in_place(world: History, base: str) -> None:
    """Overwrites the checkpoint in one directory again and again. Removes its index first."""
    rng = world.rng
    current = join(base, "current")
    shards = ("a", "b", "c")[: rng.randint(1, 3)]
    for _ in range(rng.randint(2, 6)):
        if world.exists(join(current, "index")):
            await world.remove(join(current, "index"))
            await world.pause(0.02)
        for shard in shards:
            path = join(current, shard)
            if world.exists(path) and rng.random() < 0.2:
                await world.scribble(path)
            await world.write(path, rng.randint(0, 4))
            await world.pause(0.02)
        await world.write(join(current, "index"), names=shards)
        await world.pause(0.3)


async def shortcut(world: History, base: str) -> None:
    """Writes a pointer at the top of the mount to a random checkpoint."""
    for _ in range(world.rng.randint(3, 9)):
        found = {dirname(path) for path in world.tree if path.endswith("/.metadata")}
        whole = sorted(path for path in found if "tmp" not in path)
        if whole:
            await _point(world, "best", world.rng.choice(whole), "renamed")
        await world.pause(0.5)


async def anything(world: History, base: str) -> None:
    """Makes random changes: renames, exchanges, hard links, files that become directories. No pointer names them."""
    rng = world.rng
    places = [join(base, "scratch", each) for each in ("a", "b", "c", "a/x", "b/x", "b/y")]
    places += ["elsewhere/a", "elsewhere/b"]
    await world.mkdir(join(base, "scratch"))
    await world.mkdir("elsewhere")
    for _ in range(rng.randint(5, 40)):
        one, other = rng.sample(places, 2)
        is_free = all(dirname(place) in world.directories for place in (one, other))
        is_nested = is_within(one, other) or is_within(other, one)
        kind = rng.choice(
            ["write", "write", "mkdir", "move", "exchange", "link", "remove", "evict"]
        )
        if kind == "remove" and world.exists(one):
            await world.remove(one)
        elif kind == "evict" and one in world.tree:
            world.evict(one)
        elif not is_free or is_nested:
            continue
        elif kind == "write" and one not in world.directories:
            await world.write(one, rng.randint(0, 3))
        elif kind == "mkdir" and not world.exists(one):
            await world.mkdir(one)
        elif kind == "move" and world.exists(one) and not world.exists(other):
            await world.rename(one, other)
        elif kind == "move" and one in world.tree and other in world.tree:
            if world.tree[one] is not world.tree[other]:
                await world.rename(one, other)
        elif kind == "exchange" and world.exists(one) and world.exists(other):
            await world.rename(one, other, exchange=True)
        elif kind == "link" and one in world.tree and not world.exists(other):
            await world.link(one, other)
        if rng.random() < 0.5:
            await world.pause()


JOBS = (numbered, numbered, single_files, in_place, anything)
