"""A failure names its cause, gives advice that can help, and shows no secret. Every server here is a mock."""

import asyncio
import re

import pytest

from raftkv.backup import s3
from raftkv.backup.diagnosis import explain
from raftkv.backup.errors import BackupError
from raftkv.backup.settings import Settings, read_settings
from raftkv.cli.interpreter.programs import main
from tests.buckets.backups import Files, back_up, bucket_at
from tests.buckets.mocks import PAGE, empty_store, notes_of_listing, self_signed
from tests.buckets.proxy import Reply, error
from tests.buckets.server import KEY, SECRET
from tests.waiting import HANG_S

KEYS = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET}
TOKEN = "eyJ" + "secret." * 30


@pytest.fixture(autouse=True)
def no_timers(monkeypatch):
    for name, value in {"SILENCE_S": HANG_S, "BACKOFF_S": 0, "RETRY_S": 0, "FIRST_RETRY_S": 0}.items():
        monkeypatch.setattr(s3, name, value)


@pytest.fixture
def fails(monkeypatch):
    def fails(pattern, action=notes_of_listing, **variables):
        for name, value in variables.items():
            monkeypatch.setenv(name, str(value))
        with pytest.raises(BackupError) as caught:
            action()
        print(text := str(caught.value))
        assert re.search(pattern, text) and "\n" not in text
        assert not any(secret in text for secret in (KEY, SECRET, TOKEN, "hunter2"))

    return fails


def a_backup():
    asyncio.run(back_up(bucket_at("s3://backups/kv"), Files("a")))


@pytest.mark.parametrize("name", KEYS)
def test_half_a_key_pair_is_refused(fails, name):
    fails(f"only {name} is set", **{name: KEYS[name]})


@pytest.mark.parametrize(
    ("reply", "pattern"),
    [
        (error(400, "ExpiredToken"), r"credentials from the environment have expired \(400 ExpiredToken\): renew"),
        (error(403, "SignatureDoesNotMatch", SECRET), "rejects the secret key from the environment"),
        (error(403, "RequestTimeTooSkewed"), "the store's clock and this machine's differ"),
        (error(400, "AuthorizationHeaderMalformed", "expecting &#39;eu-west-1&#39;"), "'eu-west-1'.*AWS_REGION"),
        (error(404, "NoSuchBucket"), "the bucket doesn't exist"),
        (error(403, "AccessDenied", "explicit deny"), r"can't list .*403 AccessDenied explicit deny.*s3:ListBucket$"),
        (error(403, "AccessDenied", "may not perform kms:Decrypt"), "kms:Decrypt.*the bucket's KMS key$"),
        (error(400, "KMS.DisabledException", "key is disabled"), "replied 400 KMS.DisabledException key is disabled$"),
        (Reply(400, b"Client sent an HTTP request to an HTTPS server."), "the server expects TLS: use https://"),
        (Reply(403, PAGE), "replied 403, with a web page: check AWS_ENDPOINT_URL"),
        (Reply(502, PAGE), "in 4 attempts: the server replied 502: try again later"),
    ],
    ids=range(11),
)
def test_a_refusal_has_the_code_and_message_of_the_store(fails, serve, reply, pattern):
    fails(pattern, **KEYS, AWS_ENDPOINT_URL=serve(reply))


def test_a_refused_write_or_delete_names_its_permission(fails, serve):
    denied = b"<Error><Key>kv/a</Key><Code>AccessDenied</Code><Message>No</Message></Error>"
    replies = {"PUT": error(403, "AccessDenied"), "POST": Reply(200, b"<DeleteResult>%s</DeleteResult>" % denied)}
    store = serve(lambda request: replies.get(request.method) or empty_store(request))
    fails("can't write .* have s3:PutObject$", a_backup, **KEYS, AWS_ENDPOINT_URL=store)
    objects = s3.Objects("backups", "kv", print)
    fails(r"can't delete .*\(AccessDenied No\).* have s3:DeleteObject$", lambda: asyncio.run(objects.delete(["a"])))


@pytest.mark.parametrize("body", [PAGE, b"<html><br></html>", b"OK", b""], ids=range(4))
@pytest.mark.parametrize("action", [notes_of_listing, a_backup])
def test_a_web_site_is_no_empty_bucket(fails, serve, body, action):
    fails("answers like a web site", action, **KEYS, AWS_ENDPOINT_URL=serve(Reply(200, body)))


def test_a_web_site_with_one_page_fails_the_command(serve, monkeypatch, capfd):
    site = serve(lambda request: Reply(200 if request.is_listing else 404, PAGE))
    for name, value in {**KEYS, "AWS_ENDPOINT_URL": site}.items():
        monkeypatch.setenv(name, value)
    assert main("raftkv-ctl", ["backups", "s3://backups/kv"]) == 1
    assert "answers like a web site" in capfd.readouterr().err


def test_an_endpoint_without_a_scheme_or_a_server(fails):
    fails("in 4 attempts: Connection refused: check AWS_ENDPOINT_URL and the network$", **KEYS)
    fails("AWS_ENDPOINT_URL must be a URL like https://HOST:PORT", AWS_ENDPOINT_URL="127.0.0.1:9")


def test_an_unknown_host_is_retried():
    """A real request would ask a name server, so this has the library's text."""
    text = 'HttpError { kind: Connect, ConnectError("dns error", Custom { error: "failed to lookup address" }) }'
    failure = explain(OSError(text), "list", Settings("", {}, None), has_succeeded=False)
    assert failure == ("failed to lookup address", "check AWS_ENDPOINT_URL and the network", True)


def test_each_fault_of_a_certificate_has_its_own_advice(fails, serve, tmp_path):
    good, other = self_signed(tmp_path / "good"), self_signed(tmp_path / "other", address="127.0.0.2")
    expired = self_signed(tmp_path / "expired", days_left=-1)
    for shown, trusted, pattern in (
        (good, other, "from an unknown CA: set SSL_CERT_FILE"),
        (other, other, "for another host name: use a name that it lists$"),
        (expired, expired, "has expired.*: renew it, or correct this machine's clock$"),
        (good, "/nonexistent/file", "no CA certificate could be loaded: check SSL_CERT_FILE"),
    ):
        fails(pattern, **KEYS, AWS_ENDPOINT_URL=serve(empty_store, shown), SSL_CERT_FILE=trusted, SSL_CERT_DIR="/none")


def test_only_a_server_that_has_replied_is_retried_for_long(fails, serve, monkeypatch):
    monkeypatch.setattr(s3, "RETRY_S", HANG_S)
    fails("in 4 attempts: .*may need https://", **KEYS, AWS_ENDPOINT_URL=serve(lambda _: None))
    replies = iter([error(503, "SlowDown"), *[None] * 2 * s3.ATTEMPTS_MIN])
    monkeypatch.setenv("AWS_ENDPOINT_URL", serve(lambda request: next(replies, empty_store(request))))
    notes_of_listing()


def test_the_wrong_scheme_is_named(fails, serve, tmp_path, monkeypatch):
    monkeypatch.setattr(s3, "RETRY_S", HANG_S)
    with_tls = serve(empty_store, self_signed(tmp_path / "store"))
    fails("in 4 attempts: .*may need https://", **KEYS, AWS_ENDPOINT_URL=with_tls.replace("https", "http"))
    fails("doesn't speak TLS", AWS_ENDPOINT_URL=serve(empty_store).replace("http", "https"))


@pytest.mark.parametrize(
    ("scheme", "reply", "pattern"),
    [
        ("https", None, "in 4 attempts: the proxy is unreachable: Connection refused"),
        ("https", Reply(407), "the proxy requires authentication"),
        ("https", Reply(403), "the proxy refused to connect"),
        ("http", None, "Connection refused"),
        ("http", Reply(407), "the proxy requires authentication"),
        ("http", Reply(403, PAGE), "replied 403, with a web page"),
    ],
    ids=range(6),
)
def test_a_proxy_is_named_without_its_password(fails, serve, scheme, reply, pattern):
    variable, proxy = f"{scheme.upper()}_PROXY", serve(reply) if reply else "http://127.0.0.1:9"
    variables = {variable: proxy.replace("//", "//user:hunter2@"), "AWS_ENDPOINT_URL": f"{scheme}://127.0.0.1:9"}
    fails(f"{pattern}.*; {variable} sets a proxy, which NO_PROXY can bypass", **KEYS, **variables, NO_PROXY="")
    fails("Connection refused: check AWS_ENDPOINT_URL and the network$", NO_PROXY="127.0.0.1")


@pytest.mark.parametrize("command", ["backup", "backups", "restore"])
@pytest.mark.parametrize("scheme", ["gs", "az", "b2"])
def test_the_url_of_another_store_is_refused_with_the_way_that_works(command, scheme, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    assert main("raftkv-ctl", ["--controllers", "127.0.0.1:1", command, f"{scheme}://backups/kv"]) == 2
    assert re.search("Google Cloud Storage, Azure Blob Storage and Backblaze B2 .* rclone", capfd.readouterr().err)
    assert not list(tmp_path.iterdir())


def test_an_endpoint_of_azure_is_refused_before_any_request(fails):
    endpoint = "https://account.blob.core.windows.net"
    fails("doesn't speak S3.*Azure Blob Storage", read_settings, AWS_ENDPOINT_URL=endpoint)
