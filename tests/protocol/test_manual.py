"""The frames, numbers, test vectors and example bytes in docs/reference/protocol.md match the code."""

from __future__ import annotations

import ast
import re
from binascii import crc_hqx
from typing import Any

import msgpack

from raftkv.client import settings
from raftkv.client.rpc import direct, retry, routing
from raftkv.machines.codec import GROUP_COMMANDS
from raftkv.machines.rules import refuse
from raftkv.machines.sessions import SESSION_LIFETIME_MS, SESSION_REPLIES_MAX
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.slots import SLOTS, shard_of, slot_of
from raftkv.protocol import errors, limits, messages
from raftkv.protocol.credentials import Claim, decode_claim, hash_secret
from raftkv.protocol.frames import FrameParser
from raftkv.protocol.messages import Verb
from raftkv.protocol.replies.config import ConfigReply
from raftkv.protocol.request_codec import encode
from raftkv.protocol.requests.cluster import GetConfig
from raftkv.protocol.requests.commands import WriteRequest
from raftkv.protocol.requests.reads import FOLLOWER_OK, Get
from tests.manual import blocks, read
from tests.wire import PUT, NodesOp, ReadOp

PAGE = "docs/reference/protocol.md"
TEXT = " ".join(read(PAGE).split())
CLUSTER_ID = b"c" * limits.ID_BYTES


def block(heading: str) -> str:
    (found,) = blocks(PAGE, "", heading)
    return found.text


def array(template: str, **values: Any) -> list[Any]:
    """Evaluate an array as the page writes it, with `values` for its names."""
    values |= {"false": False, "nil": None}
    literal = re.sub(r'(?<!")\b[a-z_]{2,}\b(?!")', lambda name: repr(values[name[0]]), template)
    return ast.literal_eval(literal)


def frame(name: str, **values: Any) -> list[Any]:
    (template,) = re.findall(rf"^{name}  +(.+)$", block("Framing"), re.MULTILINE)
    return array(template.replace(", …", "").replace("…", ""), **values)


def request(name: str, **values: Any) -> list[Any]:
    """Return the body of the page's request with this verb, after checking the verb's number."""
    ((number, template),) = re.findall(rf"Send {name} \(verb (\d+)\)[^`]*`(.+?)`", TEXT)
    _, verb, body = messages.decode_request(array(template, request_id=0, **values))
    assert verb == int(number) == Verb[name]
    return body


def decoded(data: bytes) -> list[Any]:
    (found,) = FrameParser().feed(data)
    return found


def test_the_handshake() -> None:
    sent = frame("handshake", cluster_id=CLUSTER_ID)
    hello = messages.decode_hello(sent)
    assert sent[0] == messages.KIND_HELLO
    assert (hello.cluster_id, hello.role, hello.purpose) == (CLUSTER_ID, "client", "client")
    reply = messages.encode_hello_reply(messages.Hello(cluster_id=CLUSTER_ID, role="shardkv", gid=7))
    assert decoded(reply)[:5] == frame("handshake reply", cluster_id=CLUSTER_ID, role="shardkv", gid=7)


def test_the_handshake_with_a_password() -> None:
    sent = array(block("Logging in"), cluster_id=CLUSTER_ID, user="zoë", secret=b"rkv_1")
    assert messages.decode_hello(sent) == messages.decode_hello(frame("handshake", cluster_id=CLUSTER_ID))
    assert decode_claim(messages.credentials_in(sent)) == Claim("zoë", hash_secret(b"rkv_1"))


def test_the_other_frames() -> None:
    error = {"code": errors.Busy.code, "fields": ["full"]}
    assert decoded(messages.encode_refused(errors.Busy("full"))) == frame("refusal", **error)
    assert decoded(messages.encode_request(5, 4, [9])) == frame("request", request_id=5, verb=4, arguments=9)
    assert decoded(messages.encode_reply(5, [9])) == frame("reply", request_id=5, result=[9])
    assert decoded(messages.encode_error_reply(5, **error)) == frame("error reply", request_id=5, **error)


def test_the_requests() -> None:
    assert encode(GetConfig(4, routing.NO_WAIT, 0)) == (Verb.CONFIG, request("CONFIG", num=4))
    assert encode(Get(0, 7, b"foo"), 4) == (Verb.READ, request("READ", config_num=4, flags=0, shard=7, key=b"foo"))
    assert encode(WriteRequest(b"c"), 4) == (Verb.WRITE, request("WRITE", config_num=4, command=b"c"))


def test_the_shard_map() -> None:
    names = re.findall(r"The result is `\[(map, .+?), …\]`", TEXT)[0].split(", ")
    fields = ConfigReply._fields
    assert [names.index(name) for name in ("map", "cluster_time_ms", "controllers")] == [
        fields.index(name) for name in ("encoded_map", "cluster_time_ms", "controllers")
    ]
    assert block("Fetching the shard map").startswith("[config_num, [gid of shard 0, gid of shard 1, …], [[gid, [addr")
    assert msgpack.unpackb(ShardMap(4, (7, 7), {7: ("a:1",)}).encode()) == [4, [7, 7], [[7, ["a:1"]]]]


def test_the_fields_of_put() -> None:
    number, *fields = block("Put").strip("[]\n").replace("timestamp_ms", "first_sent_ms").split(", ")
    assert (int(number), tuple(fields)) == (PUT, GROUP_COMMANDS.kinds[PUT].__struct_fields__)


def test_the_test_vectors() -> None:
    vectors = re.findall(r"^(\S+) +slot (\d+) +shard (\d+)$", block("Routing a key"), re.MULTILINE)
    assert len(vectors) == 3
    for key, slot, shard in vectors:
        assert (slot_of(key.encode()), shard_of(key.encode(), 10)) == (int(slot), int(shard)), key
    assert f"The CRC of `123456789` is 0x{crc_hqx(b'123456789', 0):04X}" in TEXT


def test_the_error_codes_and_actions() -> None:
    rows = re.findall(r"^\| (.+?) \| (\d.+) \|$", read(PAGE), re.MULTILINE)
    retries = {"try": "redirect", "reroute": "refresh", "back": "same", "fail": "never"}
    listed = set()
    for action, cell in rows:
        for code, name, fields in re.findall(r"(\d+) `(\w+)`(?: \[(.+?)\])?", cell):
            error = errors.BY_CODE[int(code)]
            assert (error.__name__, error.retry) == (name, retries[re.split(r"\W", action)[0]])
            assert len(error.shape) == fields.count(",") + 1 if fields else error.shape == ((str,),), name
            assert error.final == ("nothing was written" in action), name
            listed.add(error)
    assert len(listed) == 21
    assert {error for error in listed if not error.definite} == {errors.OutcomeUnknown, errors.ServerError}


def test_node_operations_have_the_documented_numbers() -> None:
    assert f"NODES (verb {Verb.NODES:d})" in TEXT
    assert re.findall(r"\| (\d+) ([A-Z_]+) \|", TEXT) == [(f"{op:d}", op.name) for op in NodesOp]


def test_the_limits_and_other_numbers() -> None:
    statements = (
        f"protocol version {limits.PROTOCOL_VERSION} ",
        f"from 0 to 2^{limits.NUMBER_MAX.bit_length() - 1}.",
        f"within {limits.HELLO_TIMEOUT_S:g} s of connecting",
        f"after {limits.LOGIN_FAILURES_MAX} such replies, after {limits.LOGIN_TIMEOUT_S:g} s",
        f"more than {limits.HELLO_BYTES_MAX:,} bytes of one frame",
        f"`client_id`: {limits.ID_BYTES} random bytes",
        f"mod {SLOTS}`",
        f"number_of_shards / {SLOTS})",
        f"GET ({ReadOp.GET:d})",
        f"PUT ({PUT})",
        f"or {FOLLOWER_OK} to let a follower answer",
        f"{limits.KEY_BYTES_MAX:,} bytes per key, {limits.VALUE_BYTES_MAX:,} per value",
        f"{limits.FRAME_BYTES_MAX:,} per frame body, and {SESSION_REPLIES_MAX} unacknowledged results",
        f"{direct.READ_ATTEMPT_S:g} s per read attempt and {direct.WRITE_ATTEMPT_S:g} s per write attempt",
        f"from {retry.BACKOFF_S_MIN * 1000:g} to {retry.BACKOFF_S_MAX * 1000:g} ms",
        f"stops after {settings.TIMEOUT_S_DEFAULT:g} s",
        f"expires {SESSION_LIFETIME_MS // 60_000} minutes",
        f"over {routing.CLUSTER_TIME_STALE_S / 60:g} minutes ago",
    )
    assert [statement for statement in statements if statement not in TEXT] == []


def test_the_example_bytes() -> None:
    sent, received = (bytes.fromhex(re.sub("#.*", "", part)) for part in block("Example").split("\n\n"))
    command = [PUT, 7, bytes(range(16)), 1, 1, 35007, b"foo", b"bar", None]
    assert refuse(GROUP_COMMANDS.decode(msgpack.packb(command)), shards=10, cluster_version=0) is None
    assert sent == messages.encode_request(2, Verb.WRITE, [1, msgpack.packb(command)])
    assert received == messages.encode_reply(2, [0, 1])
