"""Jobs that survive a power cut at any call also survive the loss of their node at any call of a switch."""

import contextlib
import errno
import itertools
import json
import os
import random
import shutil
from collections import Counter
from pathlib import Path
from unittest import mock

import pytest
import trio

from fs.storage.base import HIDDEN, Move
from fs.storage.directory import renames
from fs.storage.directory.directories import STAGING
from fs.storage.directory.store import DirectoryStore
from fs.storage.intents import INTENTS, Intent, finish_intents
from fs.storage.manifests import write_record
from fs.syscalls import exchange_names
from fs.types import Op
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import run
from tests.support.virtual.node import ROOT
from tests.support.virtual.writer import Process

KINDS = (
    *("swap", "remove first", "exchange", "chain", "recycle", "linked swap"),  # directories
    *("rotate", "rotate finished", "short backup", "link", "pointer"),  # files
)
REQUESTS = itertools.count(1)
STORED, PAUSE_S, RENAME_EXCHANGE = 3, 15, 2


class SavingHabit:
    """`places`: where the job looks for a save, in that order. `last`: the save whose switch is interrupted."""

    def __init__(self, kind, seed, **given):
        choice = random.Random(f"{kind} {seed}").choice
        self.kind, self.seed = kind, seed
        self.has_exchange = kind == "exchange" or choice((False, False, True))
        self.has_xattrs, self.syncs = choice((False, True)), choice((False, True))
        self.nodes, self.last = choice((1, 1, 1, 3)), STORED + choice((1, 1, 2, 3))
        self.shards = 1 if kind in ("link", "pointer") else choice((1, 2, 3, 5))
        self.pauses_in_save = KINDS.index(kind) < 6 and choice((False, False, True))
        self.began_bare = seed % 3 == 1  # the saves up to STORED were made without ckptfs
        self.is_job = seed % 5 != 4
        self.fsync = "local"  # so that one switch brings a whole save
        vars(self).update(given)
        home, suffix = choice(("", "run/")), choice((".pt", ".xyz"))
        names = choice((("ckpt.tmp", "ckpt", "ckpt.old"), ("next", "last", "prev"), "qaz"))
        self.new, *self.places = (home + name for name in names)
        if kind in ("chain", "rotate", "rotate finished"):
            self.places += [home + "older", home + "oldest"][: choice((0, 1, 2))]
        elif kind == "remove first":
            self.places[1] = self.new
        self.has_directories = KINDS.index(kind) < 6
        inner = choice(("/", "/", "/model/")) if self.has_directories else "."
        self.parts = [f"{inner}shard_{number}{suffix}" for number in range(self.shards)]
        if kind not in ("link", "pointer"):
            self.parts += choice(([], [inner[0] + "state.json"]))

    def __repr__(self):
        return str(vars(self))

    def calls(self, step):
        """Yields the calls of a save. Those whose first path is missing are left out."""
        new, (now, old, *_), kind = self.new, self.places, self.kind
        backups = list(itertools.pairwise(self.places))[::-1]

        def write(place):
            for part in self.parts:
                yield "write", place + part, b"%d" % step * (9 if "json" in part else 70_000)

        def rename_files(*pairs):
            return [("rename", a + part, b + part) for a, b in pairs for part in self.parts]

        if "rotate" in kind and len(self.parts) > 1:
            yield from (("remove", self.places[-1] + part) for part in self.parts)
        if kind == "recycle":
            yield "rename", old, new
        if kind == "rotate" or kind == "short backup":
            yield from (*rename_files(*backups), *write(now))
        else:
            yield from write(new)
        if kind == "linked swap":
            yield (
                ("link", f"{now}/base", f"{new}/base")
                if step > 1
                else ("write", f"{new}/base", b"0")
            )
        if kind in ("swap", "linked swap"):
            yield from (("rename", now, old), ("rename", new, now), ("remove", old))
        elif kind == "remove first":
            yield from (("remove", now), ("rename", new, now))
        elif kind == "exchange":
            yield "exchange" if step > 1 else "rename", new, now
            yield from [("remove", new)] * (self.seed % 2)
        elif kind in ("chain", "recycle"):
            yield "remove", self.places[-1]
            yield from (("rename", *pair) for pair in (*backups, (new, now)))
        elif kind == "rotate finished":
            yield from rename_files(*backups, (new, now))
        elif kind == "short backup":
            yield from (("remove", old + part) for part in self.parts)
        elif kind == "link":
            yield from (
                ("remove", old + self.parts[0]),
                ("link", now + self.parts[0], old + self.parts[0]),
            )
            yield from rename_files((new, now))
        elif kind == "pointer":
            yield from rename_files((new, now))
            yield "write", "latest.tmp", (now + self.parts[0]).encode()
            yield "rename", "latest.tmp", "latest"

    def resume(self, files):
        """Returns the steps of the files that the job loads."""
        if self.kind == "pointer" and "latest" not in files:
            return set()
        places = self.places[:1] if self.kind in ("link", "exchange", "pointer") else self.places
        for place in places:
            if self.has_directories and any(key.startswith(place + "/") for key in files):
                return {files.get(place + part) for part in self.parts}
            if all(place + part in files for part in self.parts):
                return {files[place + part] for part in self.parts}
        # it was killed while it renamed its files one by one
        found = ([files.get(place + part) for place in places] for part in self.parts)
        return set(sorted(set.intersection(*map(set, found)) - {None})[-1:])

    def check(self, files):
        steps = self.resume(files)
        assert len(steps) == 1 and None not in steps, (files, self)
        # a rotation that is interrupted leaves the previous save as the first whole one
        assert int(*steps) >= STORED - 2 * ("rotate" in self.kind), (files, self)


def visible(top):
    for entry in os.scandir(top):
        if not entry.name.startswith(".ckptfs-"):
            yield from visible(entry) if entry.is_dir() else [Path(entry)]


def files_in(top):
    return {str(path.relative_to(top)): path.read_bytes()[:1] for path in visible(top)}


def play_bare(habit, top, last=0):
    """The control. Checks that the job resumes after each call, and returns its last files."""
    for step in range(1, (last or habit.last) + 1):
        for kind, name, *more in habit.calls(step):
            if kind == "write":
                (top / name).parent.mkdir(parents=True, exist_ok=True)
                (top / name).write_bytes(*more)
            elif kind == "remove" and (top / name).exists():
                (shutil.rmtree if (top / name).is_dir() else os.unlink)(top / name)
            elif (top / name).exists():
                call = exchange_names if kind == "exchange" else getattr(os, kind)
                call(bytes(top / name), bytes(top / more[0]))
            if step > STORED:
                habit.check(files_in(top))
    return files_in(top)


async def make_call(process, habit, kind, name, *more):
    calls = process._calls

    async def exchange():
        places = await calls._place(name), await calls._place(*more)
        await calls._vfs.rename(*places, RENAME_EXCHANGE, ROOT)

    if kind in ("rename", "exchange"):
        await process.node.stat(*more)  # as the kernel does
    if kind == "write":
        await (process.write_and_sync if habit.syncs else process.write)(name, *more)
    elif kind == "exchange":
        await process.node._call(exchange)
    elif await process.node.stat(name):
        request = [Op(0, 0, next(REQUESTS))] * (kind == "rename")  # it waits for synced files
        await getattr(calls, kind)(name, *more, *request)


@contextlib.contextmanager
def before_changes(top, habit, on_change):
    """Calls a function before each system call that changes a name outside of the hidden folder."""

    def refuse(*paths):
        raise OSError(errno.EINVAL, "as on NFS and Lustre")

    def watched(call):
        def change(*paths, **options):
            folders = [os.fsdecode(os.path.realpath(os.path.dirname(path))) for path in paths]
            if inside := [folder for folder in folders if folder.startswith(str(top))]:
                on_change(is_visible=any(HIDDEN not in one for one in inside) and paths[0] != "/")
            return call(*paths, **options)

        return change

    calls = {
        name: watched(getattr(os, name)) for name in "rename replace link unlink rmdir".split()
    }
    exchange = watched(exchange_names) if habit.has_exchange else refuse
    with mock.patch.multiple(os, **calls), mock.patch.object(renames, "exchange_names", exchange):
        yield


def play(habit, top, *, calls=-1, then=None):
    """Kills all nodes after some *calls* of the last switch, and runs *then*. Returns the states of the directory."""
    top.mkdir()
    states, first = [], 1 + STORED * habit.began_bare
    if habit.began_bare:
        play_bare(habit, top, STORED)

    async def story(cluster):
        cluster.store = DirectoryStore(str(top), use_xattrs=habit.has_xattrs)
        cluster.is_job = cluster.covers_store = habit.is_job
        nodes = [await cluster.add() for _ in range(habit.nodes)]
        process = Process(nodes[-1])

        def on_change(is_visible):
            if is_visible and nodes[0].is_alive:
                states.append(files_in(top))
                inodes = Counter(path.stat().st_ino for path in visible(top))
                if "link" not in habit.kind and max(inodes.values(), default=0) > 1:
                    states.append({"two names share an inode": states[-1]})
                for node in nodes if len(states) == calls + 1 else ():
                    node.power_off()
            if not nodes[0].is_alive:
                raise OSError(errno.EIO, "the node is lost")

        with contextlib.ExitStack() as stack:
            for step in range(first, habit.last + 1):
                if step == STORED + 1:
                    stack.enter_context(before_changes(top, habit, on_change))
                try:
                    for kind, name, *more in habit.calls(step):
                        await make_call(process, habit, kind, name, *more)
                        if (
                            habit.pauses_in_save
                            and step == STORED + 1
                            and name == habit.new + habit.parts[0]
                        ):
                            await cluster.sleep(50 * PAUSE_S)
                except OSError:
                    assert not nodes[0].is_alive
                    break
                with trio.fail_after(60 * PAUSE_S):
                    while (step <= STORED or step == habit.last) and nodes[0].is_alive:
                        is_stored = habit.resume(files_in(top)) == {b"%d" % step}
                        await cluster.sleep(PAUSE_S)
                        if is_stored:
                            break
        if then is not None:
            await then(cluster)

    settings = {"cluster": ""} if habit.nodes == 1 else {}
    rules = [{"path": "**", "fsync": habit.fsync}]
    run(story, seed=habit.seed, has_store=True, is_traced=False, rules=rules, **settings)
    return states


async def files_of(node):
    names = [name for name in await node.walk() if name[-1] != "/" and ".ckptfs-" not in name]
    return {name: (await node.read(name))[:1] for name in names}


async def drain(cluster):
    for node in cluster.reachable():
        assert not (await node.ask("drain")).unsaved


def has_remains(top):
    return bool([*top.rglob(STAGING + "*"), *(top / INTENTS).glob("*")])


def check_plain_directory(habit, tmp_path):
    for files in (states := play(habit, top := tmp_path / "store", then=drain)):
        habit.check(files)
    assert states and files_in(top) == play_bare(habit, tmp_path / "bare"), habit
    assert not has_remains(top)


@pytest.mark.parametrize(
    ("kind", "seed"),
    mostly_long(list(itertools.product(KINDS, range(1, 9))), *((kind, 1) for kind in KINDS)),
)
def test_job_resumes_from_each_state_of_the_directory(tmp_path, kind, seed):
    plain = {"nodes": 1, "pauses_in_save": False} if seed == 1 else {}
    check_plain_directory(SavingHabit(kind, seed, **plain), tmp_path)


@pytest.mark.parametrize("kind", mostly_long(KINDS, "swap", "remove first", "rotate"))
def test_job_that_waits_for_each_file_resumes_from_each_state(tmp_path, kind):
    habit = SavingHabit(kind, 1, nodes=1, pauses_in_save=False, syncs=True, fsync="safe")
    check_plain_directory(habit, tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("began_bare", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_next_mount_of_a_job_that_waits_for_each_file_resumes(tmp_path, kind, began_bare):
    given = {"nodes": 1, "pauses_in_save": False, "last": STORED + 1, "began_bare": began_bare}
    habit = SavingHabit(kind, 1, syncs=True, fsync="safe", **given)

    async def mount_again(cluster):
        await (node := cluster.nodes[0]).reboot()
        await node.walk()
        await cluster.sleep(PAUSE_S)
        habit.check(await files_of(node))

    for calls in range(len(play(habit, tmp_path / "whole"))):
        play(habit, tmp_path / str(calls), calls=calls, then=mount_again)


@pytest.mark.parametrize(
    ("kind", "seed"),
    mostly_long(
        list(itertools.product(("swap", "linked swap"), range(100, 130))),
        *(("swap", 109), ("swap", 116), ("linked swap", 117), ("linked swap", 119)),
    ),
)
def test_elected_node_follows_saves_without_a_pause(tmp_path, kind, seed):
    habit = SavingHabit(kind, seed, nodes=3, last=STORED + 3, pauses_in_save=False)
    for files in (states := play(habit, tmp_path / "store", then=drain)):
        habit.check(files)
    assert states


@pytest.mark.long
@pytest.mark.xfail(strict=True, reason="a forced cut stores an overtaken save under its first name")
def test_saves_without_a_pause_leave_no_temporary_names(tmp_path):
    for seed in range(110, 190):  # about one in eight fails
        habit = SavingHabit("linked swap", seed, nodes=3, last=STORED + 3, pauses_in_save=False)
        (tmp_path / str(seed)).mkdir()
        check_plain_directory(habit, tmp_path / str(seed))


@pytest.mark.long
@pytest.mark.parametrize("kind", ["swap", "rotate"])
def test_job_with_many_shards_resumes(tmp_path, kind):
    check_plain_directory(SavingHabit(kind, 0, shards=70, nodes=1, has_exchange=False), tmp_path)


@pytest.mark.parametrize(
    ("kind", "ram"), mostly_long(list(itertools.product(KINDS, ("lost", "kept"))), ("swap", "lost"))
)
def test_next_mount_goes_on_from_each_call_of_a_switch(tmp_path, kind, ram):
    habit = SavingHabit(
        kind, 0, nodes=1, pauses_in_save=False, last=STORED + 1, has_exchange=kind == "exchange"
    )
    after = play_bare(habit, tmp_path / "bare")
    states = play(habit, tmp_path / "whole")

    async def mount_again(cluster):
        node = cluster.nodes[0]
        assert not node.is_alive
        await (node.reboot if ram == "lost" else node.mount)()
        await node.walk()
        await cluster.sleep(PAUSE_S)
        await drain(cluster)
        habit.check(files := await files_of(node))
        assert files == files_in(top) and not has_remains(top), (calls, habit)
        is_whole = after.items() <= files.items() if kind == "short backup" else files == after
        assert is_whole or (ram == "lost" and files == states[0]), (calls, files, habit)

    for calls in range(len(states)):
        if (
            len({str(files) for files in states[max(0, calls - 1) : calls + 2]}) > 1
            or calls == len(states) - 1
        ):
            play(habit, top := tmp_path / str(calls), calls=calls, then=mount_again)


@pytest.mark.parametrize("name", mostly_long(["old", "notes", "new"], "old"))
def test_swap_is_not_finished_over_later_work(tmp_path, name):
    habit = SavingHabit("swap", 0, nodes=1, pauses_in_save=False, has_exchange=False)
    new, now = habit.new + habit.parts[0], habit.places[0]
    calls = [new in files for files in play(habit, tmp_path / "whole")].index(True)
    play(habit, top := tmp_path / "store", calls=calls)
    (top / {"old": now + habit.parts[0], "notes": now + "/notes", "new": new}[name]).write_text(
        "mine"
    )
    before = files_in(top)
    finish_intents(DirectoryStore(str(top), use_xattrs=habit.has_xattrs), lambda: None)
    assert files_in(top) == before


def test_swap_keeps_a_file_that_the_user_has_just_added(tmp_path):
    habit, top = SavingHabit("swap", 0, nodes=1, pauses_in_save=False), tmp_path / "store"

    async def save_beside_the_user(cluster):
        process = Process(cluster.nodes[0])
        for call in habit.calls(9):
            await make_call(process, habit, *call)
        (top / habit.places[0] / "notes").write_text("mine")
        await drain(cluster)

    play(habit, top, then=save_beside_the_user)
    assert (top / habit.places[0] / "notes").read_text() == "mine"
    assert habit.resume(files_in(top)) == {b"9"}


def test_directory_returns_if_its_successor_cannot_follow(tmp_path):
    store, (old, new) = DirectoryStore(str(tmp_path)), (f"{STAGING}{one * 16}/" for one in "01")
    for key, data in {f"{HIDDEN}/owner": b"", old + "a": b"1", new + "a": b"2"}.items():
        store.put(key, data, {})
    moves = Move("last/", old, ("", "a")), Move(new, "last/", ("", "a"))
    write_record(store, INTENTS + "1.json", Intent.of(moves, (), is_whole=False))
    finish_intents(store, lambda: None)
    assert files_in(tmp_path) == {"last/a": b"1"} and not has_remains(tmp_path)


@pytest.mark.parametrize("done", [0, 1, 2])
def test_intent_of_release_0_6_is_finished(tmp_path, done):
    store, hidden = DirectoryStore(str(tmp_path)), f"{STAGING}{'0' * 16}/"
    for key, data in {f"{HIDDEN}/owner": b"", "last/a": b"1", hidden + "a": b"2"}.items():
        store.put(key, data, {})
    moves = [
        {"source": source, "key": key, "names": ["", "a"], "ino": store.status(source).st_ino}
        for source, key in (("last/", "prev/"), (hidden, "last/"))
    ]
    change = {"key": "step", "meta": {"ckptfs-generation": "1"}, "data": "Mg=="}
    intent = {"format": 1, "moves": moves, "changes": [change], "is_whole": True}
    store.put(INTENTS + "1.json", json.dumps(intent).encode(), {})
    for move in moves[:done]:
        (tmp_path / move["source"]).rename(tmp_path / move["key"])
    finish_intents(store, lambda: None)
    after = {"prev/a": b"1", "last/a": b"2", "step": b"2"}
    assert files_in(tmp_path) == (after if done else {"last/a": b"1"})
    assert not has_remains(tmp_path)
