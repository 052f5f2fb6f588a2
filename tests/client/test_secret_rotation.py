"""A client rereads its password file after a refusal. The cluster is simulated, so times are virtual."""

import asyncio
import os
from contextlib import closing

import pytest

import raftkv
from raftkv.cli.settings.credentials import client_arguments
from raftkv.client.access import Access
from raftkv.client.rpc.pool import ROTATION_GRACE_S
from tests.cli.secured import CONTROLLERS, WITH_KEY, Simulated, command

pytestmark = pytest.mark.long


@pytest.fixture
def file(tmp_path):
    return tmp_path / "app.secret"


@pytest.fixture
def cluster(file):
    with closing(Simulated()) as cluster:
        cluster.user("root", "admin")
        file.write_text(cluster.user("app", "admin")["password"])
        cluster.ok("auth on")
        yield cluster


def connect(file, **options):
    return raftkv.connect_async(f"raftkv://app@{CONTROLLERS[0]}?password_file={file}", **options)


def login(file):
    return client_arguments(Access(CONTROLLERS, [{"user": "app", "password_file": str(file)}], []))


async def ctl(line):
    ran = await command(line, WITH_KEY)
    assert ran.code == 0, ran
    return ran.out


async def overlap(file):
    file.write_text(await ctl("secret app --keep-old"))
    await ctl("secret app --drop-old")


async def redirect(file):
    file.write_text("")
    secret = await ctl("secret app")
    await asyncio.sleep(1)
    file.write_text(secret)


@pytest.mark.parametrize("rotate", [overlap, redirect])
def test_locks_watches_and_writes_survive_rotations(cluster, file, rotate, monkeypatch):
    async def main():
        monkeypatch.chdir(file.parent)
        async with connect(file.name) as kv, kv.lock("job"), kv.watch("n") as watch:
            monkeypatch.chdir("/")
            count = 0
            for _ in range(2):
                rotation = asyncio.ensure_future(rotate(file))
                while not rotation.done():
                    count += 1
                    assert await kv.incr("count") == count
                await rotation
                await asyncio.sleep(12)
            await kv.put("n", "after")
            while not isinstance(event := await anext(watch), raftkv.Changes):
                pass
            assert [change.value for change in event.changes] == [b"after"]

    cluster.run(main)


def test_status_requests_in_flight_survive_a_rotation(cluster, file):
    async def main():
        async with raftkv.Controllers(CONTROLLERS, **login(file)) as client:
            rotation = asyncio.ensure_future(overlap(file))
            while not rotation.done():
                await client.status_of(CONTROLLERS[0])
            await rotation

    cluster.run(main)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda file: None, "wrong user name or secret"),
        (lambda file: file.write_text("wrong"), "wrong user name or secret"),
        (lambda file: file.write_text(""), "app.secret: it is empty"),
        (lambda file: (file.unlink(), os.mkfifo(file)), "app.secret: it is missing, or not a regular file"),
    ],
)
def test_a_revocation_is_reported_after_the_grace_period(cluster, file, change, reason):
    async def main():
        async with connect(file) as kv:
            await kv.put("k", "v")
            change(file)
            await kv.get("k")
            await ctl("secret app")
            with pytest.raises(raftkv.NotAuthenticated, match=reason):
                await asyncio.wait_for(kv.put("k", "w"), ROTATION_GRACE_S + 1)

    cluster.run(main)


@pytest.mark.parametrize("timeout", [0.2, 1, 2.9])
def test_a_revocation_is_not_reported_as_an_outage_under_a_short_timeout(cluster, file, timeout):
    async def follow(watch):
        async for _ in watch:
            pass

    async def main():
        async with connect(file, timeout_s=timeout) as kv, kv.watch("k") as watch:
            await ctl("secret app")
            calls = kv.put("k", "v"), kv.get("k"), kv.count("k"), follow(watch)
            errors = await asyncio.gather(*calls, return_exceptions=True)
            assert list(map(type, errors)) == [raftkv.NotAuthenticated] * len(calls), errors

    cluster.run(main)


def test_a_self_revocation_and_a_wrong_secret_have_no_grace_period(cluster, file):
    assert cluster.ctl("deny app --all", login(file), ctrl_c_s=1).code == 0
    assert cluster.ctl("query", login(file), ctrl_c_s=1).code == 1


def test_a_descriptor_is_not_reread(file):
    file.write_text("secret")
    with file.open() as opened:
        assert not connect(f"/dev/fd/{opened.fileno()}")._cluster.pool.has_password_file
