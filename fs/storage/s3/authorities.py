"""Finds the certificate authorities that this machine trusts.

botocore trusts only its own list, and the OpenSSL in the archive of a release does not know the distribution's paths.
"""

import functools
import logging
import os
import re
import ssl
from pathlib import Path

from fs.syscalls import memfd_create

log = logging.getLogger("ckptfs.tier")

MACHINE_BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Ubuntu
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",  # RHEL, Amazon Linux
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",  # SUSE
    "/etc/ssl/cert.pem",
)
_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")


def with_machine_authorities(bundle: str) -> str:
    """Returns a file with the certificates of *bundle* and of the machine. Its path is valid only in this process."""
    for path in (os.environ.get("SSL_CERT_FILE", ""), *MACHINE_BUNDLES):
        if os.path.isfile(path):
            return _merge(bundle, path)
    return bundle


@functools.cache
def _merge(bundle: str, machine_bundle: str) -> str:
    try:
        # OpenSSL refuses a whole file for one damaged certificate.
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(machine_bundle)
        text = Path(bundle).read_bytes() + Path(machine_bundle).read_bytes()
    except OSError as error:
        log.warning("ignoring the CA certificates in %s: %s", machine_bundle, error)
        return bundle
    merged = Path(f"/proc/self/fd/{memfd_create('ca-bundle')}")
    # Each connection parses the file, and most certificates are in both.
    merged.write_bytes(b"\n".join(dict.fromkeys(_CERTIFICATE.findall(text))))
    return str(merged)
