"""A mount whose keys expire, and are replaced only later."""

import pytest

from tests.support.services import s3_faults
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.services, pytest.mark.mount]


def test_expired_keys_are_an_alarm_and_lose_nothing(own, rgw):
    node = own()
    with_old = s3_faults.signed_by(rgw.access_key)
    node.proxy.inject(s3_faults.expired_token(), when=with_old, times=None)
    (model := node.path / "model").write_bytes(b"weights")

    def is_refused() -> bool:
        assert not node.is_durable(model, 0.4)
        return any(trouble["permanent"] for trouble in node.troubles())

    wait_until(is_refused, "the refusal")
    assert f"credentials from profile default in {node.credentials.file} have expired" in node.log()
    assert "have expired; replace the keys in that file" in node.cli_status()
    node.credentials.write_keys(rgw.second_key())
    node.wait_durable()
    assert (node.stored(model), node.troubles()) == (b"weights", [])
