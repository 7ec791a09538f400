"""The cluster of a job imports a large directory when it is used. The oracle is a bare directory."""

import errno
import os
import random
import shutil

import pytest
import trio

from fs.storage import store_size
from fs.storage.base import StoreRefused
from fs.storage.directory.store import DirectoryStore
from mount.system.run_dir import RunDir
from replicator.writeback.cluster import directory_import
from tests.replicator.writeback import test_later_work as new_mounts
from tests.support.virtual import network
from tests.support.virtual.cluster import LEASE_S, run

long = pytest.mark.long


class CountingStore(DirectoryStore):
    """`used`: the keys that were read or listed."""

    def __init__(self, path):
        super().__init__(str(path))
        self.used = set()

    def _errors(self, action, key, upload_id=""):
        self.used.add(key)
        return super()._errors(action, key, upload_id)


@pytest.fixture
def top(tmp_path, monkeypatch):
    """A store that counts as large, as does each directory with over four names."""
    monkeypatch.setattr(RunDir, "is_of_job", lambda run: True)
    monkeypatch.setattr(store_size, "SMALL_NAMES", 0)
    monkeypatch.setattr(directory_import, "FEW_NAMES", 4)
    monkeypatch.setattr(directory_import, "STEP_NAMES", 3)
    (tmp_path / "store").mkdir()
    return tmp_path / "store"


def fill(top, paths):
    for path in paths:
        (top / path).parent.mkdir(parents=True, exist_ok=True)
        (top / path).write_text(path)


def contents(top):
    paths = (path for path in top.rglob("*") if ".ckptfs-tier" not in path.parts)
    return {str(path.relative_to(top)): path.is_file() and path.read_bytes() for path in paths}


def play(top, story, seed=0, *, has_timeout=True):
    """Runs a story with the cluster, its elected node and another one."""

    async def start(cluster):
        cluster.store = CountingStore(top)
        elected = await cluster.add()
        await cluster.elected()
        other = await cluster.add()
        cluster.store.used.clear()
        await story(cluster, elected, other)

    run(start, seed=seed, has_store=True, **({"read_timeout_s": 30} if has_timeout else {}))


def test_only_the_used_names_are_read(top):
    fill(top, [f"{folder}/{number}" for folder in ("data", "old/run") for number in range(9)])

    async def story(cluster, elected, node):
        assert await node.read("data/3") == b"data/3"
        await node.write("data/new", b"new")
        await node.ask("wait", until="replicated")
        await node.ask("wait")
        used = {key.rstrip("/") for key in cluster.store.used if ".ckptfs" not in key}
        assert used == {"", "data", "data/3", "data/new", "old"}
        assert len(await node.listdir("data")) == 10

    play(top, story)


@pytest.mark.parametrize("link", [network.STORE, pytest.param(network.ETCD, marks=long)])
def test_names_that_cannot_be_imported_are_not_missing(top, link, monkeypatch):
    timeouts = frozenset(["read_timeout_s", "lease_s"])  # the user has set them
    monkeypatch.setattr("mount.config.active.given_keys", lambda run: timeouts)
    fill(top, ["run/step_1/model"])

    async def story(cluster, elected, node):
        await node.stat("run")
        await node.makedirs("own/tmp")
        await node.ask("wait", until="replicated")  # it lists `run` as etcd has it: empty
        for each in cluster.nodes:
            each.cut(link)
        for call, *paths in (
            (node.stat, "run/step_1"),
            (node.listdir, "run"),
            (node.rmdir, "run"),
            (node.rename, "run", "old"),
        ):
            with pytest.raises(OSError, match=rf"Errno {errno.EIO}\b"):
                await call(*paths)
        if link == network.STORE:  # a job has no offline mode
            await node.rename("own/tmp", "own/step_2")
        for each in cluster.nodes:
            each.heal()
        await cluster.sleep(2 * LEASE_S)
        assert await node.read("run/step_1/model") == b"run/step_1/model"

    play(top, story)


def test_first_look_waits_for_a_silent_store(top):
    fill(top, ["run/step_1/model"])

    async def story(cluster, elected, node):
        async def heal_later():
            await cluster.sleep(150)
            elected.heal()

        elected.cut(network.STORE)
        cluster.nursery.start_soon(heal_later)
        assert await node.listdir("run") == ["step_1/"]

    play(top, story, has_timeout=False)


@long
@pytest.mark.parametrize("closed", ["run/notes", "run/old/"])
def test_an_unreadable_entry_does_not_close_its_directory(top, monkeypatch, closed):
    def head(store, key):
        if key == closed:  # after `chmod 000`, for its owner
            raise StoreRefused("Permission denied")
        return DirectoryStore.head(store, key)

    fill(top, ["run/config", "run/notes", "run/old/file"])
    expected = contents(top)
    monkeypatch.setattr(CountingStore, "head", head)

    async def story(cluster, elected, node):
        assert await node.read("run/config") == b"run/config"
        assert await node.listdir("run") == ["config", "notes", "old/"]
        assert (await node.stat("run/notes")).size == len("run/notes")
        with trio.fail_after(60):
            await node.umount()
            await elected.umount()

    before = (top / closed).stat()
    play(top, story)
    assert contents(top) == expected
    assert (top / closed).stat().st_ctime_ns == before.st_ctime_ns


@pytest.mark.parametrize("requests", [9, *(pytest.param(n, marks=long) for n in range(2, 30, 4))])
def test_next_elected_node_continues_an_import(top, requests):
    fill(top, [f"run/{folder}/{number}" for folder in "abc" for number in range(7)])
    expected = contents(top / "run")

    async def story(cluster, elected, node):
        cluster.on_store_request = lambda: len(cluster.store.used) >= requests and elected.kill()
        await node.rename("run", "old")
        assert not elected.is_alive
        await node.ask("wait")

    play(top, story)
    assert contents(top / "old") == expected
    assert not (top / "run").exists()


@pytest.mark.parametrize("is_fixed", [False, pytest.param(True, marks=long)])
def test_new_cluster_undoes_a_torn_save_before_any_use(top, monkeypatch, is_fixed):
    mount_alone = new_mounts.mounted

    async def story(cluster, elected, node):
        await node.ask("wait")

    def mount(base, name, job):
        return play(top, story) if name == "new" else mount_alone(base, name, job)

    monkeypatch.setattr(new_mounts, "mounted", mount)
    before, after = new_mounts.play(top.parent, "true", is_fixed=is_fixed, is_torn=True)
    assert [max(files.values())[0] for files in (before, after)] == [4, 3]
    assert before.keys() - after.keys() <= {"step_4/model.pt", "step_4/optim.pt"}


async def outcome(call, *arguments):
    try:
        return await call(*arguments)
    except OSError as error:
        return error.errno


class BareNode:
    """The calls of a node, in a plain directory."""

    def __init__(self, top):
        self._top = top

    async def read(self, path):
        return (self._top / path).read_bytes()

    async def listdir(self, path):
        return sorted(entry.name + "/" * entry.is_dir() for entry in (self._top / path).iterdir())

    async def write(self, path, data):
        fill(self._top, [path])
        (self._top / path).write_bytes(data)

    async def remove(self, path):
        shutil.rmtree(self._top / path, ignore_errors=True)
        (self._top / path).unlink(missing_ok=True)

    async def rmdir(self, path):
        (self._top / path).rmdir()

    async def rename(self, old, new):
        os.rename(self._top / old, self._top / new)


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=long) for n in range(1, 12))])
def test_random_work_is_as_in_a_bare_directory(top, seed):
    chance = random.Random(seed)

    def folder():
        return "/".join(chance.choices("abc", k=chance.randint(1, 3)))

    def file():
        return f"{folder()}/{chance.choice('uvwxyz')}"

    def next_call():
        path, old, new = file(), folder(), folder()
        is_nested = old.startswith(new) or new.startswith(old)  # the kernel refuses that
        return chance.choice(
            [
                [("read", path)],
                [("listdir", old)],
                [("write", path, chance.randbytes(5))],
                [("remove", path), ("read", path)],
                [("remove" if "/" in old else "rmdir", old)],
                [("rmdir", old)],
                [("rename", path, file()), ("read", path)],
                [] if is_nested else [("rename", old, new), ("listdir", old)],
            ]
        )

    fill(top, [file() for _ in range(60)])
    control = shutil.copytree(top, top.with_name("control"))

    async def story(cluster, *nodes):
        for name, *arguments in (call for _ in range(40) for call in next_call()):
            node = chance.choice(nodes)
            for path in arguments if name == "rename" else arguments[:1]:
                await node.stat(path)  # as the kernel does
            expected = await outcome(getattr(BareNode(control), name), *arguments)
            assert await outcome(getattr(node, name), *arguments) == expected, (name, arguments)
            await trio.sleep(1.1)  # other nodes cache directories for a second
        await nodes[0].ask("wait")

    play(top, story, seed)
    assert contents(top) == contents(control)
