"""Turns errors into problem details (RFC 9457). Only the statuses 500 and 504 leave a write's outcome unknown."""

from __future__ import annotations

import logging
from http import HTTPStatus

import msgspec

import raftkv
from raftkv.http.messages import Data, ProblemDetails

log = logging.getLogger("raftkv.http")

MEDIA_TYPE = "application/problem+json"
STATUSES = {
    "bad_request": 400,
    "not_authenticated": 401,
    "denied": 403,
    "browser_refused": 403,
    "unknown_host": 403,
    "not_found": 404,
    "no_such_route": 404,
    "method_not_allowed": 405,
    "too_slow": 408,
    "conflict": 409,
    "wrong_type": 409,
    "bad_counter": 409,
    "condition_failed": 412,
    "too_large": 413,
    "head_too_large": 431,
    "bug": 500,
    "busy": 503,
    "unavailable": 503,
    "outcome_unknown": 504,
}
"""By `code`, which programs rely on."""
DETAIL_CHARS_MAX = 2_000
OF_PROXY = "a proxy that has its own login must remove the header Authorization, or replace it"
NO_LOGIN = (
    "the user name or secret is missing, wrong or revoked; send them with Basic authentication (curl --user); "
    f"{OF_PROXY}"
)

_CODES: tuple[tuple[type[Exception] | tuple[type[Exception], ...], str], ...] = (
    (raftkv.Denied, "denied"),
    (raftkv.TooLarge, "too_large"),
    (raftkv.BadRequest, "bad_request"),
    (raftkv.WrongType, "wrong_type"),
    (raftkv.BadCounter, "bad_counter"),
    ((raftkv.Conflict, raftkv.Aborted), "conflict"),
    ((raftkv.Busy, raftkv.Locked), "busy"),
    (raftkv.RaftKVError, "unavailable"),
)


class Problem(Exception):
    """The reply to a request that has failed."""

    def __init__(
        self,
        code: str,
        detail: str,
        *,
        version: int | None = None,
        condition: int | None = None,
        key: Data | None = None,
        txid: str | None = None,
    ) -> None:
        super().__init__(detail)
        status = self.status = STATUSES[code]
        detail = detail if len(detail) <= DETAIL_CHARS_MAX else detail[:DETAIL_CHARS_MAX] + "…"  # it may quote input
        title = HTTPStatus(status).phrase
        self.details = ProblemDetails("about:blank", title, status, code, detail, version, condition, key, txid)
        self.headers = {401: {"www-authenticate": 'Basic realm="raftkv"'}, 503: {"retry-after": "1"}}.get(status, {})

    def encode(self) -> bytes:
        return msgspec.json.encode(self.details) + b"\n"


def problem_of(error: Exception, *, is_write: bool) -> Problem:
    if isinstance(error, Problem):
        return error
    if not isinstance(error, raftkv.RaftKVError):
        log.error("a request failed with %r; please report this bug", error, exc_info=log.isEnabledFor(logging.DEBUG))
        return Problem("bug", f"the gateway failed with {type(error).__name__}; a write may have been applied")
    if is_write and (not error.definite or isinstance(error, raftkv.Expired)):
        txid = error.txid.hex() if isinstance(error, raftkv.CommitUnknown) else None
        return Problem("outcome_unknown", str(error), txid=txid)
    if isinstance(error, raftkv.TlsRequired):
        return Problem("unavailable", f"{error.reason}; start the gateway with --tls-ca, or with --insecure")
    if isinstance(error, raftkv.NotAuthenticated):
        return Problem("not_authenticated", NO_LOGIN)
    return Problem(next(code for kind, code in _CODES if isinstance(error, kind)), str(error))
