"""POST /v1/txn."""

import codecs
import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftkv.http.limits import TXN_BODY_BYTES_MAX
from raftkv.protocol.limits import TXN_KEYS_MAX, VALUE_BYTES_MAX
from tests.system.resp import Resp

WRITE = {"op": "put", "key": "written", "value": "x"}


def test_operations_see_earlier_ones_across_groups(gateway, shared_cluster, kv):
    a, b = (shared_cluster.key_of(gid, "o/").decode() for gid in (1, 2))
    version = kv.put(a, "1", ttl_s=86_400)
    operations = [
        {"op": "incr", "key": a, "by": 4},
        {"op": "put", "key": b, "value": {"b64": "/w=="}, "ttl": "2d"},
        {"op": "append", "key": b, "value": "é"},
        {"op": "put", "key": a, "value": "6", "keep_ttl": True},
        {"op": "put", "key": "o/gone", "value": ""},
        {"op": "delete", "key": "o/gone"},
        {"op": "get", "key": "o/gone"},
        {"op": "scan", "prefix": "o/", "keys_only": True},
    ]
    body = {"conditions": [{"key": a, "version": version}], "operations": operations}
    *results, scanned = gateway.ask("POST", "/v1/txn", body).json["results"]
    assert results == [{"value": 5}, {}, {}, {}, {}, {}, {"item": None}]
    assert [each["key"] for each in scanned["items"]] == sorted([a, b])
    assert [(found.value, round(found.ttl_s / 86_400)) for found in kv.get_many([a, b]).values()] == [
        (b"6", 1),
        (b"\xff\xc3\xa9", 2),
    ]


@pytest.mark.parametrize(
    ("condition", "if_present", "if_absent"),
    [
        ({"exists": True}, True, False),
        ({"exists": False}, False, True),
        ({"version": 0}, False, True),
        ({"version": 1 << 50}, False, False),
        ({"value": ""}, True, False),
        ({"value": {"b64": ""}, "exists": True}, True, False),
        ({"value": "other", "exists": True}, False, False),
    ],
)
def test_conditions(gateway, kv, condition, if_present, if_absent):
    body = {"conditions": [{"key": "none", "exists": False}, {"key": "if", **condition}], "operations": [WRITE]}
    for version, holds in ((kv.put("if", ""), if_present), (0, if_absent)):
        reply = gateway.ask("POST", "/v1/txn", body)
        assert (reply.status, kv.delete("written")) == (200 if holds else 412, holds)
        assert holds or {"condition": 1, "key": "if", "version": version}.items() <= reply.json.items()
        kv.delete("if")


def test_collection_has_a_version_and_a_ttl_but_no_value(gateway, shared_cluster, kv):
    def status(operations=(), **condition):
        body = {"conditions": [{"key": "set", **condition}], "operations": operations}
        return gateway.ask("POST", "/v1/txn", body).status

    with Resp(shared_cluster.leader(1).redis_port) as redis:
        assert (redis.ask("SADD", "set", "x"), redis.ask("EXPIRE", "set", "86400")) == (1, 1)
    version = gateway.get("/v1/keys?prefix=set&keys_only").json["items"][0]["version"]
    assert [status(exists=True), status(exists=False), status(version=0), status(value="")] == [200, 412, 412, 409]
    assert status([{"op": "put", "key": "set", "value": "text", "keep_ttl": True}], version=version) == 200
    assert kv.get("set").ttl_s > 0


def test_conflicts_are_retried(gateway, shared_cluster, kv):
    keys = [shared_cluster.key_of(gid, "hot").decode() for gid in (1, 2)]
    body = {"operations": [{"op": "incr", "key": key} for key in keys]}
    with ThreadPoolExecutor(6) as threads:
        results = list(threads.map(lambda _: gateway.ask("POST", "/v1/txn", body).json["results"], range(30)))
    assert sorted((a["value"], b["value"]) for a, b in results) == [(number, number) for number in range(1, 31)]


def then(*operations):
    return json.dumps({"operations": [WRITE, *operations]}).encode()


def provided(condition):
    return json.dumps({"conditions": [condition], "operations": [WRITE]}).encode()


@pytest.mark.parametrize(
    ("body", "status", "detail"),
    [
        (b"", 400, "truncated"),
        (b"{}", 400, "neither `conditions` nor `operations`"),
        (then()[:-1], 400, "truncated"),
        (then().replace(b"{", b'{"condition": [], ', 1), 400, "unknown field `condition`"),
        (then().replace(b"{", b'{"operations": [], ', 1), 400, "has the member 'operations' twice"),
        (then().decode().encode("utf-16"), 400, "must be encoded as UTF-8"),
        (then().replace(b'"x"', b'"\xe9"'), 400, "UTF-8"),
        (provided({"key": "a"}), 400, "condition 0 needs"),
        (provided({"key": "a", "version": None}), 400, "`$.conditions[0].version`"),
        (then({"op": "put", "key": "a", "value": 1}), 400, "`$.operations[1].value`"),
        (then({"op": "put", "key": "a", "value": "\ud800"}), 400, "invalid body"),
        (then({"op": "put", "key": "a", "value": {"b64": "*"}}), 400, "base64"),
        (then({"op": "put", "key": "a", "value": "", "ttl": -1}), 400, "out of range"),
        (then({"op": "incr", "key": "a", "by": 2**63}), 400, "`$.operations[1].by`"),
        (then({"op": "incr", "key": "written"}), 409, "is not an integer"),
        (then({"op": "put", "key": "a", "value": "v" * (VALUE_BYTES_MAX + 1)}), 413, "the value is larger"),
        (then(*[{"op": "get", "key": "a"}] * TXN_KEYS_MAX), 400, "length <= 10000"),
        (then(*[{"op": "get", "key": "large"}] * 9_000), 413, "the data that the transaction reads"),
        (then(*[{"op": "append", "key": "large", "value": ""}] * 9_000), 413, "the data that the transaction reads"),
        (then(*[{"op": "scan", "prefix": "large"}] * 9_000), 413, "the data that the transaction reads"),
        (b"[" * 5_000_000, 400, "Expected `object`"),
        (b'{"operations": [{"key": ' + b"[" * 5_000_000, 400, "nested too deeply"),
        (b'{"' + b"x" * 5_000_000 + b'": 1}', 400, "unknown field"),
        (b" " * TXN_BODY_BYTES_MAX + then(), 413, "the body is larger than the limit"),
    ],
    ids=lambda each: str(each)[:30] if isinstance(each, str) else "",
)
def test_bad_transaction_writes_nothing(gateway, kv, body, status, detail):
    kv.put("large", b"v" * VALUE_BYTES_MAX)
    reply = gateway.ask("POST", "/v1/txn", body)
    assert reply.problem[0] == status and detail in reply.json["detail"] and len(reply.body) < 5_000
    assert kv.get("written") is None


def test_byte_order_mark_is_ignored(gateway, kv):
    assert gateway.ask("POST", "/v1/txn", codecs.BOM_UTF8 + then().replace(b",", b",\r\n")).status == 200
    assert kv.delete("written")
