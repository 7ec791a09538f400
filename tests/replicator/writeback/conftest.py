"""Shortens the waits of publishers in the test process. Those of real mounts and of clusters keep theirs."""

import pytest

from replicator.writeback import publisher
from replicator.writeback.cutting import cutter
from replicator.writeback.staging import parts
from replicator.writeback.switching import spare_copies
from replicator.writeback.transfer import multipart


@pytest.fixture(autouse=True)
def _short_waits(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.path.parent.name in ("simulated", "cluster"):
        return
    for module, name in (
        (publisher, "REVIEW_S"),
        (cutter, "LOOK_S"),
        (parts, "LOOK_S"),
        (spare_copies, "LOOK_S"),
        (multipart, "RETRY_S"),
    ):
        monkeypatch.setattr(module, name, 0.05)
