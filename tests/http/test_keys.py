"""Requests for one key."""

import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftkv.protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from tests.http.gateway import escaped
from tests.system.resp import Resp

pytestmark = pytest.mark.smoke

KEYS = [
    *(b"", b".", b"..", b"../x", b"a/./b", b"/", b"//", b"a//b/", b"%", b"%2F", b"%zz", b"a b+c", b"?a=b&c#d;e"),
    *(b"\xff\xfe", b"\xed\xa0\x80", b"\0", b"\n", b"line\r\nbreak\n", "é".encode(), b"null", bytes(range(256))),
    b"\xff" * KEY_BYTES_MAX,
    *(random.Random(seed).randbytes(seed) for seed in range(1, 30)),
]


@pytest.mark.long
def test_every_byte_string_is_a_key(gateway, kv):
    for key in KEYS:
        path, query = f"/v1/kv/{escaped(key)}", f"/v1/kv?key={escaped(key)}"
        for one, other in ((path, query), (query, path)):
            written = gateway.ask("PUT", one, key)
            assert kv.get(key) == (key, written.json["version"])
            assert gateway.ask("POST", other.replace("kv", "append", 1), b"!").status == 200
            assert gateway.get(other).body == key + b"!"
            assert gateway.ask("DELETE", other).status == 204
            assert gateway.get(one).problem == gateway.ask("DELETE", one).problem == (404, "not_found")


@pytest.mark.parametrize(
    ("target", "key"),
    [("/v1/kv/a/../b//", b"a/../b//"), ("/v1/kv/a+b", b"a+b"), ("/v1/kv?key=a+b", b"a b"), ("/v1/%6Bv/k", b"k")],
)
def test_urls_are_not_normalized(gateway, kv, target, key):
    version = gateway.ask("PUT", target, b"v").json["version"]
    assert kv.get(key) == (b"v", version)


@pytest.mark.parametrize(
    "value", [b"", b"a=1&b=%20\r\n", b"<script>", bytes(range(256)) * (VALUE_BYTES_MAX // 256)], ids=len
)
def test_value_is_exact_and_never_rendered(gateway, value):
    version = gateway.ask("PUT", "/v1/kv/page.html", value, {"Content-Type": "text/html"}).json["version"]
    reply, head = (gateway.ask(method, "/v1/kv/page.html", None, {"Accept": "text/html"}) for method in ("GET", "HEAD"))
    assert (reply.body, head.body) == (value, b"")
    expected = {
        "etag": f'"{version}"',
        "content-length": str(len(value)),
        "content-type": "application/octet-stream",
        "x-content-type-options": "nosniff",
        "cache-control": "no-store, no-transform",
        "raftkv-version": str(version),
    }
    assert expected.items() <= set(reply.headers.items()) & set(head.headers.items())


def test_chunked_value_is_joined(gateway, kv):
    assert (
        gateway.ask("PUT", "/v1/kv/chunks", iter([b"a", b"b" * 100_000]), {"Content-Encoding": "identity"}).status
        == 200
    )
    assert kv.get("chunks").value == b"a" + b"b" * 100_000


def test_ttls(gateway, kv):
    def ttl_s_after(method, target, body=None):
        assert gateway.ask(method, target, body).status == 200
        return float(gateway.get("/v1/kv/ttl").headers.get("raftkv-ttl", 0))

    assert ttl_s_after("POST", "/v1/incr/ttl?ttl=3d") == pytest.approx(3 * 86_400, abs=3_600)
    assert ttl_s_after("PUT", "/v1/kv/ttl?ttl=1d12h", b"1") == pytest.approx(1.5 * 86_400, abs=3_600)
    assert ttl_s_after("PUT", "/v1/kv/ttl?keep_ttl", b"2") > 86_400
    assert ttl_s_after("POST", "/v1/append/ttl", b"0") > 86_400
    assert ttl_s_after("PUT", "/v1/kv/ttl?keep_ttl=false", b"20") == 0
    assert ttl_s_after("POST", "/v1/incr?key=ttl&by=-25&max_ttl=86400") == pytest.approx(86_400, abs=3_600)
    assert kv.get("ttl").value == b"-5"


@pytest.mark.parametrize(
    ("headers", "if_present", "if_absent"),
    [
        ({"If-Match": '"V"'}, True, False),
        ({"If-Match": "V"}, True, False),
        ({"If-Match": '"1000000000000", "x,y" , "V"'}, True, False),
        ({"If-Match": "*"}, True, False),
        ({"If-Match": 'W/"V"'}, True, False),
        ({"If-Match": '"V-gzip"'}, True, False),
        ({"If-Match": 'W/"V0", "V0-br", "V-1"'}, False, False),
        ({"If-Match": '"0V"'}, False, False),
        ({"If-Match": '"0"'}, False, False),
        ({"If-Match": '""'}, False, False),
        ({"If-Match": '"' + "9" * 5_000 + '"'}, False, False),
        ({"If-None-Match": "*"}, False, True),
        ({"If-None-Match": 'W/"V"'}, False, True),
        ({"If-None-Match": '"V-zstd"'}, False, True),
        ({"If-None-Match": '"1000000000000"'}, True, True),
        ({"If-Match": "*", "If-None-Match": '"V"'}, False, False),
        ({"If-Match": "*", "If-None-Match": '"1000000000000"'}, True, False),
    ],
)
def test_preconditions_of_writes(gateway, kv, headers, if_present, if_absent):
    writes = ("PUT", "kv", b"+", b"+"), ("POST", "append", b"+", b"v+"), ("DELETE", "kv", None, None)
    for method, route, body, result in writes:
        version = kv.put("if", "v")
        sent = {name: text.replace("V", str(version)) for name, text in headers.items()}
        reply = gateway.ask(method, f"/v1/{route}/if", body, sent)
        assert (reply.status == 412) != if_present
        assert getattr(kv.get("if"), "value", None) == (result if if_present else b"v")
        kv.delete("if")
        reply = gateway.ask(method, f"/v1/{route}/if", body, sent)
        assert reply.status == ((200 if body else 404) if if_absent else 412)
        assert (kv.get("if") is not None) == bool(if_absent and body)


def test_preconditions_of_reads(gateway, kv):
    old, version = kv.put("cached", "v"), kv.put("cached", "w")
    unchanged = gateway.get("/v1/kv/cached", {"If-None-Match": f'W/"{version}"'})
    assert (unchanged.status, unchanged.body, unchanged.headers["etag"]) == (304, b"", f'"{version}"')
    assert gateway.get("/v1/kv/cached", {"If-None-Match": f'"{old}"'}).body == b"w"
    stale = gateway.get("/v1/kv/cached", {"If-Match": f'"{old}"'})
    assert (stale.problem, stale.json["version"]) == ((412, "condition_failed"), version)


def test_only_one_concurrent_conditional_write_wins(gateway, kv):
    headers = {"If-Match": f'"{kv.put("race", "")}"'}
    with ThreadPoolExecutor(8) as threads:
        statuses = threads.map(lambda _: gateway.ask("POST", "/v1/append/race", b"x", headers).status, range(8))
        assert sorted(statuses) == [200] + [412] * 7
    assert kv.get("race").value == b"x"


@pytest.mark.parametrize(
    ("request_line", "headers", "status", "detail"),
    [
        ("PUT /v1/kv/kept?tll=5", {}, 400, "unknown parameter 'tll'; /v1/kv takes key, ttl, keep_ttl"),
        ("PUT /v1/kv/kept?ttl=", {}, 400, "'' is not a valid TTL"),
        ("PUT /v1/kv/kept?ttl=null", {}, 400, "'null' is not a valid TTL"),
        ("PUT /v1/kv/kept?ttl=0", {}, 400, "'0' is out of range"),
        ("PUT /v1/kv/kept?ttl=nan", {}, 400, "out of range"),
        ("PUT /v1/kv/kept?ttl=1&ttl=2", {}, 400, "ttl is specified twice"),
        ("PUT /v1/kv/kept?ttl=1&keep_ttl", {}, 400, "either ttl or keep_ttl"),
        ("PUT /v1/kv/kept?keep_ttl=", {}, 400, "Expected `bool`"),
        ("PUT /v1/kv/kept?key=other", {}, 400, "key is specified twice"),
        ("PUT /v1/kv", {}, 400, "the key is missing"),
        ("PUT /v1/kv/kept%", {}, 400, "write a percent sign as %25"),
        ("PUT /v1/kv/kept", {"If-Match": ""}, 400, "If-Match must be"),
        ("PUT /v1/kv/kept", {"If-None-Match": "a.txt b.txt"}, 400, "If-None-Match must be"),
        ("PUT /v1/kv/kept", {"If-None-Match": '"*"'}, 400, "must be * without quotes"),
        ("PUT /v1/kv/kept", {"If-None-Match": '""'}, 400, "If-None-Match must be"),
        ("POST /v1/incr/kept?by=9007199254740993.0", {}, 400, "Expected `int`"),
        ("PUT /v1/kv/kept", {"If-Unmodified-Since": "Sat, 29 Oct 1994 19:43:31 GMT"}, 400, "If-Unmodified-Since"),
        ("PUT /v1/kv/kept", {"Content-Range": "bytes 0-0/9"}, 400, "Content-Range"),
        ("PUT /v1/kv/kept", {"Content-Encoding": "gzip"}, 400, "Content-Encoding"),
        ("POST /v1/incr/kept", {"If-Match": '"1"'}, 400, "doesn't support the header If-Match"),
        ("POST /v1/incr/kept", {}, 400, "takes no body"),
        ("DELETE /v1/kv/kept?recursive", {}, 400, "unknown parameter"),
        (f"PUT /v1/kv/{'k' * (KEY_BYTES_MAX + 1)}", {}, 413, "the key is larger than the limit of 8192"),
        ("POST /v1/kv/kept", {}, 405, "use GET, PUT, DELETE, HEAD"),
        ("PUT /kv/kept", {}, 404, "keys are at /v1/kv/KEY"),
    ],
    ids=lambda each: str(each)[:40],
)
def test_mistake_is_refused_and_writes_nothing(gateway, kv, request_line, headers, status, detail):
    version = kv.put("kept", "1")
    reply = gateway.ask(*request_line.split(), b"2", headers)
    assert reply.problem[0] == status and detail in reply.json["detail"]
    assert kv.get("kept") == (b"1", version)


def test_wrong_values_conflict(gateway, shared_cluster, kv):
    kv.put("text", "x")
    with Resp(shared_cluster.leader(1).redis_port) as redis:
        redis.ask("RPUSH", "queue", "job")
    assert gateway.ask("POST", "/v1/incr/text").problem == (409, "bad_counter")
    assert gateway.get("/v1/kv/queue").problem == gateway.ask("POST", "/v1/append/queue").problem == (409, "wrong_type")
