"""The TLS contexts of daemons and clients, and explanations of handshake failures. `tls_policy` configures them.

Each side presents a certificate and verifies the other's against the root or intermediate CAs in one file. With
`--tls-clients optional` a client may present none. The connecting side also checks the certificate's subjectAltName
against the host it connected to.
"""

from __future__ import annotations

import ssl
from dataclasses import dataclass

from raftkv.protocol.errors import TlsRefused
from raftkv.protocol.security.certificates import Expiry
from raftkv.protocol.security.pem_files import BadTls as BadTls
from raftkv.protocol.security.pem_files import PemSource, read_tls_files
from raftkv.protocol.security.tls_policy import new_server_context, reason_text
from raftkv.protocol.security.tls_reloading import Contexts, Files, TlsReloader


@dataclass(frozen=True, slots=True)
class Tls:
    """The TLS contexts of a process that both accepts connections and dials. Both follow their files."""

    server: ssl.SSLContext
    client: ssl.SSLContext
    reloader: TlsReloader

    @classmethod
    def load(cls, cert: str, key: str, ca: str, *, clients_optional: bool = False) -> Tls:
        """Make both contexts. The arguments are paths of PEM files. Raise BadTls."""
        first = Contexts(Files(*read_tls_files(cert, key, ca)), clients_optional)
        assert first.server is not None
        return cls(first.server, first.client, TlsReloader(first))

    @property
    def expiry(self) -> Expiry | None:
        """When the certificate in use expires; None if the dates could not be read."""
        return self.reloader.current.expiry


def server_context(
    cert: PemSource | None, key: PemSource | None, ca: PemSource, *, clients_optional: bool = False
) -> ssl.SSLContext:
    """Make a context for `Server.listen` that doesn't follow its files. Raise BadTls."""
    return new_server_context(ssl.SSLContext, cert, key, ca, clients_optional)


def client_context(cert: PemSource | None, key: PemSource | None, ca: PemSource) -> ssl.SSLContext:
    """Return a client-side TLS context, for `RaftKV(…, ssl=…)`.

    The arguments are paths of PEM files. `cert` and `key` may be None if the daemons run with `--tls-clients optional`.
    Raise BadTls if a file can't be used.

    RaftKV's clients reload the files when they change, unless the program has modified the context.
    """
    return TlsReloader(Contexts(Files(*read_tls_files(cert, key, ca)), None)).current.client


# What went wrong -------------------------------------------------------------------------------------

SPEAKS_TLS = "requires TLS; specify {options}"
"""What a server with TLS answers to a client without."""
SPEAKS_NO_TLS = "does not use TLS; omit the --tls-* options, or restart it with --tls-mode accept and a certificate"
"""What a client with TLS says of a server without."""
CAME_WITHOUT_TLS = "does not use TLS; it needs {options}, and if it is a daemon, --tls-mode dial or require"
"""What a server with TLS says in its log of a client without."""

UNKNOWN_CA = (7, 18, 19, 20, 21)
WRONG_HOST = (62, 64)
_VERIFY_TEXTS = {
    **dict.fromkeys(UNKNOWN_CA, "has a certificate that is not signed by the CA in --tls-ca"),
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
        if error.verify_code in WRONG_HOST:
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
        return TlsRefused(f"aborted the TLS handshake: {reason_text(reason.partition('ALERT_')[2] or reason)}")
    if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
        return TlsRefused(
            "presented no certificate; it needs --tls-cert and --tls-key, unless daemons use --tls-clients optional"
        )
    if reason in ("UNSUPPORTED_PROTOCOL", "WRONG_SSL_VERSION", "NO_PROTOCOLS_AVAILABLE"):
        return TlsRefused("uses an incompatible TLS version")
    return TlsRefused(f"caused a TLS protocol error: {reason_text(reason) or error}")
