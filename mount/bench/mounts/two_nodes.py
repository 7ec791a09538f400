"""Compares two nodes of a cluster with a plain socket copy: `ckptfs bench --cluster`.

Invariants:
- Times are those that a user sees: from close() until `ckptfs wait --until replicated` returns, and from open() on the
  other node until the last byte is read.
- Both transfer the same bytes to a new file, in turns, on memory that was touched before. Goals apply to the median of
  the ratios of all rounds.
- The benchmark removes everything it creates, also in etcd, where its cluster has a random name.
"""

import contextlib
import os
import random
import secrets
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import trio

from fs.errors import CkptfsError
from fs.policy.rules import Rule
from mount.bench.mounts import file_io
from mount.bench.mounts.goals import Goal, GoalReport, check_goals
from mount.bench.mounts.plain_copy import copy_s
from mount.bench.mounts.private_mount import PrivateMount, private_mount
from mount.bench.report import MOUNT, TORCH_SAVE, Progress, Row
from mount.bench.targets import SHM_DIRECTORY, Target, describe_machine, temporary_directory
from mount.cli.cluster import make_authority, make_node
from mount.config.settings import ConfigError, Settings, parse_cluster, wants_tls
from mount.protocol import client
from mount.protocol.requests import StatusRequest, WaitRequest
from replicator.cluster.etcd import Etcd, Txn, below
from replicator.cluster.schema import prefix_of

COPY, TLS, OFF = "sendfile", "with TLS", "replication off"
TLS_COPY = "copy with TLS"
TO_REPLICATED, READ_REMOTE = "close to replicated", "read, on another node"
REPLICATED_RATIO, READ_RATIO = "close to replicated / plain copy", "read / plain copy"
VISIBLE = "close on A to open on B"
REQUESTS, SENT = "etcd requests per saved file", "bytes sent to etcd per saved file"
TRANSACTIONS, EVENTS = (
    "etcd transactions per saved file",
    "bytes from etcd to each other node per saved file",
)
GOALS = (
    Goal(REPLICATED_RATIO, "", False, 1.3),
    Goal(READ_RATIO, "", False, 1.3),
    Goal(VISIBLE, "", False, 50.0, "p99"),
    Goal(TORCH_SAVE, OFF, True, 0.9),  # smaller differences are noise between runs
)
REPLICATED_TIMEOUT_S = 600.0
BLOCK_BYTES = 1 << 20
# Four files exist at a time, but the allocator may return other pages than those that were touched.
FILES_IN_MEMORY = 8
VISIBLE_FILES, SAVED_FILES = 60, 20  # per round
SETTLE_S = 1.0


class ClusterBenchOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options of the benchmark. *cluster*: the etcd to use, as etcd://HOST:PORT."""

    cluster: str
    size_bytes: int
    rounds: int
    torch_python: str | None
    torch: bool
    seed: int | None


class _Pair:
    """Node a writes; node b reads, or stores replicas. Files below `remote` are not replicated."""

    def __init__(
        self, one: PrivateMount, two: PrivateMount, certificates: Path | None = None
    ) -> None:
        self.one = one
        self.two = two
        self.certificates = certificates

    def status(self, node: PrivateMount | None = None) -> dict[str, Any]:
        control = (node or self.one).run.control
        status = client.ask(control, StatusRequest()).status["cluster"]
        return dict(status)

    def wait_replicated(self, name: str) -> None:
        request = WaitRequest(os.fsencode(name), timeout_s=REPLICATED_TIMEOUT_S, until="replicated")
        if client.ask(self.one.run.control, request, REPLICATED_TIMEOUT_S + 10).timed_out:
            raise CkptfsError(
                f"{self.one.path / name}: not replicated within {REPLICATED_TIMEOUT_S:.0f} s"
            )


def _block() -> memoryview:
    return memoryview(bytearray(os.urandom(BLOCK_BYTES)))


@contextlib.contextmanager
def _pair(options: ClusterBenchOptions, tls: bool) -> Iterator[_Pair]:
    if wants_tls(options.cluster):
        raise ConfigError(
            f"{options.cluster}: the benchmark cannot use TLS to etcd: use an etcd:// URL"
        )
    name = f"bench-{secrets.token_hex(6)}"
    endpoints, _ = parse_cluster(options.cluster)
    url = options.cluster.rpartition("//")[2].partition("/")[0]
    with temporary_directory(SHM_DIRECTORY) as scratch, contextlib.ExitStack() as stack:
        certificates = scratch / "certs"
        if tls:
            make_authority(certificates, 1)
        stack.callback(_delete_keys, endpoints, name)
        mounts = []
        for node in ("a", "b"):
            settings = Settings(
                size=f"{max(64 << 20, 3 * options.size_bytes)}",
                cluster=f"etcd://{url}/{name}",
                node=node,
                tls=str(make_node(certificates, node, 1)) if tls else "",
                insecure_loopback=not tls,
                listen="127.0.0.1",
                rules=[Rule("remote/**", replicas=0)],
            )
            settings.check_complete()
            mounts.append(stack.enter_context(private_mount(settings, f"node{node}")))
        pair = _Pair(mounts[0], mounts[1], certificates / "a" if tls else None)
        (pair.one.path / "remote").mkdir()
        (pair.one.path / "kept").mkdir()
        time.sleep(SETTLE_S)
        yield pair


def _delete_keys(endpoints: list[tuple[str, int]], name: str) -> None:
    async def delete() -> None:
        await Etcd(endpoints).txn(Txn().delete(*below(prefix_of(name))))

    trio.run(delete)


def run_cluster_bench(options: ClusterBenchOptions, progress: Progress) -> GoalReport:
    """Runs all measurements. Raises CkptfsError if a mount or a copy fails."""
    rows: list[Row] = []
    notes: list[str] = []
    progress("touching memory")
    file_io.touch_memory(FILES_IN_MEMORY * options.size_bytes)
    with _pair(options, tls=False) as pair:
        progress("copying data between two nodes")
        plain = _measure_copies(options, pair)
        rows += plain
        progress("metadata between two nodes")
        files = options.rounds * VISIBLE_FILES
        rows.append(_measure_visible(pair, files))
        rows += _measure_etcd_load(pair, options.rounds * SAVED_FILES)
        if options.torch:
            progress("torch.save with and without replication")
            rows += _measure_torch(options, pair, notes)
    with _pair(options, tls=True) as pair:
        progress("copying data between two nodes, with TLS")
        for row, other in zip(plain, _measure_copies(options, pair), strict=True):
            row.samples[TLS] = other.samples[MOUNT]
            if COPY in other.samples:
                row.samples[TLS_COPY] = other.samples[COPY]
    settings = {
        "file": f"{options.size_bytes >> 20} MiB",
        "rounds": str(options.rounds),
        "etcd": options.cluster,
    }
    return GoalReport(describe_machine(), settings, rows, notes, check_goals(rows, GOALS))


def _measure_copies(options: ClusterBenchOptions, pair: _Pair) -> list[Row]:
    replicated = Row(TO_REPLICATED, "s", False, {MOUNT: []})
    remote = Row(READ_REMOTE, "s", False, {MOUNT: []})
    ratios = [Row(name, "", False, {MOUNT: []}) for name in (REPLICATED_RATIO, READ_RATIO)]
    size = options.size_bytes
    with temporary_directory(SHM_DIRECTORY) as shm:
        source = shm / "source"
        file_io.write_file(source, size, _block())
        for number in range(options.rounds + 1):
            plain_s = copy_s(source, shm / "target", size, pair.certificates)
            kept_s = _replicate_s(pair, size)
            read_s = _read_remote_s(pair, size)
            if number == 0:
                continue  # the first round warms up
            replicated.samples[MOUNT].append(kept_s)
            remote.samples[MOUNT].append(read_s)
            for row in (replicated, remote):
                row.samples.setdefault(COPY, []).append(plain_s)
            ratios[0].samples[MOUNT].append(kept_s / plain_s)
            ratios[1].samples[MOUNT].append(read_s / plain_s)
    return [replicated, remote, *ratios]


def _replicate_s(pair: _Pair, size: int) -> float:
    path = pair.one.path / "kept" / "file"
    file_io.write_file(path, size, _block())
    start_s = time.perf_counter()
    pair.wait_replicated("kept/file")
    took_s = time.perf_counter() - start_s
    path.unlink()
    return took_s


def _read_remote_s(pair: _Pair, size: int) -> float:
    file_io.write_file(pair.one.path / "remote" / "file", size, _block())
    took_s = file_io.read_file(pair.two.path / "remote" / "file", size, _block())
    (pair.one.path / "remote" / "file").unlink()
    return took_s


def _measure_visible(pair: _Pair, files: int) -> Row:
    """Measures open() on b right after close() on a, in ms, including the time until b knows of the file."""
    samples = []
    for number in range(files):
        name = f"remote/v{number}"
        (pair.one.path / name).write_bytes(b"x" * (number + 1))
        start_s = time.perf_counter()
        with open(pair.two.path / name, "rb") as file:
            samples.append((time.perf_counter() - start_s) * 1e3)
            if os.fstat(file.fileno()).st_size != number + 1:
                raise CkptfsError(f"{name}: the other node sees another size")
    return Row(VISIBLE, "ms", False, {MOUNT: samples})


def _measure_etcd_load(pair: _Pair, files: int) -> list[Row]:
    """Counts etcd requests and bytes for files that are saved under a temporary name and renamed."""
    before, before_two = pair.status(), pair.status(pair.two)
    for number in range(files):
        path = pair.one.path / "remote" / f"s{number}"
        path.with_suffix(".tmp").write_bytes(b"x" * 4096)
        os.rename(path.with_suffix(".tmp"), path)
    after = pair.status()
    received_bytes = pair.status(pair.two)["etcd_watched_bytes"] - before_two["etcd_watched_bytes"]

    def each(key: str) -> list[float]:
        return [(after[key] - before[key]) / files]

    return [
        Row(REQUESTS, "", False, {MOUNT: each("etcd_requests")}),
        Row(TRANSACTIONS, "", False, {MOUNT: each("etcd_transactions")}),
        Row(SENT, "B", False, {MOUNT: each("etcd_sent_bytes")}),
        Row(EVENTS, "B", False, {MOUNT: [received_bytes / files]}),
    ]


def _measure_torch(options: ClusterBenchOptions, pair: _Pair, notes: list[str]) -> list[Row]:
    python = file_io.find_torch_python(options.torch_python)
    if python is None:
        notes.append("skipped torch.save: no torch here; pass --torch-python")
        return []
    targets = [Target(MOUNT, pair.one.path / "kept"), Target(OFF, pair.one.path / "remote")]
    rng = random.Random(options.seed)
    save, _ = file_io.measure_torch(python, targets, options.size_bytes // 2, options.rounds, rng)
    return [save]
