"""Creates TLS contexts for connections between nodes, and checks their certificates.

Invariants:
- Both sides present a certificate of the cluster's own CA that contains the name of their node.
- A mount starts only with a certificate that other nodes accept.
"""

import contextlib
import itertools
import ssl
from pathlib import Path
from typing import Any

from fs import presence
from fs.errors import CkptfsError
from replicator.cluster.transport.messages import ProtocolError

CA, CERTIFICATE, KEY = "ca.pem", "node.pem", "node.key"
# Nodes agree on replicator.cluster.transport.records by ALPN.
RECORDS_PROTOCOL = "ckptfs-records/2"


class InvalidCertificates(CkptfsError):
    """The certificates in a directory are missing, unreadable, or not valid for this node."""


class TlsContexts:
    """TLS contexts for server and client, with the certificates in a directory. Raises InvalidCertificates."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.server = _load_context(ssl.PROTOCOL_TLS_SERVER, directory)
        self.client = _load_context(ssl.PROTOCOL_TLS_CLIENT, directory)

    def offer_records(self) -> TlsContexts:
        """Prepares both contexts for the protocol between nodes, and returns them. etcd would refuse them then."""
        for context in (self.server, self.client):
            context.set_alpn_protocols([RECORDS_PROTOCOL])
        return self

    def check(self, node: str) -> float:
        """Checks that other nodes will accept the certificate, by a handshake in memory between both contexts.

        Returns the certificate's expiry time (seconds since the epoch). Raises InvalidCertificates.
        """
        file = self._directory / CERTIFICATE
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = self.client.wrap_bio(to_client, to_server)
        server = self.server.wrap_bio(to_server, to_client, server_side=True)
        try:
            for side in (client, server, client, server):
                with contextlib.suppress(ssl.SSLWantReadError):
                    side.do_handshake()
        except ssl.SSLCertVerificationError as error:
            raise InvalidCertificates(
                f"other nodes would reject the certificate {file}: {error.verify_message} (CA: {CA}); create a new one "
                "with `ckptfs certs`"
            ) from None
        certificate = server.getpeercert()
        names = names_of(certificate)
        if node not in names:
            raise InvalidCertificates(
                f"{file} is the certificate of node {', '.join(sorted(names))}, not of node {node}: pass the "
                f"directory of node {node} to --tls, or change --node"
            )
        assert certificate is not None
        return ssl.cert_time_to_seconds(str(certificate["notAfter"]))


def require_records(protocol: str | None) -> None:
    """Raises ProtocolError unless a handshake has chosen the protocol between nodes."""
    if protocol != RECORDS_PROTOCOL:
        raise ProtocolError("it offers no protocol of ckptfs 0.7.0 or later: upgrade it")


def etcd_context(directory: Path) -> ssl.SSLContext:
    """Returns a context for connections to etcd, whose certificate must name its host. Raises InvalidCertificates.

    From Python 3.13 on, default contexts reject an authority without keyUsage. Clusters have such authorities.
    """
    context = _load_context(ssl.PROTOCOL_TLS_CLIENT, directory)
    context.minimum_version = ssl.TLSVersion.TLSv1_2  # the newest one of etcd 3.4
    context.check_hostname = True
    context.hostname_checks_common_name = False
    return context


def _load_context(protocol: int, directory: Path) -> ssl.SSLContext:
    try:
        for name in (CA, CERTIFICATE, KEY):
            if not presence.exists(directory / name):
                raise InvalidCertificates(
                    f"{directory / name} is missing: create {CA}, {CERTIFICATE} and {KEY} in {directory} with "
                    "`ckptfs certs`"
                )
        return make_context(protocol, directory / CA, directory / CERTIFICATE, directory / KEY)
    except OSError as error:
        why = "node.key is not the key of node.pem" if "MISMATCH" in str(error) else error
        raise InvalidCertificates(f"cannot use the certificates in {directory}: {why}") from None


def make_context(
    protocol: int, authority: Path | str, certificate: Path | str, key: Path | str
) -> ssl.SSLContext:
    """Returns a context for connections between nodes. Raises OSError."""
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # certificates name nodes, not hosts; callers check them with `names_of`
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(authority)
    context.load_cert_chain(certificate, key)
    return context


def names_of(certificate: Any) -> set[str]:
    """Returns the node names in a certificate, as returned by `getpeercert`."""
    found = certificate or {}
    fields = [*itertools.chain(*found.get("subject", ())), *found.get("subjectAltName", ())]
    return {value for kind, value in fields if kind in ("commonName", "DNS")}
