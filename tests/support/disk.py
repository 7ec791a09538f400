"""A mount on an object store in a directory that can be made unreachable."""

import contextlib
import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.support.harness import Mount
from tests.support.waiting import wait_until

MakeMount = Callable[..., Mount]


class Disk:
    """A directory that serves as the object store."""

    def __init__(self, base: Path) -> None:
        self.path = base / "tier"
        self._away = base / "away"
        self.path.mkdir()
        self.option = ("--durable", f"file://{self.path}")

    def go_offline(self) -> None:
        self.path.rename(self._away)

    def go_online(self) -> None:
        self._away.rename(self.path)

    def come_back_later(self, delay_s: float) -> threading.Timer:
        timer = threading.Timer(delay_s, self.go_online)
        timer.start()
        return timer


def durable_mount(
    make_mount: MakeMount, disk: Disk, rules: str = "", size: str = "128MiB", **settings: object
) -> Mount:
    """Mounts with *disk* as object store, with *settings* (numbers) and *rules* (TOML)."""
    config = disk.path.parent / "c.toml"
    lines = [f"{key} = {value}\n" for key, value in settings.items()]
    config.write_text("".join(lines) + rules)
    return make_mount(size=size, extra_args=(*disk.option, "--config", str(config)))


def is_held(mount: Mount, path: Path) -> bool:
    """Returns whether a file would outlive its deletion. Parts that are sent before its cut do not show that."""
    return any((mount.run_dir / mount.name / "arena/held").glob(f"{path.stat().st_ino}-*"))


@contextlib.contextmanager
def uploading(mount: Mount, disk: Disk, path: Path, save: Callable[[], object]) -> Iterator[None]:
    """Saves a large file. Its upload has begun before the block, and sends its parts afterwards."""
    os.listdir(path.parent)
    disk.go_offline()
    try:
        save()
        wait_until(
            lambda: path.name in str(mount.ask("status")["durable"]["troubles"]), "the upload"
        )
        yield
    finally:
        disk.go_online()
    path.with_name("in the next round").write_bytes(b"data")
    mount.cli("wait", str(mount.path))
