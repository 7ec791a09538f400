"""Fixtures: one empty object store of each kind."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from fs.storage.base import ObjectStore
from fs.storage.directory.store import DirectoryStore
from tests.fs.storage.lib import s3_store
from tests.support.nodes.memory_store import MemoryStore

KINDS = ("memory", "directory", "sidecars", "s3")


@pytest.fixture
def credentials(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Sets the credentials of the test gateway, and hides those of the user."""
    rgw = request.getfixturevalue("rgw")
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", rgw.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", rgw.secret_key)
    monkeypatch.setenv("AWS_CONFIG_FILE", "/nonexistent")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", "/nonexistent")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")


@pytest.fixture
def make_store(request: pytest.FixtureRequest, tmp_path: Path) -> Callable[[str], ObjectStore]:
    """Returns a function that creates an empty store of a kind."""

    def make(kind: str) -> ObjectStore:
        if kind == "memory":
            return MemoryStore(page_size=7)
        if kind == "s3":
            request.getfixturevalue("credentials")
            return s3_store(request.getfixturevalue("rgw"))
        (tmp_path / "tier").mkdir(exist_ok=True)
        return DirectoryStore(str(tmp_path / "tier"), use_xattrs=kind == "directory")

    return make


@pytest.fixture(
    params=[
        pytest.param(kind, marks=[pytest.mark.services] if kind == "s3" else []) for kind in KINDS
    ]
)
def store(request: pytest.FixtureRequest, make_store: Callable[[str], ObjectStore]) -> ObjectStore:
    """An empty store; each test runs once for each kind."""
    return make_store(request.param)
