"""Scrubbing on a real mount: tests flip bits in the arena while files are read and written and workers are killed."""

import contextlib
import json
import mmap
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from mount.protocol import client
from mount.protocol.answers import Answer
from tests.fs.integrity.test_verifier import flip
from tests.mount.control.lib import request_of
from tests.support.harness import Mount
from tests.support.waiting import DEADLINE_S, wait_until

MakeMount = Callable[..., Mount]
MIB = 1 << 20
POINTS = ("found", "listed", "fetched", "stored", "repaired", "done")


class Scrubbed:
    """A mount with a directory as object store. Background passes are off unless *settings* turn them on."""

    def __init__(self, make_mount: MakeMount, base: Path, **settings: object) -> None:
        lane = str(settings.pop("lane", "passthrough"))
        self.store = base / "tier"
        self.store.mkdir()
        config = base / "c.toml"
        values = {"durable": f'"file://{self.store}"', "scrub_mib_s": 0} | settings
        config.write_text("".join(f"{key} = {value}\n" for key, value in values.items()))
        options = {"lane": lane, "env": {"CKPTFS_FAULTS": "1"}}
        self.mount = make_mount(size="128MiB", extra_args=("--config", str(config)), **options)
        self.path = self.mount.path
        self.private = self.mount.run_dir / self.mount.name
        self.arena = Path(self.ask("status").status["arena"]["path"]) / "data"

    def ask(self, command: str, path: bytes = b"", **fields: Any) -> Answer:
        """Sends a command over the control socket, which is faster than starting the CLI."""
        for _ in range(100):
            with contextlib.suppress(client.ConnectionLost):  # the worker was killed
                return client.ask(
                    self.private / "control.sock", request_of(command, path, **fields), 30
                )
            time.sleep(0.1)
        raise AssertionError(f"{command}: no worker answers\n{self.mount.log()}")

    def saved(self, name: str, data: bytes) -> Path:
        path = self.path / name
        path.write_bytes(data)
        assert not self.ask("wait", name.encode(), timeout_s=DEADLINE_S).timed_out
        return path

    def backing(self, path: Path) -> Path:
        return self.arena / str(path.stat().st_ino)

    def spoil(self, path: Path, *offsets: int) -> None:
        for offset in offsets:
            flip(self.backing(path), offset)

    def scrub(self, path: Path | None = None) -> tuple[int, dict[str, Any]]:
        done = self.mount.cli("scrub", "--json", str(path or self.path), check=False)
        assert done.stdout, done.stderr
        return done.returncode, json.loads(done.stdout)

    def status(self) -> dict[str, Any]:
        scrub = self.ask("status").status["durable"]["scrub"]
        assert isinstance(scrub, dict)
        return scrub


def test_an_open_mapping_sees_the_repaired_data(
    make_mount: MakeMount, tmp_path: Path, lane: str
) -> None:
    node = Scrubbed(make_mount, tmp_path, lane=lane)
    data = os.urandom(9 * MIB)
    path = node.saved("model.pt", data)
    before = path.stat()
    node.spoil(path, 5, 9 * MIB - 1)
    with (
        open(path, "rb") as file,
        mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped,
        memoryview(mapped) as seen,
    ):
        assert seen != data
        code, report = node.scrub()
        assert (code, report["outcomes"]) == (0, {"repaired": 1})
        assert seen == data
        assert file.read() == data
    assert path.stat()[:9] == before[:9]
    assert path.stat().st_mtime_ns == before.st_mtime_ns
    status = node.status()
    assert (status["damaged_files"], status["repaired_files"], status["damaged"]) == (1, 1, [])
    assert "model.pt was damaged in memory" in node.mount.log()
    assert "1 damaged so far, 1 repaired" in node.mount.cli("status", str(node.path)).stdout


def test_background_pass_repairs_despite_killed_workers(
    make_mount: MakeMount, tmp_path: Path
) -> None:
    node = Scrubbed(make_mount, tmp_path, scrub_mib_s=1000, scrub_period_s=1)
    data = os.urandom(3 * MIB)
    path = node.saved("model.pt", data)
    order = node.private / "index" / "fault"
    for number, point in enumerate(POINTS, 1):
        order.write_text(f"scrub:{point}")
        node.spoil(path, 2 * MIB + number)

        def is_repaired() -> bool:
            return not order.exists() and node.backing(path).read_bytes() == data

        wait_until(is_repaired, f"scrub:{point}\n{node.mount.log()}")
        wait_until(lambda number=number: node.status()["repaired_files"] == number, point)
    assert node.mount.state()["worker_restarts"] == len(POINTS)
    assert node.status()["damaged"] == []
    assert path.read_bytes() == data
    # repairs create no new versions
    assert node.ask("unsaved").unsaved == []
    assert (node.store / "model.pt").read_bytes() == data


def test_damage_without_an_intact_copy_is_reported(make_mount: MakeMount, tmp_path: Path) -> None:
    node = Scrubbed(make_mount, tmp_path)
    path = node.saved("model.pt", b"weights" * 1000)
    node.saved("whole.pt", b"whole")
    node.spoil(path, 100)
    flip(node.store / "model.pt", 200)
    spoilt = node.backing(path).read_bytes()
    code, report = node.scrub()
    assert (code, report["outcomes"]) == (1, {"damaged": 1, "ok": 1})
    text = node.mount.cli("scrub", str(node.path), check=False)
    assert text.returncode == 1
    assert "is damaged too" in text.stdout.replace("\n", " ")
    assert node.backing(path).read_bytes() == spoilt
    path.rename(node.path / "renamed.pt")
    assert "damaged in memory: renamed.pt" in node.mount.cli("status", str(node.path)).stdout
    assert node.status()["not_repairable"] == 1
    (node.path / "renamed.pt").unlink()
    assert node.status()["damaged"] == []
    # a mount without an object store has no checksums to compare with
    plain = make_mount()
    refused = plain.cli("scrub", str(plain.path), check=False)
    assert (refused.returncode, "no store" in refused.stderr) == (1, True)


WRITER = """
import mmap, os, sys, time
path, seconds = sys.argv[1], float(sys.argv[2])
end = time.monotonic() + seconds
while time.monotonic() < end:
    data = os.urandom(1 << 20)
    with open(path, "wb") as file:
        file.write(data)
    assert open(path, "rb").read() == data
    with open(path, "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        file.close()
        data = data[::-1]
        mapped[:] = data
        time.sleep(0.01)
        assert mapped[:] == data
    assert open(path, "rb").read() == data
print("right")
"""


def test_scrubbing_disturbs_no_writer_mapping_or_eviction(
    make_mount: MakeMount, tmp_path: Path
) -> None:
    """During continuous passes, writers always read back what they wrote."""
    node = Scrubbed(make_mount, tmp_path, scrub_mib_s=100000, scrub_period_s=1)
    node.saved("cold", os.urandom(MIB))
    command = [sys.executable, "-c", WRITER]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    writers = [
        subprocess.Popen([*command, str(node.path / f"w{number}"), "3"], **pipes)  # type: ignore[call-overload]
        for number in range(2)
    ]
    try:
        while any(writer.poll() is None for writer in writers):
            node.ask("scrub")
            node.ask("evict", recursive=True)
            node.ask("prefetch")
        for writer in writers:
            out, err = writer.communicate(timeout=DEADLINE_S)
            assert out == "right\n", err
    finally:
        for writer in writers:
            writer.kill()
            writer.wait(DEADLINE_S)
    status = node.status()
    assert (status["damaged_files"], status["damaged"]) == (0, [])
    assert status["scrubbed_files"] > 0
