"""Founding a cluster on buckets that check, ignore or refuse the conditions of writes."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.credentials import Credentials

from fs.errors import CkptfsError
from fs.storage.base import OWNER_KEY, StoreError
from fs.storage.options import S3Options, open_store
from fs.storage.s3 import conditions
from mount.config.loader import load_all
from mount.forming.admission.enrolment import Enrolment
from mount.forming.ownership.owner_watch import is_store_of, store_of
from mount.forming.state.state_dir import StateDir
from tests.fs.storage.conftest import credentials  # noqa: F401
from tests.support.services import s3_faults
from tests.support.services.rgw import REGION
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.services, pytest.mark.usefixtures("credentials")]

BOTH = "if-match", "if-none-match"


class ProxiedBucket:
    """A new bucket of Ceph, behind the fault proxy."""

    def __init__(self, rgw, proxy, directory):
        self._rgw, self._proxy, self._directory = rgw, proxy, directory
        self._name = rgw.new_bucket()
        self._url = f"s3://{self._name}/team"

    def keys(self):
        listed = self._rgw.owner.list_objects_v2(Bucket=self._name).get("Contents", [])
        return [entry["Key"].removeprefix("team/") for entry in listed]

    def checks_conditions(self):
        return open_store(self._url, S3Options(endpoint_url=self._proxy.url)).checks_conditions()

    def found(self, **flags):
        """Enrols a first node, and returns its configuration."""
        flags |= {"durable": self._url, "node": "a", "listen": "127.0.0.1", "port": 0}
        loaded = load_all(None, flags, {"endpoint_url": self._proxy.url}, environ={})
        state = StateDir(self._directory / "state")
        with Enrolment(loaded.settings, state).enrolled(loaded):
            return state.config()

    def inject(self, fault, headers=BOTH, **how):
        """Applies a fault to each PUT that has one of *headers*."""
        self._proxy.inject(
            fault,
            operation="put_object",
            when=lambda request: bool(request.headers.keys() & set(headers)),
            **{"times": None} | how,
        )

    def rewrite(self, change, headers=BOTH):
        """Passes the head of each such PUT through *change*."""
        signer = Credentials(self._rgw.access_key, self._rgw.secret_key)

        def rewritten(exchange):
            head = change(exchange.head)
            signed = head.get("authorization")
            for name in (name for name in headers if not head.get(name)):
                signed = signed.replace(f"{name};", "")
            head = s3_faults.resigned(head.plus(Authorization=signed), signer, REGION)
            exchange.relay(exchange.forward(head))

        self.inject(rewritten, headers)

    def ignore(self, *headers):
        self.rewrite(lambda head: head.without(*headers), headers)


@pytest.fixture
def bucket(rgw, proxy, tmp_path):
    return ProxiedBucket(rgw, proxy, tmp_path)


SERVICES = {
    "ignores both": lambda bucket: bucket.ignore(*BOTH),
    "ignores If-Match": lambda bucket: bucket.ignore("if-match"),
    "ignores If-None-Match": lambda bucket: bucket.ignore("if-none-match"),
    "refuses both": lambda bucket: bucket.inject(s3_faults.answer(501, "NotImplemented")),
    "refuses If-None-Match": lambda bucket: bucket.inject(
        s3_faults.answer(400, "InvalidArgument"), ["if-none-match"]
    ),
    "never matches": lambda bucket: bucket.inject(
        s3_faults.answer(412, "PreconditionFailed"), ["if-match"]
    ),
}


@pytest.mark.parametrize("service", SERVICES)
def test_auto_is_refused_and_leaves_nothing(bucket, service):
    SERVICES[service](bucket)
    with pytest.raises(CkptfsError, match=r"^s3://.*/team: .*conditional writes.*--new-cluster.*$"):
        bucket.found(cluster="auto")
    assert bucket.keys() == []


@pytest.mark.parametrize("quotes", ["as Ceph", "as Amazon"])
def test_auto_founds_where_conditions_hold(bucket, proxy, quotes):
    if quotes == "as Amazon":
        bucket.rewrite(
            lambda head: head.plus(If_Match=head.get("if-match").strip('"')), ["if-match"]
        )
    assert bucket.found(cluster="auto").shared["heals"]
    wait_until(lambda: bucket.keys() == [OWNER_KEY], "the deletion of the probes")
    # the probe takes the place of a HEAD before the claim, and of a second PUT after it
    on_record = [one.operation for one in proxy.requests if one.key == f"team/{OWNER_KEY}"]
    assert [name for name in on_record if name != "get_object"] == ["put_object"]


def test_new_cluster_founds_one_that_does_not_heal(bucket, tmp_path):
    bucket.ignore(*BOTH)
    config = bucket.found(new_cluster=True)
    assert (config.shared["heals"], config.store, bucket.keys()) == (False, "", [])
    store = store_of({"durable": config.shared["durable"], "s3": {}})
    assert not is_store_of(StateDir(tmp_path / "state"), store, {})  # so the agent has no healer


@pytest.mark.parametrize("honours", [True, False])
@pytest.mark.parametrize("fault", [s3_faults.internal_error, s3_faults.reset_when_stored])
def test_a_passing_fault_is_no_verdict(bucket, proxy, fault, honours):
    bucket.inject(fault(), times=4)
    proxy.inject(s3_faults.internal_error(), operation="delete_object")
    if not honours:
        bucket.ignore(*BOTH)
    assert bucket.checks_conditions() is honours
    assert bucket.keys() == []


def test_a_lasting_fault_is_no_verdict(bucket, monkeypatch):
    monkeypatch.setattr(conditions, "PROBE_S", 0.0)
    bucket.inject(s3_faults.internal_error())
    with pytest.raises(StoreError, match="InternalError"):
        bucket.found(new_cluster=True)


def test_the_probe_needs_no_right_to_delete(bucket, proxy):
    proxy.inject(s3_faults.access_denied(), operation="delete_object", times=None)
    assert bucket.found(cluster="auto").cluster_id


def test_founders_probe_at_the_same_time(bucket):
    with ThreadPoolExecutor() as pool:
        assert all(pool.map(lambda _: bucket.checks_conditions(), range(4)))
    assert bucket.keys() == []
