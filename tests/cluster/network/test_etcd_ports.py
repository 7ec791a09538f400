"""The documented etcd command admits nobody without a certificate, and `ckptfs doctor` finds open ports."""

import re
import subprocess

import pytest

from mount.cli.cluster import make_authority, make_node
from mount.doctor.etcd import check_ports
from tests.support.harness import REPO_ROOT
from tests.support.services.rgw import free_ports
from tests.support.waiting import wait_until

pytestmark = pytest.mark.services


def etcd_commands(path):
    return re.findall(r"^ *(etcd --.*)", path.read_text().replace("\\\n", ""), re.MULTILINE)


def test_every_documented_etcd_protects_its_peer_port():
    pages = [*REPO_ROOT.glob("docs/**/*.md"), *REPO_ROOT.glob("examples/**/*.sh")]
    commands = [command for page in pages for command in etcd_commands(page)]
    assert commands
    for command in commands:
        assert "--peer-client-cert-auth" in command and "--listen-peer-urls" in command
        assert "http://" not in command


@pytest.mark.parametrize(
    ("pattern", "replacement", "open_ports"),
    [
        ("^", "", []),
        (r"--peer-client-cert-auth.*", "--peer-auto-tls", ["peer"]),
        (r"s(?=://127.0.0.1:2380)|--peer-client-cert-auth.*", "", ["peer"]),
        (r"--client-cert-auth --trusted-ca-file \S+", "", ["client"]),
    ],
    ids=["documented", "auto-tls", "plain-peers", "any-client"],
)
def test_doctor_names_exactly_the_open_ports(tmp_path, pattern, replacement, open_ports):
    make_authority(tmp_path / "certs", 1)
    certificates = make_node(tmp_path / "certs", "127.0.0.1", 1)
    ports = dict(zip(("2379", "2380"), map(str, free_ports(2)), strict=True))
    (command,) = etcd_commands(REPO_ROOT / "docs/security.md")
    command = re.sub(r"etcd-1|0\.0\.0\.0", "127.0.0.1", re.sub(pattern, replacement, command))
    command = re.sub("2379|2380", lambda port: ports[port[0]], command)
    url = f"etcds://127.0.0.1:{ports['2379']}"
    with subprocess.Popen(command.split(), cwd=tmp_path) as etcd:
        try:
            wait_until(lambda: len(check_ports(url, certificates)) == 2, "etcd answers")
            findings = check_ports(url, certificates)
        finally:
            etcd.kill()
    warnings = [finding.found for finding in findings if finding.level == "warn"]
    assert [warning.split()[0] for warning in warnings] == open_ports
    assert all("is open without a certificate" in warning for warning in warnings)


def test_doctor_checks_the_etcd_of_a_mounted_node(nodes):
    output = nodes.add("a").cli("doctor").stdout
    assert f"peer port {nodes.etcd.members[0].peer_url} is open without a certificate" in output
