"""Ranges, listings and large conditional writes."""

import asyncio
import itertools
import threading

import pytest

from raftkv.backup import s3
from tests.buckets.backups import bucket_at
from tests.waiting import HANG_S

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("proxy", "no_timers")]


def test_a_range_is_read_with_one_request(s3_server, proxy, url):
    s3_server.objects(url).put("digits", b"0123456789")
    s3_server.objects(url).put("empty", b"")
    expected = {
        ("digits", 2, 3): b"234",
        ("digits", 8, 5): b"89",
        ("digits", 10, 5): b"",
        ("digits", 11, 5): b"",
        ("empty", 0, 5): b"",
        ("empty", 1, 5): b"",
        ("absent", 0, 5): None,
    }
    objects = bucket_at(url).objects
    assert {each: asyncio.run(objects.read_range(*each)) for each in expected} == expected
    assert len(proxy.requests) == len(expected)


def test_listings_of_folders_and_of_the_top_do_not_descend(s3_server, proxy, url):
    for name in ("top", "changes/b/1/x", "changes/a/x", "changes/a/y", "changes/file", "changes2/c/x"):
        s3_server.objects(url).put(name, b"x")
    objects = bucket_at(url).objects
    assert asyncio.run(objects.list_folders("changes")) == ["a", "b"]
    assert asyncio.run(objects.list_folders("absent")) == []
    assert list(asyncio.run(objects.list_top())) == ["top"]
    assert ["delimiter=%2F" in path for _, path, _ in proxy.requests] == [True] * 3


def test_a_page_starts_after_a_name(s3_server, proxy, url, monkeypatch):
    monkeypatch.setattr(s3, "PAGE_NAMES", 2)
    for name in ("log/a/1", "log/a/2", "log/a/3", "log/a/4", "log/a2", "log/b/1"):
        s3_server.objects(url).put(name, b"x")
    objects = bucket_at(url).objects
    expected = {"": ["1", "2"], "1": ["2", "3"], "25": ["3", "4"], "3": ["4"], "4": []}
    assert {after: asyncio.run(objects.list_after("log/a", after)) for after in expected} == expected
    assert ["start-after=" in path for _, path, _ in proxy.requests] == list(map(bool, expected))


def test_the_timeout_of_a_large_conditional_write_grows_to_suit_a_slow_link(s3_server, proxy, url):
    objects, counter, over, content = bucket_at(url).objects, itertools.count(), threading.Event(), bytes(17 << 20)
    objects._set_upload_timeout(0.5)

    def rule(request):
        if next(counter):
            return request.forward()
        over.wait(HANG_S)

    proxy.rule = rule
    asyncio.run(objects.put_if("large", content, None))
    over.set()
    assert objects._upload_timeout_s >= 1 and objects.failures
    assert s3_server.objects(url).get("large").bytes() == content
    assert not asyncio.run(objects.put_if("large", content, None))
