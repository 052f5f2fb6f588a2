"""The one definition of the TLS policy: the protocol version, the trusted CAs, and the check of the host name.

Every context is created here, so that no Python release's defaults decide what is accepted. For example, those of 3.13
refuse the CA of a plain `openssl req -x509`, and the CAs of older Kubernetes clusters.

This module never prompts for a passphrase, and never trusts the system's CAs. One-shot commands import it, so it avoids
slow imports, even `ssl`: the caller supplies the class of the context.
"""

from __future__ import annotations

from _ssl import CERT_OPTIONAL, CERT_REQUIRED, PROTOCOL_TLS_CLIENT, PROTOCOL_TLS_SERVER, VERIFY_X509_PARTIAL_CHAIN

from raftkv.protocol.runtime.signal_errors import Suppress
from raftkv.protocol.security.pem_files import BadTls, PemFile, PemSource, read_pem, read_tls_files

TYPE_CHECKING = False
if TYPE_CHECKING:
    import ssl
    from ssl import SSLError
else:
    from _ssl import SSLError

TLS_1_2, TLS_1_3 = 0x0303, 0x0304
"""The protocol's own version numbers. `_ssl` has only private names for them, which any Python release may change."""


def new_client_context(
    context_class: type[ssl.SSLContext], cert: PemSource | None, key: PemSource | None, ca: PemSource
) -> ssl.SSLContext:
    """Return a context that requires a server certificate whose subjectAltName has the host. Raise BadTls."""
    context = _new_context(context_class, PROTOCOL_TLS_CLIENT, cert, key, ca)
    context.hostname_checks_common_name = False
    return context


def new_server_context(
    context_class: type[ssl.SSLContext],
    cert: PemSource | None,
    key: PemSource | None,
    ca: PemSource,
    clients_optional: bool,
) -> ssl.SSLContext:
    """Return a context that verifies client certificates, and requires one unless `clients_optional`. Raise BadTls."""
    context = _new_context(context_class, PROTOCOL_TLS_SERVER, cert, key, ca)
    context.verify_mode = CERT_OPTIONAL if clients_optional else CERT_REQUIRED  # type: ignore[assignment]
    context.num_tickets = 0  # tickets are for resuming sessions, which nobody does
    return context


def new_https_context(
    context_class: type[ssl.SSLContext], cert: PemFile, key: PemFile, options: tuple[str, str]
) -> ssl.SSLContext:
    """Return a context for a listener whose clients aren't RaftKV's, and present no certificates. Raise BadTls."""
    context = _blank_context(context_class, PROTOCOL_TLS_SERVER, TLS_1_2)
    load_certificate(context, cert, key, options)
    return context


def new_foreign_client_context(
    context_class: type[ssl.SSLContext], ca: PemSource | None, option: str
) -> ssl.SSLContext:
    """Return a context for a server that isn't RaftKV's. `option` names the file `ca` in errors. Raise BadTls."""
    context = _blank_context(context_class, PROTOCOL_TLS_CLIENT, TLS_1_2)
    if ca is not None:
        _trust(context, read_pem(ca, option), option)
    return context


def _new_context(
    context_class: type[ssl.SSLContext], protocol: int, cert: PemSource | None, key: PemSource | None, ca: PemSource
) -> ssl.SSLContext:
    """Return a context with the settings that a cluster's clients and servers share. Raise BadTls."""
    if (cert is None) != (key is None):
        raise BadTls("--tls-cert and --tls-key must be given together")
    cert, key, ca = read_tls_files(cert, key, ca)
    context = _blank_context(context_class, protocol, TLS_1_3)
    if cert is not None and key is not None:
        load_certificate(context, cert, key, ("--tls-cert", "--tls-key"))
    _trust(context, ca, "--tls-ca")
    return context


def _blank_context(context_class: type[ssl.SSLContext], protocol: int, version_min: int) -> ssl.SSLContext:
    context = context_class(protocol)
    context.minimum_version = version_min  # type: ignore[assignment]
    # A listed intermediate CA is trusted by itself: with its root, all that the root vouches for would come in.
    context.verify_flags |= VERIFY_X509_PARTIAL_CHAIN
    return context


def load_certificate(context: ssl.SSLContext, cert: PemFile, key: PemFile, options: tuple[str, str]) -> None:
    """Raise BadTls. `options` name the two files in errors."""
    cert_option, key_option = options
    is_encrypted = False

    def no_passphrase() -> str:
        nonlocal is_encrypted
        is_encrypted = True
        return ""

    try:
        cert.pass_to(lambda chain: key.pass_to(lambda path: context.load_cert_chain(chain, path, no_passphrase)))
    except SSLError as error:
        reason = getattr(error, "reason", None) or str(error)
        _trust(type(context)(context.protocol), cert, cert_option)
        if reason in _MISMATCHES:
            problem = f"the key does not match the certificate in {cert_option} {cert}"
            raise BadTls(f"{key_option} {key}: {problem}") from None
        if is_encrypted:
            raise BadTls(f"{key_option} {key}: the key is encrypted; decrypt it with `openssl pkey`") from None
        if reason in _WEAK:
            raise BadTls(f"{cert_option} {cert}: too weak for OpenSSL ({reason_text(reason)})") from None
        problem = _MALFORMED if b"PRIVATE KEY-----" in key.data else "the file contains no PEM private key"
        raise BadTls(f"{key_option} {key}: {problem}") from None


_MALFORMED = "the file has a malformed PEM block; check that it is complete, unindented, and has its line breaks"
_MISMATCHES = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")
_WEAK = ("EE_KEY_TOO_SMALL", "CA_KEY_TOO_SMALL", "CA_MD_TOO_WEAK")


def _trust(context: ssl.SSLContext, file: PemFile, option: str) -> None:
    """Have the context trust the certificates in a file. Raise BadTls if there is none, or one is malformed."""
    with Suppress(SSLError):
        file.pass_to(context.load_verify_locations)
        if context.cert_store_stats()["x509"] > 0:  # 0: revocation lists only
            return
    problem = _MALFORMED if b"CERTIFICATE-----" in file.data else "the file contains no PEM certificate"
    raise BadTls(f"{option} {file}: {problem}") from None


def reason_text(reason: str) -> str:
    """Convert OpenSSL's name of an error to text."""
    return reason.replace("_", " ").lower()
