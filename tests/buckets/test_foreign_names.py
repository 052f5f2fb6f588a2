"""Listings leave out the foreign objects whose names obstore can't represent, and nothing else."""

import asyncio
from urllib.parse import parse_qsl, quote_plus, urlsplit
from xml.sax.saxutils import escape

import pytest
from botocore.session import Session

from raftkv.backup import s3
from raftkv.backup.errors import StoreRefused
from tests.buckets.backups import Files, back_up, bucket_at, listed
from tests.buckets.proxy import Reply, error
from tests.buckets.server import BUCKET, KEY, SECRET

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("no_timers")]
OURS = ["a b+é%41.json", "log/a/1", "log/a/2", "log/a/3", "log/b/1", "z"]


def store_of(names):
    """Return a rule that lists as Amazon S3 does, two names in a page. No store that runs here accepts all names."""

    def rule(request):
        query = dict(parse_qsl(urlsplit(request.path).query))
        prefix, is_encoded = query["prefix"], "encoding-type" in query
        after = bytes.fromhex(query.get("continuation-token", "")).decode() or query.get("start-after", "")
        keys = [key for name in names if (key := f"kv/{name}").startswith(prefix)]
        if "delimiter" in query:
            keys = [prefix + "".join(key.removeprefix(prefix).partition("/")[:2]) for key in keys]
        keys = sorted({key for key in keys if key > after})
        body = "<EncodingType>url</EncodingType>" * is_encoded
        body += f"<NextContinuationToken>{keys[1].encode().hex()}</NextContinuationToken>" if keys[2:] else ""
        for key in keys[:2]:
            text = quote_plus(key, "/") if is_encoded else escape(key, {chr(n): f"&#{n};" for n in range(32)})
            if "delimiter" in query and key != prefix and key.endswith("/"):
                body += f"<CommonPrefixes><Prefix>{text}</Prefix></CommonPrefixes>"
            else:
                time = "<LastModified>2020-01-01T00:00:00.000Z</LastModified>"
                body += f'<Contents><Key>{text}</Key><Size>7</Size><ETag>"e"</ETag>{time}</Contents>'
        namespace = "http://s3.amazonaws.com/doc/2006-03-01/"
        return Reply(200, f'<ListBucketResult xmlns="{namespace}">{body}</ListBucketResult>'.encode())

    return rule


@pytest.fixture
def objects_of(serve, monkeypatch):
    def objects_of(rule):
        for name, value in (("ACCESS_KEY_ID", KEY), ("SECRET_ACCESS_KEY", SECRET), ("ENDPOINT_URL", serve(rule))):
            monkeypatch.setenv(f"AWS_{name}", value)
        return s3.Objects(BUCKET, "kv", print)

    monkeypatch.setattr(s3, "PAGE_NAMES", 2)
    return objects_of


@pytest.mark.parametrize("odd", ["\x01", "2\x00", "2\n", "2\x7f.json", "/x", "./x", "../x", "..", ""], ids=ascii)
def test_listings_are_complete_without_the_foreign_names(objects_of, odd):
    foreign = [f"{folder}{odd}{end}" for folder in ("", "log/", "log/a/") for end in ("", "/x", "/y") if odd or not end]
    objects = objects_of(store_of([*OURS, *foreign]))
    top = asyncio.run(objects.list_top())
    assert {name: top[name] for name in top if name} == dict.fromkeys(
        [OURS[0], "z"], s3.Stat(7, 1_577_836_800.0, '"e"')
    )
    assert asyncio.run(objects.list_folders("log")) == ["a", "b"]
    assert [name for name in asyncio.run(objects.list_below("log")) if name not in ("log", "log/a")] == OURS[1:5]
    names = [""]
    while page := asyncio.run(objects.list_after("log/a", names[-1])):
        names += page
    assert names[1:] == ["1", "2", "3"]


def test_failures_of_such_a_listing_are_retried_or_explained(objects_of):
    replies = [error(503, "SlowDown"), None, Reply(200, b"<List", length=99), Reply(200, b"<html></html>")]
    forward = store_of(["\x01", "z"])
    objects = objects_of(lambda it: replies.pop() if "encoding-type" in it.path and replies else forward(it))
    assert (list(asyncio.run(objects.list_top())), objects.failures) == (["z"], 4)
    replies.append(error(403, "AccessDenied"))
    with pytest.raises(StoreRefused, match=r"can't list s3://backups/kv .* have s3:ListBucket$"):
        asyncio.run(objects.list_top())


def test_backups_work_beside_foreign_objects_and_keep_them(s3_server, proxy, url, monkeypatch):
    monkeypatch.setattr(s3, "PAGE_NAMES", 2)
    url += " 100%é"
    session, prefix = Session(), url.removeprefix(f"s3://{BUCKET}/")
    client = session.create_client("s3", "us-east-1", endpoint_url=s3_server.environment["AWS_ENDPOINT_URL"])
    (path,) = Files("a").manifest.files
    foreign = {f"{prefix}/{name}" for name in ("a\tb.json", "c\x01.json", "files/\n", f"{path}\x01", f"{path}\x7f")}
    for key in foreign:
        client.put_object(Bucket=BUCKET, Key=key, Body=b"foreign")
    asyncio.run(back_up(bucket_at(url), Files("abc")))
    asyncio.run(back_up(bucket_at(url), files := Files("bcd"), keep=1))
    assert (files.sent, list(asyncio.run(listed(url)))) == (["d"], ["backup-000002.json"])
    ours = {f"{prefix}/{name}" for name in ("backup-000002.json", "bucket.lock", *files.manifest.files)}
    assert {each["Key"] for each in client.list_objects_v2(Bucket=BUCKET, Prefix=prefix)["Contents"]} == ours | foreign
