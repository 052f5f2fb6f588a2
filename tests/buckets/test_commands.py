"""`backup`, `backups` and `restore` with s3:// URLs, on real daemons."""

import asyncio
import itertools
import json
import random
import shlex
import signal
import sys
import threading
import time
from datetime import datetime, timedelta, timezone
from pathlib import Path

import pytest

from raftkv.backup.directory import Directory
from raftkv.backup.sparse import WHOLE_BYTES
from tests.buckets.backups import assert_whole, listed
from tests.buckets.proxy import Request, error
from tests.buckets.server import KEY, READ_ONLY, SECRET
from tests.cli.clusters import run
from tests.compatibility.old_release import VERSION, old_environment
from tests.compatibility.releases import switch, typed
from tests.system.backup_commands import begin, ctl, interrupt, stored
from tests.system.cluster import Cluster, running
from tests.system.collection_data import collections, redis, write_collections
from tests.waiting import HANG_S, wait_until

pytestmark = pytest.mark.usefixtures("proxy")
PAIRS = {b"user:%d" % n: random.Random(n).randbytes(500_000) for n in range(30)}


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    with running(Cluster(tmp_path_factory.mktemp("source"), groups=2, replicas=1, controllers=1)) as cluster:
        with cluster.client() as kv:
            for key, value in PAIRS.items():
                kv.put(key, value)
        yield cluster


def result(cluster, *words):
    ran = ctl(cluster, *words, "-o", "json")
    assert (ran.code, ran.err) == (0, ""), ran
    return json.loads(ran.out)


def new_bytes(manifest, present):
    return sum(part.size_bytes for path, part in manifest.files.items() if path not in present)


def test_a_bucket_and_a_directory_hold_the_same_backups(s3_server, source, url, tmp_path):
    url += " 100%é"
    first, in_directory = result(source, "backup", url), result(source, "backup", tmp_path / "own")
    assert (first["manifest"], first["sent_bytes"]) == (f"{url}/backup-000001.json", first["bytes"])
    s3_server.rclone_copy(url, tmp_path / "copy")
    assert result(source, "restore", tmp_path / "copy", "--check")["keys"] == in_directory["keys"]
    second = result(source, "backup", tmp_path / "copy")
    assert second["sent_bytes"] == new_bytes(Directory(tmp_path / "copy").latest(), s3_server.names(url))
    s3_server.rclone_copy(tmp_path / "copy", url)
    third = result(source, "backup", url + "/", "--keep", 1)
    assert (third["manifest"], third["removed"]) == (f"{url}/backup-000003.json", 2)
    with running(Cluster(tmp_path / "target", groups=3, replicas=1, controllers=1, shards=7)) as target:
        result(target, "restore", url)
        assert stored(target, b"user:") == PAIRS
        assert "the backups of another cluster" in ctl(target, "backup", url).err


def test_a_partial_restore_downloads_only_a_part(proxy, url, tmp_path):
    pairs, received = {b"%d:%d" % divmod(n, 100): random.Random(n).randbytes(4_000) for n in range(3_000)}, []
    proxy.rule = lambda request: (reply := request.forward(), received.append(len(reply.body)))[0]
    cluster = Cluster(tmp_path / "kv", groups=1, replicas=1, controllers=1, shards=4)
    with running(cluster), cluster.client() as kv:
        for half in (list(pairs)[::2], list(pairs)[1::2]):
            kv.run_transaction(lambda txn, half=half: [txn.put(key, pairs[key]) for key in half])
        size_bytes = result(cluster, "backup", url)["bytes"]
        for words, share in {"--key 7:7": 0.1, "--only 7:": 0.2, "--shards 1": 0.6, "--only-users": 0.1}.items():
            received.clear()
            assert ctl(cluster, "restore", url, *words.split()).code == 0
            assert sum(received) < share * size_bytes, words
        kv.run_transaction(lambda txn: [txn.delete(key) for key in pairs if key.startswith(b"7:")])

        def lose_blocks(request):
            is_late = request.path.endswith(".sst") and next(counter) >= requests - 1
            return error(404, "NoSuchKey") if is_late else request.forward()

        proxy.requests.clear()
        assert ctl(cluster, "restore", url, "--only", "7:", "--dry-run").code == 0
        requests, counter = sum(path.endswith(".sst") for _, path, _ in proxy.requests), itertools.count()
        proxy.rule = lose_blocks
        assert ".sst is missing" in ctl(cluster, "restore", url, "--only", "7:").err
        assert stored(cluster, b"7:") == {}, "the last download precedes the first write"
        proxy.rule = Request.forward
        assert result(cluster, "restore", url, "--only", "7:")["keys"] == 100
        assert stored(cluster) == pairs


@pytest.mark.release
def test_a_partial_restore_downloads_the_pages_of_collections(url, tmp_path):
    with running(Cluster(tmp_path / "kv", groups=1, replicas=1, controllers=1, shards=2, redis="plain")) as cluster:
        with redis(cluster) as client:
            write_collections(client)
            client.ask("SET", "padding", random.Random(0).randbytes(2 * WHOLE_BYTES))
        result(cluster, "backup", url)
        result(cluster, "restore", url, "--only", "c:", "--into", "old:")
        assert collections(cluster, "old:") == collections(cluster)


def run_rclone_script(s3_server, cluster, directory, url, keep):
    """Run the manual's script, check the remote backups after each command, and return their manifests."""
    page = (Path(__file__).parents[2] / "docs/operating/backup.md").read_text()
    (script,) = [block for block in page.split("```") if "\nrclone " in block]
    script = script.replace("remote:backups/kv", url).replace(" /backups/kv", f" {directory}")
    umask = -1
    for line in script.replace("--keep 7", f"--keep {keep}").splitlines():
        match shlex.split(line, comments=True):
            case ["umask", mask]:
                umask = int(mask, 8)
            case ["raftkv-ctl", *words]:
                result(cluster, *words)
            case ["rclone", *words]:
                s3_server.rclone(*words, umask=umask)
                manifests = asyncio.run(assert_whole(s3_server, url))
    return manifests


def test_a_copy_is_whole_after_each_rclone_command_of_the_manual(s3_server, source, url, tmp_path):
    for number in (1, 2):
        with source.client() as kv:
            kv.put(b"round", b"%d" % number)
        manifests = run_rclone_script(s3_server, source, tmp_path / "own", url, keep=1)
    assert s3_server.names(url) == {"backup-000002.json", *manifests["backup-000002.json"].files}
    s3_server.rclone("copy", url, tmp_path / "back")
    result(source, "restore", tmp_path / "back", "--check")


def test_the_rclone_script_keeps_the_remote_backups_if_the_directory_is_lost(s3_server, source, url, tmp_path):
    before = run_rclone_script(s3_server, source, tmp_path / "lost", url, keep=2)
    after = run_rclone_script(s3_server, source, tmp_path / "new", url, keep=2)
    assert set(after) == {"backup-000001.json", "backup-000002.json"}
    assert after["backup-000001.json"] == before["backup-000001.json"]
    assert (tmp_path / "new").stat().st_mode == (tmp_path / "lost").stat().st_mode


@pytest.mark.release
@pytest.mark.parametrize("kind", ["bucket", pytest.param("directory", marks=pytest.mark.release)])
def test_a_backup_is_selected_by_its_time(source, url, tmp_path, kind):
    place, made = url if kind == "bucket" else tmp_path, []
    with source.client() as kv:
        for value in (b"right", b"wrong"):
            kv.put(b"setting", value)
            made.append(result(source, "backup", place))
            wait_until(lambda: time.time() > datetime.fromisoformat(made[-1]["made"]).timestamp() + 1)
        lines = [line.split() for line in ctl(source, "backups", place).out.decode().splitlines()]
        assert [(line[0], line[-1]) for line in lines] == [(each["made"], each["manifest"]) for each in made]
        just_before = datetime.fromisoformat(made[1]["made"]) - timedelta(seconds=1)
        for at, value in (
            (made[1]["made"], b"wrong"),
            (just_before.astimezone(timezone(timedelta(hours=5.5))).isoformat(), b"right"),
        ):
            result(source, "restore", place, "--at", at, "--only", "setting", "--overwrite")
            assert kv.get(b"setting").value == value
    assert result(source, "restore", made[0]["manifest"], "--check")["made"] == made[0]["made"]
    too_early = ctl(source, "restore", place, "--at", "2020-01-01T00:00:00Z", "--check")
    assert too_early.code == 1 and f"the oldest is of {made[0]['made']}" in too_early.err
    assert ctl(source, "restore", made[0]["manifest"], "--at", made[0]["made"], "--check").code == 2


@pytest.mark.release
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_an_interrupted_backup_resumes(s3_server, proxy, source, url, number):
    reached, over = threading.Event(), threading.Event()

    def hold_the_last_files(request):
        if request.is_upload and "MANIFEST" in request.path:
            reached.set()
            over.wait(HANG_S)
            return None
        return request.forward()

    proxy.rule = hold_the_last_files
    command = begin(source, "backup", url)
    assert reached.wait(HANG_S)
    if number == signal.SIGINT:
        said = interrupt(command)
        assert "run the same command again" in said and said.count("\n") == 1, said
    else:
        command.kill()
        command.communicate()
    proxy.rule = Request.forward
    over.set()
    before, resumed = s3_server.names(url), result(source, "backup", url)
    (manifest,) = asyncio.run(listed(url)).values()
    # An upload that was in flight may have arrived since the listing.
    assert any(name.endswith(".sst") for name in before) and resumed["sent_bytes"] <= new_bytes(manifest, before)
    result(source, "restore", url, "--check")


def test_the_rate_is_the_total_of_all_groups(source, url):
    began_s = time.monotonic()
    sent_bytes = result(source, "backup", url, "--rate", "5M")["sent_bytes"]
    assert time.monotonic() - began_s > sent_bytes / (5 << 20) - 0.2


def test_credentials_without_some_permissions(s3_server, proxy, source, url):
    result(source, "backup", url)
    ran = run("raftkv-ctl", "restore", url, "--check", **READ_ONLY)
    assert ran.code == 0 and "bucket.lock can't be updated" in ran.err
    assert "access is denied" in run("raftkv-ctl", "backup", url, RAFTKV_CONTROLLERS=source.addresses, **READ_ONLY).err
    proxy.rule = lambda request: error(403, "AccessDenied") if request.is_delete else request.forward()
    ran = ctl(source, "backup", url, "--keep", 1)
    assert ran.code == 1 and "backup-000002.json is complete, but --keep failed" in ran.err


@pytest.mark.parametrize(
    ("bucket", "variables", "text"),
    [
        ("backups", {"AWS_SECRET_ACCESS_KEY": "wrong-secret"}, "the store rejects the secret key"),
        ("backups", {"AWS_ACCESS_KEY_ID": "AKIAUNKNOWN"}, "the store doesn't know the access key"),
        ("backups", {"AWS_SECRET_ACCESS_KEY": SECRET + "\n"}, "AWS_SECRET_ACCESS_KEY must be ASCII text without"),
        ("backups", {"AWS_ENDPOINT_URL": f"http://{KEY}:{SECRET}@127.0.0.1:9"}, "AWS_ENDPOINT_URL must be a URL"),
        ("backups", {"AWS_ENDPOINT_URL": "http://127.0.0.1:9"}, "Connection refused: check AWS_ENDPOINT_URL"),
        ("backups", {"AWS_ENDPOINT_URL": "http://127.0.0.1:65536"}, "AWS_ENDPOINT_URL must be a URL"),
        ("missing", {}, "the bucket doesn't exist"),
    ],
    ids=range(7),
)
def test_wrong_settings_are_explained_without_secrets(source, bucket, variables, text):
    for command in ("backup", "restore") if "refused" not in text else ("backups",):
        ran = run("raftkv-ctl", command, f"s3://{bucket}/kv", RAFTKV_CONTROLLERS=source.addresses, **variables)
        assert (ran.code, ran.out, ran.err.count("\n")) == (1, b"", 1) and text in ran.err, ran
        assert not any(secret in ran.err for secret in (SECRET, KEY, "wrong-secret", "AKIAUNKNOWN"))


def test_without_credentials_only_the_metadata_service_is_asked(proxy, url, monkeypatch):
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    proxy.rule = lambda _: error(404, "")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "false")
    ran = run("raftkv-ctl", "backups", url, AWS_EC2_METADATA_SERVICE_ENDPOINT=proxy.environment["AWS_ENDPOINT_URL"])
    assert ran.code == 1 and "has no credentials" in ran.err and "set AWS_ACCESS_KEY_ID" in ran.err, ran
    assert {path for _, path, _ in proxy.requests} == {
        "/latest/api/token",
        "/latest/meta-data/iam/security-credentials/",
    }


def test_the_interpreter_is_not_shut_down_under_the_threads_of_the_library(url):
    program = "import atexit; from raftkv.cli.main import raftkv_ctl; atexit.register(print, 'shutdown'); raftkv_ctl()"
    ran = run(sys.executable, "-c", program, "backups", url)
    assert (ran.code, ran.out) == (0, b"") and "has no backup" in ran.err


def test_a_mistyped_prefix_stays_empty(s3_server, url):
    assert "has no manifest" in run("raftkv-ctl", "restore", url, "--check").err
    ran = run("raftkv-ctl", "backups", url)
    assert (ran.code, ran.out) == (0, b"") and "has no backup" in ran.err
    assert not s3_server.names(url)


def test_a_bucket_of_the_baseline_is_continued_and_restored(s3_server, url, tmp_path):
    """The releases take turns, so each reads the other's ledger and manifests, and reuses and prunes its files."""

    def back_up(release, number):
        with cluster.client() as kv:
            kv.put("user:latest", str(number))
        before = s3_server.names(url)
        made = json.loads(typed(cluster, "ctl", "backup", url, "--keep", "2", "-o", "json", release=release))
        manifests = asyncio.run(assert_whole(s3_server, url))
        assert sorted(manifests) == [f"backup-{each:06}.json" for each in range(1, number + 1)][-2:]
        assert made["sent_bytes"] == new_bytes(manifests[max(manifests)], before)
        return made["manifest"]

    pairs = {b"user:%d" % n: bytes([n]) for n in range(30)}
    cluster = Cluster(tmp_path / "old", groups=2, replicas=1, controllers=1)
    with running(cluster, environment=old_environment()):
        with cluster.client() as kv:
            for key, value in pairs.items():
                kv.put(key, value)
        back_up(VERSION, 1)
        switch(cluster, VERSION, None, ["terminate"] * 3)
        cluster.wait_serving()
        back_up(None, 2)
        assert typed(cluster, "ctl", "restore", url, "--check", release=VERSION).startswith(b"OK 31 keys")
        old_manifest = back_up(VERSION, 3)
        typed(cluster, "ctl", "upgrade")
        back_up(None, 4)
    with running(Cluster(tmp_path / "new", replicas=1, controllers=1)) as new:
        result(new, "restore", old_manifest)
        assert stored(new, b"user:") == pairs | {b"user:latest": b"3"}
        result(new, "restore", url, "--only", "user:latest", "--overwrite")
        assert stored(new, b"user:") == pairs | {b"user:latest": b"4"}
