"""A job admits the nodes that can write and read its board, and no others."""

import errno
import json
import os
from types import SimpleNamespace

import pytest
import trio

from fs.errors import CkptfsError
from fs.storage.base import OWNER_KEY, StoreError, StoreRefused
from mount.forming import protocol
from mount.forming.admission import store_proof
from mount.forming.admission.server import REFUSALS
from mount.forming.admission.store_proof import JobBoard, StoreProof
from mount.forming.state import certificates
from mount.forming.state.certificates import Authority
from mount.forming.state.state_dir import Address
from mount.run.team.late_join import LateAdmission
from mount.system.shared_state import AGENT_FILE
from tests.mount.run.meeting.test_launchers import EXCHANGE, LOOPBACK, board_of
from tests.mount.run.test_cluster import with_etcd
from tests.s3.bucket import PREFIX, Bucket
from tests.support.services.rgw import REGION


def new_request():
    return certificates.signing_request(certificates.new_key())


def refusal_of(address, question):
    with pytest.raises(CkptfsError, match="refuses") as raised:
        trio.run(protocol.ask, address, protocol.anonymous_context(None), question)
    return str(raised.value)


@with_etcd
@pytest.mark.long
def test_nothing_in_the_bucket_admits_a_reader(site, rgw):
    """A versioned bucket keeps all that the start has written."""
    bucket = Bucket(rgw)
    client, name = bucket.client, bucket.name
    client.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})
    store = f"--durable s3://{name}/{PREFIX} --s3-endpoint {rgw.endpoint_url} --s3-region {REGION}"
    flags = *store.split(), *LOOPBACK, "--nodes", "2", "--node-rank", "{}"
    scripts = {node: f"{script}; echo ready; await end" for node, script in EXCHANGE.items()}
    a, b = site.start_ranks(scripts, *flags, **rgw.credentials_env())
    a.until_printed("ready")
    notes = {}
    for version in client.list_object_versions(Bucket=name)["Versions"]:
        note = client.get_object(Bucket=name, Key=version["Key"], VersionId=version["VersionId"])
        text = note["Body"].read().decode(errors="replace")
        assert "ckptfs1." not in text and "PRIVATE KEY" not in text
        notes[os.path.basename(version["Key"]).partition(".")[0]] = text
    host, port = notes["invitation"].split(":")
    address, secret = Address(host, int(port)), notes["answer"].split()[1]
    reader = "c", host, new_request()
    assert REFUSALS > 3  # so each refusal gives its own reason
    assert "can write" in refusal_of(address, protocol.AskEntry(*reader))
    assert "can read" in refusal_of(address, protocol.AskEntry(*reader, secret))
    assert "token is wrong" in refusal_of(address, protocol.AskAdmission(secret, *reader))
    site.flag("end")
    assert (a.succeeds(), b.succeeds()) == ("ready\n", "1\nready\n")
    assert bucket.objects() == {"w.pt": b"1\n"}
    assert json.loads(bucket.get(OWNER_KEY))["released"]
    left = client.list_objects_v2(Bucket=name)["Contents"]
    assert not [
        note["Key"] for note in left if "/jobs/" in note["Key"] and "claim" not in note["Key"]
    ]


@pytest.fixture
def proofs(tmp_path):
    """Returns a board, and a function that makes one side of the same proof on it."""
    board, request = board_of(tmp_path), new_request()

    def side(session="one"):
        notes = JobBoard(board.place, session, lambda: board)
        return notes, StoreProof(notes, request)

    return board, side


def test_only_the_same_start_answers_a_node(proofs):
    board, side = proofs
    (notes, node), authority = side(), Authority.create(1)
    node.request()
    assert not side("later")[1].answer(authority)
    assert side()[1].answer(authority)
    assert side()[1].is_secret(authority, node.secret_from(authority.certificate))
    assert {name.split(".")[1] for name in board.names()} == {"one"}  # so the job removes them
    notes.clear()
    assert not board.names()


def test_next_attempt_continues_after_a_slow_one(proofs):
    board, side = proofs
    node, cluster, authority = side()[1], side()[1], Authority.create(1)
    node.request()
    cluster.answer(authority)
    node.remove()  # its question has timed out
    with pytest.MonkeyPatch.context() as patch:
        for call in ("names", "read", "write"):
            patch.setattr(board, call, None)
        node.request()
        assert cluster.answer(authority)
    assert node.secret_from(authority.certificate)


@pytest.mark.parametrize(
    ("error", "is_outage"),
    [
        (StoreError("connection refused"), True),
        (OSError(errno.ESTALE, "stale"), True),
        (StoreRefused("access denied"), False),
        (OSError(errno.EDQUOT, os.strerror(errno.EDQUOT)), False),
    ],
)
def test_outage_outlasts_an_attempt_and_a_refusal_ends_it(proofs, monkeypatch, error, is_outage):
    """A node that gets no answer waits without a limit. It gives up after 30 s of errors."""
    board, side = proofs
    slept_s = []
    clock = SimpleNamespace(monotonic=lambda: sum(slept_s), sleep=slept_s.append)
    monkeypatch.setattr(store_proof, "time", clock)

    def fail():
        raise error

    board.names = fail
    with pytest.raises(StoreError) as raised:
        side()[1].answer(Authority.create(1))
    assert (sum(slept_s) > protocol.REQUEST_S) == is_outage
    assert isinstance(raised.value, StoreRefused) != is_outage


@pytest.mark.parametrize(("voters", "invited"), [("abc", "a"), ("bcd", "c"), ("b", None)])
def test_latecomer_is_sent_to_a_voter_that_answers(tmp_path, voters, invited):
    """Only voters have the key of the authority."""
    members = [{"node": node, "address": node} for node in voters]
    (tmp_path / AGENT_FILE).write_text(json.dumps({"members": members}))
    notes = []
    meeting = SimpleNamespace(
        node="a",
        step=SimpleNamespace(job_nodes=0, most_nodes=5),
        latecomers=lambda: ["late"],
        at=lambda stage: set(),
        invite=notes.append,
        admit=notes.append,
    )
    peers = SimpleNamespace(members=set("abcd"), paused={"b"}, outage_s=0)
    LateAdmission(meeting, SimpleNamespace(path=tmp_path), peers)._look()
    assert notes == ([invited, "late"] if invited else [])
