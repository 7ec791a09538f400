"""Deleted checkpoints that the object store keeps stay private, and only their owner's saves replace them."""

import errno
import stat

import pytest

from fs.checkpoints.names import ASIDE
from fs.errors import FsError
from fs.storage.base import HIDDEN, StoreRefused
from fs.storage.object_metadata import parse_metadata
from fs.storage.trash import TRASH
from fs.types import RENAME_EXCHANGE, ROOT_INO, Change, Op
from mount.protocol.errors import Denied
from tests.support.virtual.cluster import run
from tests.support.virtual.node import ROOT

pytestmark = pytest.mark.slow

ALICE, BOB = Op(1001, 1001), Op(1002, 1002)
SECRET, OTHER = b"secret" * 12_000, b"other" * 14_000
MOUNTS = pytest.mark.parametrize("kind", [{"cluster": ""}, {}], ids=["single", "cluster"])


def play(story, kind, retain="all"):
    """Runs a story on a mount in which all users can write."""

    async def main(cluster):
        node = await cluster.add()
        if kind.get("cluster") != "":
            await cluster.elected()
            node = await cluster.add()
        await node.chmod("", 0o1777)
        await story(cluster, node)

    run(main, has_store=True, rules=[{"path": "**", "retain": retain}], **kind)


def stored(cluster):
    keys = [each.key for each in cluster.store.list("", deep=True).objects]
    return {key: cluster.store.read(key, 1 << 20) for key in keys if not key.startswith(HIDDEN)}


def keys_with(cluster, data):
    return [key for key, (found, _) in stored(cluster).items() if found == data]


def copies_in_trash(cluster, data):
    keys = (each.key for each in cluster.store.list(TRASH + "/", deep=True).objects)
    return sum(cluster.store.read(key, 1 << 20)[0] == data for key in keys)


def exposed(cluster):
    """Returns the keys of SECRET that lie in no private directory of alice, or in a directory of bob."""
    access = {key: parse_metadata(info.meta, 0) for key, (_, info) in stored(cluster).items()}
    found = []
    for key in keys_with(cluster, SECRET):
        above = [meta for each, meta in access.items() if each[-1] == "/" and key.startswith(each)]
        is_hidden = any((meta.uid, meta.mode) == (ALICE.uid, 0o700) for meta in above)
        if not is_hidden or any(meta.uid == BOB.uid for meta in above):
            found.append(key)
    return found


def watch(cluster):
    """Returns a set that collects `exposed` before each request: all nodes can be lost at any of them."""
    seen = set()
    cluster.on_store_request = lambda: seen.update(exposed(cluster))
    return seen


async def save_and_delete(cluster, node, *names):
    await node.makedirs("top", 0o700, ALICE)
    for name in names:
        await node.write(name, SECRET, ALICE)
        await cluster.sleep(5)
    await node.remove("top", ALICE)
    await cluster.sleep(5)


async def new_mount(cluster):
    """Returns a single mount of the store, after the loss of all nodes."""
    for node in cluster.nodes:
        node.power_off()
    node = await cluster.add(cluster="")
    await cluster.sleep(10)
    return node


async def retained(node, user):
    answer = await node.ask("retained", uid=user.uid)
    return [key for each in answer.retained for key in each.keys]


async def access_of(node, path):
    attr = await node.stat(path)
    return attr.uid, attr.gid, stat.S_IMODE(attr.mode)


@MOUNTS
@pytest.mark.parametrize("way", ["restore", "restore by root", "new mount"])
def test_retained_files_return_with_their_directories(kind, way):
    async def story(cluster, node):
        seen = watch(cluster)
        await save_and_delete(cluster, node, "top/run/step_1/w.pt", "top/run/step_2/w.pt")
        assert not (await node.ask("wait")).timed_out
        if way == "new mount":
            node = await new_mount(cluster)
            await node.chmod("", 0o1777)
        with pytest.raises(Denied):
            await node.ask("restore", "top/run/step_1", BOB.uid)
        assert await node.stat("top") is None
        await node.ask("restore", "top/run/step_1", 0 if way == "restore by root" else ALICE.uid)
        await cluster.sleep(5)
        assert await retained(node, ALICE) == ["top/run/step_2"]
        assert await node.read("top/run/step_1/w.pt") == SECRET
        assert await access_of(node, "top") == (ALICE.uid, ALICE.gid, 0o700)
        assert await access_of(node, "top/run") == (ALICE.uid, ALICE.gid, 0o755)
        assert not seen

    play(story, kind)


@MOUNTS
@pytest.mark.parametrize("retain", ["mirror", "60s"])
def test_directories_leave_the_store_with_their_last_file(kind, retain):
    async def story(cluster, node):
        seen = watch(cluster)
        await save_and_delete(cluster, node, "top/run/step_1/w.pt", "top/run/step_2/w.pt")
        assert keys_with(cluster, SECRET)
        await node.ask("wait")
        await cluster.sleep(90)
        assert (list(stored(cluster)), seen) == ([], set())

    play(story, kind, retain)


def test_a_restore_gives_no_user_a_shared_directory():
    async def story(cluster, node):
        await node.makedirs("homes")
        for user in (ALICE, BOB):
            await node.write(f"homes/{user.uid}/step_1/w.pt", OTHER, user)
        await cluster.sleep(5)
        await node.remove("homes")
        await cluster.sleep(5)
        await node.ask("restore", "homes/1001/step_1", ALICE.uid)
        await cluster.sleep(5)
        assert (await node.stat("homes")).uid == (await node.stat("")).uid
        assert await retained(node, BOB) == ["homes/1002/step_1"]

    play(story, {"cluster": ""})


def test_a_renamed_private_directory_hides_what_it_leaves():
    async def story(cluster, node):
        seen = watch(cluster)
        await node.makedirs("top", 0o700, ALICE)
        for step in (1, 2):
            await node.write(f"top/step_{step}/w.pt", SECRET, ALICE)
            await cluster.sleep(5)
        await node.remove("top/step_1", ALICE)
        await node.rename("top", "moved", ALICE)
        await cluster.sleep(5)
        assert keys_with(cluster, SECRET) == ["moved/step_2/w.pt"]
        assert (await retained(node, ALICE), await retained(node, BOB)) == (["top/step_1"], [])
        assert not seen

    play(story, {"cluster": ""})


async def stall_uploads(cluster, node):
    """Lets the round of "all" wait for the store, until its faults are cleared."""
    cluster.store.plan.fail("put", key="all/notes", times=-1)
    await node.write("all/notes", b"", ALICE)  # that of another user would not hold up hers
    await cluster.sleep(1)


async def until_target(cluster, node):
    """Waits until the newest save is the keeper's target. A round of another unit chooses it."""
    await node.write("notes", b"")
    series = node.parts.uploads.publisher.keeper.book.series.values()
    await cluster.until(lambda: any(each.record.store.target for each in series))


def test_an_urgent_upload_follows_its_private_directory():
    async def story(cluster, node):
        seen = watch(cluster)
        await stall_uploads(cluster, node)
        await node.makedirs("all/top", 0o700, ALICE)
        await node.write("all/top/data", SECRET, ALICE)
        await node.ask("persist", "all/top/data")
        await cluster.sleep(5)
        assert keys_with(cluster, SECRET) and not seen

    play(story, {"cluster": ""})


@pytest.mark.parametrize("is_new", [True, False], ids=["mkdir", "chmod"])
def test_a_deleted_target_needs_its_private_directory(is_new):
    async def story(cluster, node):
        seen = watch(cluster)
        await node.write("all/top/step_1/w.pt", OTHER, ALICE)
        await node.ask("wait")
        if is_new:
            await node.remove("all/top", ALICE)
            await node.ask("wait")
        await stall_uploads(cluster, node)
        await node.makedirs("all/top", op=ALICE)
        await node.chmod("all/top", 0o700)
        await node.write("all/top/step_2/w.pt", SECRET, ALICE)
        await until_target(cluster, node)
        await node.remove("all/top", ALICE)
        cluster.store.plan.clear()
        await cluster.sleep(60)
        assert (bool(keys_with(cluster, SECRET)), seen) == (is_new, set())

    play(story, {"cluster": ""}, "mirror")


TAKERS = {
    "an empty directory": lambda node: node.makedirs("top", op=BOB),
    "the same names": lambda node: node.write("top/run/step_1/w.pt", OTHER, BOB),
    "a file": lambda node: node.write("top", OTHER, BOB),
    "root": lambda node: node.makedirs("top"),
}


@pytest.mark.long
@MOUNTS
@pytest.mark.parametrize("taker", TAKERS)
def test_retained_files_leave_a_path_of_another_user(kind, taker):
    async def story(cluster, node):
        seen = watch(cluster)
        await node.makedirs("top", 0o700, ALICE)
        await node.makedirs("top/run/step_1/empty", op=ALICE)
        await node.symlink("w.pt", "top/run/step_1/link", ALICE)
        await save_and_delete(cluster, node, "top/run/step_1/w.pt", "top/run/step_2/w.pt")
        await TAKERS[taker](node)
        assert not (await node.ask("wait", timeout_s=60)).timed_out
        await cluster.sleep(700)
        assert list(stored(cluster)) == sorted(await node.walk())
        assert await retained(node, BOB) == []
        assert copies_in_trash(cluster, SECRET) == 2
        with pytest.raises(Denied):
            await node.ask("restore", "top", BOB.uid, to=b"his")
        await node.ask("restore", "top", ALICE.uid, to=b"mine")
        assert await node.listdir("mine/run/step_1") == ["empty/", "link", "w.pt"]
        assert await node.read("mine/run/step_1/link") == b"w.pt"
        assert await (await new_mount(cluster)).read("mine/run/step_2/w.pt") == SECRET
        assert not seen

    play(story, kind)


@pytest.mark.parametrize("requests", range(1, 26, 3))
def test_a_new_elected_node_finishes_the_move(requests):
    async def story(cluster, node):
        await save_and_delete(cluster, node, "top/step_1/a.pt", "top/step_1/b.pt")
        assert keys_with(cluster, SECRET), "the keeper spares the last safe checkpoint"
        seen, elected, left = set(), await cluster.elected(), [requests]

        def on_request():
            seen.update(exposed(cluster))
            left[0] -= 1
            if not left[0]:
                elected.power_off()

        cluster.on_store_request = on_request
        await node.write("top/step_1/a.pt", OTHER, BOB)
        await cluster.sleep(200)
        cluster.on_store_request = lambda: None
        assert not keys_with(cluster, SECRET)
        await node.ask("restore", "top/step_1", ALICE.uid, to=b"mine")
        assert [await node.read(path) for path in await node.walk("mine/")] == [SECRET] * 2
        assert (keys_with(cluster, OTHER), seen) == (["top/step_1/a.pt"], set())

    play(story, {})


def test_a_refused_move_delays_only_the_taken_path():
    async def story(cluster, node):
        await node.makedirs("all", 0o1777)
        await node.write("all/top/step_1.pt", SECRET, ALICE)
        await cluster.sleep(5)
        for request in ("copy", "read_into"):  # as for an archived object
            cluster.store.plan.fail(request, error=StoreRefused("archived"), times=-1)
        await node.remove("all/top", ALICE)
        for path in ("all/top/w.pt", "all/w.pt"):
            await node.write(path, OTHER, BOB)
        await cluster.sleep(20)
        assert keys_with(cluster, SECRET) == ["all/top/step_1.pt"]
        assert keys_with(cluster, OTHER) == ["all/w.pt"]
        assert "another user" in (await node.ask("unsaved", "all/top/w.pt")).unsaved[0].reason

    play(story, {"cluster": ""})


@pytest.mark.parametrize(
    ("own", "other"),
    [
        ("step_1/w.pt", "step_1/x.pt"),
        ("step_1.pt", "step_1.pt"),
        ("step_1-rank7.pt", "step_1-rank0.pt"),
        ("step_1.pt", "step_2.pt"),
        ("snap1/w.pt", "snap1/w.pt"),
    ],
)
def test_saves_of_others_end_no_retention(own, other):
    async def story(cluster, node):
        await node.makedirs("all", 0o1777)
        await node.write(f"all/{own}", SECRET, ALICE)
        await node.ask("wait")
        await node.remove(f"all/{own.partition('/')[0]}", ALICE)
        await cluster.sleep(10)
        await node.write(f"all/{other}", OTHER, BOB)
        await node.ask("wait")
        await cluster.sleep(700)
        places = keys_with(cluster, SECRET), copies_in_trash(cluster, SECRET)
        assert places == (([f"all/{own}"], 0) if "2" in other else ([], 1))
        assert keys_with(cluster, OTHER) == [f"all/{other}"]
        assert len(await retained(node, ALICE)) == 1

    play(story, {"cluster": ""}, "last 1")


@pytest.mark.parametrize("way", ["target", "persist"])
def test_a_deleted_file_of_another_user_replaces_nothing(way):
    """Bob's file comes and goes while a round of its unit waits for the store."""

    async def story(cluster, node):
        await node.makedirs("all", 0o1777)
        await node.write("all/step_1.pt", SECRET, ALICE)
        await node.ask("wait")
        await node.remove("all/step_1.pt", ALICE)
        await cluster.sleep(5)
        await stall_uploads(cluster, node)
        await node.write("all/step_1.pt", OTHER, BOB)
        if way == "persist":
            await node.ask("persist", "all/step_1.pt", BOB.uid)
        else:
            await until_target(cluster, node)
        await node.remove("all/step_1.pt", BOB)
        await cluster.sleep(1)
        cluster.store.plan.clear()
        await cluster.sleep(200)
        assert keys_with(cluster, SECRET) or copies_in_trash(cluster, SECRET)

    play(story, {"cluster": ""})


def test_a_duration_ends_also_for_a_moved_checkpoint():
    async def story(cluster, node):
        await save_and_delete(cluster, node, "top/step_1/w.pt")
        await node.makedirs("top", op=BOB)
        await cluster.sleep(30)
        assert (list(stored(cluster)), copies_in_trash(cluster, SECRET)) == (["top/"], 1)
        await cluster.sleep(60)
        assert not copies_in_trash(cluster, SECRET)

    play(story, {"cluster": "", "trash_s": 10}, "60s")


@pytest.mark.parametrize("change", ["the owner's directory", "chown", "a neighbour"])
def test_retained_files_stay_if_nobody_takes_their_path(change):
    async def story(cluster, node):
        await node.write("top/run/step_1/w.pt", SECRET, ALICE)
        await cluster.sleep(5)
        await node.remove("top/run" if change == "chown" else "top", ALICE)
        await cluster.sleep(5)
        if change == "chown":
            ino = (await node.stat("top")).ino
            await node.parts.vfs.setattr(ino, Change(uid=BOB.uid), ROOT)
        elif change == "a neighbour":
            for path in ("top.1/run/step_1/w.pt", "top0", "to"):
                await node.write(path, OTHER, BOB)
        else:
            await node.write("top/run/step_2/w.pt", OTHER, ALICE)
        await cluster.sleep(20)
        assert keys_with(cluster, SECRET) == ["top/run/step_1/w.pt"]

    play(story, {"cluster": ""})


@MOUNTS
@pytest.mark.parametrize("name", ["top/w.pt", "top/step_{}/w.pt"])
def test_a_new_mount_puts_no_file_into_others_directories(kind, name):
    async def story(cluster, node):
        seen = watch(cluster)
        await save_and_delete(cluster, node, *map(name.format, (1, 2, 3)))
        assert keys_with(cluster, SECRET), "the keeper spares the last safe checkpoint"
        await node.makedirs("top", op=BOB)
        await cluster.sleep(4)
        node = await new_mount(cluster)
        assert (await node.walk(), seen) == (["top/"], set())
        assert (await node.stat("top")).uid == BOB.uid

    play(story, kind, "mirror")


@MOUNTS
@pytest.mark.parametrize("user", [ALICE, BOB], ids=["the owner's", "another user's"])
@pytest.mark.parametrize("is_remounted", [False, True], ids=["same mount", "new mount"])
def test_a_recovery_returns_files_only_to_their_owner(kind, user, is_remounted):
    """The job removes its directory before each save. So a new directory alone does not end its series."""

    async def story(cluster, node):
        for _ in range(4):
            await node.remove("top", ALICE)
            await cluster.sleep(1)
            await node.makedirs("top", 0o700, ALICE)
            await node.write("top/w.pt", SECRET, ALICE)
            await cluster.sleep(5)
        await node.remove("top", ALICE)
        await node.makedirs("top", op=user)
        await cluster.sleep(5)
        if is_remounted:
            node = await new_mount(cluster)
            await node.write("top/other.pt", b"", user)  # the keeper reads the series
            await node.remove("top/other.pt", user)
            await cluster.sleep(5)
        await node.ask("bring_back", "top/w.pt")
        assert await node.listdir("top") == (["w.pt"] if user == ALICE else [])

    play(story, kind, "mirror")


@pytest.mark.parametrize("user", [ALICE, BOB], ids=["the owner's", "another user's"])
def test_a_broken_save_gets_no_file_of_another_user(user):
    async def story(cluster, node):
        await save_and_delete(cluster, node, *["top/w.pt"] * 3)
        await node.makedirs("top", op=user)
        await node.write("top/w.pt", b"", user)
        await cluster.sleep(5)
        await node.ask("bring_back", "top/w.pt")
        assert await node.read("top/w.pt") == (SECRET if user == ALICE else b"")

    play(story, {"cluster": ""}, "mirror")


@MOUNTS
def test_users_cannot_create_the_directory_of_rollbacks(kind):
    async def story(cluster, node):
        await node.write("own/file", b"", BOB)
        await node.makedirs(f"own/{ASIDE}", op=BOB)
        vfs, places = node.parts.vfs, [(ROOT_INO, name.encode()) for name in (ASIDE, "own")]

        async def is_refused(call):
            with pytest.raises(FsError) as error:
                await call
            return error.value.errno == errno.EPERM

        assert await is_refused(node.makedirs(ASIDE, op=BOB))
        assert await is_refused(node.write(ASIDE, b"", BOB))
        assert await is_refused(node.symlink("own", ASIDE, BOB))
        assert await is_refused(node.rename("own", ASIDE, BOB))
        await node.makedirs(ASIDE)
        assert await is_refused(vfs.rename(*places, RENAME_EXCHANGE, BOB))

    play(story, kind)
