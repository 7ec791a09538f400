"""Generates the system calls of an ordinary program from a seed.

A program works in rounds. In each, some of its outputs change, one after another, as if its processes met at barriers.
An output's name says nothing about the way in which it is written.
"""

import itertools
import os
import random
from collections import defaultdict
from typing import NamedTuple

from tests.cluster.generated.trees import Contents

PROCESSES = 3
STEMS = "md", "answers", "features", "state", "zq", "outs", "dump.7", "Ünï b", "frames", "index"
SUFFIXES = "", ".xtc", ".dat", ".txt", ".json", ".q7", ".log", ".jsonl", ".csv", ".db", ".sqlite3"
WEIGHT_SUFFIXES = ".bin", ".npy", ".h5", ".pt", ".ckpt"
SAVE_LIKE = "{0}_epoch3{1}", "{0}/iter_7/{0}{1}", "{0}{1}.partial", "{0}.tmp/{0}{1}"
SAVE_LIKE_SEEDS = 5000  # from here on, half of the outputs have such names
REOPENING_SEEDS = 10_000  # from here on, programs also reopen a log for each line, and their saves
MOVING_SEEDS = 20_000  # from here on, they also move files in from another filesystem
STOPPING_SEEDS = 30_000  # from here on, nodes are also stopped in order, and clusters are as common
APPEND = os.O_WRONLY | os.O_CREAT | os.O_APPEND
REWRITE = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
HEAD_BYTES = 32
LONG_PAUSE_S = 200  # stands for as long as all uploads may take
_FLAGS = "O_WRONLY", "O_RDWR", "O_TRUNC", "O_APPEND", "O_DSYNC"


class ProgramCall(NamedTuple):
    """A system call. A "store" writes through a mapping, and a "commit" adds a row to a database of SQLite.

    An "arrive" closes a copy and gives it the time of its original, in the order of the program *target*.
    *may_be_save*: until its close, the opened file cannot be told from half a save.
    """

    kind: str
    path: str
    process: int = 0
    pause_s: float = 0.0  # before it
    fd: int = 0
    flags: int = 0
    offset: int = 0  # or the size of a truncation
    data: bytes = b""
    target: str = ""
    may_be_save: bool = False

    def __str__(self):
        words = [self.kind, repr(self.path)]
        if self.kind == "open":
            words.append("|".join(n for n in _FLAGS if self.flags & getattr(os, n)) or "O_RDONLY")
        if self.data:
            words.append(f"[{self.offset}:{self.offset + len(self.data)}]")
        if self.kind in ("rename", "truncate"):
            words.append(f"to {self.target or self.offset!r}")
        return " ".join(words)


class Program:
    """`calls` end with the loss, which follows after `last_pause_s`. An earlier job has made the first `earlier`.

    *only*: keeps just the outputs with these numbers, to reduce a failure.
    """

    def __init__(self, seed, *, has_sqlite=False, only=None):
        self.seed, self.calls, self.outputs, self.earlier = seed, [], [], 0
        self.paths = defaultdict(set)  # by the kind of their output
        self._rng = rng = random.Random(f"program {seed}")
        self._folders = rng.choice(([""], ["run/"], ["", "out/"], ["a/", "b/", "c/deep/"]))
        self._stems = rng.sample(STEMS, len(STEMS))
        self._saving = []  # of each turn that writes whole files: its round, its start and its end
        self._fds, self._open = itertools.count(3), {}
        self._pause_s, self._process, self._is_kept = 0.0, 0, True
        kinds = [self._stream] * 3 + [self._array] * 2 + [self._pieces]
        chosen = rng.choices(kinds, k=rng.choice((1, 1, 2, 3))) + [self._database] * has_sqlite
        chosen += rng.choice(([self._progress], [self._saves], [self._progress, self._saves], []))
        chosen += [self._lines] * (seed >= REOPENING_SEEDS)
        chosen += [self._moves] * (seed >= MOVING_SEEDS)
        processes = rng.choice((1, PROCESSES))
        outputs = [(kind(), rng.randrange(processes)) for kind in chosen]
        pauses_s = rng.choice(((0.02, 0.3), (1, 2), (0.1, 3, 12), (0.5, 8, 20), (0.5, 2, 6, 70)))
        for number in range(rng.choice((2, 3, 3, 4, 4, 6))):
            round_start = len(self.calls)
            for position, (output, self._process) in enumerate(outputs):
                self._is_kept = only is None or position in only
                if not number or rng.random() < 0.85:
                    before = len(self.calls)
                    next(output)
                    if output.__name__ in ("_saves", "_pieces", "_moves", "_progress"):
                        self._saving.append((round_start, before, len(self.calls)))
                    for call in self.calls[before:]:
                        path = call.target if call.kind == "rename" else call.path
                        self.paths[output.__name__.lstrip("_")].add(path)
                    self._pause_s += rng.choice((0, 0, 0, 0.01, pauses_s[0]))
            self._pause_s += rng.choice(pauses_s)
            if not number and rng.random() < 0.25:
                self._end_earlier_job()
        self.last_pause_s = rng.choice((0, 0, 0.05, 0.5, 2, 8, 20, 40)) * rng.uniform(0.5, 1.5)
        if rng.random() < 0.2:
            self.last_pause_s = LONG_PAUSE_S
        elif not self.last_pause_s:
            del self.calls[max(1, self.earlier, len(self.calls) - rng.randrange(8)) :]

    def before_open_save(self, count):
        """Returns *count*, or the start of the round of a save that is unfinished after that many calls."""
        closed = {call.fd for call in self.calls[:count] if call.kind == "close"}
        for round_start, start, stop in self._saving:
            opens = (call for call in self.calls[start : min(stop, count)] if call.may_be_save)
            is_open = any(
                one.fd not in closed and one.path in self.paths["saves"] and one.flags == REWRITE
                for one in opens
            )
            if start < count < stop or is_open:
                return max(round_start, self.earlier)
        return count

    def _end_earlier_job(self):
        opened = {call.fd for call in self.calls}
        for fd in list(self._open):
            self._is_kept = fd in opened
            self._close(fd)
        self.earlier = len(self.calls)

    # calls

    def _add(self, kind, path, **fields):
        if self._is_kept:
            self.calls.append(ProgramCall(kind, path, self._process, self._pause_s, **fields))
            self._pause_s = 0.0

    def _begin(self, path, flags):
        self._open[fd := next(self._fds)] = path
        is_save_like = any(word in path for word in ("_epoch", "/iter_", ".partial", ".tmp/"))
        may_be_save = is_save_like or path.endswith(WEIGHT_SUFFIXES)
        self._add("open", path, fd=fd, flags=flags, may_be_save=may_be_save)
        return fd

    def _close(self, fd):
        self._add("close", self._open.pop(fd), fd=fd)

    def _text(self, size):
        line = self._rng.randbytes(498).hex().encode() + b"\n"
        return (line * (size // len(line) + 1))[: size - 1] + b"\n"

    def _write(self, fd, offset, size, kind="write"):
        self._add(kind, self._open[fd], fd=fd, offset=offset, data=self._text(size))

    def _sync(self, fd, how):
        path = self._open[fd]
        if how in ("fsync", "msync"):
            self._add(how, path, fd=fd)
        elif how in ("reader", "writer"):  # as sync(1) does, or a wrapper around a library
            other = self._begin(path, os.O_RDONLY if how == "reader" else os.O_WRONLY)
            self._add("fsync", path, fd=other)
            self._close(other)

    def _write_file(self, path, size, sync):
        fd = self._begin(path, REWRITE | os.O_SYNC * (sync == "O_SYNC"))
        if size:
            self._write(fd, 0, size)
        self._sync(fd, sync if sync == "fsync" else None)
        self._close(fd)
        if sync == "reader":
            self._sync(fd := self._begin(path, os.O_RDONLY), "fsync")
            self._close(fd)

    # choices

    def _name(self):
        """Returns a pattern with a place for a number."""
        choice = self._rng.choice
        folder, end = choice(self._folders), "{}" + choice(SUFFIXES + WEIGHT_SUFFIXES)
        is_save_like = self.seed >= SAVE_LIKE_SEEDS and choice((True, False))
        return folder + (choice(SAVE_LIKE) if is_save_like else "{}{}").format(
            self._stems.pop(), end
        )

    def _size(self):
        return self._rng.choices((40, 3000, 50_000, 400_000), (4, 4, 3, 2))[0]

    def _first_size(self):
        return self._rng.choices((0, 1_200_000, 17_000_000), (90, 9, 1))[0]

    def _choose(self, kind, path, **choices):
        chosen = {name: self._rng.choice(values) for name, values in choices.items()}
        self.outputs.append(f"{len(self.outputs)}: {kind} {path!r} {chosen}")
        return chosen.values()

    # outputs, which yield after each round

    def _stream(self):
        """A file that grows, like a trajectory. Its writer may seek back to a header, or drop its last record."""
        rng, name, size = self._rng, self._name(), self._size()
        style, sync, end = self._choose(
            "stream",
            path := name.format(""),
            style=("append", "append", "write", "header", "truncate"),
            sync=("fsync", "fsync", "fsync", "fsync", "reader", "writer", "O_SYNC", None),
            end=("open", "open", "open", "close", "rotate"),
        )
        flags = os.O_CREAT | rng.choice((os.O_WRONLY, os.O_RDWR)) | os.O_SYNC * (sync == "O_SYNC")
        fd, length = None, 0
        for number in itertools.count():
            if fd not in self._open:
                more = os.O_APPEND if style == "append" else 0 if length else os.O_TRUNC
                fd = self._begin(path, flags | more)
            added = rng.randint(size, 2 * size) + (0 if number else self._first_size())
            self._write(fd, length, added)
            length += added
            if style == "header":
                self._write(fd, 0, HEAD_BYTES)
            if style == "truncate" and rng.random() < 0.4:
                length -= size // 2
                self._add("truncate", path, fd=fd, offset=length)
            self._sync(fd, sync if rng.random() < 0.85 else None)
            if rng.random() < 0.3:  # so the synced version is not the newest
                self._write(fd, length, size)
                length += size
            if end == "close":
                self._close(fd)
            elif end == "rotate" and rng.random() < 0.4:
                self._add("rename", path, target=name.format(f"-{number}"))
                self._close(fd)
                length = 0
            yield

    def _lines(self):
        """A log that is opened and closed for each line. Only some of its lines may be synced."""
        rng, length = self._rng, 0
        pause_s, synced_share = self._choose(
            "lines", path := self._name().format(""), pause_s=(0.1, 1, 2), synced_share=(0, 0, 0.2)
        )
        while True:
            for _ in range(rng.randint(2, 6)):
                self._write(fd := self._begin(path, APPEND), length, 50)
                length += 50
                self._sync(fd, "fsync" if rng.random() < synced_share else None)
                self._close(fd)
                self._pause_s += pause_s
            yield

    def _array(self):
        """A file of a fixed size, whose records are edited in place."""
        rng, size = self._rng, min(self._size(), 100_000)
        (kind, sync), end, is_sparse = self._choose(
            "array",
            path := self._name().format(""),
            way=[("store", how) for how in ("msync", "msync", "msync", "fsync")]
            + [("write", how) for how in ("fsync", "fsync", "reader", "O_SYNC", None)],
            end=("open", "open", "close"),
            is_sparse=(True, False),
        )
        flags = os.O_RDWR | os.O_CREAT | os.O_SYNC * (sync == "O_SYNC")
        fd = self._begin(path, flags | rng.choice((0, os.O_TRUNC)))
        length = 6 * size + self._first_size()
        if is_sparse:
            self._add("truncate", path, fd=fd, offset=length)
        else:
            self._write(fd, 0, length)
        while True:
            if fd not in self._open:
                fd = self._begin(path, flags)
            for record in rng.sample(range(6), rng.randint(1, 2)):
                self._write(fd, record * (length // 6), size, kind)
            self._sync(fd, sync)
            if rng.random() < 0.3:
                self._write(fd, rng.randrange(length - size), size, kind)
            if end == "close":
                self._close(fd)
            yield

    def _pieces(self):
        """A new file in each round. It may take the place of the one before, as in a compaction."""
        name, size = self._name(), self._size()
        sync, is_renamed, deletes = self._choose(
            "pieces",
            name,
            sync=("fsync", "fsync", "reader", "O_SYNC"),
            is_renamed=(True, False),
            deletes=(True, False),
        )
        for number in itertools.count():
            path = name.format(f"_{number}")
            self._write_file(path + ".part" * is_renamed, size, sync)
            if is_renamed:
                self._add("rename", path + ".part", target=path)
            if deletes and number:
                self._add("unlink", name.format(f"_{number - 1}"))
            yield

    def _moves(self):
        """A file arrives in each round, and its original is deleted. It may get its name afterwards."""
        name, size = self._name(), self._size()
        tool, is_renamed = self._choose(
            "moves", name, tool=("mv", "shutil"), is_renamed=(True, False)
        )
        for number in itertools.count():
            path = name.format(f"_{number}")
            fd = self._begin(path + ".new" * is_renamed, REWRITE)
            self._write(fd, 0, size + self._first_size())
            self._add("arrive", self._open.pop(fd), fd=fd, target=tool)
            if is_renamed:
                self._add("rename", path + ".new", target=path)
            yield

    def _progress(self):
        """A small note of the work that is done."""
        name = self._name()
        style, sync = self._choose(
            "progress",
            path := name.format(""),
            style=("rename", "rename", "rotate", "rewrite", "marker"),
            sync=("fsync", None),
        )
        for number in itertools.count():
            if style == "marker":
                self._write_file(name.format(f".done{number}"), 0, sync)
            elif style == "rewrite":
                self._write_file(path, 40, sync)
            else:
                self._write_file(path + ".tmp", 40, sync)
                if style == "rotate" and number:
                    self._add("rename", path, target=name.format("_prev"))
                self._add("rename", path + ".tmp", target=path)
            yield

    def _database(self):
        (journal,) = self._choose(
            "database",
            path := self._name().format(""),
            journal=("delete", "truncate", "wal", "wal"),
        )
        length, size = 0, self._size()
        while True:
            for _ in range(self._rng.randint(1, 3)):
                data = self._text(size + (0 if length else self._first_size()))
                self._add("commit", path, offset=length, data=data, target=journal)
                length += len(data)
            yield

    def _saves(self):
        """Checkpoints in a real format. A writer may leak its descriptors, as that of DeepSpeed does."""
        style, form, sync = self._choose(
            "saves",
            folder := self._rng.choice(self._folders),
            style=("numbered", "background", "leaked", "renamed", "rewritten"),
            form=(".pt", ".safetensors"),
            sync=("fsync", None, None),
        )
        reopens = style == "leaked" and self.seed >= REOPENING_SEEDS
        is_fixed = style in ("renamed", "rewritten")
        names = ["last"] if is_fixed else ["step_{}/model", "step_{}/optimizer"]
        names = ["model_{}"] if style == "background" else names
        for step in itertools.count(1):
            for name in names:
                path = folder + name.format(step) + form
                written = path + ".tmp" * (style == "renamed")
                self._open[fd := next(self._fds)] = written
                self._add("open", written, fd=fd, flags=REWRITE, may_be_save=style == "background")
                first, rest = Contents(f"{step} {path}", step, form, 150_000).halves()
                self._add("write", written, fd=fd, data=first)
                self._pause_s += 0.05
                if style == "background" and step > 1:
                    yield  # the other outputs go on
                if reopens:
                    self._close(fd)
                    fd = self._begin(written, APPEND)
                self._add("write", written, fd=fd, offset=len(first), data=rest)
                self._sync(fd, sync)
                if style != "leaked" or reopens:
                    self._close(fd)
                if reopens:
                    self._begin(written, APPEND)
                if written != path:
                    self._add("rename", written, target=path)
            if style == "numbered" and step > 2:
                for name in names:
                    self._add("unlink", folder + name.format(step - 2) + form)
                self._add("rmdir", f"{folder}step_{step - 2}")
            yield
