"""Mounts with TLS start movers for large files only, and movers end with their worker."""

from __future__ import annotations

import os
import random
from pathlib import Path

from replicator.transport.mover_streams import START_BYTES
from tests.cluster.conftest import NodeMaker
from tests.cluster.replication.test_copies import wait_replicated
from tests.support.harness import Mount
from tests.support.waiting import DEADLINE_S, wait_until


def movers_of(mount: Mount) -> list[int]:
    movers = []
    for pid in mount.pids():
        try:
            if b"movers/process.py" in Path(f"/proc/{pid}/cmdline").read_bytes():
                movers.append(pid)
        except OSError:
            continue
    return movers


def test_movers_serve_large_files_and_end_with_the_worker(nodes: NodeMaker, tmp_path: Path) -> None:
    nodes.secure(tmp_path / "certs", "ab")
    a, b = nodes.add("a"), nodes.add("b")
    saved = {"small": b"x" * 100_000}
    (a.path / "small").write_bytes(saved["small"])
    wait_replicated(a.path, mount=a)
    assert not movers_of(a) and not movers_of(b)

    content = random.Random(1).randbytes(START_BYTES + 12345)
    for name in ("first", "second"):
        saved[name] = name.encode() + content
        (a.path / name).write_bytes(saved[name])
        wait_until(lambda: movers_of(b), "a mover of the receiver")
        movers = wait_until(lambda: movers_of(a), "a mover of the sender")
        wait_replicated(a.path, mount=a)
    a.wait_new_worker(a.kill_worker())
    wait_until(
        lambda: not any(os.path.exists(f"/proc/{pid}") for pid in movers), "no mover is left"
    )
    nodes.agree(saved, within_s=DEADLINE_S)
