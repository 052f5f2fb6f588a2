"""Pages, names, counts and snapshots."""

import http.client
import itertools
import json
from base64 import b64decode

import pytest

from raftkv.http.limits import PAGE_BYTES_MAX
from raftkv.protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from tests.http.gateway import Gateway
from tests.system.resp import Resp

STRINGS = sorted([b"", b"r/", b"r/\xff", b"r/a/1", b"r/a/2", b"r/b:1", b"r/c", b"r/" + b"\xff" * (KEY_BYTES_MAX - 2)])


@pytest.fixture(scope="module")
def other(shared_cluster, kv, tmp_path_factory):
    kv.put_many({key: key[:9] for key in STRINGS})
    with Resp(shared_cluster.leader(1).redis_port) as redis:
        for key in ("r/a/15", "r/d"):
            redis.ask("SADD", key, "x")
    with Gateway(tmp_path_factory.mktemp("http"), "--controllers", shared_cluster.addresses) as started:
        yield started


def raw(data):
    return data.encode() if isinstance(data, str) else b64decode(data["b64"])


def pages_of(target, *gateways):
    cursor = ""
    for gateway in itertools.cycle(gateways):
        page = gateway.get(target + cursor).json
        yield page
        if page["next"] is None:
            return
        cursor = f"&cursor={page['next']}"


@pytest.mark.parametrize("limit", [1, 2, 8, 100])
def test_any_gateway_continues_any_page(gateway, other, limit):
    for query, expected, skipped in [
        ("end=s", STRINGS, 2),
        ("end=s&reverse", STRINGS[::-1], 2),
        ("prefix=r/&start=r/a/2&end=r/c", [b"r/a/2", b"r/b:1"], 0),
        ("prefix=r/%FF", STRINGS[-2:], 0),
        ("prefix=none", [], 0),
    ]:
        pages = list(pages_of(f"/v1/keys?limit={limit}&{query}", gateway, other))
        items = [(raw(item["key"]), raw(item["value"])) for page in pages for item in page["items"]]
        assert items == [(key, key[:9]) for key in expected]
        assert len(pages) == max(1, -(-len(expected) // limit))
        assert sum(page["skipped"] for page in pages) == skipped
    names = [item for page in pages_of(f"/v1/ls?limit={limit}&prefix=r/", gateway, other) for item in page["items"]]
    assert [(raw(each["name"]), each["is_prefix"]) for each in names] == [
        *((b"r/", False), (b"r/a/", True), (b"r/b:", True), (b"r/c", False), (b"r/d", False)),
        *((key, False) for key in STRINGS[-2:]),
    ]


def test_keys_only_and_counts_include_collections(other):
    items = other.get("/v1/keys?prefix=r/a/&keys_only").json["items"]
    assert [(each["key"], "value" in each) for each in items] == [("r/a/1", False), ("r/a/15", False), ("r/a/2", False)]
    assert other.get("/v1/count?prefix=r/&start=r/a&end=r/c").json == {"count": 4}


def test_cursor_of_another_listing_is_refused(other):
    cursor = other.get("/v1/keys?prefix=r/&limit=3").json["next"]
    for target in (f"keys?cursor={cursor}", f"ls?prefix=r/&cursor={cursor}", f"keys?prefix=r/&reverse&cursor={cursor}"):
        assert other.get(f"/v1/{target}").problem == (400, "bad_request")
    for damaged in (cursor[:-1], "", "%C3%A9", "null"):
        assert "the cursor is damaged" in other.get(f"/v1/keys?prefix=r/&cursor={damaged}").json["detail"]


@pytest.fixture(scope="module")
def large(kv):
    keys = [f"t/{number:02}" for number in range(40)]
    kv.put_many(dict.fromkeys(keys, "v" * VALUE_BYTES_MAX))
    return keys


def test_page_of_large_values_is_short(gateway, large):
    pages = list(pages_of("/v1/keys?prefix=t/0", gateway))
    assert [len(page["items"]) for page in pages] == [PAGE_BYTES_MAX // VALUE_BYTES_MAX] * 2 + [2]


def test_snapshot_ignores_later_writes(gateway, kv, large):
    with gateway.open("GET", "/v1/snapshot?prefix=t/") as response:
        first = response.readline()
        kv.put("t/99", "later")
        *items, total = map(json.loads, [first, *response])
    kv.delete("t/99")
    assert ([each["key"] for each in items], total) == (large, {"count": 40, "skipped": 0})


def test_failed_snapshot_is_never_taken_for_complete(shared_cluster, kv, tmp_path):
    kv.put_many({"u/1": "v" * 70_000, "u/2": "\0" * 150_000})  # the second has 900 kB as JSON
    limits = {"HELD_BYTES_MAX": 500_000}
    with Gateway(tmp_path, "--controllers", shared_cluster.addresses, limits=limits) as gateway:
        with pytest.raises(http.client.IncompleteRead) as cut:
            gateway.get("/v1/snapshot?prefix=u/")
        first, last = map(json.loads, cut.value.partial.splitlines())
        assert (first["key"], last["problem"]["code"]) == ("u/1", "busy")
        assert gateway.get("/v1/snapshot?prefix=u/2").problem == (503, "busy")
        assert gateway.get("/v1/snapshot?prefix=u/1").status == 200
