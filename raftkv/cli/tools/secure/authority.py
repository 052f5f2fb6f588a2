"""The certificate authority: creates a CA, and issues certificates with P-256 keys. It does no I/O.

Strict verification, the default of `ssl.create_default_context` since Python 3.13, requires key identifiers in all
certificates and keyUsage in the CA's (RFC 5280, 4.2.1).
"""

from __future__ import annotations

import ipaddress
import os
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftkv.cli.tools.secure.names import Host
from raftkv.protocol.addresses import is_ip_address

CA_DAYS = 3650
BACKDATED = timedelta(hours=1)
"""A host whose clock is behind must accept a new certificate."""
LOOPBACK = ("localhost", "127.0.0.1", "::1")
"""Every host's certificate has these, because `raftkv health` connects to loopback."""


class Pair(NamedTuple):
    """A certificate and its private key, as PEM."""

    certificate: bytes
    key: bytes

    def __repr__(self) -> str:
        return "Pair(…)"


@dataclass(frozen=True, slots=True)
class Authority:
    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @classmethod
    def create(cls, days: int) -> Authority:
        """Create a CA that outlives certificates of `days` days. Its name is unique: two CAs coexist in a rotation."""
        key = ec.generate_private_key(ec.SECP256R1())
        name = _name(NameOID.COMMON_NAME, f"RaftKV CA {os.urandom(4).hex()}")
        builder = _builder(name, key, _in_days(max(days, CA_DAYS)), is_ca=True)
        return cls(builder.issuer_name(name).sign(key, hashes.SHA256()), key)

    @classmethod
    def load(cls, pair: Pair) -> Authority:
        """Raise ValueError if the CA can't issue certificates."""
        try:
            certificate = x509.load_pem_x509_certificate(pair.certificate)
            key = serialization.load_pem_private_key(pair.key, None)
        except (ValueError, TypeError, UnsupportedAlgorithm):
            raise ValueError("its certificate or key is damaged or encrypted") from None
        if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != certificate.public_key():
            raise ValueError("its key is not the elliptic-curve key of its certificate")
        if certificate.not_valid_after_utc <= _in_days(0):
            raise ValueError(f"it expired on {certificate.not_valid_after_utc:%Y-%m-%d}")
        return cls(certificate, key)

    @property
    def pair(self) -> Pair:
        return _pair(self.certificate, self.key)

    def issue_host(self, host: Host, days: int) -> Pair:
        """The certificate has no common name, so it can never log in as a user."""
        names = [
            x509.IPAddress(ipaddress.ip_address(name)) if is_ip_address(name) else x509.DNSName(name)
            for name in dict.fromkeys((*host, *LOOPBACK))
        ]
        usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
        subject = _name(NameOID.ORGANIZATIONAL_UNIT_NAME, "daemon")
        return self._issue(subject, days, usage, x509.SubjectAlternativeName(names))

    def issue_client(self, user: str, days: int) -> Pair:
        usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])
        return self._issue(_name(NameOID.COMMON_NAME, user), days, usage)

    def _issue(self, subject: x509.Name, days: int, *extensions: x509.ExtensionType) -> Pair:
        key = ec.generate_private_key(ec.SECP256R1())
        builder = _builder(subject, key, min(_in_days(days), self.certificate.not_valid_after_utc), is_ca=False)
        for extension in (x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key()), *extensions):
            builder = builder.add_extension(extension, critical=False)
        return _pair(builder.issuer_name(self.certificate.subject).sign(self.key, hashes.SHA256()), key)


def names_in(pem: bytes, *, is_client: bool) -> tuple[str, ...]:
    """Return the names of a host's certificate, in their order, or the user of a client's. Raise ValueError."""
    try:
        certificate = x509.load_pem_x509_certificate(pem)
        users = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME) if is_client else None
        names = users or certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (ValueError, x509.ExtensionNotFound):
        raise ValueError("not a certificate of `raftkv secure`") from None
    return tuple(str(name.value) for name in names)


def expiry_of(pem: bytes) -> datetime:
    return x509.load_pem_x509_certificate(pem).not_valid_after_utc


def is_trusted(pem: bytes, cas: bytes) -> bool:
    """Return whether one of the CAs has signed the certificate, whatever its dates. Raise ValueError."""
    certificate = x509.load_pem_x509_certificate(pem)
    for ca in x509.load_pem_x509_certificates(cas):
        with suppress(ValueError, TypeError, InvalidSignature):
            certificate.verify_directly_issued_by(ca)
            return True
    return False


def _builder(
    subject: x509.Name, key: ec.EllipticCurvePrivateKey, end: datetime, *, is_ca: bool
) -> x509.CertificateBuilder:
    usage = x509.KeyUsage(
        digital_signature=not is_ca,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_in_days(0) - BACKDATED)
        .not_valid_after(end)
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _name(kind: x509.ObjectIdentifier, value: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, "RaftKV"), x509.NameAttribute(kind, value)])


def _in_days(days: int) -> datetime:
    return datetime.now(UTC) + timedelta(days=days)


def _pair(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> Pair:
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return Pair(certificate.public_bytes(pem), private)
