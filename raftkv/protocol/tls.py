"""TLS configuration: builds contexts from certificate, key and CA files, and explains handshake failures.

Each side presents a certificate and verifies the other's against the root or intermediate CAs in one file. With
`--tls-clients optional` a client may present none. The connecting side also checks the certificate's subjectAltName
against the host it connected to. This module never prompts for a passphrase, and never trusts the system's CAs.
"""

from __future__ import annotations

import ssl
from contextlib import suppress
from dataclasses import dataclass

from raftkv.protocol.certificates import Expiry, expiry_of
from raftkv.protocol.errors import TlsRefused
from raftkv.protocol.pem_files import BadTls as BadTls
from raftkv.protocol.pem_files import PemFile, PemSource, read_tls_files


@dataclass(frozen=True, slots=True)
class Tls:
    """The TLS contexts of a process that both accepts connections and dials."""

    server: ssl.SSLContext
    client: ssl.SSLContext
    expiry: Expiry | None = None
    """None if the dates could not be read."""

    @classmethod
    def load(cls, cert: str, key: str, ca: str, *, clients_optional: bool = False) -> Tls:
        """Make both contexts. The arguments are paths of PEM files. Raise BadTls."""
        files = read_tls_files(cert, key, ca)
        contexts = server_context(*files, clients_optional=clients_optional), client_context(*files)
        own, _, trusted = files
        assert own is not None
        try:
            return cls(*contexts, expiry_of(own, trusted))
        except ValueError:  # OpenSSL accepts the files, so they must work
            return cls(*contexts)


def server_context(
    cert: PemSource | None, key: PemSource | None, ca: PemSource, *, clients_optional: bool = False
) -> ssl.SSLContext:
    """Make the context for `Server.listen`. The arguments are paths of PEM files. Raise BadTls."""
    context = _context(ssl.PROTOCOL_TLS_SERVER, cert, key, ca)
    context.verify_mode = ssl.CERT_OPTIONAL if clients_optional else ssl.CERT_REQUIRED
    context.num_tickets = 0  # tickets are for resuming sessions, which nobody does
    return context


def client_context(cert: PemSource | None, key: PemSource | None, ca: PemSource) -> ssl.SSLContext:
    """Return a client-side TLS context, for `RaftKV(…, ssl=…)`.

    The arguments are paths of PEM files. `cert` and `key` may be None if the daemons run with `--tls-clients optional`.
    Raise BadTls if a file can't be used.
    """
    context = _context(ssl.PROTOCOL_TLS_CLIENT, cert, key, ca)
    context.hostname_checks_common_name = False
    return context


def _context(protocol: int, cert: PemSource | None, key: PemSource | None, ca: PemSource) -> ssl.SSLContext:
    if (cert is None) != (key is None):
        raise BadTls("--tls-cert and --tls-key must be given together")
    cert, key, ca = read_tls_files(cert, key, ca)
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # An intermediate CA in --tls-ca is trusted by itself: with its root, all that the root vouches for would come in.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if cert is not None and key is not None:
        _load_certificate(context, cert, key)
    _trust(context, ca, "--tls-ca")
    return context


def _load_certificate(context: ssl.SSLContext, cert: PemFile, key: PemFile) -> None:
    is_encrypted = False

    def no_passphrase() -> str:
        nonlocal is_encrypted
        is_encrypted = True
        return ""

    try:
        with cert.openable() as cert_path, key.openable() as key_path:
            context.load_cert_chain(cert_path, key_path, no_passphrase)
    except ssl.SSLError as error:
        reason = getattr(error, "reason", None) or str(error)
        _trust(ssl.SSLContext(context.protocol), cert, "--tls-cert")
        if reason in _MISMATCHES:
            raise BadTls(f"--tls-key {key}: the key does not match the certificate in --tls-cert {cert}") from None
        if is_encrypted:
            raise BadTls(f"--tls-key {key}: the key is encrypted; a daemon can't prompt for a passphrase") from None
        if reason in _WEAK:
            raise BadTls(f"--tls-cert {cert}: too weak for OpenSSL ({_words(reason)})") from None
        problem = _MALFORMED if b"PRIVATE KEY-----" in key.data else "the file contains no PEM private key"
        raise BadTls(f"--tls-key {key}: {problem}") from None


_MALFORMED = "the file has a malformed PEM block; check that it is complete, unindented, and has its line breaks"
_MISMATCHES = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")
_WEAK = ("EE_KEY_TOO_SMALL", "CA_KEY_TOO_SMALL", "CA_MD_TOO_WEAK")


def _trust(context: ssl.SSLContext, file: PemFile, option: str) -> None:
    """Have the context trust the certificates in a file. Raise BadTls if there is none, or one is malformed."""
    with suppress(ssl.SSLError), file.openable() as path:
        context.load_verify_locations(path)
        if context.cert_store_stats()["x509"] > 0:  # 0: revocation lists only
            return
    problem = _MALFORMED if b"CERTIFICATE-----" in file.data else "the file contains no PEM certificate"
    raise BadTls(f"{option} {file}: {problem}") from None


# What went wrong -------------------------------------------------------------------------------------

SPEAKS_TLS = "requires TLS; specify {options}"
"""What a server with TLS answers to a client without."""
SPEAKS_NO_TLS = "does not use TLS; omit the --tls-* options, or restart it with --tls-mode accept and a certificate"
"""What a client with TLS says of a server without."""
CAME_WITHOUT_TLS = "does not use TLS; it needs {options}, and if it is a daemon, --tls-mode dial or require"
"""What a server with TLS says in its log of a client without."""

_VERIFY_TEXTS = {
    **dict.fromkeys((7, 18, 19, 20, 21), "has a certificate that is not signed by the CA in --tls-ca"),
    9: "has a certificate that is not valid yet; check the clocks of both machines",
    10: "has an expired certificate or CA certificate; renew it",
    26: "has a certificate whose extendedKeyUsage must include serverAuth and clientAuth",
}
"""What is wrong with the other end's certificate, by OpenSSL's code (X509_V_ERR_…). Each text continues a sentence that
begins with the name of the other end."""

_ALERT_TEXTS = {
    "UNKNOWN_CA": "rejected our certificate: not signed by the CA in its --tls-ca",
    "DECRYPT_ERROR": "rejected our certificate: not signed by the CA in its --tls-ca",
    "CERTIFICATE_EXPIRED": "rejected our certificate: the certificate or its CA is expired or not valid yet",
    "CERTIFICATE_REQUIRED": "requires a client certificate; specify --tls-cert and --tls-key",
    "BAD_CERTIFICATE": "rejected our certificate: its subjectAltName must include the address used",
    "UNSUPPORTED_CERTIFICATE": "rejected our certificate: extendedKeyUsage must include serverAuth and clientAuth",
    "PROTOCOL_VERSION": "uses an incompatible TLS version",
}
"""What the other end complains about, by the last part of OpenSSL's name for its alert (RFC 8446, 6.2)."""


def client_options(server: ssl.SSLContext) -> str:
    """Return the options that a client of this server needs."""
    return "--tls-cert, --tls-key and --tls-ca" if server.verify_mode == ssl.CERT_REQUIRED else "--tls-ca"


def refusal(error: ssl.SSLError, host: str | None) -> TlsRefused:
    """Return why the handshake with the other end failed.

    `host` is the host that this end has dialled, or None if the other end has dialled.
    """
    reason = error.reason or ""
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code in (62, 64):
            return TlsRefused(
                f"has a certificate that is not valid for {host}; its subjectAltName must include that host"
            )
        text = _VERIFY_TEXTS.get(
            error.verify_code, f"has a certificate that failed verification: {error.verify_message}"
        )
        return TlsRefused(text)
    if "ALERT" in reason:
        for end, text in _ALERT_TEXTS.items():
            if reason.endswith(f"ALERT_{end}"):
                return TlsRefused(text)
        return TlsRefused(f"aborted the TLS handshake: {_words(reason.partition('ALERT_')[2] or reason)}")
    if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
        return TlsRefused(
            "presented no certificate; it needs --tls-cert and --tls-key, unless daemons use --tls-clients optional"
        )
    if reason in ("UNSUPPORTED_PROTOCOL", "WRONG_SSL_VERSION", "NO_PROTOCOLS_AVAILABLE"):
        return TlsRefused("uses an incompatible TLS version")
    return TlsRefused(f"caused a TLS protocol error: {_words(reason) or error}")


def _words(reason: str) -> str:
    return reason.replace("_", " ").lower()
