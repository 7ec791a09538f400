"""Uses the key of the cluster's authority, on a node that has it."""

import time

from fs import presence
from mount.forming.state import certificates
from mount.forming.state.certificates import Authority
from mount.forming.state.state_dir import CA_KEY, StateDir, write_private
from replicator.cluster.transport.tls import CA, CERTIFICATE, KEY


def authority_of(state: StateDir) -> Authority | None:
    """Returns the cluster's authority, if this node has its key."""
    key = state.tls / CA_KEY
    return (
        Authority((state.tls / CA).read_text(), key.read_text()) if presence.exists(key) else None
    )


def certify_host(state: StateDir, host: str) -> None:
    """Puts a new address into the node's certificate, if it has the key of the authority. Only members need that."""
    authority, old = authority_of(state), (state.tls / CERTIFICATE).read_text()
    if authority is not None and not certificates.names_host(old, host):
        # it expires no later than the old one, which a running worker keeps until the renewal
        days = max(1, int(certificates.expiry_s(old) - time.time()) // 86400)
        request = certificates.signing_request((state.tls / KEY).read_text())
        names = [state.config().node, host]
        write_private(state.tls / CERTIFICATE, authority.issue(request, names, days))
