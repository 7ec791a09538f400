"""The same random calls in the direct lane and on tmpfs: through the library, past it, and with permits that end."""

import contextlib
import ctypes
import fcntl
import mmap
import os
import random

import pytest

from fs.syscalls import memfd_create
from tests.fs.direct.lib import DATA, MIB, NEW, NEW_READABLE, Calls
from tests.support.tiers import by_tier, mostly_long

FIRST_SEED = int(os.environ.get("CKPTFS_SEED", 0))
LIBC = Calls()
SIZES = {"eager": (1, 100, 4096, 4097, 20_000), "direct": (1, 4096, 70_000, MIB + 1, 3 * MIB)}
MODES = os.O_RDONLY, os.O_RDONLY, os.O_WRONLY, os.O_RDWR, NEW, os.O_WRONLY | os.O_APPEND
KEEP_FRESH = "write", "pwrite", "writev", "write past", "seek end", "truncate"


class Side:
    """One file and its descriptors."""

    def __init__(self, path, calls, seed, sizes):
        self.path, self.calls, self.chance, self.sizes = path, calls, random.Random(seed), sizes
        self.fds = [os.open(path, self.chance.choice([NEW, NEW_READABLE]))]
        self.fresh_steps = self.chance.randrange(12)

    def step(self, known_size):
        """Returns a name and a result. *known_size* spares a stat, from which the kernel would learn."""
        chance, calls, fds = self.chance, self.calls, self.fds
        if not fds:
            fds.append(os.open(self.path, chance.choice(MODES)))
        fd, size = chance.choice(fds), chance.choice(self.sizes)
        at = chance.choice([0, known_size, known_size + size, chance.randint(0, known_size)])
        start, mode = chance.randrange(MIB), chance.choice(MODES)
        data = DATA[start : start + size]
        actions = {
            "write": (12, lambda: calls.write(fd, data)),
            "pwrite": (5, lambda: calls.pwrite(fd, data, at)),
            "writev": (3, lambda: calls.writev(fd, [data[:77], b"", data])),
            "append": (1, lambda: calls.append(fd, data)),
            "write past": (3, lambda: os.write(fd, data)),
            "pwrite past": (2, lambda: os.pwrite(fd, data, at)),
            "read": (2, lambda: calls.read(fd, size)),
            "pread": (2, lambda: calls.pread(fd, size, at)),
            "readv": (1, lambda: calls.readv(fd, [5, size])),
            "read past": (1, lambda: os.pread(fd, size, at)),
            "seek": (2, lambda: os.lseek(fd, at, os.SEEK_SET)),
            "seek end": (1, lambda: os.lseek(fd, 0, os.SEEK_END)),
            "truncate": (2, lambda: os.ftruncate(fd, at)),
            "allocate": (1, lambda: os.posix_fallocate(fd, at, size)),
            "stat": (1, lambda: os.stat(self.path).st_size),
            "fsync": (1, lambda: os.fsync(fd)),
            "set append": (
                1,
                lambda: (fcntl.fcntl(fd, fcntl.F_SETFL, os.O_APPEND), calls.write(fd, data)),
            ),
            "map": (1, lambda: self.read_mapping(fd, known_size)),
            "store": (1, lambda: self.store(fd, data)),
            "open": (2, lambda: fds.append(os.open(self.path, mode))),
            "dup": (1, lambda: fds.append(os.dup(fd))),
            "close": (4, lambda: (fds.remove(fd), os.close(fd))),
        }
        self.fresh_steps -= 1
        if self.fresh_steps >= 0:
            actions = {name: actions[name] for name in KEEP_FRESH}
        (name,) = chance.choices(list(actions), [weight for weight, _ in actions.values()])
        try:
            result = actions[name][1]()
        except OSError as error:
            result = -error.errno
        return name, hash(result), [os.lseek(each, 0, os.SEEK_CUR) for each in fds]

    def read_mapping(self, fd, size):
        # write(2) gives EFAULT for a missing page, where Python would get SIGBUS
        with self.calls.mapped(fd, size) as memory, open(memfd_create("copy"), "r+b", 0) as copy:
            return os.pread(copy.fileno(), copy.write(memory), 0)

    def store(self, fd, data):
        if size := min(len(data), os.fstat(fd).st_size):
            with mmap.mmap(fd, size) as memory:
                memory[:] = data[:size]

    def close(self):
        for fd in self.fds:
            os.close(fd)


@pytest.mark.timeout(by_tier(120, 900))
@pytest.mark.parametrize("build", mostly_long(list(SIZES), "eager"))
def test_direct_calls_agree_with_tmpfs(build, request, job_mount, tmpfs_dir):
    (library := request.getfixturevalue(build)).attach(job_mount)
    for seed in range(FIRST_SEED, FIRST_SEED + by_tier(60, 2000 if build == "eager" else 200)):
        path, model = job_mount.path / f"{build}-{seed}", tmpfs_dir / str(seed)
        chance, history = random.Random(seed), []

        def disturb(path=path, chance=chance, seed=seed):
            if (fate := chance.random()) < 0.1 and seed % 100 == 0:
                job_mount.wait_new_worker(job_mount.kill_worker())
            elif fate < 0.03:
                path.read_bytes()
            elif fate < 0.15:
                path.chmod(0o644)

        with (
            contextlib.closing(Side(path, library, seed, SIZES[build])) as ours,
            contextlib.closing(Side(model, LIBC, seed, SIZES[build])) as theirs,
        ):
            for _ in range(25):
                history.append(theirs.step(size := model.stat().st_size))
                with library.overtaken_by(disturb):
                    assert ours.step(size) == history[-1], (seed, history)
        assert hash(path.read_bytes()) == hash(model.read_bytes()), (seed, history)
        path.unlink()
        model.unlink()
    assert library.take_count() > 10 * SIZES[build][-1]


def stream_results(calls, path, mode, seed):
    chance, results = random.Random(seed), []
    file = LIBC.call("fopen", bytes(path), mode)
    for _ in range(20):
        item, count = chance.choice([1, 7]), chance.choice([3, 5000])
        if b"+" in mode or chance.random() < 0.2:
            LIBC.call("fseek", file, chance.randrange(100_000), os.SEEK_SET)
        if mode == b"r" or (b"+" in mode and chance.random() < 0.3):
            if mode == b"r" and chance.random() < 0.1:
                LIBC.call("ungetc", 7, file)
            buffer = ctypes.create_string_buffer(item * count)
            results += calls.call("fread", buffer, item, count, file), hash(buffer.raw)
        else:
            results.append(calls.call("fwrite", chance.randbytes(item * count), item, count, file))
        results += LIBC.call("ftell", file), LIBC.call("feof", file) & 0xFF
    LIBC.call("fclose", file)
    return results, hash(path.read_bytes())


def test_direct_streams_agree_with_tmpfs(eager, job_mount, tmpfs_dir):
    eager.attach(job_mount)
    for seed, mode in enumerate([b"w", b"r", b"w+", b"r+", b"a", b"r"] * by_tier(3, 50)):
        found = stream_results(eager, job_mount.path / "stream", mode, seed)
        assert found == stream_results(LIBC, tmpfs_dir / "stream", mode, seed), (seed, mode)
    assert eager.take_count()
