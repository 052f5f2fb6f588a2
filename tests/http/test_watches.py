"""Server-Sent Events. test_history.py has a watcher that changes gateways during failures."""

import asyncio
import json
from contextlib import ExitStack
from unittest.mock import AsyncMock, Mock

import pytest

import raftkv
from raftkv.client.watch.cursors import decode_token, encode_token
from raftkv.http.app import _send_stream
from raftkv.http.exchange import Batches, Quota, Stream
from tests.http.gateway import Gateway
from tests.waiting import wait_until


def following(events):
    return next(each for each in events if each["event"] not in ("started", "progress"))


def test_listing_and_changes(gateway, kv):
    version = kv.put("{w}/a", b"line\n\ndata: \xff")
    with gateway.watch("prefix=%7Bw%7D/&initial") as events:
        (listed,) = following(events)["changes"]
        assert (listed["key"], listed["revision"], listed["value"]) == (
            "{w}/a",
            version,
            {"b64": "bGluZQoKZGF0YTog/w=="},
        )
        assert following(events)["event"] == "synced"
        kv.commit_if({}, {"{w}/a": None, "{w}/b": "\r\n\n"})
        changes = following(events)["changes"]
        assert [(each["event"], each["key"], each.get("value")) for each in changes] == [
            ("delete", "{w}/a", None),
            ("put", "{w}/b", "\r\n\n"),
        ]


def test_large_change_arrives_whole_at_each_watcher(gateway, kv):
    with gateway.watch("key=wide") as first, gateway.watch("key=wide") as second:
        kv.put("wide", "é" * 400_000)
        assert [following(each)["changes"][0]["value"] for each in (first, second)] == ["é" * 400_000] * 2


def test_first_event_resumes_and_the_header_overrides_the_url(gateway, kv):
    with gateway.watch("key=one") as events:
        started = next(events)
    kv.put("one", "1")
    kv.put("one!", "other key")
    with gateway.watch(f"key=one&after={started['id']}") as events:
        first = following(events)
    kv.put("one", "2")
    for headers, body in (({"Last-Event-ID": first["id"]}, None), (None, {"after": first["token"]})):
        with gateway.watch(f"key=one&initial&after={started['id']}", headers, body) as events:
            assert [each["value"] for event in (first, following(events)) for each in event["changes"]] == ["1", "2"]


def test_unusable_token_is_refused_or_resets(gateway, kv):
    kv.put("reset", "v")
    with gateway.watch("prefix=reset") as events:
        token = next(events)["id"]
    for query, sent in (("prefix=other", token), ("prefix=reset", token[:-1]), ("prefix=reset", "é")):
        assert gateway.get(f"/v1/watch?{query}", {"Last-Event-ID": sent}).problem == (400, "bad_request")
    scope, cursors = decode_token(token)
    foreign = encode_token(scope._replace(cluster_id=bytes(16)), cursors)
    with gateway.watch("prefix=reset", {"Last-Event-ID": foreign}) as events:
        assert following(events)["reason"] == "the token is from another cluster"
        assert [following(events)["event"] for _ in range(2)] == ["changes", "synced"]


def test_token_too_large_for_a_header_leaves_no_silent_gap(shared_cluster, kv, tmp_path):
    with Gateway(tmp_path, "--controllers", shared_cluster.addresses, limits={"EVENT_ID_BYTES_MAX": 50}) as gateway:
        with gateway.watch("prefix=large") as events:
            started = next(events)
        assert started["id"] == "too-large"
        kv.put("large", "missed")
        with gateway.watch("prefix=large", {"Last-Event-ID": started["id"]}) as events:
            assert [following(events)["event"] for _ in range(3)] == ["reset", "changes", "synced"]
        with gateway.watch("prefix=large", body={"after": started["token"]}) as events:
            assert following(events)["changes"][0]["value"] == "missed"


def test_watchers_are_limited_and_released(shared_cluster, tmp_path):
    with Gateway(tmp_path, "--controllers", shared_cluster.addresses, limits={"WATCHERS_MAX": 2}) as gateway:
        with gateway.watch("key=a"), gateway.socket() as pipelining:
            pipelining.sendall(b"GET /v1/watch HTTP/1.1\r\nHost: localhost\r\n\r\n" * 2)
            assert pipelining.recv(12) == b"HTTP/1.1 200"
            assert gateway.get("/v1/watch").problem == (503, "busy")
            assert gateway.get("/v1/count").status == 200

        def has_room_for_two():
            with ExitStack() as stack:
                return all(stack.enter_context(gateway.open("GET", "/v1/watch")).status == 200 for _ in range(2))

        wait_until(has_room_for_two)
        wait_until(lambda: gateway.ask("HEAD", "/v1/watch").status == 200)


def test_watchers_share_the_memory_of_a_batch():
    memory = Quota(5_000_000, "full")
    batches, change = Batches(memory), raftkv.Change("put", b"k", b"v" * 1_000_000, 1, 0)
    with ExitStack() as stack:
        first, *others = [stack.enter_context(batches.pieces_of([change], is_listing=False)) for _ in range(100)]
        assert all(each is first for each in others)
        with pytest.raises(raftkv.Busy):
            stack.enter_context(batches.pieces_of([change._replace(revision=2)], is_listing=False))
    assert memory.left == 5_000_000


def test_long_batches_are_split_between_transactions(gateway, kv):
    def until(events, count):
        found = []
        while sum(len(each["changes"]) for each in found) < count:
            found.append(following(events))
        return found

    def keys_in(found):
        return [change["key"] for each in found for change in each["changes"]]

    def largest(found):
        return max(len(json.dumps(each, separators=(",", ":"))) for each in found)

    with gateway.watch("prefix=%7Bsplit%7D") as events:
        started = next(events)
    commits = [[f"{{split}}/{number:02}/{each:03}" for each in range(70 if number else 600)] for number in range(20)]
    for keys in commits:
        kv.commit_if({}, dict.fromkeys(keys, "v" * 100))
    written = [key for keys in commits for key in keys]
    with gateway.watch("prefix=%7Bsplit%7D", {"Last-Event-ID": started["id"]}) as events:
        whole, *others = until(events, len(written))
    assert keys_in([whole]) == commits[0] and keys_in([whole, *others]) == written
    assert largest(others) < 65_536 and all(len(each["changes"]) % 70 == 0 for each in others)
    with gateway.watch("prefix=%7Bsplit%7D", {"Last-Event-ID": others[0]["id"]}) as events:
        assert keys_in(until(events, len(keys_in(others[1:])))) == keys_in(others[1:])
    with gateway.watch("prefix=%7Bsplit%7D&initial") as events:
        listing = until(events, len(written))
    assert largest(listing) < 65_536 and keys_in(listing) == written


def test_a_failed_stream_leaves_others_with_the_same_error_alone():
    """Watches that share a poll raise one exception object. Its traceback has the frames of them all."""
    error = raftkv.Denied("revoked")

    async def chunks():
        yield (b"started",)
        raise error

    async def serve(stalls):
        sent = []

        async def send(message):
            sent.append(message.get("body"))
            for _ in range(10 * stalls * (b"denied" in message.get("body", b""))):
                await asyncio.sleep(0)

        await _send_stream(Mock(), Stream("text/plain", chunks(), bytes, has_end=False), AsyncMock(), send)
        return sent

    async def both():
        return await asyncio.gather(serve(stalls=True), serve(stalls=False))

    stalled, other = asyncio.run(both())
    assert stalled == other
