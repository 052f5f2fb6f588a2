"""TLS certificate expiry: the earliest expiry date of a certificate and the CAs in its chain.

The `ssl` module reports dates only for CAs and after a successful handshake, so this module reads them with
`cryptography`. It verifies nothing; OpenSSL does that.
"""

from __future__ import annotations

import base64
import re
import warnings
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, NamedTuple

from raftkv.protocol.security.pem_files import PemFile, PemSource, read_pem

if TYPE_CHECKING:
    from cryptography.x509 import Name

WARNING_S = 30 * 86_400
"""How long before a certificate expires the log and `Status` warn of it."""

_PEM = re.compile(rb"(?ms)^-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----\s*$(.*?)^-----END[A-Z0-9 ]*-*")


class Expiry(NamedTuple):
    """The Unix time after which peers refuse a certificate. `what` names the certificate that expires then."""

    unix_s: int
    what: str

    def warning(self, now_s: float) -> str | None:
        """Return what to tell the operator at Unix time `now_s`; None while more than WARNING_S are left."""
        left_s = self.unix_s - now_s
        if left_s > WARNING_S:
            return None
        date = f"{datetime.fromtimestamp(self.unix_s, UTC):%Y-%m-%d %H:%M} UTC"
        when = f"expired on {date}" if left_s < 0 else f"expires on {date}, in {left_s / 86_400:.1f} days"
        return f"{self.what} {when}"


class _Certificate(NamedTuple):
    subject: Name
    issuer: Name
    key_id: bytes | None
    issuer_key_id: bytes | None
    expiry: Expiry

    def is_issuer_of(self, other: _Certificate) -> bool:
        """Key IDs tell apart an old and a new CA that have the same name."""
        if self.key_id and other.issuer_key_id:
            return self.key_id == other.issuer_key_id
        return self.subject == other.issuer


def expiry_of(cert: PemSource, ca: PemSource | None, option: str = "--tls-cert") -> Expiry:
    """Return when the certificate in the file `cert` stops being accepted. Raises ValueError.

    Only the CAs on its path count, up to the first one in the file `ca`. Of a CA that was renewed, the latest counts.
    """
    leaf, *intermediates = _parse(read_pem(cert, option), f"a CA in {option} {cert}")
    trusted = [] if ca is None else _parse(read_pem(ca, "--tls-ca"), f"the CA in --tls-ca {ca}", skips_unreadable=True)
    path = [leaf._replace(expiry=Expiry(leaf.expiry.unix_s, f"the certificate in {option} {cert}"))]
    while path[-1] not in trusted:
        issuers = [each for each in trusted if each.is_issuer_of(path[-1])]
        issuers = issuers or [each for each in intermediates if each.is_issuer_of(path[-1]) and each not in path]
        if not issuers:
            break
        path.append(max(issuers, key=lambda each: each.expiry.unix_s))
    return min((each.expiry for each in path), key=lambda expiry: expiry.unix_s)


def certificates_in(file: PemFile) -> frozenset[bytes]:
    """Return the PEM blocks of a file's certificates, with uniform line endings."""
    return frozenset(re.sub(rb"\s*\n\s*", b"\n", each[0]) for each in _PEM.finditer(file.data))


def _parse(file: PemFile, what: str, *, skips_unreadable: bool = False) -> list[_Certificate]:
    # OpenSSL accepts what `cryptography` warns of, such as the serial number 0 of many CAs.
    warnings.filterwarnings("ignore", module=__name__)
    found = []
    for text in _PEM.findall(file.data):
        try:
            found.append(_decode(base64.b64decode(text), what))
        except Exception as error:  # the errors of `cryptography` have no common base class
            if not skips_unreadable:
                raise ValueError(str(error)) from error
    return found


def _decode(der: bytes, what: str) -> _Certificate:
    from cryptography import x509  # it takes 40 ms, and most clients never need it

    header_bytes = 2 + der[1] - 0x80  # a TRUSTED CERTIFICATE has OpenSSL's trust settings after the certificate's end
    certificate = x509.load_der_x509_certificate(der[: header_bytes + int.from_bytes(der[2:header_bytes])])
    key_id = issuer_key_id = None
    with suppress(Exception):  # `cryptography` rejects extensions that OpenSSL accepts; the names decide then
        for extension in certificate.extensions:
            if isinstance(extension.value, x509.SubjectKeyIdentifier):
                key_id = extension.value.key_identifier
            elif isinstance(extension.value, x509.AuthorityKeyIdentifier):
                issuer_key_id = extension.value.key_identifier
    expiry = Expiry(int(certificate.not_valid_after_utc.timestamp()), what)
    return _Certificate(certificate.subject, certificate.issuer, key_id, issuer_key_id, expiry)
