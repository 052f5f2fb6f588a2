"""Decodes a request's query and body into the types of its operation. It refuses whatever it would have to ignore."""

from __future__ import annotations

import codecs
import json
import re
from functools import cache
from urllib.parse import unquote_to_bytes

import msgspec
from starlette.requests import ClientDisconnect

import raftkv
from raftkv.http.exchange import COPIES, Request
from raftkv.http.limits import BODY_STRINGS_MAX, TXN_BODY_BYTES_MAX
from raftkv.http.messages import Input, Key, KeyQuery, Limit, Step
from raftkv.http.operations import Operation
from raftkv.http.problems import Problem
from raftkv.protocol.limits import TXN_KEYS_MAX, VALUE_BYTES_MAX
from raftkv.protocol.transport.holdings import add_piece

_STRAY_PERCENT = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_INTEGER = re.compile(rb"-?\d{1,30}")
_FLAGS = {b"true": True, b"1": True, b"false": False, b"0": False}
_PRECONDITIONS = frozenset([b"if-match", b"if-none-match"])
_UNSUPPORTED = frozenset([b"if-unmodified-since", b"content-range"])
_CODINGS = ((b"content-encoding", b"identity"), (b"transfer-encoding", b"chunked"))


def decode_query(request: Request, operation: Operation) -> Input:
    """The path is decoded anew, because the router's is text, in which invalid UTF-8 was replaced."""
    path, query, kinds = _unquote(request.scope["raw_path"]), request.scope["query_string"], _kinds(operation.query)
    given: dict[str, bytes | str | int] = {}
    if operation.has_key and len(path) > len(operation.path):
        given["key"] = key = path[len(operation.path) + 1 :]
        if not query and issubclass(operation.query, KeyQuery):
            return operation.query(key)
    for parameter in filter(None, query.replace(b"+", b" ").split(b"&")):
        raw_name, equals, raw_value = parameter.partition(b"=")
        name, value = _unquote(raw_name).decode(errors="replace"), _unquote(raw_value)
        if name not in kinds:
            raise _bad(f"unknown parameter {name!r}; {operation.path} takes {', '.join(kinds) or 'none'}")
        if name in given:
            raise _bad(f"{name} is specified twice")
        if kinds[name] is bool and (not equals or value.lower() in _FLAGS):
            given[name] = not equals or _FLAGS[value.lower()]
        elif kinds[name] in (Limit, Step) and _INTEGER.fullmatch(value):
            given[name] = int(value)
        else:
            given[name] = value if kinds[name] in (Key, Key | None) else value.decode(errors="replace")
    if operation.has_key and "key" not in given:
        raise _bad(f"the key is missing; use {operation.path}/KEY or {operation.path}?key=KEY")
    try:
        return msgspec.convert(given, operation.query)
    except msgspec.ValidationError as error:
        raise _bad(f"invalid parameter: {error}") from None


async def decode_body(request: Request, operation: Operation) -> Input | bytes:
    """Read the whole body, even if there should be none: a write must not begin before its request is complete."""
    if names := request.fields.keys() & (_UNSUPPORTED if operation.is_conditional else _UNSUPPORTED | _PRECONDITIONS):
        raise _bad(f"{operation.method} {operation.path} doesn't support the header {min(names).decode().title()}")
    for name, plain in _CODINGS:
        if request.fields.get(name, plain).lower() != plain:
            raise _bad(f"{name.decode().title()} can only be {plain.decode()}; send the body uncompressed")
    most = 0 if operation.body is None else VALUE_BYTES_MAX if operation.body is bytes else TXN_BODY_BYTES_MAX
    size = int(request.fields.get(b"content-length", b"").lstrip(b"0") or 0)
    parts: list[bytes] = []  # many growing buffers would fragment the heap
    received, has_more = 0, True
    while has_more and size <= most:  # `request.stream` would cost a tenth of a small put
        part = await request.receive()
        if part["type"] == "http.disconnect":
            raise ClientDisconnect
        add_piece(parts, part["body"])
        size = received = received + len(part["body"])
        has_more = part["more_body"]
        request.hold(size)
    if size > most and not most:
        raise _bad(f"{operation.method} {operation.path} takes no body; put its parameters into the URL")
    if size > most:
        raise raftkv.TooLarge("the body", most)
    if operation.body is None or not issubclass(operation.body, Input):
        return b"".join(parts)
    request.hold(COPIES * size)
    body = b"".join(parts)
    parts.clear()
    _check_strings(body)
    try:
        text = memoryview(body)[len(codecs.BOM_UTF8) * body.startswith(codecs.BOM_UTF8) :]
        decoded = msgspec.json.decode(text, type=operation.body)
        json.loads(str(text, "latin-1"), object_pairs_hook=_refuse_repeated_members)  # UTF-8 may take 4 bytes per byte
        return decoded
    except RecursionError:
        raise _bad("invalid body: the JSON is nested too deeply") from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        is_not_utf8 = isinstance(error, UnicodeDecodeError) or b"\0" in body[:4]
        raise _bad(f"invalid body: {'the JSON must be encoded as UTF-8' if is_not_utf8 else error}") from None


def _check_strings(body: bytes) -> None:
    """msgspec checks a list's length only after decoding it. Each valid element has a string, so this bounds them."""
    quotes = body.count(b'"')
    if quotes > 2 * BODY_STRINGS_MAX and b"\\" in body:
        quotes -= body.replace(b"\\\\", b"").count(b'\\"')
    if quotes > 2 * BODY_STRINGS_MAX:
        advice = f"a transaction can have {TXN_KEYS_MAX} conditions, and as many operations"
        raise raftkv.TooLarge("the number of names and strings in the body", BODY_STRINGS_MAX, advice=advice)


def _refuse_repeated_members(members: list[tuple[str, object]]) -> None:
    """msgspec keeps the last one, which could drop a transaction's conditions."""
    names = set()
    for name, _ in members:
        if name in names:
            raise _bad(f"invalid body: an object has the member {name!r} twice")
        names.add(name)


@cache
def _kinds(query: type[Input]) -> dict[str, object]:
    return {field.name: field.type for field in msgspec.structs.fields(query)}


def _unquote(text: bytes) -> bytes:
    if b"%" not in text:
        return text
    if _STRAY_PERCENT.search(text):
        raise _bad("the URL has a % without two hexadecimal digits; write a percent sign as %25")
    return unquote_to_bytes(text)


def _bad(detail: str) -> Problem:
    return Problem("bad_request", detail)
