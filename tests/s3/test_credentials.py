"""Keys expire and their sources fail: the real chain of botocore against imitations on loopback."""

import contextlib
import hashlib
import json
import math
import os
import socket
import subprocess
from collections.abc import Iterator
from functools import partial
from types import SimpleNamespace

import botocore.credentials
import botocore.utils
import pytest

from fs.storage import retry
from fs.storage.base import StoreError, is_silence
from fs.storage.body import FileBody
from fs.storage.options import S3Options
from fs.storage.request_metrics import MeteredStore
from fs.storage.s3 import boto3_client
from fs.storage.s3.credentials import (
    MAX_VAIN_RENEWALS,
    PATIENCE_S,
    RENEW_EARLY_EVERY_S,
    RENEW_EVERY_S,
    Credentials,
    KeysPending,
    KeysRefused,
    KeysUnavailable,
)
from fs.storage.s3.mover_store import MovedStore, store_movers
from fs.storage.s3.store import S3Store
from tests.fs.storage.movers.lib import pool_of, start_mover
from tests.s3.key_services import SECRET, KeyServices, write_keys

INSTANCE = pytest.param("instance", marks=pytest.mark.mount)  # its network namespace needs root
SERVICES = ["container", "web identity", "role", "sso", INSTANCE]
NAMES = {
    "file": "profile default in .*/credentials",
    "container": "the container's endpoint",
    "process": "the credential_process of profile default",
    "web identity": "the role of the web identity",
    "role": "the role of profile default",
    "sso": "single sign-on with profile default",
    "instance": "the role of the instance",
}
OPTIONS = S3Options(addressing_style="path")


@contextlib.contextmanager
def only_loopback() -> Iterator[None]:
    """Moves this thread, and the threads that it starts, into a new network namespace."""
    with open("/proc/thread-self/ns/net") as before:
        os.unshare(os.CLONE_NEWNET)
        try:
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            assert socket.if_nameindex()[0][1] == "lo"
            yield
        finally:
            os.setns(before, os.CLONE_NEWNET)


@pytest.fixture
def site(source, tmp_path, monkeypatch) -> Iterator[SimpleNamespace]:
    """A machine with one *source* of keys. `now_s` is the clock of the stores from `open`."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setattr(botocore.utils.ContainerMetadataFetcher, "SLEEP_TIME", 0)
    monkeypatch.setattr(botocore.credentials.SSOProvider, "_SSO_TOKEN_CACHE_DIR", str(tmp_path))
    login = tmp_path / f"{hashlib.sha1(b'start').hexdigest()}.json"
    login.write_text(json.dumps({"accessToken": "token", "expiresAt": "2201-01-01T00:00:00Z"}))
    with (
        only_loopback() if source == "instance" else contextlib.nullcontext(),
        contextlib.closing(KeyServices()) as services,
    ):
        for name, value in services.variables(source, tmp_path).items():
            monkeypatch.setenv(name, value)
        made = SimpleNamespace(services=services, now_s=0.0, login=login)
        made.open = partial(S3Store, "bucket", "", OPTIONS)
        monkeypatch.setattr(
            boto3_client, "Credentials", partial(Credentials, clock=lambda: made.now_s)
        )
        yield made
        monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")


def fails(site, store, kind, text="", after_s=RENEW_EVERY_S):
    site.now_s += after_s
    with pytest.raises(StoreError, match=text or None) as caught:
        store.check()
    assert type(caught.value) is kind, caught.value
    assert SECRET not in str(caught.value) and "\n" not in str(caught.value)
    return caught.value


def works(site, store, key, after_s=RENEW_EVERY_S):
    site.now_s += after_s
    store.check()
    assert site.services.signers[-1] == key


@pytest.mark.parametrize("source", ["variables"])
@pytest.mark.parametrize("end", ["", "2001-01-01T00:00:00Z"])
def test_expired_variables_are_refused_at_once(site, monkeypatch, end):
    monkeypatch.setenv("AWS_CREDENTIAL_EXPIRATION", end)
    site.services.expired.add("FIRST")
    store = site.open()
    for call in (store.check, partial(store.head, "a"), partial(store.put, "a", b"x", {})):
        with pytest.raises(KeysRefused, match="variable AWS_ACCESS_KEY_ID have expired; start"):
            call()


@pytest.mark.parametrize("source", ["file", "process", *SERVICES])
def test_expired_keys_are_refused_until_they_are_replaced(site, source, tmp_path):
    store = site.open()
    works(site, store, "FIRST")
    site.services.expired.add("FIRST")
    text = f"credentials from {NAMES[source]} have expired"
    fails(site, store, KeysPending, text)
    fails(site, store, KeysPending, text, after_s=PATIENCE_S - RENEW_EVERY_S)
    fails(site, store, KeysRefused, text)
    site.services.key = "SECOND"
    if source == "file":
        write_keys(tmp_path / "credentials", "SECOND")
    fails(site, store, StoreError, "loading new ones")
    works(site, store, "SECOND", after_s=0)
    site.services.expired.add("SECOND")
    fails(site, store, KeysPending)  # these keys get the whole patience again


@pytest.mark.parametrize("source", ["file"])
def test_half_written_file_is_no_refusal(site, tmp_path):
    store = site.open()
    site.services.expired.add("FIRST")
    for text in ("", "[defa", "[default]\naws_access_key_id = SECOND\n"):
        (tmp_path / "credentials").write_text(text)
        fails(site, store, KeysPending)


@pytest.mark.parametrize("source", ["container"])
def test_source_of_only_useless_keys_is_refused(site):
    store, services = site.open(), site.services
    for number in range(2 * MAX_VAIN_RENEWALS):  # keys that have worked do not count
        works(site, store, services.key)
        services.expired.add(services.key)
        services.key = f"GOOD{number}"
        fails(site, store, StoreError)
    for number in range(1, MAX_VAIN_RENEWALS + 1):
        services.expired.add(services.key)
        services.key = f"BAD{number}"
        fails(site, store, StoreError if number < MAX_VAIN_RENEWALS else KeysRefused)


@pytest.mark.parametrize("source", SERVICES)
def test_busy_service_is_silence_for_any_time(site, source):
    site.services.status = 503
    store = site.open()
    for after_s in (0, 3600):
        assert is_silence(fails(site, store, KeysUnavailable, NAMES[source], after_s))
    site.services.status = 200
    works(site, store, "FIRST")
    site.services.status = 0
    site.services.expired.add("FIRST")
    for after_s in (RENEW_EVERY_S, 3600):
        fails(site, store, KeysUnavailable, "have expired; cannot get", after_s)


@pytest.mark.parametrize("source", ["process", *SERVICES])
def test_source_that_keeps_refusing_is_a_refusal(site, source):
    site.services.status = 403
    store = site.open()
    fails(site, store, KeysPending, NAMES[source])
    fails(site, store, KeysRefused, NAMES[source], after_s=PATIENCE_S)
    site.services.status = 200
    works(site, store, "FIRST")


@pytest.mark.parametrize("source", ["process", *SERVICES])
def test_keys_are_renewed_early_and_outlast_their_source(site, source, caplog):
    services = site.services
    services.lifetime_s = 300
    store = site.open()
    if source == "instance":  # botocore prolongs these keys
        held = store._client._credentials
        held.keys = held.keys._replace(expire_soon=lambda: True)
    services.status, asked = 503, services.asked
    works(site, store, "FIRST")
    assert services.asked == asked
    works(site, store, "FIRST", after_s=RENEW_EARLY_EVERY_S)
    assert services.asked > asked
    services.status, services.key, services.lifetime_s = 200, "SECOND", 3600
    works(site, store, "SECOND", after_s=RENEW_EARLY_EVERY_S)
    asked = services.asked
    works(site, store, "SECOND", after_s=RENEW_EARLY_EVERY_S)
    assert services.asked == asked
    assert not [record for record in caplog.records if record.exc_info]


@pytest.mark.parametrize("source", ["container"])
def test_early_renewal_keeps_the_identity(site, tmp_path):
    site.services.lifetime_s = 300
    store = site.open()
    write_keys(tmp_path / "credentials", "OTHER")
    works(site, store, "FIRST", after_s=RENEW_EARLY_EVERY_S)


@pytest.mark.parametrize("source", ["sso"])
def test_ended_login_is_refused_at_once(site):
    site.login.write_text(json.dumps({"accessToken": "t", "expiresAt": "2001-01-01T00:00:00Z"}))
    fails(site, site.open(), KeysRefused, "run `aws sso login --profile default`", after_s=0)


@pytest.mark.parametrize("source", ["none", INSTANCE])
def test_machine_without_credentials_is_refused_at_once(site):
    site.services.status = 404  # an instance without a role
    fails(site, site.open(), KeysRefused, r"no credentials found.*~/\.aws/credentials", after_s=0)


@pytest.mark.parametrize("source", [INSTANCE])
def test_machine_without_a_metadata_service_is_refused_soon(site):
    site.services.status = 0
    store = site.open()
    fails(site, store, KeysPending, "no credentials found")
    fails(site, store, KeysRefused, r"no credentials found.*~/\.aws", after_s=PATIENCE_S)


@pytest.mark.parametrize("source", ["container"])
@pytest.mark.parametrize("patience_s", [60, math.inf])
@pytest.mark.parametrize("outage_s", [PATIENCE_S / 2, 2 * PATIENCE_S])
def test_start_waits_until_it_knows_about_its_keys(site, monkeypatch, patience_s, outage_s):
    def pass_time():
        site.now_s += RENEW_EVERY_S
        site.services.status = 200 if site.now_s > outage_s else 403

    monkeypatch.setattr(retry, "START_RETRY_S", 0)
    site.services.status = 403
    store = site.open()
    with pytest.raises(KeysRefused) if outage_s > PATIENCE_S else contextlib.nullcontext():
        retry.until_answered(store.check, patience_s, pass_time)
    assert bool(site.services.signers) == (outage_s < PATIENCE_S)


@pytest.mark.parametrize("source", ["web identity"])
def test_worker_repeats_the_request_of_a_mover_without_keys(site, tmp_path):
    here = MeteredStore(site.open())
    site.services.status = 503
    (tmp_path / "part").write_bytes(bytes(3 << 20))
    with pool_of(store_movers("bucket", "", OPTIONS)) as pool, open(tmp_path / "part") as file:
        start_mover(pool)
        body = FileBody(file.fileno(), 0, 3 << 20)
        assert MovedStore(here, pool).put_part("a", "upload", 1, body) == "e"
        assert pool.pids()
    assert here.calls["put_part", "ok"] == 1
