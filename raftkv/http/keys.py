"""The handlers for one key, with the preconditions of RFC 9110, section 13. A key's entity tag is its version.

A proxy that compresses a reply turns the tag "5" into W/"5" or "5-gzip", and nginx does so despite `no-transform`. Such
a tag still names exactly one version, so it matches in If-Match too, where the RFC demands a strong comparison.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from typing import NamedTuple, TypeVar

from starlette.responses import Response

import raftkv
from raftkv.http.exchange import Request, json_reply, ttl_s_of
from raftkv.http.messages import Counter, IncrQuery, KeyQuery, PutQuery, Written
from raftkv.http.problems import Problem

T = TypeVar("T")

ATTEMPTS_MAX = 100
_TAG = re.compile(rb'[ \t,]*(?:(?:W/)?"([^"]*)"|(\d+))[ \t]*(?:,[ \t,]*|\Z)')
"""Quotes are optional around a number, because shells remove them."""
_VERSION = re.compile(rb"([1-9]\d{0,17})(?:-(?:gzip|deflate|br|zstd))?")


class Tags(NamedTuple):
    """The value of If-Match or If-None-Match. No tag matches version 0, which stands for a missing key."""

    versions: frozenset[int]
    is_any: bool = False

    def match(self, version: int) -> bool:
        return version in self.versions or (self.is_any and version > 0)


async def get(request: Request, query: KeyQuery) -> Response:
    """Return the value's exact bytes."""
    required, excluded = _tags(request, b"if-match"), _tags(request, b"if-none-match")
    found = await request.kv.get(query.key)
    if found is None:
        raise _not_found()
    if required is not None and not required.match(found.version):
        raise _failed(found.version)
    headers = _version_headers(found.version)
    if found.ttl_s is not None:
        headers["raftkv-ttl"] = f"{found.ttl_s:.3f}"
    if excluded is not None and excluded.match(found.version):
        return Response(None, 304, headers)
    return Response(found.value, 200, headers, "application/octet-stream")


async def put(request: Request, query: PutQuery, value: bytes) -> Response:
    """Store the body as the key's value. Without `ttl` or `keep_ttl`, the key no longer expires."""
    kv, ttl_s = request.kv, ttl_s_of(query.ttl, query.keep_ttl)
    return _written(
        await _write(request, lambda at: kv.put(query.key, value, if_version=at, ttl_s=ttl_s, keep_ttl=query.keep_ttl))
    )


async def append(request: Request, query: KeyQuery, suffix: bytes) -> Response:
    """Append the body to the key's value. The key keeps its TTL, and a missing one is created."""
    return _written(await _write(request, lambda at: request.kv.append(query.key, suffix, if_version=at)))


async def delete(request: Request, query: KeyQuery) -> Response:
    """Delete the key."""
    if not await _write(request, lambda at: request.kv.delete(query.key, if_version=at)):
        raise _not_found()
    return Response(None, 204)


async def incr(request: Request, query: IncrQuery) -> Response:
    """Add to a 64-bit counter. `ttl` applies if the key is created, and `max_ttl` caps the TTL in any case."""
    total = await request.kv.incr(query.key, query.by, ttl_s=ttl_s_of(query.ttl), max_ttl_s=ttl_s_of(query.max_ttl))
    return json_reply(Counter(total))


async def _write(request: Request, write: Callable[[int | None], Awaitable[T]]) -> T:
    """Call `write` with an `if_version` that satisfies the request's preconditions.

    The cluster compares only one version. For `If-Match: *` or a list, a mismatch tells which one to try next.
    """
    required, excluded = _tags(request, b"if-match"), _tags(request, b"if-none-match")
    if required is None and excluded is None:
        return await write(None)

    def is_allowed(version: int) -> bool:
        return (required is None or required.match(version)) and not (excluded is not None and excluded.match(version))

    guesses = [*(required.versions if required else ()), 0, max(excluded.versions if excluded else (), default=0) + 1]
    version = next(filter(is_allowed, guesses), None)
    if version is None:
        detail = "no version can match the condition; send an ETag as it was received, or `If-None-Match: *` to create"
        raise Problem("condition_failed", detail)
    for _ in range(ATTEMPTS_MAX):
        try:
            return await write(version)
        except raftkv.VersionMismatch as mismatch:
            version = mismatch.version
        if not is_allowed(version):
            raise _failed(version)
    raise Problem("conflict", "other clients keep changing the key; nothing was written; retry, or use a transaction")


def _tags(request: Request, name: bytes) -> Tags | None:
    text = request.fields.get(name)
    if text is None:
        return None
    if text == b"*":
        return Tags(frozenset(), is_any=True)
    versions, at = set(), 0
    while (tag := _TAG.match(text, at)) is not None:
        if version := _VERSION.fullmatch(tag[1] or tag[2] or b""):
            versions.add(int(version[1]))
        elif name == b"if-none-match" and request.method not in ("GET", "HEAD"):
            break  # ignoring the tag, which is often a * in quotes, would make the write unconditional
        at = tag.end()
    if not text or at < len(text):
        raise Problem("bad_request", f'{name.decode().title()} must be * without quotes, or versions, such as "17"')
    return Tags(frozenset(versions))


def _written(version: int) -> Response:
    return json_reply(Written(version), _version_headers(version))


def _version_headers(version: int) -> dict[str, str]:
    """Some proxies drop an ETag."""
    return {"etag": f'"{version}"', "raftkv-version": str(version)}


def _failed(version: int) -> Problem:
    return Problem("condition_failed", str(raftkv.VersionMismatch(version)), version=version)


def _not_found() -> Problem:
    return Problem("not_found", "the key does not exist")
