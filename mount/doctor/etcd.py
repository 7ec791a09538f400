"""Checks that the program etcd runs, and that the etcd of a mounted cluster admits only clients with a certificate.

etcd serves its whole API on the peer port too, which has TLS options of its own.

Invariant: the check connects only to the mount's endpoints and to the peer ports that etcd names. Without a
certificate, it asks only for etcd's version.
"""

import contextlib
import http.client
import ssl
from pathlib import Path
from urllib.parse import urlsplit

from fs.errors import CkptfsError
from mount.config import active
from mount.config.settings import Settings, parse_cluster, wants_tls
from mount.doctor.findings import DoctorFinding, fail, ok, warn
from mount.system import run_dir

TIMEOUT_S = 2.0
_CLIENT_ADVICE = "start etcd with --client-cert-auth, and mount with etcds:// (docs/security.md)"
_PEER_ADVICE = "give etcd an https peer URL and --peer-client-cert-auth (docs/security.md)"


def check_etcd_program(settings: Settings | None) -> list[DoctorFinding]:
    """Checks the program that a cluster runs as its own etcd. Its lack is a failure if *settings* ask for that."""
    name, is_needed = "etcd program", bool(settings and settings.runs_etcd)
    if settings and settings.cluster and not is_needed:
        return []
    try:
        from mount.forming.etcd.etcd_process import find_etcd

        program = find_etcd()
    except ImportError as error:
        return [warn(name, f"cannot be checked: {error}", "mend the libraries first")]
    except CkptfsError as error:
        advice = "the archive of ckptfs has one; `ckptfs run` on several nodes needs it too"
        return [(fail if is_needed else warn)(name, str(error), advice)]
    return [ok(name, f"{program.path}, version {'.'.join(map(str, program.version))}")]


def check_etcd() -> list[DoctorFinding]:
    """Checks the etcd of each cluster that this user has mounted."""
    clusters = {}
    for run in run_dir.all_run_dirs():
        with contextlib.suppress(CkptfsError):
            if run.is_live() and (settings := active.read(run).settings).cluster:
                clusters[settings.cluster] = Path(settings.tls)
    return [finding for url, tls in clusters.items() for finding in check_ports(url, tls)]


def check_ports(cluster_url: str, certificates: Path) -> list[DoctorFinding]:
    """Returns a finding for each client port and each peer port of an etcd."""
    import trio  # imported late: doctor reports missing libraries

    from replicator.cluster.etcd import Etcd

    endpoints, _ = parse_cluster(cluster_url)
    try:
        etcd = Etcd(endpoints, certificates=certificates if wants_tls(cluster_url) else None)
        peer_urls = trio.run(etcd.peer_urls)
    except CkptfsError as error:
        return [warn("etcd", f"cannot be checked: {error}", "solve this, then run doctor again")]
    return [
        *(_check_port("client", url, _CLIENT_ADVICE) for url in etcd.urls),
        *(_check_port("peer", url, _PEER_ADVICE) for url in peer_urls),
    ]


def _check_port(kind: str, url: str, advice: str) -> DoctorFinding:
    port = f"{kind} port {url}"
    if url.startswith("unix"):
        return ok("etcd", f"{port} is a local socket, protected by its file mode")
    try:
        is_open = not url.startswith("https://") or _answers_without_certificate(url)
    except (OSError, ValueError, http.client.HTTPException) as error:
        advice = f"make sure that it requires a certificate; if not, {advice}"
        return warn("etcd", f"{port} cannot be checked from this machine: {error}", advice)
    if is_open:
        danger = "every user who can reach it can change all files"
        return warn("etcd", f"{port} is open without a certificate: {danger}", advice)
    return ok("etcd", f"{port} requires a certificate")


def _answers_without_certificate(url: str) -> bool:
    """Raises OSError if the port is unreachable."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # peer ports can have an authority of their own, and the answer is not used
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    address = urlsplit(url).netloc
    connection = http.client.HTTPSConnection(address, timeout=TIMEOUT_S, context=context)
    with contextlib.closing(connection):
        try:
            connection.request("GET", "/version")
            connection.getresponse()
        except (ssl.SSLError, ConnectionResetError, BrokenPipeError) as error:
            return "WRONG_VERSION_NUMBER" in str(error)  # it listens without TLS
    return True
