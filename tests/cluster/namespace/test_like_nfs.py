"""Random writers of one file on real mounts. The result is one that NFS could give, or a writer gets an error.

The model: a writer's changes reach the server in their order, at any time until its fsync, unlock or close. It is
stricter than NFS for mappings, which must not lose a neighbour's bytes. It is looser for truncations, which may also
wait for the close. Only programs that truncate, or that read or map the bytes of others, may get errors.
"""

import contextlib
import errno
import fcntl
import mmap
import os
import random
from collections import Counter

import pytest

from tests.cluster.namespace.test_shared_files import LOCK, aside, cluster, paths  # noqa: F401

# ruff: noqa: F811
SIZE = 12 * mmap.PAGESIZE


def applied(contents, offset, data):
    """Returns the contents after a write, or without *data* after a truncation."""
    head = contents[:offset].ljust(offset, b"\0")
    return head if data is None else head + data + contents[offset + len(data) :]


class Server:
    """All states that a server can have: its contents, and the changes that each writer still holds back."""

    def __init__(self, contents, writers):
        self.states = {(contents, ((),) * writers)}

    def change(self, rank, *change):
        fresh = [(data, _with(held, rank, (*held[rank], change))) for data, held in self.states]
        self.states = set(fresh)
        while fresh:
            data, held = fresh.pop()
            for writer, changes in enumerate(held):
                if changes:
                    state = applied(data, *changes[0]), _with(held, writer, changes[1:])
                    fresh += {state} - self.states
                    self.states.add(state)

    def commit(self, rank):
        self.states = {(data, held) for data, held in self.states if not held[rank]}

    def fail(self, rank):
        self.states = {(data, _with(held, rank, ())) for data, held in self.states}

    def require(self, contents, trace):
        self.states = {state for state in self.states if state[0] == contents}
        assert self.states, "; ".join(trace)


def _with(held, rank, changes):
    return *held[:rank], changes, *held[rank + 1 :]


class Story:
    """Programs are generators that take turns at random. *is_hidden*: a reader keeps the file in passthrough."""

    def __init__(self, paths, seed, *, is_hidden=False):
        self.chance = random.Random(seed)
        self.paths = [path.with_name(f"{path.name}{seed}") for path in paths]
        self.trace, self.errors, self._is_hidden = [f"seed {seed}"], 0, is_hidden
        self._marks = iter(range(2, 256))
        self._mappings = {}  # by rank; they end with its descriptor
        contents = bytes([self.chance.randrange(2)]) * SIZE
        self.chance.choice(self.paths).write_bytes(contents)
        self.server = Server(contents, 3)

    def run(self, program):
        nodes = self.chance.choice(((0, 1, 2), (2, 0, 1), (0, 1, 0), (1, 1, 2)))
        self.trace.append(f"nodes {nodes}")
        with contextlib.ExitStack() as stack:
            for path in self.paths if self._is_hidden else ():
                path.open("r+b").close()  # downloads it
                stack.enter_context(path.open("rb"))
            running = [program(self, rank, self.paths[node]) for rank, node in enumerate(nodes)]
            for one in running:
                stack.callback(one.close)
            while running:
                if next(one := self.chance.choice(running), "ended"):
                    running.remove(one)
        for path in self.paths:
            self.server.require(path.read_bytes(), self.trace)

    @contextlib.contextmanager
    def opened(self, rank, path, flags):
        """Yields a descriptor. The program ends at its first ESTALE."""
        self.trace.append(f"{rank} opens {flags:o}")
        try:
            with contextlib.ExitStack() as self._mappings[rank]:
                self._mappings[rank].callback(os.close, fd := os.open(path, flags))
                if flags & os.O_TRUNC:
                    self.server.change(rank, 0, None)
                yield fd
                self.trace.append(f"{rank} closes")
                if self._is_hidden:
                    os.fsync(fd)  # with passthrough, close does not wait for stores
            self.server.commit(rank)
        except OSError as error:
            self.trace.append(f"{rank} fails")
            assert error.errno == errno.ESTALE and aside(path), "; ".join(self.trace)
            self.errors += 1
            self.server.fail(rank)

    def put(self, rank, fd, offset, data, *, is_mapped):
        self.trace.append(f"{rank} {'stores' if is_mapped else 'writes'} {offset}+{len(data)}")
        if is_mapped:
            mapping = self._mappings[rank].enter_context(mmap.mmap(fd, 0))
            mapping[offset : offset + len(data)] = data
        else:
            os.pwrite(fd, data, offset)
        self.server.change(rank, offset, data)

    def fill(self, rank, fd, start, stop, *, is_mapped):
        """Writes a mask. A comparison finds the ends of a slice only if they differ from the earlier bytes."""
        mark, is_compared = next(self._marks), is_mapped or self._is_hidden
        values = self.chance.choice(((0, mark), (0, 1, mark), (mark,) if self._is_hidden else (0,)))
        data = bytearray(self.chance.choices(values, k=stop - start))
        if is_compared:
            data[0] = data[-1] = mark
        self.put(rank, fd, start, bytes(data), is_mapped=is_mapped)

    def any_range(self, size):
        ends = 0, size, self.chance.randrange(size), self.chance.randrange(size)
        return sorted(self.chance.sample(sorted(set(ends)), 2))

    def digress(self, rank, fd):
        """Changes an attribute, or syncs, or does nothing."""
        action = self.chance.choice(("fixed time", "now", "chmod", "fsync", "nothing"))
        self.trace.append(f"{rank} {action}")
        if action == "fsync":
            os.fsync(fd)
            self.server.commit(rank)
        elif action == "chmod":
            os.fchmod(fd, 0o640)
        elif action != "nothing":
            os.utime(fd, None if action == "now" else (1e9, 1e9))


def slices(story, rank, path):
    borders = 0, SIZE // 3 + 5, 2 * SIZE // 3 - 1002, SIZE
    with story.opened(rank, path, os.O_RDWR) as fd:
        yield
        os.pread(fd, 10, 0)
        for _ in range(2):
            story.fill(rank, fd, *borders[rank : rank + 2], is_mapped=story.chance.random() < 0.5)
            yield
            story.digress(rank, fd)
            yield


def overwrites(story, rank, path):
    with story.opened(rank, path, story.chance.choice((os.O_WRONLY, os.O_RDWR))) as fd:
        for _ in range(2):
            yield
            story.fill(rank, fd, *story.any_range(SIZE + 999), is_mapped=False)
            story.digress(rank, fd)
        yield


def counters(story, rank, path):
    """Increments small records under locks, with two descriptors that have other ages."""

    def lock(fd, kind, offset):
        fcntl.fcntl(fd, fcntl.F_OFD_SETLKW, LOCK.pack(kind, 0, offset, 8, 0))

    with story.opened(rank, path, os.O_RDWR) as old:
        yield
        with open(path, "r+b", 0) as new:
            for _ in range(2):
                yield
                lock(guard := story.chance.choice((old, new.fileno())), fcntl.F_WRLCK, 800)
                for fd in story.chance.choices((old, new.fileno()), k=3):
                    lock(fd, fcntl.F_WRLCK, offset := 8 * story.chance.randrange(2))
                    ((contents, _),) = story.server.states
                    value = os.pread(fd, 8, offset)
                    assert value == contents[offset : offset + 8], "; ".join(story.trace)
                    data = (int.from_bytes(value) + 255).to_bytes(8)
                    story.put(rank, fd, offset, data, is_mapped=story.chance.random() < 0.3)
                    lock(fd, fcntl.F_UNLCK, offset)
                    story.server.commit(rank)
                lock(guard, fcntl.F_UNLCK, 800)
                story.digress(rank, old)


def anything(story, rank, path):
    chance = story.chance
    is_save = chance.random() < 0.2
    with story.opened(rank, path, os.O_RDWR | os.O_TRUNC * is_save) as fd:
        for _ in range(0 if is_save else 2):
            yield
            action, size = chance.randrange(5), os.fstat(fd).st_size
            if not action:
                os.ftruncate(fd, size := chance.choice((0, 5000, SIZE, SIZE + 70)))
                story.trace.append(f"{rank} truncates to {size}")
                story.server.change(rank, size, None)
            elif action < 3 and size:
                story.fill(rank, fd, *story.any_range(size), is_mapped=True)
            else:
                os.pread(fd, chance.randrange(2), 0)
                story.fill(rank, fd, *story.any_range(SIZE + 999), is_mapped=False)
            story.digress(rank, fd)
        if is_save:
            story.fill(rank, fd, 0, chance.choice((100, SIZE)), is_mapped=False)
        yield


def series(count):
    more = (range(first, first + 20) for first in (100, 200, 300))
    cases = [pytest.param(seeds, marks=pytest.mark.long) for seeds in more]
    return pytest.mark.parametrize("seeds", [range(count), *cases])


def check_orderly(paths, program, is_hidden, seeds):
    for seed in seeds:
        story = Story(paths, seed, is_hidden=is_hidden)
        for _ in range(2):
            story.run(program)
        assert not story.errors and not aside(story.paths[0]), "; ".join(story.trace)


@series(2)
@pytest.mark.parametrize(
    ("program", "is_hidden"), [(slices, False), (slices, True), (overwrites, False)]
)
def test_orderly_writers_lose_nothing_and_get_no_error(paths, program, is_hidden, seeds):
    check_orderly(paths, program, is_hidden, seeds)


@series(8)
@pytest.mark.parametrize("is_hidden", [False, True])
def test_any_writers_get_a_result_of_nfs_or_an_error(paths, is_hidden, seeds):
    errors = Counter()
    for seed in seeds:
        story = Story(paths, seed, is_hidden=is_hidden)
        story.run(anything)
        errors[story.errors] += 1
    assert 0 < errors[0] < len(seeds) and not errors[3]
