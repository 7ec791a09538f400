"""A node checks its own certificate before it joins."""

import shutil
import time
from pathlib import Path

import pytest

from mount.cli.cluster import make_authority, make_node
from replicator.cluster.transport.tls import InvalidCertificates, TlsContexts


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Certificates of nodes a, b and expired from one CA, and of a from another CA."""
    directory = tmp_path_factory.mktemp("certificates")
    for authority, nodes in (("one", ("a", "b", "expired")), ("other", ("a",))):
        make_authority(directory / authority, 1)
        for node in nodes:
            make_node(directory / authority, node, -1 if node == "expired" else 1)
    return directory


def test_check_returns_the_expiry_of_the_certificate(made: Path) -> None:
    assert 0.9 * 86400 < TlsContexts(made / "one/a").check("a") - time.time() <= 86400


@pytest.mark.parametrize(
    ("directory", "node", "file", "of", "problem"),
    [
        ("one/b", "a", None, None, "certificate of node b, not of node a"),
        ("one/expired", "expired", None, None, "certificate has expired"),
        (
            "one/a",
            "a",
            "ca.pem",
            "other/a",
            "would reject the certificate .*: unable to get local issuer",
        ),
        ("one/a", "a", "node.key", "one/b", r"node\.key is not the key of node\.pem"),
    ],
)
def test_certificate_that_other_nodes_reject_is_refused(
    made: Path,
    tmp_path: Path,
    directory: str,
    node: str,
    file: str | None,
    of: str | None,
    problem: str,
) -> None:
    shutil.copytree(made / directory, tmp_path / "tls")
    if file is not None and of is not None:
        shutil.copy(made / of / file, tmp_path / "tls" / file)
    with pytest.raises(InvalidCertificates, match=problem):
        TlsContexts(tmp_path / "tls").check(node)
