"""What the oracle does on a machine."""

import contextlib
import io
import json
import os
import sys
from pathlib import Path
from typing import Any

from mount.cli import main, status
from mount.cli.checkpoints import ls, run_status
from tests.cluster.healing.machine import MOUNTPOINT

_ = ls, run_status, status  # imported before the fork
GREETINGS = Path(MOUNTPOINT, "greetings")
TIERS = {"in_store": "durable", "survives_node": "replicated"}  # by their keys in a status


def is_live() -> bool:
    os.statvfs(MOUNTPOINT)
    return os.path.ismount(MOUNTPOINT)


def greet(name: str, text: str) -> bool:
    GREETINGS.mkdir(exist_ok=True)
    (GREETINGS / name).write_text(text)
    return True


def read_greetings(names: list[str]) -> list[str]:
    return [(GREETINGS / name).read_text() for name in names]


def status_of(path: str) -> dict[str, Any]:
    """Returns the output of `ckptfs status PATH --json`."""
    sys.argv = ["ckptfs", "status", path, "--json"]
    with io.TextIOWrapper(io.BytesIO(), write_through=True) as output:
        with contextlib.redirect_stdout(output), contextlib.suppress(SystemExit):
            main.main()
        return json.loads(output.buffer.getvalue())


def safety_of(path: str) -> dict[str, Any]:
    return status_of(path).get("run") or {}
