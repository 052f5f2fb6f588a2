"""Stores differ in their checksums, conditions and clocks. The proxy makes SeaweedFS behave like the others."""

import asyncio
import time

import pytest

from raftkv.backup import ledger, s3
from raftkv.backup.catalog import Catalog
from raftkv.backup.errors import BackupError
from tests.buckets.backups import Files, assert_whole, back_up, bucket_at
from tests.buckets.proxy import Reply, error

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("no_timers")]


def writes_to_the_ledger(proxy):
    return sum(method == "PUT" and ledger.PROBE not in str(rest) for method, *rest in proxy.requests)


def has_checksum(request):
    return any(name.startswith("x-amz-checksum-") for name in request.headers)


def demand_checksums(request):
    if request.method == "PUT" and not has_checksum(request):
        text = "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with Object Lock"
        return error(400, "InvalidRequest", text)


def refuse_checksums(request):
    if has_checksum(request):
        return error(400, "InvalidArgument", "Unsupported header 'x-amz-checksum-sha256' received for this API call.")


def refuse_quotes(request):
    if '"' in request.headers.get("if-match", ""):
        return error(412, "PreconditionFailed")


def demand_quotes(request):
    if '"' not in request.headers.get("if-match", '"'):
        return error(412, "PreconditionFailed")


@pytest.mark.parametrize("quirk", [demand_checksums, refuse_checksums, refuse_quotes, demand_quotes])
def test_backups_and_retention_adapt_to_the_store(s3_server, proxy, url, quirk):
    proxy.rule = lambda request: quirk(request) or request.forward()
    for files in (Files("a"), Files("b", repeats=s3.PART_BYTES + 1)):
        asyncio.run(back_up(bucket_at(url), files, keep=1))
    assert list(asyncio.run(assert_whole(s3_server, url))) == ["backup-000002.json"]


def test_a_stale_read_never_overwrites_the_ledger_of_a_store_that_ignores_unquoted_conditions(s3_server, proxy, url):
    objects = s3_server.objects(url)
    objects.put(ledger.LEDGER, ledger._encode(ledger.Ledger()))
    stale = [asyncio.run(ledger.read_ledger(bucket_at(url).objects)) for _ in range(3)]
    objects.put(ledger.LEDGER, ledger._encode(ledger.Ledger(last_number=7)))
    read_ledger = ledger.read_ledger

    async def read(objects):
        return stale.pop() if stale else await read_ledger(objects)

    def ignore_unquoted(request):
        if '"' not in request.headers.get("if-match", '"'):
            written = objects.put(request.path.rpartition("/")[2], request.body)
            return Reply(200, headers={"etag": written["e_tag"]})
        return request.forward()

    async def hold():
        async with (holder := ledger.Holder(bucket_at(url).objects, is_writer=False)).holding():
            return holder.ledger.last_number

    proxy.rule = ignore_unquoted
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ledger, "read_ledger", read)
        assert asyncio.run(hold()) == 7
    assert [each["path"] for each in objects.list().collect()] == [ledger.LEDGER]


@pytest.mark.parametrize("name", ["AWS_METADATA_ENDPOINT", "AWS_ENDPOINT_URL_STS"])
def test_explicit_keys_ignore_the_endpoints_of_roles(proxy, url, monkeypatch, name):
    monkeypatch.setenv(name, "127.0.0.1:9")
    assert not asyncio.run(bucket_at(url).read_catalog()).manifests


def test_a_restore_holds_its_lease_without_quotes(proxy, url):
    async def restore():
        async with bucket_at(url, pytest.fail).reading():
            assert (await ledger.read_ledger(bucket_at(url).objects)).ledger.leases

    asyncio.run(back_up(bucket_at(url), Files("a")))
    proxy.rule = lambda request: refuse_quotes(request) or request.forward()
    asyncio.run(restore())


@pytest.mark.parametrize("header", ["if-match", "if-none-match"])
@pytest.mark.parametrize(
    ("reply", "text"),
    [
        (error(412, "PreconditionFailed"), "refuses conditional writes whose condition holds"),
        (error(501, "NotImplemented"), "probably conditional writes"),
    ],
    ids=range(2),
)
def test_a_store_that_refuses_true_conditions_is_named_before_any_upload(proxy, url, header, reply, text):
    proxy.rule = lambda request: reply if header in request.headers else request.forward()
    with pytest.raises(BackupError, match=f"{text}.*Backblaze B2.*rclone"):
        asyncio.run(back_up(bucket_at(url), files := Files("a")))
    assert not files.sent and writes_to_the_ledger(proxy) <= 1 + 2 * ledger.REFUSALS_MAX


def test_a_lease_expires_after_the_clock_of_the_store_was_set_back(s3_server, proxy, url, monkeypatch):
    monkeypatch.setattr(ledger, "WRITER_LEASE_S", 1)
    monkeypatch.setattr(ledger, "POLL_S", 0.01)
    lease = ledger.Lease(True, "lost", "", 1, renewed_s=time.time() + 86_400)
    s3_server.objects(url).put(ledger.LEDGER, ledger._encode(ledger.Ledger(leases={"lost": lease})))
    asyncio.run(back_up(bucket_at(url), Files("a")))


def test_a_wrong_date_stops_only_a_selection_by_time_that_it_makes_uncertain():
    dates = {1: 100, 2: 300, 3: 200, 4: 400}
    manifests = [Files("a").manifest._replace(number=number, made_ms=made_ms) for number, made_ms in dates.items()]
    catalog = Catalog("s3://backups/kv", {each.file_name: each.encode() for each in manifests})
    assert [catalog.latest(at_ms).number for at_ms in (150, 350, 400, None)] == [1, 3, 4, 4]
    assert catalog.expired(2) == ["backup-000001.json", "backup-000002.json"]
    with pytest.raises(BackupError, match=r"a clock was wrong: .*000003\.json is dated .* follows backup-000002\.json"):
        catalog.latest(250)
