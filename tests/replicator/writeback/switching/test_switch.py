"""A node is lost at each request that takes a store from one cut to the next. The next owner finds one of the two."""

import contextlib
import errno
import itertools
import os
import random
import subprocess

import pytest
import trio

from fs.checkpoints.records import replace
from fs.checkpoints.saves import SaveHistory
from fs.storage.base import HIDDEN, OWNER_KEY, Move, ObjectMissing, StoreError, StoreRefused
from fs.storage.directory.directories import STAGING
from fs.storage.directory.store import DirectoryStore
from fs.storage.intents import INTENTS, finish_intents
from fs.storage.manifests import ListedFile, Manifest, manifest_key, spare_key, write_record
from replicator.writeback.switching import switch
from tests.support.nodes.durable_node import DurableNode, run
from tests.support.nodes.memory_store import MemoryStore

CHANGES = {"put", "complete", "complete_as", "copy", "delete", "rename", "remove_staged", "abort"}
# a word writes a file, makes a directory, removes (-) or renames (>)
SAVES = {
    "fixed names": ("a.pt b.pt s.json", "s.json a.pt b.pt"),
    "a rotation": ("1/ 1/a.pt 1/b.pt NOW", "2/ 2/a.pt 2/b.pt NOW -1/a.pt -1/b.pt -1/"),
    "a backup": ("a.pt b.pt", "a.pt>a.bak a.pt b.pt"),
    "a swap": ("now/ now/a.pt now/b.pt", "new/ new/a.pt new/b.pt now>old new>now"),
    "a moved run": ("x/ x/a.pt x/b.pt x/notes", "y/ x>y/x y/x/a.pt -y/x/notes"),
    "a chain": ("p/ p/a.pt q/ q/a.pt", "q>r p>q p/ p/a.pt"),
}
STORES = {
    "directory": lambda top: DirectoryStore(str(top)),
    "sidecars": lambda top: DirectoryStore(str(top), use_xattrs=False),
    "bucket": lambda top: MemoryStore(min_part_bytes=1),
}


class Mortal:
    """Passes *left* changes on to a store. *room*: the number of weights that fit into it."""

    def __init__(self, store):
        self.store, self.left, self.room, self.calls = store, 10**9, None, []

    def __getattr__(self, name):
        found = getattr(self.store, name)

        def request(*arguments):
            self.left -= name in CHANGES
            if self.left < 0:
                raise StoreError("the node is lost")
            is_weights = name not in ("delete", "rename") and arguments[0].endswith(".pt")
            if is_weights and self.room and len(files_of(self.store)) >= self.room:
                raise StoreError(os.strerror(errno.EDQUOT))
            if name == "rename":
                self.calls += ((name, move.source, move.key) for move in arguments[0])
            else:
                self.calls.append((name, *arguments[:2]))
            return found(*arguments)

        return request if name in (*CHANGES, "put_part") else found


def files_of(store):
    keys = (one.key for one in store.list("", deep=True).objects if not one.key.endswith("/"))
    return {key: bytes(store.read(key, 1 << 20)[0][:8]) for key in keys}


async def play(node, words, files):
    for word in words.split():
        old, _, new = word.lstrip("-").rstrip("/").partition(">")
        if new:
            await node.rename(old, new)
            for key in [key for key in files if f"{key}/".startswith(f"{old}/")]:
                files[new + key.removeprefix(old)] = files.pop(key)
        elif word[0] == "-":
            await (node.rmdir if word[-1] == "/" else node.unlink)(old)
            files.pop(old, None)
        elif word[-1] == "/":
            await node.mkdir(old)
        else:
            files[old] = random.Random(f"{old}{files}").randbytes(8)
            await node.write(old, files[old] * (10_000 if old.endswith(".pt") else 1))


def with_job(base, kind, story):
    """Runs a story with a node like that of `ckptfs run`. Returns the store, and the story's result."""
    (base / "store").mkdir(parents=True)
    mortal, results = Mortal(STORES[kind](base / "store")), []
    mortal.store.put(OWNER_KEY, b"", {})

    async def main():
        results.append(await story(node, mortal))

    with contextlib.closing(DurableNode(base / "node", mortal)) as node:
        node.differences.is_one_unit = True
        run(main)
    return mortal, results[0]


def lose_node(base, kind, words, requests):
    """Returns the store, and the files of the two cuts."""

    async def story(node, mortal):
        await play(node, words[0], before := {})
        async with node.running():
            await node.drained()
        await play(node, words[1], after := dict(before))
        mortal.left, mortal.calls = requests, []
        async with node.running():
            node.schedule.draining = True
            while mortal.left >= 0 and not node.publisher.is_idle():  # noqa: ASYNC110
                await trio.sleep(0.005)
        return before, after

    mortal, cuts = with_job(base, kind, story)
    return mortal, *cuts


def case(name, kind):
    is_quick = (name, kind) in (("a swap", "sidecars"), ("a backup", "bucket"))
    return pytest.param(name, kind, marks=() if is_quick else pytest.mark.long)


@pytest.mark.parametrize(("name", "kind"), [case(*one) for one in itertools.product(SAVES, STORES)])
def test_the_next_owner_finds_one_cut(tmp_path, name, kind):
    finished = 0
    for requests in itertools.count():
        mortal, before, after = lose_node(tmp_path / str(requests), kind, SAVES[name], requests)
        left = files_of(store := mortal.store)
        finish_intents(store, lambda: None)
        found = files_of(store)
        # the last safe checkpoint goes after the manifest of its successor
        is_after = after.items() <= found.items() and {*found.values()} <= {
            *after.values(),
            *before.values(),
        }
        assert found == before or is_after, mortal.calls
        assert [key for key in found if "ckptfs-blocks" not in store.head(key).meta] == [], (
            mortal.calls
        )
        assert not store.list(INTENTS, deep=True).objects
        assert not list((tmp_path / str(requests)).rglob(STAGING + "*"))
        finished += left != found
        if mortal.left >= 0:
            break
    is_one_request = name in ("a swap", "a chain") and kind != "bucket"  # see test_killed_switch.py
    assert is_after and bool(finished) != is_one_request


@pytest.mark.parametrize("trouble", ["SlowDown", "no lease", "AccessDenied"])
def test_only_a_refusal_lets_names_change_without_their_intent(tmp_path, monkeypatch, trouble):
    errors = {"SlowDown": StoreError, "AccessDenied": StoreRefused}
    failures, write = itertools.count(), switch.write_record

    def write_badly(*arguments):
        if trouble == "AccessDenied" or (trouble in errors and next(failures) < 2):
            raise errors[trouble](trouble)
        write(*arguments)

    async def story(node, mortal):
        async def prepare_slowly(self, plan):
            steps = await prepare(self, plan)
            back_s = trio.current_time() + 0.3 * (trouble == "no lease")
            monkeypatch.setattr(node.transfer, "may_commit", lambda: trio.current_time() >= back_s)
            return steps

        await play(node, "a.pt b.pt", files := {})
        async with node.running():
            await node.drained()
        await play(node, "a.pt b.pt", files)
        mortal.calls, prepare = [], switch.Switch._prepare
        monkeypatch.setattr(switch, "write_record", write_badly)
        monkeypatch.setattr(switch.Switch, "_prepare", prepare_slowly)
        async with node.running():
            await node.drained()
        return files

    mortal, files = with_job(tmp_path, "bucket", story)
    changed = (call[-1 if call[0] == "copy" else 1] for call in mortal.calls if call[0] in CHANGES)
    first = next(key for key in changed if key in files or key.startswith(INTENTS))
    assert first.startswith(INTENTS) == (trouble != "AccessDenied"), mortal.calls
    assert files_of(mortal.store) == files


def interrupted(tmp_path):
    """Returns a directory that has only a.pt of its last save."""
    for requests in itertools.count(3):
        base = tmp_path / str(requests)
        mortal, before, after = lose_node(base, "directory", SAVES["fixed names"], requests)
        if files_of(mortal.store) != before:
            break
    assert files_of(mortal.store) != after and mortal.store.list(INTENTS, deep=True).objects
    return mortal.store, base / "store"


@pytest.mark.parametrize(
    "work",
    [
        "echo mine > s.json",
        *(
            pytest.param(work, marks=pytest.mark.long)
            for work in ("rm *", "rm b.pt", f"chown 4321 {INTENTS}*", f"rm -r {HIDDEN}/uploads")
        ),
    ],
)
def test_an_intent_undoes_no_later_work(tmp_path, work):
    store, top = interrupted(tmp_path)
    subprocess.run(work, shell=True, cwd=top, check=True)
    before = files_of(store)
    finish_intents(store, lambda: None)
    assert files_of(store) == before


def test_a_directory_appears_and_moves_with_one_rename(tmp_path):
    names = " ".join(f"x/{number}.json" for number in range(30))
    words = f"x/ {names}", "x>y step_1/ step_1/a.pt step_1/done"
    mortal, _, after = lose_node(tmp_path, "directory", words, 10**9)
    visible = [
        call for call in mortal.calls if not call[1].startswith(HIDDEN) or call[0] == "rename"
    ]
    assert [(name, key) for name, _, key in visible] == [("rename", "y/"), ("rename", "step_1/")]
    assert files_of(mortal.store) == after


@pytest.mark.parametrize("deletes_first", [True, False])
def test_a_full_store_loses_its_checkpoint_only_if_the_job_deletes_first(tmp_path, deletes_first):
    async def story(node, mortal):
        async with node.running():
            await play(node, "step_1.pt", files := {})
            await node.drained()
            mortal.room = 1
            await play(
                node, "-step_1.pt step_2.pt" if deletes_first else "step_2.pt -step_1.pt", files
            )
            await node.publisher.wait_until(node.transfer.is_full)
            with trio.move_on_after(30 if deletes_first else 2):
                await node.publisher.wait_until(lambda: node.objects.get("step_2.pt") is not None)

    mortal, _ = with_job(tmp_path, "directory", story)
    assert list(files_of(mortal.store)) == ["step_2.pt" if deletes_first else "step_1.pt"]


def test_a_new_keeper_of_a_full_store_keeps_its_checkpoint(tmp_path, monkeypatch):
    adopt = SaveHistory.adopt

    def without_habits(history, checkpoints, now_ns):
        adopt(history, [replace(one, habit=type(one.habit)()) for one in checkpoints], now_ns)

    monkeypatch.setattr(SaveHistory, "adopt", without_habits)

    async def story(node, mortal):
        async with node.running():
            await play(node, "step_1.pt", files := {})
            await node.drained()
            mortal.room = 1
            await play(node, "step_2.pt -step_1.pt", files)
            await node.publisher.wait_until(lambda: node.schedule.book.target_of("step_#"))
            await node.publisher.keeper.until_reviewed("")
        async with node.running():
            await node.publisher.wait_until(node.transfer.is_full)
            with trio.move_on_after(3):
                await node.publisher.wait_until(lambda: node.objects.get("step_1.pt") is None)

    assert list(files_of(with_job(tmp_path, "directory", story)[0].store)) == ["step_1.pt"]


def test_a_new_owner_removes_the_parts_of_a_killed_one(tmp_path):
    async def story(node, mortal):
        mortal.store.put_part("a.pt", mortal.store.start("a.pt", {}, 10), 1, b"part")
        async with node.running():
            await play(node, "b.pt", {})
            await node.drained()

    with_job(tmp_path, "directory", story)
    assert not os.listdir(tmp_path / "store" / HIDDEN / "uploads")


def test_a_full_store_keeps_the_original_of_a_conversion(tmp_path):
    async def story(node, mortal):
        async with node.running():
            await play(node, "rows.parquet", files := {})
            await node.drained()
            mortal.room = 1
            await play(node, "rows.pt -rows.parquet", files)
            await node.publisher.wait_until(node.transfer.is_full)
            await trio.sleep(2)

    assert list(files_of(with_job(tmp_path, "directory", story)[0].store)) == ["rows.parquet"]


def test_a_drain_removes_only_the_spare_copies_that_no_run_needs(tmp_path):
    spares = {run: spare_key(3, 1, f"{run}/a.pt") for run in ("torn", "removed", "unnamed")}

    async def story(node, mortal):
        mortal.store.put("torn/a.pt", b"new", {})
        for name, spare in spares.items():
            mortal.store.put(spare, b"old", {})
            files = (ListedFile(f"{name}/a.pt", 3, 1, 1, 0o100644, 0, 0, spare),)
            if name != "unnamed":
                manifest = Manifest(1, f"{name}/*", True, (f"{name}/",), files=files)
                write_record(mortal.store, manifest_key(manifest.series), manifest)
        async with node.running():
            node.schedule.draining = True
            await node.drained()

    with_job(tmp_path, "directory", story)
    assert [name for name, key in spares.items() if (tmp_path / "store" / key).exists()] == ["torn"]


def test_the_next_elected_node_finds_the_objects_of_a_renamed_directory(tmp_path):
    """It knows only which keys were about to change, and no node has the contents."""

    async def story(node, mortal):
        await play(node, "x/ x/rows.dat", files := {})
        async with node.running():
            await node.drained()
        ino = (await node.find("x/rows.dat")).ino
        await play(node, "x>y", files)
        mortal.store.rename([Move("x/", "y/", ("", "rows.dat"), mortal.store.status("x/").st_ino)])
        with node.index.transaction():
            node.index.set_cached(ino, 0, 0)
            for key in ("x/", "x/rows.dat", "y/", "y/rows.dat"):
                node.objects.mark_unsure(key, None)
        node.arena.remove(ino)
        async with node.running():
            await node.drained()
        assert [row.key for row in node.objects.of(ino)] == ["y/rows.dat"]
        assert files_of(mortal.store) == files

    with_job(tmp_path, "directory", story)


@pytest.mark.long
def test_a_file_that_exceeds_the_quota_holds_up_no_other_directory(tmp_path):
    async def story(node, mortal):
        async with node.running():
            await play(node, "run/ run/first", files := {})
            await node.drained()
            mortal.room = 1
            await play(node, "dump/ dump/trace.pt", files)
            await node.publisher.wait_until(node.transfer.is_full)
            await play(node, "run/second", files)
            with trio.move_on_after(15):
                await node.publisher.wait_until(lambda: node.objects.get("run/second") is not None)

    assert "run/second" in files_of(with_job(tmp_path, "directory", story)[0].store)


def test_a_directory_that_the_store_lacks_has_not_been_renamed(tmp_path):
    with pytest.raises(ObjectMissing):  # any other error is retried for good
        DirectoryStore(str(tmp_path)).rename([Move("old/", "run/new/", ("",), 0)])
