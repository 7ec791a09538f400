"""Fixtures: object stores in a new bucket, behind the fault proxy."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from fs.storage.options import S3Options
from fs.storage.s3 import credentials
from fs.storage.s3.store import S3Store
from tests.s3.bucket import PREFIX, Bucket
from tests.s3.cases import SHORT_S
from tests.support.services.fault_proxy import FaultProxy
from tests.support.services.patient_sockets import time_out_only_in_faults
from tests.support.services.rgw import REGION, Rgw, User
from tests.support.waiting import NEVER_S


@pytest.fixture
def bucket(rgw: Rgw) -> Bucket:
    return Bucket(rgw)


@pytest.fixture
def environment(monkeypatch: pytest.MonkeyPatch, rgw: Rgw) -> None:
    """Sets the credentials of the gateway, and hides the AWS settings of the user."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in rgw.credentials_env().items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(credentials, "RENEW_EVERY_S", 0.0)
    monkeypatch.setattr(credentials, "PATIENCE_S", NEVER_S)


@pytest.fixture
def make_store(
    environment: None, proxy: FaultProxy, bucket: Bucket, monkeypatch: pytest.MonkeyPatch
) -> Callable[..., S3Store]:
    """Returns a function that creates object stores in the bucket of `bucket` (or *name*) behind `proxy`.

    Keywords are fields of S3Options. The default timeouts are long, and short ones expire only in a fault.
    """
    time_out_only_in_faults(proxy, monkeypatch)

    def make(name: str = bucket.name, **changes: Any) -> S3Store:
        defaults = {"endpoint_url": proxy.url, "region": REGION}
        timeouts = {"connect_timeout_s": NEVER_S, "read_timeout_s": NEVER_S}
        return S3Store(name, PREFIX, S3Options(**(defaults | timeouts | changes)))

    return make


@pytest.fixture
def store(make_store: Callable[..., S3Store]) -> S3Store:
    return make_store()


@pytest.fixture
def hasty(make_store: Callable[..., S3Store]) -> S3Store:
    """An object store with short timeouts."""
    return make_store(connect_timeout_s=SHORT_S, read_timeout_s=SHORT_S)


@pytest.fixture
def credentials_file(
    monkeypatch: pytest.MonkeyPatch, environment: None, tmp_path: Path
) -> Callable[[User], None]:
    """Returns a function that replaces the credentials file, from which boto3 then takes the credentials."""
    file = tmp_path / "credentials"
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file))

    def write(user: User) -> None:
        new = tmp_path / "new"
        new.write_text(
            f"[default]\naws_access_key_id={user.access_key}\naws_secret_access_key={user.secret_key}\n"
        )
        new.replace(file)

    return write
