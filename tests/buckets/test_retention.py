"""Retention in a bucket deletes all that is unused, and nothing that a listed backup needs."""

import asyncio
import itertools
import re
import threading
from contextlib import suppress
from unittest.mock import AsyncMock

import pytest

from raftkv.backup import ledger
from raftkv.backup.bucket import Bucket
from raftkv.backup.directory import Directory
from raftkv.backup.errors import BackupError, LeaseLost, RestoreInProgress
from raftkv.client.tasks import gather_ordered
from tests.buckets.backups import Files, assert_whole, back_up, bucket_at, file_names, listed
from tests.buckets.proxy import Reply, Request, error
from tests.buckets.server import new_url
from tests.waiting import HANG_S

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("no_timers", "proxy")]


def expire_writers(monkeypatch):
    monkeypatch.setattr(ledger, "WRITER_LEASE_S", -1)


def add(url, *groups, keep=None):
    files = Files(*groups)
    asyncio.run(back_up(bucket_at(url), files, keep))
    return "".join(sorted(files.sent))


def numbers(server, url):
    return [manifest.number for manifest in asyncio.run(assert_whole(server, url)).values()]


def test_backups_are_incremental_and_old_ones_are_pruned(s3_server, url):
    assert [add(url, names, keep=2) for names in ("ab", "bc", "cd")] == ["ab", "c", "d"]
    assert (numbers(s3_server, url), file_names(s3_server, url)) == ([2, 3], "bcd")


@pytest.mark.release
def test_a_prefix_with_3000_objects_is_pruned(s3_server, proxy, url):
    objects = s3_server.objects(url)
    old, shared = Files([f"old{n}" for n in range(1_900)], repeats=1), [f"shared{n}" for n in range(1_100)]
    kept = Files([], shared, repeats=1)
    foreign = {"notes.txt", "files/README", f"files/{'01' * 16}/notes", f"other/files/{'01' * 16}/1-00000000-a"}
    contents = {path: part.name.encode() for each in (old, kept) for path, part in each.manifest.files.items()}
    contents |= dict.fromkeys(foreign, b"foreign")
    # Empty objects are quick to write, and they push the manifests to the second page of their listing.
    contents |= dict.fromkeys(notes := {f"a-note-{n}" for n in range(1_001)}, b"")
    contents |= {
        f"backup-00000{n}.json": each.manifest._replace(number=n).encode() for n, each in enumerate((old, kept), 1)
    }

    async def put(path):
        await objects.put_async(path, contents[path])

    asyncio.run(gather_ordered(map(put, contents), 4))
    add(url, new := ["new"], keep=2)
    manifests = {"backup-000002.json", "backup-000003.json", ledger.LEDGER}
    assert s3_server.names(url) == {*foreign, *notes, *manifests, *kept.manifest.files, *Files(new).manifest.files}
    assert sum("continuation-token" in path for _, path, _ in proxy.requests) >= 4


def hide_from_listings(proxy, pattern):
    def rule(request):
        reply = request.forward()
        if request.is_listing:
            reply.body = re.sub(rb"<Contents><Key>[^<]*%s</Key>.*?</Contents>" % pattern, b"", reply.body)
        return reply

    proxy.rule = rule


def test_a_stale_listing_hides_no_manifest(s3_server, proxy, url):
    for names in "ab":
        add(url, names)
    s3_server.objects(url).rename("backup-000001.json", "golden.json")
    add(url, "c")
    hide_from_listings(proxy, rb"\.json")
    add(url, "d", keep=2)
    assert (numbers(s3_server, url), file_names(s3_server, url)) == ([1, 3, 4], "acd")


@pytest.mark.parametrize("hidden", [rb"1\.json", rb"2\.json", rb"3\.json", rb"\.json"])
def test_a_stale_listing_hides_no_numbered_manifest_of_a_copy(s3_server, proxy, url, hidden):
    for names in "abc":
        add(url, names)
    s3_server.objects(url).delete(ledger.LEDGER)
    hide_from_listings(proxy, hidden)
    add(url, "d", keep=4)
    assert numbers(s3_server, url) == [1, 2, 3, 4]


def test_a_store_that_refuses_every_manifest_is_reported(proxy, url):
    proxy.rule = lambda request: error(412, "PreconditionFailed") if is_manifest_write(request) else request.forward()
    with pytest.raises(BackupError, match=r"the store says that .*backup-000004\.json exists"):
        add(url, "a")


def test_files_outlive_a_vanished_manifest_by_one_backup(s3_server, proxy, url):
    add(url, "a")
    s3_server.objects(url).rename("backup-000001.json", "golden.json")
    hide_from_listings(proxy, rb"golden\.json")
    notes = []
    asyncio.run(back_up(bucket_at(url, notes.append), Files("b"), 1))
    assert notes == [f"{url}/backup-000001.json is missing, so its files are kept until the next backup"]
    proxy.rule = Request.forward
    assert numbers(s3_server, url) == [1, 2]
    s3_server.objects(url).delete("golden.json")
    add(url, "c", keep=1)
    assert file_names(s3_server, url) == "c"


def test_a_deleted_file_in_a_stale_listing_is_sent_again(s3_server, proxy, url):
    add(url, "a")
    first = {}
    proxy.rule = lambda request: (
        first.setdefault(request.path, request.forward()) if request.is_listing else request.forward()
    )
    add(url, "b", keep=1)
    assert file_names(s3_server, url) == "b"
    assert add(url, "a", keep=1) == "a"
    assert numbers(s3_server, url) == [3]


@pytest.mark.release
def test_no_failed_request_damages_a_backup(s3_server, proxy):
    def fail_request(nth):
        url, counter = new_url(), itertools.count()
        for names in ("ab", "bc"):
            add(url, names)
        proxy.rule = lambda request: error(403, "AccessDenied") if next(counter) == nth else request.forward()
        with suppress(BackupError):
            add(url, "cd", keep=2)
        proxy.rule = Request.forward
        assert numbers(s3_server, url) in ([1, 2], [1, 2, 3], [2, 3]), nth
        return next(counter) > nth

    assert next(nth for nth in itertools.count() if not fail_request(nth)) > 20


def fail_to_add(url, names):
    """Upload the files of a backup, and stop before its manifest. Return the names of those that were sent."""

    async def upload():
        async with (bucket := bucket_at(url)).writing():
            await bucket.fetch(files, lambda _: None)

    files = Files(names)
    asyncio.run(upload())
    return "".join(files.sent)


def test_failed_backups_do_not_exhaust_a_quota(s3_server, proxy, url):
    forward = proxy.rule
    proxy.rule = lambda it: (
        error(400, "QuotaExceeded") if it.is_upload and len(file_names(s3_server, url)) >= 4 else forward(it)
    )
    assert [fail_to_add(url, names) for names in ("abc", "cde")] == ["abc", "de"]
    assert (add(url, "f"), file_names(s3_server, url)) == ("f", "f")
    assert [fail_to_add(url, names) for names in ("fgh", "hij", "jkl")] == ["gh", "ij", "kl"]
    assert (add(url, "lmn"), numbers(s3_server, url), file_names(s3_server, url)) == ("mn", [1, 2], "flmn")


def test_a_failed_backup_deletes_no_file_of_a_hidden_manifest(s3_server, proxy, url):
    fail_to_add(url, "a")
    add(url, "a")
    s3_server.objects(url).rename("backup-000001.json", "golden.json")
    hide_from_listings(proxy, rb"(\.json|-a)")
    fail_to_add(url, "ab")
    hide_from_listings(proxy, rb"\.json")
    fail_to_add(url, "c")
    assert file_names(s3_server, url) == "ac"
    s3_server.objects(url).delete(ledger.LEDGER)  # as in a copy of the prefix
    for names in "de":
        fail_to_add(url, names)
    assert file_names(s3_server, url) == "ace"


def test_the_file_of_a_failed_backup_stays_if_a_copied_manifest_needs_it(s3_server, url):
    fail_to_add(url, "ab")
    s3_server.objects(url).put("golden.json", Files("a").manifest.encode())
    fail_to_add(url, "c")
    assert file_names(s3_server, url) == "ac"


def test_a_late_delete_of_the_file_of_a_failed_backup_damages_no_backup(s3_server, proxy, url):
    fail_to_add(url, "a")
    late = []
    proxy.rule = lambda it: late.append(it) if it.is_delete and not late else it.forward()
    fail_to_add(url, "b")
    add(url, "a")
    late[0].forward()
    assert numbers(s3_server, url) == [1]


def test_a_restore_postpones_the_removal_of_failed_backups(s3_server, url):
    add(url, "a")
    fail_to_add(url, "b")

    async def restore():
        async with bucket_at(url).reading():
            await asyncio.to_thread(fail_to_add, url, "c")

    asyncio.run(restore())
    assert file_names(s3_server, url) == "abc"
    fail_to_add(url, "d")
    assert file_names(s3_server, url) == "ad"


def test_an_unreadable_manifest_stops_retention(s3_server, url):
    add(url, "a")
    s3_server.objects(url).put("backup-000001.json", b"{")
    with pytest.raises(BackupError, match=r"backup-000001\.json is not the manifest"):
        add(url, "b", keep=1)
    assert file_names(s3_server, url) == "ab"


async def overtake(server, proxy, is_held, *, how):
    """Hold one request of a backup, let three backups pass it, and release it. Return False if none was held.

    The first of those makes the held backup's files unused, and the last needs the files that it was going to delete.
    `how` says what the held backup does meanwhile: it is "paused", "killed", or it "retries" and goes on.
    """
    url, loop = new_url(), asyncio.get_running_loop()
    await back_up(bucket_at(url), Files("ab"))
    held, released, arrived = asyncio.Event(), threading.Event(), threading.Event()

    def deliver_late(request):
        released.wait(HANG_S)
        try:
            return request.forward()
        finally:
            arrived.set()

    def rule(request):
        if not is_held(request):
            return request.forward()
        proxy.rule = Request.forward
        loop.call_soon_threadsafe(held.set)
        if how == "retries":
            threading.Thread(target=deliver_late, args=(request,)).start()
            return None
        return deliver_late(request)

    proxy.rule = rule
    slow, holding = bucket_at(url), asyncio.ensure_future(held.wait())
    first = asyncio.ensure_future(back_up(slow, Files("bc"), keep=1))
    try:
        await asyncio.wait([first, holding], return_when=asyncio.FIRST_COMPLETED)
        if not held.is_set():
            proxy.rule = Request.forward
            return False
        if how == "killed":
            slow._writer._lease.renewals = 0  # it releases nothing
            first.cancel()
        if how != "paused":
            await asyncio.wait([first])
        for names in ("d", "e", "ab"):
            await back_up(bucket_at(url), Files(names), keep=1)
    finally:
        released.set()
        holding.cancel()
    await asyncio.to_thread(arrived.wait, HANG_S)
    with suppress(asyncio.CancelledError, *([LeaseLost] if how == "paused" else [])):
        await first
    manifests = await assert_whole(server, url)
    assert manifests
    if how == "paused":
        assert {name for name in server.names(url) if name.endswith(".json")} == set(manifests)
    for _ in range(2):
        await back_up(bucket_at(url), Files("f"), keep=1)
    assert len(await assert_whole(server, url)) == 1
    assert (file_names(server, url), len(server.names(url))) == ("f", 3), "nothing is left over"
    return True


@pytest.mark.release
@pytest.mark.parametrize(
    ("how", "methods"), [("paused", "PUT POST"), ("paused", "GET"), ("killed", "PUT POST"), ("retries", "PUT POST")]
)
def test_no_delayed_request_damages_a_backup(s3_server, proxy, monkeypatch, how, methods):
    expire_writers(monkeypatch)

    def hold(nth):
        counter = itertools.count()
        return asyncio.run(
            overtake(s3_server, proxy, lambda it: it.method in methods and next(counter) == nth, how=how)
        )

    assert next(nth for nth in itertools.count() if not hold(nth)) > 12


def is_manifest_write(request):
    return request.method == "PUT" and request.path.endswith(".json")


ABLATIONS = {
    "doomed files are reused": (
        Bucket,
        "_placed",
        lambda self, group: group,
        lambda it: b"/files/" in it.body and it.is_delete,
    ),
    "late manifests count": (Bucket, "_is_void", AsyncMock(return_value=False), is_manifest_write),
}


@pytest.mark.parametrize("ablation", ABLATIONS)
def test_each_fence_is_needed(s3_server, proxy, monkeypatch, ablation):
    *patch, is_held = ABLATIONS[ablation]
    expire_writers(monkeypatch)
    assert asyncio.run(overtake(s3_server, proxy, is_held, how="killed"))
    monkeypatch.setattr(*patch)
    with pytest.raises(AssertionError, match="lacks files/"):
        asyncio.run(overtake(s3_server, proxy, is_held, how="killed"))


def test_a_new_folder_stays_incremental(s3_server, proxy, url):
    add(url, "ab")
    cut = iter([True])
    proxy.rule = lambda it: None if it.is_delete and b"/files/" in it.body and next(cut, False) else it.forward()
    add(url, "b", keep=1)
    s3_server.objects(url).delete(list(Files("b").manifest.files))  # or both folders may have the same time
    assert [add(url, names, keep=1) for names in ("ab", "abc", "bc")] == ["ab", "c", ""]
    (manifest,) = asyncio.run(listed(url)).values()
    assert re.fullmatch("(01){12}(?!(01){4}).{8}", manifest.groups[0].store)


def test_nothing_is_deleted_during_a_restore(s3_server, url, tmp_path):
    add(url, "a")

    async def restore():
        bucket = bucket_at(url)
        async with bucket.reading() as manifest:
            with pytest.raises(RestoreInProgress):
                await back_up(bucket_at(url), Files("b"), keep=1)
            await bucket.download(manifest, Directory(tmp_path), lambda _: None)
        await Directory(tmp_path).verify(manifest, lambda _: None)

    asyncio.run(restore())
    add(url, "c", keep=1)
    assert (numbers(s3_server, url), file_names(s3_server, url)) == ([3], "c")


def test_the_lease_of_a_lost_restore_expires(s3_server, url, monkeypatch):
    add(url, "a")

    async def lose_a_restore():
        async with bucket_at(url).reading():
            monkeypatch.setattr(ledger, "READER_LEASE_S", -1)
            await back_up(bucket_at(url), Files("b"), keep=1)

    asyncio.run(lose_a_restore())
    assert file_names(s3_server, url) == "b"


def test_a_second_backup_is_refused_while_the_first_renews_its_lease(url, monkeypatch):
    monkeypatch.setattr(ledger, "RENEW_S", 0.2)
    monkeypatch.setattr(ledger, "WRITER_LEASE_S", HANG_S)

    async def both():
        async with bucket_at(url).writing():
            await back_up(bucket_at(url), Files("a"))

    with pytest.raises(BackupError, match=r"another backup is being written into s3://.* by process \d+ on "):
        asyncio.run(both())


def test_a_silent_writer_loses_its_lease_by_the_clock_of_the_store(s3_server, url, monkeypatch):
    monkeypatch.setattr(ledger, "WRITER_LEASE_S", 2)

    async def both():
        async with (first := bucket_at(url)).writing():
            manifest = await first.fetch(Files("a"), lambda _: None)
            await back_up(bucket_at(url), Files("b"))
            await first.complete(manifest)

    with pytest.raises(LeaseLost, match="another backup has taken over"):
        asyncio.run(both())
    assert (numbers(s3_server, url), file_names(s3_server, url)) == ([1], "b")


@pytest.mark.parametrize("header", ["if-match", "if-none-match"])
def test_a_store_that_ignores_conditions_is_refused(s3_server, proxy, url, header):
    def rule(request):
        if header not in request.headers:
            return request.forward()
        result = s3_server.objects(url).put(request.path.rpartition("/")[2], request.body)
        return Reply(200, headers={"etag": result["e_tag"]})

    proxy.rule = rule
    with pytest.raises(BackupError, match=r"ignores conditional writes.*Google Cloud Storage"):
        add(url, "a")


def restorable(url):
    """Return the number of the backup that a restore selects, and its notes."""
    notes = []

    async def select():
        async with bucket_at(url, notes.append).reading() as manifest:
            return manifest.number

    return asyncio.run(select()), notes


def test_a_full_store_does_not_prevent_a_restore(proxy, url, monkeypatch):
    add(url, "a")
    for name in ("ledger.RELEASE_S", "bucket.READER_WAIT_S"):
        monkeypatch.setattr(f"raftkv.backup.{name}", 0.1)
    proxy.rule = lambda request: error(507, "StorageFull") if request.method == "PUT" else request.forward()
    assert restorable(url)[0] == 1


def test_a_store_may_refuse_requests_for_missing_objects(proxy, url):
    add(url, "a")
    proxy.rule = lambda it: error(403, "AccessDenied") if (reply := it.forward()).status == 404 else reply
    assert restorable(url) == (1, [])


def test_a_complete_backup_is_never_void(s3_server, proxy, url):
    first, objects = iter([True]), s3_server.objects(url)
    proxy.rule = lambda it: error(503, "SlowDown") if is_manifest_write(it) and next(first, False) else it.forward()
    add(url, "a")
    objects.rename("backup-000001.json", "golden.json")
    add(url, "b")
    objects.rename("golden.json", "backup-000001.json")
    for names in "cd":
        add(url, names)
    assert numbers(s3_server, url) == [1, 2, 3, 4]


def test_a_manifest_that_is_copied_just_before_it_expires_keeps_its_files(s3_server, proxy, url):
    add(url, "a")

    def rule(request):
        if request.is_delete and b"000001.json" in request.body:
            s3_server.objects(url).copy("backup-000001.json", "golden.json")
        return request.forward()

    proxy.rule = rule
    add(url, "b", keep=1)
    assert numbers(s3_server, url) == [1, 2]


def test_a_manifest_that_is_listed_and_not_found_stops_retention(s3_server, proxy, url):
    add(url, "a")
    s3_server.objects(url).copy("backup-000001.json", "golden.json")
    proxy.rule = lambda request: error(404, "NoSuchKey") if "golden" in request.path else request.forward()
    with pytest.raises(BackupError, match=r"golden\.json is listed, but can't be read"):
        add(url, "b", keep=1)
    assert file_names(s3_server, url) == "ab"


def test_files_are_deleted_although_a_manifest_is_missing_each_time(s3_server, url):
    for number, names in enumerate("abcd"):
        s3_server.objects(url).delete(f"backup-{number:06}.json")
        add(url, names)
    assert file_names(s3_server, url) == "cd"


def test_a_damaged_ledger_is_reported(s3_server, url):
    add(url, "a")
    objects = s3_server.objects(url)
    objects.put(ledger.LEDGER, bytes(objects.get(ledger.LEDGER).bytes()).replace(b"000001", b"000007"))
    with pytest.raises(BackupError, match=r"bucket\.lock is damaged.*delete it while"):
        add(url, "b")
    assert restorable(url) == (
        1,
        [f"{url}/bucket.lock can't be updated, so `Backup --keep` may delete what this reads"],
    )
    objects.delete(ledger.LEDGER)
    assert add(url, "ab") == "b"
