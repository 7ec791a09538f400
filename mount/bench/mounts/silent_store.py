"""Measures local file operations while the object store hangs, against a mount without an object store.

The mount first sees the real store. Then it is remounted on a server that accepts connections and never replies, so
that any operation that waits for the store shows up as slow.
"""

import contextlib
import random
import socket
from collections.abc import Iterator

import msgspec

from mount.bench.mounts import file_io
from mount.bench.mounts.goals import Goal
from mount.bench.mounts.metadata import measure_cycle_us
from mount.bench.mounts.private_mount import PrivateMount, private_mount
from mount.bench.report import CYCLE, MOUNT, TORCH_SAVE, Progress, Row
from mount.bench.targets import Target, measure_rounds
from mount.config.settings import Settings

NO_STORE = "no store"
SILENT_SAVE, SILENT_CYCLE = f"{TORCH_SAVE}, silent store", f"{CYCLE}, silent store"
# Medians differ by a few percent between runs, with or without a store.
GOALS = (Goal(SILENT_SAVE, NO_STORE, True, 0.95),)
SPARE_BYTES = 256 << 20
CYCLE_FILES = 200
REQUEST_TIMEOUT_S = 0.5


class SilentStoreOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options. *settings*: those of a mount on a working store. *torch_python*: None skips torch.save."""

    settings: Settings
    size_bytes: int
    rounds: int
    torch_python: str | None


def measure_silent_store(
    options: SilentStoreOptions, rng: random.Random, progress: Progress
) -> list[Row]:
    """Measures torch.save and small files on both mounts. Raises CkptfsError."""
    settings = msgspec.structs.replace(
        options.settings, size=str(4 * options.size_bytes + SPARE_BYTES)
    )
    without = msgspec.structs.replace(settings, durable="", s3={})
    with (
        private_mount(settings, "silent") as silent,
        private_mount(without, "local") as local,
        silence_store(silent),
    ):
        targets = [Target(MOUNT, silent.path), Target(NO_STORE, local.path)]
        progress("small files while the store hangs")
        rows = measure_rounds(
            targets,
            options.rounds,
            rng,
            "us",
            lambda each: {SILENT_CYCLE: measure_cycle_us(each.path, CYCLE_FILES, bytes(4096))},
        )
        if options.torch_python is not None:
            progress("torch.save while the store hangs")
            measured = file_io.measure_torch(
                options.torch_python, targets, options.size_bytes, options.rounds, rng
            )
            rows += [
                msgspec.structs.replace(row, name=SILENT_SAVE)
                for row in measured
                if row.name == TORCH_SAVE
            ]
    return rows


@contextlib.contextmanager
def silence_store(mounted: PrivateMount) -> Iterator[None]:
    """Remounts on a store that never replies, until the end of the block."""
    mounted.umount_with_listing()
    with serve_silence() as endpoint_url:
        mounted.settings = with_endpoint(mounted.settings, endpoint_url)
        mounted.mount()
        yield
        mounted.umount(discard=False)


def with_endpoint(settings: Settings, endpoint_url: str) -> Settings:
    """Returns the settings with another endpoint and short timeouts."""
    s3 = settings.s3 | {
        "endpoint_url": endpoint_url,
        "addressing_style": "path",
        "connect_timeout_s": REQUEST_TIMEOUT_S,
        "read_timeout_s": REQUEST_TIMEOUT_S,
    }
    return msgspec.structs.replace(settings, s3=s3)


@contextlib.contextmanager
def serve_silence() -> Iterator[str]:
    """Runs a server that accepts connections and never replies. Yields its URL."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen(1024)
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"
