"""TLS certificate expiry: the earliest expiry date of a certificate and the CAs in its chain.

The `ssl` module reports dates only for CAs and after a successful handshake, so this module parses the few fields it
needs from the DER encoding (RFC 5280, 4.1). It verifies nothing; OpenSSL does that.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import NamedTuple

from raftkv.protocol.security.pem_files import PemFile, PemSource, read_pem

WARNING_S = 30 * 86_400
"""How long before a certificate expires the log and `Status` warn of it."""

_PEM = re.compile(rb"(?ms)^-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----\s*$(.*?)^-----END[A-Z0-9 ]*-*")
_VERSION, _EXTENSIONS, _UTC_TIME, _KEY_ID = 0xA0, 0xA3, 0x17, 0x80
_SUBJECT_KEY_ID, _AUTHORITY_KEY_ID = b"\x55\x1d\x0e", b"\x55\x1d\x23"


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
    subject: bytes
    issuer: bytes
    key_id: bytes
    issuer_key_id: bytes
    expiry: Expiry

    def is_issuer_of(self, other: _Certificate) -> bool:
        """Key IDs tell apart an old and a new CA that have the same name."""
        if self.key_id and other.issuer_key_id:
            return self.key_id == other.issuer_key_id
        return self.subject == other.issuer


def expiry_of(cert: PemSource, ca: PemSource) -> Expiry:
    """Return when the certificate in the file `cert` stops being accepted. Raises ValueError.

    Only the CAs on its path count, up to the first one in the file `ca`. Of a CA that was renewed, the latest counts.
    """
    leaf, *intermediates = _parse(read_pem(cert, "--tls-cert"), f"a CA in --tls-cert {cert}")
    trusted = _parse(read_pem(ca, "--tls-ca"), f"the CA in --tls-ca {ca}")
    path = [leaf._replace(expiry=Expiry(leaf.expiry.unix_s, f"the certificate in --tls-cert {cert}"))]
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


def _parse(file: PemFile, what: str) -> list[_Certificate]:
    return [_decode(base64.b64decode(text), what) for text in _PEM.findall(file.data)]


def _decode(der: bytes, what: str) -> _Certificate:
    fields = list(_elements(_first(_first(der))))
    _, _, issuer, validity, subject, *_ = (content for tag, content in fields if tag != _VERSION)
    _, (tag, not_after) = _elements(validity)
    if tag == _UTC_TIME:
        not_after = (b"20" if not_after < b"50" else b"19") + not_after
    unix_s = int(datetime.strptime(not_after.decode(), "%Y%m%d%H%M%S%z").timestamp())
    extensions = {}
    for _, extension in _elements(_first(dict(fields).get(_EXTENSIONS, b""))):
        (_, name), *_, (_, value) = _elements(extension)
        extensions[name] = value
    key_id = _first(extensions.get(_SUBJECT_KEY_ID, b""))
    issuer_key_id = dict(_elements(_first(extensions.get(_AUTHORITY_KEY_ID, b"")))).get(_KEY_ID, b"")
    return _Certificate(subject, issuer, key_id, issuer_key_id, Expiry(unix_s, what))


def _first(der: bytes) -> bytes:
    return next((content for _, content in _elements(der)), b"")


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and the content of each of the consecutive elements in `der`."""
    start = 0
    while start < len(der):
        tag, length = der[start : start + 2]
        start += 2
        if length & 0x80:
            width = length & 0x7F
            length = int.from_bytes(der[start : start + width])
            start += width
        yield tag, der[start : start + length]
        start += length
