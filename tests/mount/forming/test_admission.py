"""Tokens, certificates and the flags of `--new-cluster` and `--join`."""

import json
import random
import shutil
import socket
import ssl
import stat
from pathlib import Path

import pytest
import trio

from fs.errors import CkptfsError
from mount.cli.main import cli, run
from mount.config.settings import ConfigError
from mount.doctor.etcd import check_ports
from mount.forming import protocol
from mount.forming.admission import server
from mount.forming.admission.enrolment import is_renewal_due, renew_certificate
from mount.forming.state import certificates
from mount.forming.state.certificates import Authority
from mount.forming.state.own_authority import authority_of
from mount.forming.state.state_dir import Address, NodeConfig, StateDir, write_private
from mount.forming.state.tokens import JoinToken, why_refused
from replicator.cluster.transport.tls import TlsContexts
from tests.mount.forming.conftest import Node
from tests.support.waiting import wait_until


def certify(state: StateDir, by: Node, names: list[str], days: int) -> None:
    request = certificates.signing_request((state.tls / "node.key").read_text())
    authority = authority_of(by.state)
    write_private(state.tls / "node.pem", authority.issue(request, names, days))


@pytest.mark.mount
@pytest.mark.services
def test_only_the_current_token_admits_a_node(node, tmp_path):
    a, b = map(node, "ab")
    first = Path(a.start("--new-cluster", "--token-ttl", "0.001s")["token_file"])
    for path in (first, a.state.path, *a.state.tls.iterdir()):
        assert stat.S_IMODE(path.stat().st_mode) & 0o077 == 0, path
    assert "has expired" in b.join(a, first, status=1)["error"]
    assert not b.state.path.exists()

    second, foreign = tmp_path / "second", tmp_path / "foreign"
    printed = a.mount.cli("token", str(a.path), "--token-file", str(second)).stdout
    assert f"--join {a.answer['join']} --token-file second" in printed
    assert "wrong, or was replaced" in b.join(a, first, status=1)["error"]
    token = JoinToken.read(second)
    foreign.write_text(JoinToken("0" * 64, token.secret).text())
    assert "another cluster" in b.join(a, foreign, status=1)["error"]

    b.join(a, second)
    visible = [printed, json.dumps(b.mount.status())]
    for each in (a, b):
        visible += [each.mount.log(1 << 20), each.state.etcd_log.read_text()]
        visible += [Path(f"/proc/{pid}/cmdline").read_text() for pid in each.mount.pids()]
    assert not [text for text in visible if token.secret in text]
    findings = check_ports(f"etcds://{a.state.config().address.etcd_clients}", a.state.tls)
    assert [finding.level for finding in findings] == ["ok"] * 4

    address = a.state.config().address
    anonymous = protocol.anonymous_context((a.state.tls / "ca.pem").read_text())
    request = certificates.signing_request(certificates.new_key())

    def refusal(question, context=anonymous) -> str:
        with pytest.raises(protocol.JoinRefused) as caught:
            trio.run(protocol.ask, address, context, question)
        return str(caught.value)

    with socket.create_connection(address) as connection:
        connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
    assert "needs the certificate" in refusal(protocol.AskRenewal(request))
    assert "needs the certificate" in refusal(protocol.AskAuthorityKey())
    assert "only a new member" in refusal(
        protocol.AskAuthorityKey(), TlsContexts(a.state.tls).client
    )
    assert "not valid" in refusal(protocol.AskAdmission(token.secret, "c", "127.0.0.1", "text"))
    b.mount.cli("token", str(b.path), "--revoke")
    question = protocol.AskAdmission(token.secret, "c", "127.0.0.1", request)
    assert any("too many wrong tokens" in refusal(question) for _ in range(50))


@pytest.mark.mount
@pytest.mark.services
def test_certificates_renew_themselves(node, tmp_path):
    a = node("a")
    a.start("--new-cluster")
    address, worker = a.state.config().address, a.mount.worker_pid
    with open(a.path / "log", "w") as log:
        certify(a.state, a, ["a", address.host], days=1)
        a.mount.wait_new_worker(worker)
        log.write("no error")
    wait_until(lambda: not is_renewal_due(a.state), "a new certificate")
    context = TlsContexts(a.state.tls).client
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    for port in range(address.port, address.port + 4):
        with context.wrap_socket(socket.create_connection((address.host, port))) as connection:
            presented = ssl.DER_cert_to_PEM_cert(connection.getpeercert(binary_form=True))
        assert presented == (a.state.tls / "node.pem").read_text(), port

    # a node without the key of the authority asks a member
    other = StateDir(tmp_path / "other")
    other.make()
    shutil.copy(a.state.tls / "ca.pem", other.tls)
    write_private(other.tls / "node.key", certificates.new_key())
    other.save(NodeConfig("e", Address("192.0.2.5", 9470), {}))
    certify(other, a, ["e", "192.0.2.5"], days=1)
    trio.run(renew_certificate, other, [address])
    assert not is_renewal_due(other)
    TlsContexts(other.tls).check("e")


def test_refusals_are_limited_for_each_address():
    limit, refused = server.RefusalLimit(), 0
    for tenth in range(1000):
        if not limit.is_blocked("192.0.2.1", tenth / 10):
            limit.count("192.0.2.1", tenth / 10)
            refused += 1
    assert refused == server.REFUSALS + 100 / server.REFUSAL_S - 1
    assert not limit.is_blocked("192.0.2.2", 99.9)


def test_no_changed_token_is_accepted_or_shown(tmp_path):
    rng, path = random.Random(32), tmp_path / "token"
    token = JoinToken(certificates.fingerprint(Authority.create(1).certificate))
    record = token.record(0)
    assert not why_refused(record, token.secret, 1e12) and token.secret not in repr(token)
    for _ in range(300):
        data = bytearray(token.text().strip().encode())
        data[rng.randrange(len(data))] ^= rng.randrange(1, 256)
        path.write_bytes(data)
        try:
            read = JoinToken.read(path)
        except ConfigError as error:
            assert token.secret[:16] not in str(error)
        else:
            assert read.authority != token.authority or why_refused(record, read.secret, 0)


@pytest.mark.parametrize(
    ("flags", "status", "message"),
    [
        ("--new-cluster --join a", 2, "contradict each other"),
        ("--join a", 2, "--join needs --token-file"),
        ("--join a:b --token-file t", 2, "is not an address"),
        ("--port 1", 2, "--port needs --new-cluster or --join"),
        ("--token-ttl 1h", 2, "--token-ttl needs --new-cluster"),
        ("--new-cluster --cluster etcd://a", 2, "is for an etcd of your own"),
        ("--new-cluster", 1, "apt-get install etcd-server"),
    ],
)
def test_bad_flags_get_one_line(flags, status, message, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("PATH", str(tmp_path))
    state = ["--state-dir", str(tmp_path / "state")] if "--join" in flags or "new" in flags else []
    assert run(cli, ["mount", str(tmp_path), *flags.split(), *state]) == status
    assert message in " ".join(capsys.readouterr().err.split())
    assert not (tmp_path / "state").exists()


def test_a_directory_with_other_files_is_no_state_dir(tmp_path):
    (tmp_path / "token").write_text("not ours")
    with pytest.raises(CkptfsError, match="contains other files"):
        StateDir(tmp_path).make()
    StateDir(tmp_path).discard()
    assert (tmp_path / "token").exists()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_token_is_read_as_editors_save_it(encoding, tmp_path):
    token = JoinToken("a" * 64)
    (tmp_path / "token").write_text(token.text(), encoding, newline="\r\n")
    assert JoinToken.read(tmp_path / "token") == token


def test_a_state_dir_of_a_newer_release_is_refused(tmp_path):
    text = json.dumps({"format": 2, "node": {"a": "new layout"}})
    (tmp_path / "node.json").write_text(text)
    with pytest.raises(CkptfsError, match=r"format 2.*install the release that wrote it"):
        StateDir(tmp_path).config()
    assert (tmp_path / "node.json").read_text() == text
