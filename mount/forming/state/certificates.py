"""Creates keys and certificates, as PEM text. Does no I/O.

Invariants:
- Keys are P-256, which the TLS libraries of Python and of etcd both accept.
- A certificate names one node and at most one host. Only the public key is taken from a signing request.
- Certificates have the extensions that strict clients, such as Python 3.13, require.
"""

import hashlib
import ipaddress
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.types import (
    CertificateIssuerPrivateKeyTypes,
    CertificatePublicKeyTypes,
)
from cryptography.x509.oid import NameOID

from fs.errors import CkptfsError

CLOCK_SKEW = timedelta(hours=1)  # a new certificate is also valid on a node whose clock is late
_AUTHORITY_USAGE = x509.KeyUsage(
    digital_signature=False,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=True,
    crl_sign=True,
    encipher_only=False,
    decipher_only=False,
)


class InvalidPem(CkptfsError):
    """A text is not the key, certificate or signing request that it should be."""


class Authority(NamedTuple):
    """The certificate and the private key of a certificate authority."""

    certificate: str
    key: str

    @classmethod
    def create(cls, days: int) -> Authority:
        key = new_key()
        private, name = _load_key(key), _name("ckptfs cluster")
        builder = (
            _builder(name, name, private.public_key(), days)
            .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
            .add_extension(_AUTHORITY_USAGE, critical=True)
        )
        return cls(_sign(builder, private), key)

    def issue(self, request: str, names: Sequence[str], days: int) -> str:
        """Returns a certificate for the key of a signing request. *names*: the node, then its host.

        Raises InvalidPem.
        """
        own, private = _load_certificate(self.certificate), _load_key(self.key)
        if own.public_key() != private.public_key():
            raise InvalidPem("the key of the authority does not match its certificate")
        try:
            parsed = x509.load_pem_x509_csr(request.encode())
            public, is_valid = parsed.public_key(), parsed.is_signature_valid
            alternatives = x509.SubjectAlternativeName(map(_alternative, dict.fromkeys(names)))
        except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
            is_valid = False
        if not is_valid:
            raise InvalidPem("the signing request is not valid")
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(private.public_key())
        builder = (
            _builder(_name(names[0]), own.subject, public, days)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(alternatives, critical=False)
            .add_extension(issuer, critical=False)
        )
        return _sign(builder, private)


def new_key() -> str:
    """Returns a new private key."""
    key = ec.generate_private_key(ec.SECP256R1())
    form = serialization.PrivateFormat.PKCS8
    return key.private_bytes(
        serialization.Encoding.PEM, form, serialization.NoEncryption()
    ).decode()


def signing_request(key: str) -> str:
    """Returns a request for a certificate, which proves that its sender has *key*. Raises InvalidPem."""
    builder = x509.CertificateSigningRequestBuilder().subject_name(_name("ckptfs node"))
    request = builder.sign(_load_key(key), hashes.SHA256())
    return request.public_bytes(serialization.Encoding.PEM).decode()


def fingerprint(certificate: str) -> str:
    """Returns the SHA-256 of a certificate, in hexadecimal. Raises InvalidPem."""
    return _load_certificate(certificate).fingerprint(hashes.SHA256()).hex()


def key_hash(request: str) -> str:
    """Returns the SHA-256 of the public key in a signing request, in hexadecimal. Raises InvalidPem."""
    try:
        public = x509.load_pem_x509_csr(request.encode()).public_key()
    except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
        raise InvalidPem("the signing request is not valid") from None
    form = serialization.PublicFormat.SubjectPublicKeyInfo
    return hashlib.sha256(public.public_bytes(serialization.Encoding.DER, form)).hexdigest()


def first_certificate(text: str) -> str:
    """Returns the certificate that `fingerprint` describes, without any that follow it. Raises InvalidPem."""
    return _load_certificate(text).public_bytes(serialization.Encoding.PEM).decode()


def names_host(certificate: str, host: str) -> bool:
    """Returns whether a certificate is valid for an address. Raises InvalidPem."""
    extensions = _load_certificate(certificate).extensions
    return (
        _alternative(host) in extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    )


def expiry_s(certificate: str) -> float:
    """Returns the end of a certificate, in seconds since the epoch. Raises InvalidPem."""
    return _load_certificate(certificate).not_valid_after_utc.timestamp()


def _builder(
    subject: x509.Name, issuer: x509.Name, public: CertificatePublicKeyTypes, days: int
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    end = now + timedelta(days=days)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(min(now, end) - CLOCK_SKEW)
        .not_valid_after(end)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
    )


def _sign(builder: x509.CertificateBuilder, key: CertificateIssuerPrivateKeyTypes) -> str:
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _alternative(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def _load_key(text: str) -> ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey:
    try:
        key = serialization.load_pem_private_key(text.encode(), None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        key = None
    if not isinstance(key, (ec.EllipticCurvePrivateKey, rsa.RSAPrivateKey)):
        raise InvalidPem("not an unencrypted EC or RSA key in PEM format")
    return key


def _load_certificate(text: str) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(text.encode())
    except ValueError, x509.InvalidVersion:
        raise InvalidPem("not a certificate in PEM format") from None
