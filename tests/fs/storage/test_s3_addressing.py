"""Where the requests to a bucket go: the addressing style, and the next hop."""

import contextlib
import socket

import pytest

from fs.storage.base import StoreError
from fs.storage.options import S3Options
from fs.storage.s3.store import S3Store

pytestmark = [pytest.mark.services, pytest.mark.usefixtures("credentials")]

PATH, VIRTUAL = "objects.test", "bucket.objects.test"


@pytest.fixture
def through_proxy(proxy, monkeypatch):
    """Sends all requests to the fault proxy as to an HTTP proxy, so that no name is resolved."""
    for name in "no_proxy", "NO_PROXY":
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("http_proxy", proxy.url)
    proxy.inject(lambda exchange: exchange.answer(503, b""), times=None)


def asked(endpoint_url, **options):
    """Returns a store that has sent one request."""
    store = S3Store("bucket", "", S3Options(endpoint_url=endpoint_url, **options))
    with contextlib.suppress(StoreError):
        store.check()
    return store


@pytest.mark.parametrize(
    ("profile", "setting", "host"),
    [
        ("virtual", {}, VIRTUAL),
        ("virtual", {"addressing_style": "auto"}, VIRTUAL),
        ("virtual", {"addressing_style": "path"}, PATH),
        ("path", {"addressing_style": "virtual"}, VIRTUAL),
        ("auto", {}, PATH),
    ],
)
@pytest.mark.usefixtures("through_proxy")
def test_the_profile_counts_unless_a_style_is_set(
    proxy, tmp_path, monkeypatch, profile, setting, host
):
    (tmp_path / "config").write_text(f"[default]\ns3 =\n    addressing_style = {profile}\n")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    asked("http://objects.test", **setting)
    assert [request.headers["host"] for request in proxy.requests] == [host]


def test_the_next_hop_is_the_service(rgw):
    assert asked(rgw.endpoint_url).next_hop() == ("127.0.0.1", rgw.port)


@pytest.mark.usefixtures("through_proxy")
def test_the_next_hop_is_the_proxy(proxy):
    assert asked("http://objects.test").next_hop() == ("127.0.0.1", proxy.port)


def test_a_service_that_is_down_is_no_hop():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert asked(f"http://127.0.0.1:{closed.getsockname()[1]}").next_hop() is None
