"""Certificates that other nodes refuse: commands show why replication fails, and `ckptfs restart` refuses them."""

import shutil
from pathlib import Path

from mount.cli.cluster import make_authority, make_node
from tests.cluster.conftest import NodeMaker
from tests.support.waiting import wait_until


def test_bad_certificates_are_reported(nodes: NodeMaker, tmp_path: Path) -> None:
    certificates = tmp_path / "certs"
    nodes.secure(certificates, "abx")
    good = (certificates / "b").rename(certificates / "good")
    make_authority(tmp_path / "other", 1)
    shutil.move(make_node(tmp_path / "other", "b", 1), certificates / "b")
    one, two = nodes.add("a"), nodes.add("b")
    assert "etcd is used without TLS" in one.warnings

    cause = "cannot copy files from node a: its certificate is not accepted"
    (one.path / "model.pt").write_bytes(b"weights")
    wait = ("wait", str(one.path), "--until", "replicated", "--timeout")
    wait_until(lambda: cause in one.cli(*wait, "1s", check=False).stderr, "the cause is shown")
    for command in ("status", "nodes"):
        assert cause in one.cli(command, str(one.path)).stdout
    assert cause in one.cli("top", str(one.path), "--once").stdout

    shutil.rmtree(certificates / "b")
    shutil.copytree(certificates / "x", certificates / "b")
    refused = two.cli("restart", str(two.path), check=False)
    assert "the certificate of node x, not of node b" in refused.stderr
    shutil.rmtree(certificates / "b")
    good.rename(certificates / "b")
    two.cli("restart", str(two.path))
    one.cli(*wait, "60s")
    wait_until(lambda: cause not in one.cli("nodes", str(one.path)).stdout, "no error is shown")
