"""Watch tokens and state files. An input is tried as it is, and as the payload of tokens with a valid checksum."""

import zlib
from contextlib import suppress

import msgpack

from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.kv.watch_state import StateFile
from raftkv.client.watch.cursors import COMPRESSED, PLAIN, Cursor, Scope, _text, covers_once, decode_token, encode_token
from raftkv.protocol.errors import BadRequest
from raftkv.protocol.limits import SHARDS_MAX
from tests.fuzz.mutations import MSGPACK

INSTRUMENTED = ("client.watch.cursors", "cli.kv.watch_state")
CODEC = MSGPACK
STATE_FILE = StateFile("never-opened")


def seeds():
    scope = Scope(b"c" * 16, 7)
    for cursors in ({}, {1: Cursor(5, 2, 0b11, {1: 9}), 2: Cursor(awaited={2: 3})}, {1: Cursor(1, 1, 1 << 3000)}):
        payload = msgpack.packb([*scope, [[gid, *cursor.to_wire()] for gid, cursor in cursors.items()]])
        yield from (payload, zlib.compress(payload))
        for encoding in ("ascii", "utf-8-sig", "utf-16"):
            yield f"{encode_token(scope, cursors)}\r\n".encode(encoding)


def check(token):
    try:
        scope, cursors = decode_token(token)
    except BadRequest:
        return None
    assert (type(scope.cluster_id), type(scope.filter_crc)) == (bytes, int)
    assert all(cursor.covered.bit_length() <= SHARDS_MAX for cursor in cursors.values())
    assert decode_token(encode_token(scope, cursors)) == (scope, cursors)
    covers_once(cursors, 0b111)
    return scope, cursors


def run(data):
    with suppress(LocalFailure):
        decoded = check(STATE_FILE._parse(data))
        assert decoded
        return decoded
    return check(data.decode(errors="surrogateescape")) or check(PLAIN + _text(data)) or check(COMPRESSED + _text(data))
