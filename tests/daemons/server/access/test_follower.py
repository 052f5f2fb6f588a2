"""The permission `backup` suffices for a continuous backup, and no other one reads its trails or users."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from raftkv.backup.continuous.follower import unfollow
from raftkv.client.pinned import PinnedClient
from raftkv.protocol.credentials import hash_secret
from raftkv.protocol.errors import Denied, SnapshotLost
from raftkv.protocol.messages import Verb
from raftkv.protocol.requests.reads import PINNED
from tests.backup.continuous.following import Following
from tests.daemons.server.access.rig import KEY, SecureRig, read
from tests.wire import CoordinateOp, PinOp, ReadOp

TOKEN = b"t" * 16


@pytest.fixture
def rig() -> Iterator[SecureRig]:
    with SecureRig(servers=1, coordinators=1) as rig:
        rig.do(rig.kv_as(KEY).put(b"k", b"v"))
        yield rig


def following(rig: SecureRig) -> Following:
    return Following(rig, user="follower", password=rig.user("follower", "backup").secret.decode())


def test_a_follower_needs_only_backup_and_its_changes_are_audited(rig: SecureRig) -> None:
    place = following(rig)
    rig.audited()
    place.start(trail_bytes_max=100)
    rig.do(rig.kv_as(KEY).put(b"long" * 10, b"w"))
    rig.sleep(2.5)
    assert place.restored() == {b"k": b"v", b"long" * 10: b"w"} and place.notes == []
    place.stop()
    place.do(unfollow(place.client, place.kv))
    records = [each for each in rig.audited() if not each["operation"].startswith("backup_")]
    assert {(each["event"], each["user"], each["result"]) for each in records} == {("change", "follower", "ok")}
    operations = ["begin_chain", "set_trail", "read_users", "trim_trail", "end_chain", "set_trail"]
    assert [each["operation"] for each in records] == operations
    assert [records[1][name] for name in ("shard", "chain", "bytes_max")] == [0, place.chains[0].hex(), 100]


def test_backup_renews_and_releases_a_snapshot_but_reads_no_key_by_name(rig: SecureRig) -> None:
    async def hold() -> None:
        snapshot = await PinnedClient.take(place.kv)
        await asyncio.sleep(40)
        assert not snapshot.pins.renewal.done()
        await snapshot.release()

    place = following(rig)
    rig.audited()
    place.clerk.do(hold(), 60)
    assert rig.audited() == []
    user = rig.user("other", "backup")
    channel = rig.open(rig.leader(), user)
    token, _ = rig.ask(rig.open(rig.leader(rig.cluster.groups[-1]), user), (Verb.COORDINATE, [CoordinateOp.SNAPSHOT]))
    assert rig.ask(channel, read(ReadOp.SHARDS, token, flags=PINNED)) == []
    for fields in ([ReadOp.GET, b"k"], [ReadOp.GETS, [b"k"]], [ReadOp.RANGE, b"", b"", None, [0], 9, 99, 0]):
        for request in (read(*fields), read(*fields, token, flags=PINNED)):
            assert type(rig.ask(channel, request)) is Denied
    assert rig.ask(channel, (Verb.PIN, [1, PinOp.RELEASE, token])) == []
    assert type(rig.ask(channel, read(ReadOp.SHARDS, token, flags=PINNED))) is SnapshotLost


def test_permissions_on_all_keys_do_not_cover_trails_or_users(rig: SecureRig) -> None:
    channel = rig.open(rig.leader(), rig.user("app", "read,write"))
    assert rig.ask(channel, (Verb.PIN, [1, PinOp.OPEN, TOKEN])) == [0]
    reads: list[list[Any]] = [[ReadOp.TRAILS, TOKEN, [[0, 1]], 99], [ReadOp.USERS]]
    for fields in reads:
        for request in (read(*fields), read(*fields, TOKEN, flags=PINNED)):
            assert type(rig.ask(channel, request)) is Denied
    refusals = {(each["operation"], each["needs"]) for each in rig.audited() if each["event"] == "refusal"}
    assert refusals == {("read_trails", "backup"), ("read_users", "backup")}


def test_a_cut_has_the_users_of_its_time_and_revives_no_revoked_secret(rig: SecureRig) -> None:
    revoked, _ = rig.user("app", "read"), rig.user("gone", "read")
    place = following(rig).start()
    current = rig.user("app")
    rig.do(rig.admin.remove_user("gone"))
    for key in (b"a", b"b"):  # the later cut only refers to the increment with the users
        rig.do(rig.kv_as(KEY).put(key, b"v"))
        rig.sleep(1.1)
    base, cut = place.backups[0], place.contents()
    assert (set(base.users), set(cut.users)) == ({"app", "gone", "follower"}, {"app", "follower"})
    secrets = [list(each.users["app"].credentials) for each in (base, cut)]
    assert secrets == [[hash_secret(revoked.secret)], [hash_secret(current.secret)]] and cut.had_authentication


def test_a_follower_that_loses_its_permission_stops(rig: SecureRig) -> None:
    place = following(rig).start()
    rig.do(rig.admin.deny("follower", "backup", all=True))
    rig.sleep(6)
    assert type(place.task.result()) is Denied
