"""Says why a request to an object store failed, who refused it, what can help, and whether to retry.

obstore has the details only in the text of its errors. A message must never quote that text whole, because a reply may
repeat the request with its credentials.
"""

from __future__ import annotations

import html
import os
import re
from typing import NamedTuple
from urllib.parse import urlsplit

from obstore.exceptions import InvalidPathError

from raftkv.backup.errors import OTHER_STORES
from raftkv.backup.settings import Settings
from raftkv.backup.variables import quoted


class Panic(Exception):
    """obstore has panicked, because it couldn't build a request."""


class Failure(NamedTuple):
    reason: str
    advice: str = ""
    is_transient: bool = False

    def __str__(self) -> str:
        return ": ".join(filter(None, (self.reason, self.advice)))


_CHECK_ENDPOINT = "check AWS_ENDPOINT_URL"
NO_STORE = Failure("the endpoint answers like a web site, not like an S3 store", f"{_CHECK_ENDPOINT} and its port")
_CODES = {
    "NoSuchBucket": Failure("the bucket doesn't exist", "create it, or check its name and AWS_ENDPOINT_URL"),
    "InvalidAccessKeyId": Failure("the store doesn't know the access key from {}", "check it, and AWS_ENDPOINT_URL"),
    "SignatureDoesNotMatch": Failure(
        "the store rejects the secret key from {}", "check it, and that no proxy changes the requests"
    ),
    "ExpiredToken": Failure("the credentials from {} have expired", "renew them"),
    "InvalidToken": Failure("the store rejects the session token from {}", "it must belong to the access key"),
    "RequestTimeTooSkewed": Failure("the store's clock and this machine's differ too much", "correct the wrong one"),
    "AuthorizationHeaderMalformed": Failure("the store rejects the region or the access key", "check AWS_REGION"),
}
_TRUST = "set SSL_CERT_FILE to the certificate of its CA"
_SIGNS = {
    "redirect without LOCATION": Failure("the bucket is in another region", "check AWS_REGION"),
    "UnknownIssuer|BadSignature": Failure("the TLS certificate is from an unknown CA", _TRUST),
    "NotValidForName": Failure("the TLS certificate is for another host name", "use a name that it lists"),
    r"InvalidCertificate\(\s*(Expired|NotValidYet)": Failure(
        "the TLS certificate has expired, or is not valid yet", "renew it, or correct this machine's clock"
    ),
    "CaUsedAsEndEntity": Failure("the TLS certificate is that of a CA", "give the server one without CA:TRUE"),
    "InvalidCertificate": Failure("the TLS certificate is invalid", "replace it on the server"),
    "InvalidContentType": Failure("the server doesn't speak TLS", "check the port, or use http://"),
    "HTTP request (to an|was sent to) HTTPS": Failure("the server expects TLS", "use https://"),
    "ProxyAuthRequired|status code: 407": Failure(
        "the proxy requires authentication (407)", "check USER:PASSWORD@ in its URL"
    ),
}
_PERMISSIONS = {
    "list": "s3:ListBucket",
    "read": "s3:GetObject and s3:ListBucket",  # without the second, Amazon S3 refuses to say that an object is missing
    "write": "s3:PutObject",
    "delete": "s3:DeleteObject",
}
_DAMAGED_IN_TRANSIT = {
    "RequestTimeout",
    "IncompleteBody",
    "BadDigest",
    "XAmzContentSHA256Mismatch",
    "XAmzContentChecksumMismatch",
    "InvalidPart",
}
_TRANSIENT_STATUSES = {408, 409, 429}


class _Reply(NamedTuple):
    """What a server answered. `status` is 0 if it didn't, or if it refused a part of a bulk delete."""

    status: int
    code: str
    message: str

    @property
    def is_transient(self) -> bool:
        is_overloaded = (self.status >= 500 and self.status != 501) or self.code in ("SlowDown", "InternalError")
        return is_overloaded or self.status in _TRANSIENT_STATUSES or self.code in _DAMAGED_IN_TRANSIT

    def __str__(self) -> str:
        return quoted(" ".join(filter(None, (str(self.status or ""), self.code, self.message))))


def explain(error: Exception, verb: str, settings: Settings, has_succeeded: bool) -> Failure:
    """`verb` is a key of _PERMISSIONS. `has_succeeded` says whether any request with these settings has."""
    text = str(error)
    if settings.credentials and settings.credentials.problem:  # they have worked before
        return Failure(settings.credentials.problem, is_transient=True)
    if isinstance(error, Panic):
        return Failure("obstore can't build the request", "check the AWS_* environment variables")
    reply = _reply_in(text)
    if reply.code or (reply.status == 403 and not reply.message and not is_web_page(text)):  # HEAD has no body
        return _of_store(reply, verb, settings.origin)
    if isinstance(error, NotImplementedError):
        return Failure(quoted(text))
    failure = _of_transport(text, reply, verb, has_succeeded)
    return failure._replace(advice="; ".join(filter(None, (failure.advice, _proxy_advice(text)))))


def is_web_page(text: str) -> bool:
    return bool(re.search("<html|<!doctype html", text, re.IGNORECASE))


def is_about_checksum(error: Exception) -> bool:
    """Whether the store refused a request because it has a checksum header, or because it has none."""
    reply = _reply_in(str(error))
    return reply.status == 400 and not reply.is_transient and bool(re.search("(?i)content-?md5|checksum", str(reply)))


def is_about_a_name(error: Exception) -> bool:
    """Whether a listing has a name that obstore can't represent."""
    return isinstance(error, InvalidPathError) or "InvalidCharRef" in str(error)


def is_beyond_end(error: Exception) -> bool:
    """Whether the requested range starts at or after the end of the object."""
    return _reply_in(str(error)).status == 416


def _reply_in(text: str) -> _Reply:
    message = _search(r"<Message>([^<]*)<", text) or _search(r"failed for key .*?: (.*) \(code: ", text)
    body = _search(r"status code: \d{3}[^:\n]*: ([^<\n]+)", text)
    status, code = int(_search(r"status code: (\d{3})", text) or 0), _search(r"(?:<Code>|\(code: )([\w.]+)", text)
    return _Reply(status, code, html.unescape(message or body).strip())


def _of_store(reply: _Reply, verb: str, origin: str) -> Failure:
    if known := _CODES.get(reply.code):
        return Failure(f"{known.reason.format(origin)} ({reply})", known.advice)
    if reply.code in ("AccessDenied", ""):
        needed = "access to the bucket's KMS key" if "kms" in reply.message.lower() else _PERMISSIONS[verb]
        return Failure(f"access is denied ({reply})", f"check that the credentials from {origin} have {needed}")
    if reply.code == "SlowDown" or reply.status == 429:
        return Failure("the store is throttling requests", is_transient=True)
    if reply.code == "NotImplemented" and verb == "write":
        return Failure(f"the store lacks a feature, probably conditional writes ({reply}). {OTHER_STORES}")
    is_gone = reply.status == 404 and verb == "write"  # an upload that was completed without a reply
    return Failure(f"the store replied {reply}", is_transient=reply.is_transient or is_gone)


def _of_transport(text: str, reply: _Reply, verb: str, has_succeeded: bool) -> Failure:
    """Explain a failure that is no error reply of S3."""
    for sign, failure in _SIGNS.items():
        if re.search(sign, text):
            return failure
    if reply.is_transient or (reply.status == 404 and verb == "write" and has_succeeded):
        return Failure(f"the server replied {reply}", is_transient=True)
    if reply.status:
        reason = f"the server replied {reply}, {'with a web page' if is_web_page(text) else 'which is no S3 error'}"
        return Failure(reason, f"{_CHECK_ENDPOINT}, and any gateway in front of the store")
    if not has_succeeded and "InvalidListResponse" in text:
        return NO_STORE
    if "HttpError" not in text:
        return Failure(quoted(text), is_transient=True)
    reason = quoted(_search(r'(?:message|error): "([^"]+)"', text) or "the connection failed")
    reason = "the request timed out" if "kind: Timeout" in text else reason
    if "TunnelUnsuccessful" in text:
        return Failure("the proxy refused to connect to the server", "check the proxy's rules and log", True)
    if "ConnectFailed" in text:
        return Failure(f"the proxy is unreachable: {reason}", "check its address", True)
    if has_succeeded:
        return Failure(reason, is_transient=True)
    may_be_tls = " http://" in text and not re.search("kind: (Connect|Timeout),", text)
    return Failure(
        reason, f"{_CHECK_ENDPOINT}{', which may need https://,' if may_be_tls else ''} and the network", True
    )


def _proxy_advice(text: str) -> str:
    """Name the proxy that may have failed. Without TLS, its errors look like those of the server."""
    from urllib.request import proxy_bypass

    url = urlsplit(_search(r"performing [A-Z]+ (http\S+)", text) or "https://")
    names = [each for name in (f"{url.scheme}_proxy", "all_proxy") for each in (name.upper(), name)]
    variable, host = next(filter(os.environ.get, names), ""), url.hostname or "the server"
    is_suspect = re.search("ConnectFailed|Tunnel|ProxyAuth", text) or (url.scheme == "http" and not proxy_bypass(host))
    return f"{variable} sets a proxy, which NO_PROXY can bypass for {host}" if variable and is_suspect else ""


def _search(pattern: str, text: str) -> str:
    found = re.search(pattern, text)
    return found[1] if found else ""
