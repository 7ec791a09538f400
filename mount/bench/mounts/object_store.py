"""Compares uploads and downloads of a mount on S3 with boto3: `ckptfs bench --durable`.

Invariants:
- Both transfer the same bytes with the same part size and number of parallel requests, in random order in each round,
  on memory that was touched before. Goals apply to the median of the ratios of all rounds.
- Times are those that a user sees: from close() until `ckptfs wait` returns, and from open() until the
  last byte is read.
- The benchmark removes everything it creates, also in the bucket.
"""

import os
import random
import secrets
import time
from pathlib import Path

import msgspec

from fs.errors import CkptfsError
from fs.storage.checksums import hash_file
from fs.storage.options import S3Options, S3Url, parse_url
from mount.bench.mounts import file_io, silent_store
from mount.bench.mounts.goals import Goal, GoalReport, check_goals
from mount.bench.mounts.plain_boto3 import PlainBoto3
from mount.bench.mounts.private_mount import PrivateMount, private_mount
from mount.bench.mounts.silent_store import (
    SilentStoreOptions,
    measure_silent_store,
    serve_silence,
    with_endpoint,
)
from mount.bench.mounts.worker import measure_pauses
from mount.bench.report import MOUNT, Progress, Row
from mount.bench.targets import SHM_DIRECTORY, describe_machine, temporary_directory
from mount.config.settings import Settings
from mount.system import memory

BOTO3 = "boto3"
CLOSE_TO_DURABLE, READ_BACK = "close to durable", "read, not cached"
UPLOAD_RATIO, DOWNLOAD_RATIO = "close to durable / upload_file", "read / download_file"
HASHING = "hashing / close to durable"
UPLOAD_PEAK, FETCH_PEAK = "worker's peak memory, uploading", "worker's peak memory, downloading"
MOUNT_EMPTY, MOUNT_DELAY = "mount, empty arena", "mount, delay by files to upload"
GOALS = (
    Goal(UPLOAD_RATIO, "", False, 1.1),
    Goal(DOWNLOAD_RATIO, "", False, 1.1),
    Goal(UPLOAD_PEAK, "", False, 256.0, "p99"),
    Goal(FETCH_PEAK, "", False, 256.0, "p99"),
    Goal(MOUNT_DELAY, "", False, 2.0),
    *silent_store.GOALS,
)
FILES_PER_DIRECTORY = 1000
EXAMINE_S = 60.0
MAX_MOUNT_ROUNDS = 3
BLOCK_BYTES = 1 << 20
SPARE_BYTES = 256 << 20


class StoreBenchOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options of the benchmark. *settings*: those of the mount. The benchmark uses only keys below its s3:// URL.

    *large_bytes*: size of one more file, for the worker's peak memory. 0 skips this, or *pending_files*.
    """

    settings: Settings
    size_bytes: int
    large_bytes: int
    rounds: int
    pending_files: int
    torch_python: str | None
    torch: bool
    seed: int | None


def run_store_bench(options: StoreBenchOptions, progress: Progress) -> GoalReport:
    """Runs all measurements. Raises CkptfsError if one is impossible."""
    url = parse_url(options.settings.durable)
    if not isinstance(url, S3Url):
        raise CkptfsError(f"{options.settings.durable} is not an s3:// URL: boto3 needs one")
    _check_memory(options)
    seed = options.seed if options.seed is not None else random.SystemRandom().randrange(1 << 30)
    started_s = time.monotonic()
    boto3 = PlainBoto3(
        url.bucket,
        msgspec.convert(options.settings.s3, S3Options),
        options.settings.part_bytes(),
        options.settings.transfers,
    )
    prefix = "/".join(filter(None, (url.prefix, f"ckptfs-bench-{secrets.token_hex(6)}")))
    run = _StoreRun(
        options, boto3, f"s3://{url.bucket}/{prefix}", prefix, random.Random(seed), progress
    )
    try:
        rows = run.measure()
    finally:
        boto3.delete_all(f"{prefix}/")
    settings = {
        "size": f"{options.size_bytes >> 20} MiB",
        "part size": f"{options.settings.part_bytes() >> 20} MiB",
        "transfers": str(options.settings.transfers),
        "rounds": str(options.rounds),
        "seed": str(seed),
        "took": f"{time.monotonic() - started_s:.0f} s",
    }
    return GoalReport(describe_machine(), settings, rows, run.notes, check_goals(rows, GOALS))


def _check_memory(options: StoreBenchOptions) -> None:
    need_bytes = 2 * max(options.size_bytes, options.large_bytes) + 2 * SPARE_BYTES
    if memory.available_bytes() < need_bytes:
        raise CkptfsError(
            f"the benchmark needs {need_bytes >> 20} MiB of free memory: reduce --size-mib and --large-mib"
        )


class _StoreRun:
    def __init__(
        self,
        options: StoreBenchOptions,
        boto3: PlainBoto3,
        url: str,
        prefix: str,
        rng: random.Random,
        progress: Progress,
    ) -> None:
        self._options = options
        self._boto3 = boto3
        self._url = url
        self._prefix = prefix
        self._rng = rng
        self._progress = progress
        self._block = memoryview(os.urandom(BLOCK_BYTES))
        self._buffer = memoryview(bytearray(BLOCK_BYTES))
        self.notes: list[str] = []

    def measure(self) -> list[Row]:
        """Runs all measurements."""
        options = self._options
        self._progress("touching memory")
        file_io.touch_memory(2 * options.size_bytes)
        rows = self._measure_transfers()
        if options.pending_files:
            rows += self._measure_mount_delay()
        return rows + self._measure_silent_store()

    def _measure_transfers(self) -> list[Row]:
        options = self._options
        arena_bytes = max(options.size_bytes, options.large_bytes) * 3 // 2 + SPARE_BYTES
        settings = msgspec.structs.replace(
            options.settings, size=str(arena_bytes), durable=f"{self._url}/mount"
        )
        up: dict[str, list[float]] = {MOUNT: [], BOTO3: []}
        down: dict[str, list[float]] = {MOUNT: [], BOTO3: []}
        peaks: tuple[list[float], list[float]] = ([], [])
        with (
            private_mount(settings, "transfers") as mounted,
            temporary_directory(SHM_DIRECTORY) as scratch,
        ):
            sides = {
                MOUNT: lambda: self._transfer_with_mount(mounted, options.size_bytes, peaks),
                BOTO3: lambda: self._transfer_with_boto3(scratch),
            }
            for number in range(options.rounds + 1):
                self._progress(f"{options.size_bytes >> 20} MiB up and down, {number}")
                for label in self._rng.sample(list(sides), len(sides)):
                    up_s, down_s = sides[label]()
                    if number:  # the first round warms up
                        up[label].append(up_s)
                        down[label].append(down_s)
            hashing = self._measure_hashing(scratch, up[MOUNT])
            if options.large_bytes:
                self._progress(f"memory, {options.large_bytes >> 20} MiB up and down")
                self._transfer_with_mount(mounted, options.large_bytes, peaks)
            pauses = measure_pauses(
                str(mounted.path), mounted.path, options.rounds, self._rng, self._progress
            )
        return [
            Row(CLOSE_TO_DURABLE, "s", False, up),
            Row(READ_BACK, "s", False, down),
            Row(UPLOAD_RATIO, "x", False, {MOUNT: _ratios(up)}),
            Row(DOWNLOAD_RATIO, "x", False, {MOUNT: _ratios(down)}),
            hashing,
            Row(UPLOAD_PEAK, "MiB", False, {MOUNT: peaks[0]}),
            Row(FETCH_PEAK, "MiB", False, {MOUNT: peaks[1]}),
            *pauses,
        ]

    def _transfer_with_mount(
        self, mounted: PrivateMount, size_bytes: int, peaks: tuple[list[float], list[float]]
    ) -> tuple[float, float]:
        path = mounted.path / "model.pt"
        mounted.reset_peak()
        up_s = self._close_to_durable(mounted, path, size_bytes)
        peaks[0].append(mounted.peak_bytes() / (1 << 20))
        mounted.evict(path.name)
        mounted.reset_peak()
        down_s = file_io.read_file(path, size_bytes, self._buffer)
        if self._buffer != self._block:
            raise CkptfsError(f"{path}: read other data than was written")
        peaks[1].append(mounted.peak_bytes() / (1 << 20))
        path.unlink()
        mounted.wait_durable()
        return up_s, down_s

    def _close_to_durable(self, mounted: PrivateMount, path: Path, size_bytes: int) -> float:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            for _ in range(size_bytes // BLOCK_BYTES):
                if os.write(fd, self._block) != BLOCK_BYTES:
                    raise CkptfsError(f"{path}: short write")
        finally:
            start_s = time.perf_counter()
            os.close(fd)
        mounted.wait_durable(path.name)
        return time.perf_counter() - start_s

    def _transfer_with_boto3(self, scratch: Path) -> tuple[float, float]:
        size_bytes = self._options.size_bytes
        source, got = scratch / "up.pt", scratch / "down.pt"
        key = f"{self._prefix}/boto3/model.pt"
        try:
            file_io.write_file(source, size_bytes, self._block)
            up_s = self._boto3.upload_s(source, key)
            source.unlink()
            down_s = self._boto3.download_s(key, got)
            if got.stat().st_size != size_bytes:
                raise CkptfsError(f"{key}: downloaded {got.stat().st_size} of {size_bytes} bytes")
        finally:
            source.unlink(missing_ok=True)
            got.unlink(missing_ok=True)
        self._boto3.delete_all(key)
        return up_s, down_s

    def _measure_hashing(self, scratch: Path, durable_s: list[float]) -> Row:
        """Measures the checksums of a file alone, as a share of the time from close() to durable."""
        path = scratch / "hashed.pt"
        file_io.write_file(path, self._options.size_bytes, self._block)
        samples = []
        fd = os.open(path, os.O_RDONLY)
        try:
            for whole_s in durable_s:
                start_s = time.perf_counter()
                hash_file(
                    fd, self._options.size_bytes, part_bytes=self._options.settings.part_bytes()
                )
                samples.append((time.perf_counter() - start_s) / whole_s)
        finally:
            os.close(fd)
            path.unlink()
        return Row(HASHING, "x", False, {MOUNT: samples})

    def _measure_silent_store(self) -> list[Row]:
        options = self._options
        python = file_io.find_torch_python(options.torch_python) if options.torch else None
        if python is None and options.torch:
            self.notes.append("skipped torch.save: no torch here; pass --torch-python")
        settings = msgspec.structs.replace(options.settings, durable=f"{self._url}/silent")
        silent = SilentStoreOptions(
            settings=settings,
            size_bytes=options.size_bytes // 4,
            rounds=3 * options.rounds,
            torch_python=python,
        )
        return measure_silent_store(silent, self._rng, self._progress)

    def _measure_mount_delay(self) -> list[Row]:
        """Measures how many seconds longer a mount takes if it finds files to upload."""
        options = self._options
        count = options.pending_files
        self._progress(f"mounting with {count} files to upload")
        full_s: list[float] = []
        empty_s: list[float] = []
        settings = {
            label: msgspec.structs.replace(
                options.settings, size=str(SPARE_BYTES * 2), durable=f"{self._url}/{label}"
            )
            for label in ("full", "empty")
        }
        with (
            private_mount(settings["full"], "full") as full,
            private_mount(settings["empty"], "empty") as empty,
        ):
            for mounted in (full, empty):
                mounted.umount_with_listing()
            with serve_silence() as endpoint_url:
                for mounted in (full, empty):
                    mounted.settings = with_endpoint(mounted.settings, endpoint_url)
                full.mount()
                _make_files(full.path, count)
                full.umount(discard=False)
                sides = [(full, full_s), (empty, empty_s)]
                for _ in range(min(MAX_MOUNT_ROUNDS, options.rounds)):
                    for mounted, samples in self._rng.sample(sides, 2):
                        samples.append(mounted.mount())
                        if mounted is full and not _reports_pending(full, count):
                            raise CkptfsError(
                                "files count as uploaded to a store that never replied"
                            )
                        mounted.umount(discard=False)
        delays = [with_s - without_s for with_s, without_s in zip(full_s, empty_s, strict=True)]
        return [
            Row(MOUNT_EMPTY, "s", False, {MOUNT: empty_s}),
            Row(MOUNT_DELAY, "s", False, {MOUNT: delays}),
        ]


def _ratios(seconds: dict[str, list[float]]) -> list[float]:
    pairs = zip(seconds[MOUNT], seconds[BOTO3], strict=True)
    return [ours / theirs for ours, theirs in pairs]


def _reports_pending(mounted: PrivateMount, count: int) -> bool:
    """Returns whether a new mount, which examines its files in the background, finds *count* to upload."""
    deadline_s = time.monotonic() + EXAMINE_S
    while mounted.count_pending() < count:
        if time.monotonic() > deadline_s:
            return False
        time.sleep(0.05)
    return True


def _make_files(directory: Path, count: int) -> None:
    for number in range(count):
        inside = directory / f"{number // FILES_PER_DIRECTORY:04d}"
        if number % FILES_PER_DIRECTORY == 0:
            inside.mkdir()
        fd = os.open(f"{inside}/{number:08d}.pt", os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            os.write(fd, b"x")
        finally:
            os.close(fd)
