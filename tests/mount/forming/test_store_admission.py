"""`--cluster auto` admits who can read and write the store, and nobody else."""

import os
import stat
import subprocess
import sys

import msgspec
import pytest
import trio

from fs.storage.base import OWNER_KEY
from fs.storage.boards import board_in_store
from fs.storage.directory.store import DirectoryStore
from fs.storage.owner import read_owner
from mount.cli.main import cli, run
from mount.forming import protocol
from mount.forming.admission.applicant import Applicant
from mount.forming.admission.store_proof import StoreProof
from mount.forming.state import certificates
from mount.forming.state.certificates import Authority
from mount.forming.state.state_dir import Address, write_private
from tests.support.harness import RUN_CKPTFS
from tests.support.services import s3_faults
from tests.support.services.fault_proxy import FaultProxy

AUTO = "--cluster", "auto"


def new_request():
    return certificates.signing_request(certificates.new_key())


def test_a_secret_admits_only_the_key_that_asked(tmp_path):
    store, authority = DirectoryStore(str(tmp_path)), Authority.create(1)
    board = board_in_store(store, str(tmp_path), "join")
    own, other = StoreProof(board, new_request()), StoreProof(board, new_request())
    assert not own.answer(authority)
    own.request()
    assert own.answer(authority)
    secret = own.secret_from(authority.certificate)
    assert own.is_secret(authority, secret) and not other.is_secret(authority, secret)
    assert not own.secret_from(Authority.create(1).certificate)
    assert stat.S_IMODE(board.path.stat().st_mode) == 0o700
    own.remove()
    assert not board.path.exists()


@pytest.mark.mount
@pytest.mark.services
def test_only_who_reads_and_writes_the_bucket_joins(node, rgw):
    bucket = rgw.new_bucket()
    a, b, c = nodes = [node(name) for name in "abc"]
    for each in nodes:
        each.mount.env |= rgw.credentials_env()

    def start(each, endpoint, status=0):
        return each.start(
            *AUTO, "--durable", f"s3://{bucket}/team", "--s3-endpoint", endpoint, status=status
        )

    start(a, rgw.endpoint_url)
    for operations in (("put_object", "delete_object"), ("get_object",)):
        with FaultProxy(rgw.port) as proxy:
            proxy.inject(s3_faults.access_denied(), operation=operations, times=None)
            error = start(b, proxy.url, status=1)["error"]
        assert "AccessDenied" in error and "\n" not in error and not b.state.path.exists()

    # the same two without ckptfs, which would not give up at a refusal of the store
    address, request = a.state.config().address, new_request()
    context = protocol.anonymous_context((a.state.tls / "ca.pem").read_text())

    def ask(secret=""):
        return trio.run(
            protocol.ask, address, context, protocol.AskEntry("x", "127.0.0.1", request, secret)
        )

    with pytest.raises(protocol.NoGrant, match="has not shown that it can write"):
        ask()
    key = f"team/.ckptfs-tier/join/request.{certificates.key_hash(request)}"
    rgw.owner.put_object(Bucket=bucket, Key=key, Body=b"")
    assert ask() == protocol.Grant()
    with pytest.raises(protocol.JoinRefused, match="has not shown that it can read"):
        ask("0" * 64)
    with pytest.raises(protocol.JoinRefused, match="not valid"):
        trio.run(protocol.ask, address, context, protocol.AskEntry("x", "127.0.0.1", "text"))
    assert a.mount.log().count("refused a node") == 2

    start(c, rgw.endpoint_url)
    c.wait_for_members("ac")
    listing = rgw.owner.list_objects_v2(Bucket=bucket, Prefix="team/.ckptfs-tier/join/")
    assert len(listing["Contents"]) == 2  # those of the forged request


@pytest.mark.mount
@pytest.mark.services
def test_a_cluster_with_tokens_admits_only_with_a_token(node, tmp_path):
    a, b, second_a = node("a"), node("b"), node("a")
    store, token = tmp_path / "store", tmp_path / "token"
    store.mkdir()
    founding = "--new-cluster", "--durable", store, "--token-file"
    a.start(*founding, token)
    (a.path / "kept").mkdir()
    assert "a new node needs a token" in b.start(*AUTO, "--durable", store, status=1)["error"]
    error = b.start(*founding, tmp_path / "other", status=1)["error"]
    assert "has no token of that cluster" in error and not b.state.path.exists()

    text = token.read_text()
    b.start(*founding, token)
    a.mount.cli("umount", str(a.path), "--discard", "--force")
    second_a.start(*founding, token)
    assert os.listdir(second_a.path) == ["kept"] and token.read_text() == text


@pytest.mark.mount
@pytest.mark.services
def test_a_forged_record_gets_one_line(node, tmp_path):
    a, b = node("a"), node("b")
    for name in ("store", "other"):
        (tmp_path / name).mkdir()
    a.start(*AUTO, "--durable", tmp_path / "store")
    record, other = (
        read_owner(DirectoryStore(str(tmp_path / "store"))),
        DirectoryStore(str(tmp_path / "other")),
    )

    # the record of another store names this cluster
    other.put(OWNER_KEY, msgspec.json.encode(record), {})
    b.state.make()
    write_private(b.state.tls / "node.key", certificates.new_key())
    applicant = Applicant(b.state, "b", Address("127.0.0.1", 1))
    board = board_in_store(other, str(tmp_path / "other"), "join")
    with pytest.raises(protocol.NoGrant, match="has not shown that it can write"):
        trio.run(applicant.with_store, a.state.config().address, board, record.cluster.authority)

    # it names the node of a cluster with another authority
    forged = msgspec.structs.replace(record.cluster, authority="0" * 64)
    other.put(OWNER_KEY, msgspec.json.encode(msgspec.structs.replace(record, cluster=forged)), {})
    words = [
        "mount",
        str(b.path),
        *b.options,
        *AUTO,
        "--durable",
        str(tmp_path / "other"),
        "--foreground",
    ]
    with subprocess.Popen(
        [sys.executable, RUN_CKPTFS, *words], env=b.mount.env, stderr=subprocess.PIPE, text=True
    ) as start:
        line = start.stderr.readline()
        start.terminate()
    assert "which belongs to another cluster" in line and str(a.state.config().address) in line


@pytest.mark.mount
@pytest.mark.services
def test_a_failed_start_does_not_block_the_next(node, tmp_path):
    a, b = node("a"), node("b")
    flags = *AUTO, "--durable", tmp_path / "store"
    assert "does not exist" in a.start(*flags, status=1)["error"]
    (tmp_path / "store").mkdir()
    assert "choose a smaller --size" in a.start(*flags, "--size", "1000TiB", status=1)["error"]
    assert (
        read_owner(DirectoryStore(str(tmp_path / "store"))).released and not a.state.path.exists()
    )
    b.start(*flags)
    assert b.agent()["generation"] == 2


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--cluster auto", "finds its nodes through the store"),
        ("--cluster AUTO --durable /x --join a", "join is for a cluster with tokens"),
        ("--cluster auto --durable /x --new-cluster", "new_cluster is for a cluster with tokens"),
        ("--cluster auto --durable /x --tls /y", "is for an etcd of your own"),
        ("--cluster atuo --durable /x", "or auto"),
    ],
)
def test_bad_flags_beside_auto_get_one_line(flags, message, tmp_path, capsys):
    assert run(cli, ["mount", str(tmp_path), "--dry-run", *flags.split()]) == 2
    assert message in " ".join(capsys.readouterr().err.split())


@pytest.mark.mount
@pytest.mark.services
@pytest.mark.long
def test_a_node_whose_store_is_taken_is_told_its_owner(node, tmp_path):
    a, b, c = map(node, "abc")
    store, token = tmp_path / "store", tmp_path / "token"
    store.mkdir()
    founding = "--new-cluster", "--durable", store, "--token-file"
    joining = "--join", a.start(*founding, token)["join"], "--token-file", token
    b.start(*joining)
    for one in (b, a):
        one.mount.cli("umount", str(one.path))
    c.start(*founding, tmp_path / "other")
    error = b.start(*joining, status=1)["error"]
    assert "has no token of that cluster" in error and "recover-quorum" not in error
