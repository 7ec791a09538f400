"""Saves with torch.distributed.checkpoint, and loads with the same and with other numbers of processes.

jobs/dcp.py saves sharded, replicated and single-rank values with eight combinations of options (one or many files per
rank, with or without fsync, in the foreground or background), and an FSDP2 model with its optimizer. Ranks that load
check every value. tests/cluster/test_frameworks.py saves on several nodes.
"""

from pathlib import Path

import pytest

from tests.frameworks import lib


@pytest.mark.parametrize("lane", ["passthrough"], indirect=True)
def test_save_then_load(has_torch: None, ckpt: Path) -> None:
    root = ckpt / "world-2"
    lib.ranks("dcp", 2, "save", root)
    assert len(list((root / "single1-sync1-async0").glob("*.distcp"))) == 2
    assert len(list((root / "single0-sync1-async0").glob("*.distcp"))) > 2
    lib.ranks("dcp", 4, "load", root)


@pytest.mark.parametrize("lane", ["plain"], indirect=True)
def test_save_then_load_on_the_plain_lane(has_torch: None, ckpt: Path) -> None:
    lib.ranks("dcp", 2, "save", ckpt / "world-2")
    lib.ranks("dcp", 1, "load", ckpt / "world-2")
