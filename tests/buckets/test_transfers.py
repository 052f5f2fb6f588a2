"""Files reach a bucket and return from it intact, or the command says why they can't."""

import asyncio
import itertools
import threading

import pytest

from raftkv.backup import s3
from raftkv.backup.directory import Directory
from raftkv.backup.errors import BackupError
from raftkv.protocol.errors import Unavailable
from tests.buckets.backups import Files, assert_whole, back_up, bucket_at, file_names
from tests.buckets.faults import FAULTS
from tests.buckets.proxy import error
from tests.buckets.server import KEY, SECRET
from tests.waiting import HANG_S, wait_until

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("proxy")]
SIZES = pytest.mark.parametrize("size_bytes", [700, 2 * s3.PART_BYTES + 1])


@pytest.fixture(autouse=True)
def no_timers(monkeypatch):
    monkeypatch.setattr(s3, "SILENCE_S", HANG_S)
    monkeypatch.setattr(s3, "BACKOFF_S", 0.001)


async def download(url, path):
    bucket, done = bucket_at(url), []
    manifest = (await bucket.read_catalog()).latest()
    await bucket.download(manifest, Directory(path), done.append)
    assert sum(done) == manifest.size_bytes
    await Directory(path).verify(manifest, lambda _: None)


def flipped(data):
    return data[:-1] + bytes([data[-1] ^ 1])


@pytest.mark.parametrize("size_bytes", [0, 1, s3.PART_BYTES, s3.PART_BYTES + 1, 2 * s3.PART_BYTES, 2 * s3.RANGE_BYTES])
def test_an_upload_is_verified_without_reading_it_back(proxy, url, tmp_path, size_bytes):
    asyncio.run(back_up(bucket_at(url), Files("a", repeats=size_bytes)))
    assert not [path for method, path, _ in proxy.requests if method in ("GET", "HEAD") and "/kv/files/" in path]
    asyncio.run(download(url, tmp_path))


@pytest.mark.parametrize("fault", FAULTS)
def test_every_kind_of_request_is_retried(s3_server, proxy, url, tmp_path, fault):
    asyncio.run(back_up(bucket_at(url), Files("z")))
    seen = set()

    def rule(request):
        name, _, query = request.path.partition("?")
        kind = (request.method, name, query.partition("uploadId")[0], request.headers.get("range"))
        is_first = kind not in seen
        seen.add(kind)
        return FAULTS[fault](request) if is_first else request.forward()

    proxy.rule = rule
    asyncio.run(back_up(bucket_at(url), Files(["a", "bbb"], repeats=2 << 20), keep=1))
    seen.clear()
    asyncio.run(download(url, tmp_path))
    assert (list(asyncio.run(assert_whole(s3_server, url))), file_names(s3_server, url)) == (
        ["backup-000002.json"],
        "abbb",
    )


@SIZES
@pytest.mark.parametrize("part", ["/files/", ".json", ".lock"])
def test_bytes_that_change_on_the_way_to_the_store_are_sent_again(s3_server, proxy, url, size_bytes, part):
    first = iter([True])

    def rule(request):
        if request.method == "PUT" and part in request.path and next(first, False):
            request.body = flipped(request.body)
        return request.forward()

    proxy.rule = rule
    asyncio.run(back_up(bucket_at(url), Files("a", repeats=size_bytes)))
    assert len(asyncio.run(assert_whole(s3_server, url))) == 1


@SIZES
def test_an_upload_is_read_back_if_the_etag_is_no_checksum(proxy, url, size_bytes):
    def rule(request):
        reply = request.forward()
        if "/files/" in request.path and "partNumber" not in request.path:
            reply.headers["etag"] = '"opaque"'
            reply.body = (
                reply.body.replace(b"-3", b"-x") if request.method == "POST" and b"<ETag>" in reply.body else reply.body
            )
        return reply

    proxy.rule = rule
    asyncio.run(back_up(bucket_at(url), files := Files("a", repeats=size_bytes)))
    assert files.sent == ["a"]
    assert any(method == "GET" and "/kv/files/" in path for method, path, _ in proxy.requests)


@SIZES
def test_a_file_that_the_replica_garbles_is_not_stored_and_the_backup_resumes(s3_server, url, size_bytes):
    class Garbled(Files):
        async def chunks(self, path):
            async for chunk in super().chunks(path):
                yield chunk
            if path.endswith("b"):
                raise Unavailable("checksum mismatch")

    with pytest.raises(Unavailable):
        asyncio.run(back_up(bucket_at(url), Garbled("ab", repeats=size_bytes)))
    assert file_names(s3_server, url) == "a"
    asyncio.run(back_up(bucket_at(url), files := Files("ab", repeats=size_bytes)))
    assert files.sent == ["b"]


@pytest.mark.parametrize(
    ("content", "text"),
    [(None, "is missing"), (b"a", "has 1 bytes instead of 700"), (b"b" * 700, "has been changed")],
    ids=range(3),
)
def test_a_damaged_object_is_named_by_a_restore_and_replaced_by_a_backup(s3_server, url, tmp_path, content, text):
    asyncio.run(back_up(bucket_at(url), files := Files("a")))
    (path,), objects = files.manifest.files, s3_server.objects(url)
    objects.delete(path) if content is None else objects.put(path, content)
    with pytest.raises(BackupError, match=f"{url}/{path} {text}"):
        asyncio.run(download(url, tmp_path))
    asyncio.run(back_up(bucket_at(url), Files("a")))
    assert len(asyncio.run(assert_whole(s3_server, url))) == 2


def test_bytes_that_change_on_the_way_back_are_read_again(proxy, url, tmp_path):
    asyncio.run(back_up(bucket_at(url), Files("a")))
    first = iter([True])

    def rule(request):
        reply = request.forward()
        if request.method == "GET" and "/kv/files/" in request.path and next(first, False):
            reply.body = flipped(reply.body)
        return reply

    proxy.rule = rule
    asyncio.run(download(url, tmp_path))


def test_all_groups_are_sent_at_once(proxy, url):
    barrier = threading.Barrier(20, timeout=HANG_S / 2)
    proxy.rule = lambda request: (request.is_upload and barrier.wait(), request.forward())[1]
    asyncio.run(back_up(bucket_at(url), Files(*["a"] * barrier.parties)))
    assert not barrier.broken


def test_the_timeout_of_uploads_grows_to_suit_a_slow_link(proxy, url, monkeypatch):
    bucket, counter, over = bucket_at(url), itertools.count(), threading.Event()
    monkeypatch.setattr(s3, "SILENCE_S", 0.05)
    bucket.objects._set_upload_timeout(0.05)
    proxy.rule = lambda it: (it.is_upload and next(counter) < 2 and over.wait(HANG_S), it.forward())[1]
    asyncio.run(back_up(bucket, Files("a", repeats=s3.SMALL_BYTES + 1)))
    over.set()
    assert bucket.objects._upload_timeout_s >= 0.2


@pytest.mark.parametrize(
    ("reply", "text"),
    [
        (error(503, "SlowDown"), "in 4 attempts: the store is throttling requests: try again later"),
        (None, "in 4 attempts: the connection failed: check AWS_ENDPOINT_URL, which may need https://"),
        (error(301, "PermanentRedirect"), "check AWS_REGION"),
        (error(400, "Odd", f"{KEY} {SECRET} \x1b[2J"), r"the store replied 400 Odd … … \\x1b\[2J$"),
    ],
    ids=range(4),
)
def test_a_lasting_failure_is_explained(proxy, url, monkeypatch, reply, text):
    monkeypatch.setattr(s3, "RETRY_S", 0)
    monkeypatch.setattr(s3, "FIRST_RETRY_S", 0)
    proxy.rule = lambda _: reply
    with pytest.raises(BackupError, match=f"can't read {url}/bucket.lock at http://127.*{text}"):
        asyncio.run(back_up(bucket_at(url), Files("a")))


def test_a_long_series_of_retries_is_reported_once(proxy, url, monkeypatch):
    monkeypatch.setattr(s3, "QUIET_S", 0)
    counter, notes = itertools.count(), []
    proxy.rule = lambda request: error(503, "SlowDown") if next(counter) < 3 else request.forward()
    asyncio.run(bucket_at(url, notes.append).read_catalog())
    assert len(notes) == 1 and notes[0].endswith("the store is throttling requests; retrying")


@pytest.mark.parametrize("copy", ["keep.json", "backup-000001.json"])
def test_a_manifest_that_was_copied_vouches_for_no_file(s3_server, url, copy):
    asyncio.run(back_up(bucket_at(url), files := Files("a")))
    (path,), objects = files.manifest.files, s3_server.objects(url)
    objects.put(path, b"b" * 700)
    content, damaged = bytes(objects.get("backup-000001.json").bytes()), objects.head(path)["last_modified"]
    wait_until(lambda: objects.put(copy, content) and objects.head(copy)["last_modified"] > damaged, pause_s=0.2)
    asyncio.run(back_up(bucket_at(url), Files("a")))
    asyncio.run(assert_whole(s3_server, url))


def test_the_files_of_the_previous_backup_are_not_read_again(s3_server, proxy, url):
    objects = s3_server.objects(url)

    def pass_a_second(request):
        reply = request.forward()
        if request.is_upload:
            times = set()
            wait_until(
                lambda: (
                    (objects.put("clock", b""), times.add(objects.head("clock")["last_modified"])) and len(times) > 1
                ),
                pause_s=0.2,
            )
        return reply

    proxy.rule = pass_a_second
    asyncio.run(back_up(bucket_at(url), Files("a")))
    asyncio.run(back_up(bucket_at(url), Files("a")))
    assert {method for method, path, _ in proxy.requests if "/kv/files/" in path} == {"PUT"}
