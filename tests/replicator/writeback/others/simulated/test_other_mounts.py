"""Buckets that s3fs, geesefs, rclone, goofys or Hadoop have written. On the virtual clock."""

import random
import stat

import pytest

from fs.storage.aliases import AliasedStore
from fs.storage.base import HIDDEN, StoreRefused
from tests.replicator.writeback.others.simulated.test_bucket_watch import (
    ALSO_IN_A_CLUSTER,
    MINUTE_S,
    MOUNTS,
    PAGE_KEYS,
)
from tests.replicator.writeback.others.simulated.test_deleted_objects import lines_of
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import run
from tests.support.virtual.network import RemoteStore

pytestmark = pytest.mark.slow

# key, body and metadata
LINKS = {
    "s3fs": lambda path, to: (path, to.encode(), {"mode": str(0o120777), "uid": "77"}),
    "geesefs": lambda path, to: (path, b"", {"--symlink-target": to.replace("%", "%25")}),
    "rclone": lambda path, to: (path + ".rclonelink", to.encode(), {"mtime": "1.5"}),
}
MARKERS = {
    "slash": lambda path: (path + "/", b"", {"mode": str(0o40777), "uid": "77"}),
    "hadoop": lambda path: (path + "_$folder$", b"", {}),
    "early s3fs": lambda path: (path, b"", {"mode": str(0o40755)}),
    "empty object": lambda path: (path, b"", {}),  # a directory only with objects below it
}
DIRECTORY = "directory"


@pytest.fixture(autouse=True)
def store_with_aliases(monkeypatch):
    monkeypatch.setattr(
        "tests.support.virtual.cluster.RemoteStore", lambda *args: AliasedStore(RemoteStore(*args))
    )


def play(story, nodes, objects, seed=0):
    """Runs a story. Returns the objects that are left, and what the story has returned."""

    async def start(cluster):
        cluster.store.page_size = PAGE_KEYS
        cluster.store.is_like_ceph = seed % 2 == 0  # then equal bytes have equal ETags
        for key, data, meta in objects:
            cluster.store.put(key, data, meta)
        members = [await cluster.add() for _ in range(nodes)]
        if nodes > 1:  # the last one is not elected
            elected = await cluster.elected()
            members.sort(key=lambda node: node is not elected)
        result = await story(cluster, members)
        assert not cluster.alarms
        stored = cluster.store._objects.items()
        return [(key, one.data, one.meta) for key, one in stored if HIDDEN not in key], result

    return run(start, seed=seed, has_store=True, **({} if nodes > 1 else {"cluster": ""}))


async def tree_of(node):
    """Returns the bytes of each file, the target of each symlink as text, and DIRECTORY."""
    tree = {}
    for path in await node.walk():
        attr = await node.stat(path)
        if stat.S_ISDIR(attr.mode):
            tree[path.rstrip("/")] = DIRECTORY
        else:
            data = await node.read(path)
            tree[path] = data.decode() if stat.S_ISLNK(attr.mode) else data
    return tree


async def settled_tree(cluster, members):
    await tree_of(members[-1])
    await cluster.sleep(MINUTE_S)
    return await tree_of(members[-1])


RUNS = ["a", "a-2", "b"]  # a-2/ lies between `a` and a/
NAMES = ["last.ckpt", "latest", "latest.b", "best"]  # latest.b lies between `latest` and its alias


def random_run(rng, run_name, expected):
    """Returns the objects of a run as other tools write them, and adds its names to *expected*."""
    objects = [MARKERS[kind](run_name) for kind in rng.sample([*MARKERS], rng.randrange(3))]
    objects.append(MARKERS[rng.choice([*MARKERS][:3])](f"{run_name}/logs"))
    expected |= {run_name: DIRECTORY, f"{run_name}/logs": DIRECTORY}
    for number in range(rng.randrange(1, 14)):
        expected[key := f"{run_name}/data{number}.txt"] = b"%d" % number
        objects.append((key, expected[key], {}))
    for name in rng.sample(NAMES, 3):
        expected[path := f"{run_name}/{name}"] = rng.choice(("data0.txt", "../x 100%", "/etc"))
        objects.append(LINKS[rng.choice([*LINKS])](path, expected[path]))
    return objects


@ALSO_IN_A_CLUSTER
@pytest.mark.parametrize("seed", mostly_long(range(30), 0, 1))
def test_changes_of_both_sides_outlast_the_mount(seed, nodes):
    rng, expected = random.Random(seed), {}
    objects = [one for name in RUNS[:2] for one in random_run(rng, name, expected)]

    def at_or_below(top):
        return [path for path in expected if f"{path}/".startswith(f"{top}/")]

    async def change_in_mount(node, number):
        links = [
            path for path, value in expected.items() if value != DIRECTORY and "data" not in path
        ]
        path = rng.choice(links or ["nothing"])
        top = path.partition("/")[0]
        action = rng.choice(
            ["relink", "swap", "write", "rename", "remove", "move run", "remove logs"]
        )
        if not links:
            return
        if action in ("relink", "write", "remove"):
            await node.remove(path)
            del expected[path]
        if action == "relink":
            await node.symlink(expected.setdefault(path, f"to{number}"), path)
        elif action == "swap":
            await node.symlink(f"to{number}", path + ".tmp")
            await node.rename(path + ".tmp", path)
            expected[path] = f"to{number}"
        elif action == "write":
            await node.write(path, expected.setdefault(path, b"x" * rng.choice((3, 70_000))))
        elif action == "rename":
            await node.rename(path, f"{top}/moved{number}")
            expected[f"{top}/moved{number}"] = expected.pop(path)
        elif action == "move run":
            await node.rename(top, new := "run" + "xyzuvwrstopqklmn"[number])
            expected.update({new + old[len(top) :]: expected.pop(old) for old in at_or_below(top)})
        elif action == "remove logs":
            await node.remove(f"{top}/logs")
            expected.pop(f"{top}/logs", None)

    def change_in_bucket(store):
        for key, data, meta in random_run(rng, RUNS[2], expected):
            store.put(key, data, meta)
        for path in [f"{name}/{link}" for name in RUNS[:2] for link in NAMES]:
            tool = "rclone" if path + ".rclonelink" in store._objects else rng.choice([*LINKS][:2])
            if path in expected and rng.random() < 0.2:
                store.delete(LINKS[tool](path, "")[0])
                del expected[path]
            elif rng.random() < 0.5:
                store.put(*LINKS[tool](path, "later"))
                expected[path] = "later"

    async def story(cluster, members):
        assert await settled_tree(cluster, members) == expected
        change_in_bucket(cluster.store)
        assert await settled_tree(cluster, members) == expected
        assert "cannot show" not in await lines_of(members[-1])
        for number in range(10):
            await change_in_mount(rng.choice(members), number)
            await cluster.sleep(rng.choice((0, 0, 15)))
        if doomed := rng.choice([None, *(path for path in expected if "/" not in path)]):
            await members[-1].remove(doomed)
            for path in at_or_below(doomed):
                del expected[path]
        await members[0].ask("wait")
        assert await settled_tree(cluster, members) == expected

    left, _ = play(story, nodes, objects, seed)
    assert play(settled_tree, nodes, left)[1] == expected


@ALSO_IN_A_CLUSTER
def test_first_look_finds_links_and_changes_nothing(nodes):
    objects = [link(f"run/{tool}", "w.pt") for tool, link in LINKS.items()]
    objects += [("run", b"", {}), ("run/w.pt", b"1", {}), ("empty_$folder$", b"", {})]
    objects += [(f"run-{number}", b"", {}) for number in range(2 * PAGE_KEYS)]
    expected = {f"run/{tool}": "w.pt" for tool in LINKS} | {"run/w.pt": b"1"}
    expected |= {f"run-{number}": b"" for number in range(2 * PAGE_KEYS)}
    expected |= {"run": DIRECTORY, "empty": DIRECTORY}

    async def story(cluster, members):
        assert await members[-1].read("run/rclone") == b"w.pt"  # before any listing
        assert await tree_of(members[-1]) == expected == await settled_tree(cluster, members)

    assert play(story, nodes, objects)[0] == objects


@MOUNTS
@pytest.mark.parametrize("tool", LINKS)
def test_another_tool_moves_the_link_of_a_job(tool, nodes):
    async def story(cluster, members):
        for step in (1, 2):
            await members[-1].write(f"run/step_{step}/model.pt", bytes(70_000))
        await members[-1].symlink("step_2", "run/latest")
        await members[0].ask("wait")
        for target in ("step_1", "step_2"):
            cluster.store.delete("run/latest")
            cluster.store.put(*LINKS[tool]("run/latest", target))
            assert (await settled_tree(cluster, members))["run/latest"] == target
        await members[0].ask("wait")

    play(story, nodes, [])


@ALSO_IN_A_CLUSTER
def test_only_an_empty_file_of_others_gives_way(nodes):
    async def story(cluster, members):
        await members[-1].write("ours", b"")
        await members[0].ask("wait")
        files = await tree_of(members[-1])
        for name in files:
            cluster.store.put(f"{name}/w.pt", b"1", {})
        assert await settled_tree(cluster, members) == files | {"run": DIRECTORY, "run/w.pt": b"1"}
        assert "cannot show: 2, such as memory:full/w.pt: a file has" in await lines_of(members[-1])

    left, _ = play(story, nodes, [("run", b"", {}), ("full", b"1", {})])
    assert len(left) == 6


@ALSO_IN_A_CLUSTER
def test_status_tells_of_objects_until_they_go(nodes):
    hidden = {"a//b": "valid path", "both": "a directory has", "last.rclonelink": "of rclone"}
    objects = [(key, b"1", {}) for key in (*hidden, "both/w.pt", "last")]

    async def story(cluster, members):
        for _ in range(2):  # before and after the first sweep
            lines = [line for line in (await lines_of(members[-1])).splitlines() if "show" in line]
            assert len(lines) == len(hidden)
            for key, reason in hidden.items():
                assert any(f"memory:{key}: " in line and reason in line for line in lines)
            tree = await settled_tree(cluster, members)
            assert {"both": DIRECTORY, "both/w.pt": b"1", "last": b"1"}.items() <= tree.items()
        warnings = (await members[-1].ask("status", uid=1000, confirms=True)).status["warnings"]
        assert sum("cannot show" in line for line in warnings) == len(hidden)
        assert "memory:" not in "".join(warnings)
        for key in hidden:
            cluster.store.delete(key)
        await cluster.sleep(MINUTE_S)
        assert "cannot show" not in await lines_of(members[-1])

    play(story, nodes, objects)


@MOUNTS
def test_status_tells_of_an_object_that_is_refused(nodes):
    async def story(cluster, members):
        await tree_of(members[-1])
        head = cluster.store.head

        def refusing(key):
            if key == "secret":
                raise StoreRefused("access denied")
            return head(key)

        cluster.store.head = refusing
        cluster.store.put("secret", b"1", {})
        await cluster.sleep(MINUTE_S)
        assert "memory:secret: the store refuses" in await lines_of(members[-1])
        cluster.store.head = head
        await cluster.sleep(3 * MINUTE_S)
        assert "cannot show" not in await lines_of(members[-1])

    play(story, nodes, [])


@ALSO_IN_A_CLUSTER
def test_metadata_of_other_tools_give_no_rights(nodes):
    modes = [0o104777, 0o102777, 0o060666, 0o020666, 0o010666, 0o140777]
    metas = [{"mode": text, "uid": "77", "gid": "77"} for m in modes for text in (f"{m}", f"{m:o}")]
    objects = [(f"run/{number}", b"1", meta) for number, meta in enumerate(metas)]
    objects += [MARKERS["slash"]("run"), ("plain", b"1", {}), ("implied/x", b"", {})]
    objects += [LINKS["s3fs"]("link", "/etc/shadow"), LINKS["s3fs"]("run/nul", "a\0b")]

    async def story(cluster, members):
        async def rights(path):
            attr = await members[-1].stat(path)
            return attr.mode, attr.uid, attr.gid

        for name in (*range(len(metas)), "nul"):
            assert await rights(f"run/{name}") == await rights("plain")
        assert await rights("run") == await rights("implied")
        assert await rights("link") == (stat.S_IFLNK | 0o777, *(await rights("plain"))[1:])

    play(story, nodes, objects)


@MOUNTS
def test_saved_files_with_the_suffix_of_rclone_stay_files(nodes):
    async def story(cluster, members):
        await members[-1].write("copy/latest.rclonelink", b"step_1")
        await members[0].ask("wait")
        return await settled_tree(cluster, members)

    left, tree = play(story, nodes, [])
    assert tree == {"copy": DIRECTORY, "copy/latest.rclonelink": b"step_1"}
    assert play(settled_tree, nodes, left)[1] == tree
