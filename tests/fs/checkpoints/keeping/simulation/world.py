"""The clock and the names of a simulated mount (fs.policy.keeping.site.Names)."""

import heapq
import itertools
import math
import stat
from typing import NamedTuple

import trio

from fs.checkpoints.keeping.records import SavedFile, replace
from fs.policy.keeping.book import directory_of

EPOCH_NS = 1_800_000_000 * 10**9
REQUEST_S = 0.005
FILE, DIRECTORY = stat.S_IFREG | 0o644, stat.S_IFDIR | 0o755


class Contents(NamedTuple):
    """The bytes of a version, which begin with *start*. *serial* counts the saves of a job; 0: the file is cut off."""

    arena: int
    serial: int = 0
    step: int = 0
    start: bytes = b""


class Clock:
    """Calls functions at simulated times."""

    def __init__(self):
        self._events, self._numbers, self._sleep = [], itertools.count(), trio.CancelScope()

    def after(self, delay_s, function, *args):
        at_s = trio.current_time() + delay_s
        heapq.heappush(self._events, (at_s, next(self._numbers), function, args))
        self._sleep.deadline = self._events[0][0]

    async def run(self, after_events):
        while True:
            with trio.move_on_at(self._events[0][0] if self._events else math.inf) as self._sleep:
                await trio.sleep_forever()
            while self._events and self._events[0][0] <= trio.current_time():
                _, _, function, args = heapq.heappop(self._events)
                function(*args)
            after_events()

    def wake(self):
        self.after(0, lambda: None)


class Lane:
    """A link that copies one file at a time."""

    def __init__(self, clock, bytes_per_s):
        self._clock, self._bytes_per_s = clock, bytes_per_s
        self._copy, self._until_s = None, 0

    def advance(self, wanted):
        """*wanted*: sizes by copy, the most urgent first. Returns a copy that has arrived, or None."""
        if self._copy not in wanted:
            self._copy = next(iter(wanted), None)
            if wanted:
                length_s = REQUEST_S + wanted[self._copy] / self._bytes_per_s
                self._until_s = trio.current_time() + length_s
                self._clock.after(length_s, lambda: None)
        elif trio.current_time() >= self._until_s:
            arrived, self._copy = self._copy, None
            self._clock.wake()
            return arrived
        return None


class World:
    """The files of a mount, by key. A file that was never closed has version 0.

    *book*: that of the running keeper, or None. *watch_restore*: a context manager around each recovery.
    """

    def __init__(self, watch_restore, trace):
        self.clock, self.trace = Clock(), trace
        self.files, self.contents, self.book = {}, {}, None
        self.numbers = itertools.count(2)
        self._watch_restore = watch_restore

    # changes

    def _note(self, file, *, moved):
        if moved and (parent := self.files.get(directory_of(file.key))):
            self.files[parent.key] = replace(parent, mtime_ns=self.now_ns())
        if self.book is not None:
            self.book.note(file.ino, moved=moved)

    def put(self, file):
        self.make_directory(directory_of(file.key))
        before = self.files.get(file.key)
        if before is not None and before.ino != file.ino:
            self._note(before, moved=True)
        self.files[file.key] = file
        self._note(file, moved=before is None or before.ino != file.ino)
        return file

    def make_directory(self, key):
        if key and key not in self.files:
            self.put(SavedFile(key, next(self.numbers), 0, 0, self.now_ns(), DIRECTORY))

    def below(self, key):
        if key.endswith("/") or not key:
            return sorted(each for each in self.files if each.startswith(key))
        return [key] if key in self.files else []

    def remove(self, key):
        for each in reversed(self.below(key)):
            self.trace("remove", each)
            self._note(self.files.pop(each), moved=True)

    def rename(self, old, new):
        self.trace("rename", old, new)
        for key in self.below(old):
            file = replace(self.files.pop(key), key=new + key.removeprefix(old))
            if key == old:
                self.put(file)
            self.files[file.key] = file

    def named(self):
        """Returns the versions that have names, by id."""
        return {file.id: file for file in self.files.values() if file.version}

    def reader(self, file):
        """Only a whole file ends like a pickle."""
        contents = self.contents[file.version]

        def read(offset, length):
            if offset >= len(contents.start) and offset == file.size - 1:
                return b"." if contents.serial else b"\0"
            return contents.start[offset:][:length].ljust(min(length, file.size - offset), b"\1")

        return read

    # the keeper's view

    def now_ns(self):
        return EPOCH_NS + int(trio.current_time() * 1e9)

    def find(self, key):
        return self.files.get(key) or self.files.get(key + "/")

    def names_of(self, ino):
        return [file for file in self.files.values() if file.ino == ino]

    def _children(self, directory):
        return [
            file
            for key, file in self.files.items()
            if key.startswith(directory) and key != directory
            if "/" not in key[len(directory) : -1]
        ]

    def known_below(self, ino):
        return [file.ino for each in self.names_of(ino) for file in self._children(each.key)]

    def changed_since(self, at_ns):
        return [file.ino for file in self.named().values() if file.mtime_ns > at_ns]

    async def entries(self, directory):
        return self._children(directory)

    async def complete(self, files):
        return files

    def new_inos(self, count):
        return [next(self.numbers) for _ in range(count)]

    async def restore(self, plan, create):
        with self._watch_restore(plan):
            for file, ino in sorted(plan.restored, key=lambda each: each[0].text is not None):
                await trio.sleep(REQUEST_S)
                now = self.find(file.key)
                if now is not None and now.ino == ino:
                    continue
                self.trace("restore", file.key, self.contents[file.version])
                if now is not None and now.version != file.version:
                    self.rename(file.key, plan.folder + file.key)
                await create(0, b"", replace(file, ino=ino))
            for entry in plan.aside:
                await trio.sleep(REQUEST_S)
                now = self.find(entry.key)
                if now is not None and now.ino == entry.ino:
                    self.rename(entry.key, plan.folder + entry.key)
        self.clock.wake()

    async def remove_tree(self, directory):
        self.remove(directory)
        self.clock.wake()
