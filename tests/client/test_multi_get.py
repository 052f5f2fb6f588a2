"""`get_many` and `existing` are atomic: real daemons in the simulator, with writes between the client's requests."""

import asyncio
from collections import Counter

import pytest

from raftkv.client import multi_get
from raftkv.client.collections import Collections
from raftkv.client.kv import RaftKV
from raftkv.client.ranges import pins
from raftkv.machines.collections.operations import LIST_PUSH
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Unavailable, WrongType
from raftkv.protocol.requests.reads import FOLLOWER_OK, Check, Exists, Get, Gets, KeysRead, Versions
from tests.acceptance.kv_rig import Rig

pytestmark = pytest.mark.long
METHODS = pytest.mark.parametrize("method", ["get_many", "existing"])


class Reader:
    """A client whose reads of several keys run one at a time. `after(request)` runs after each, and may write."""

    def __init__(self, rig, monkeypatch):
        self.clerk = rig.clerk()
        self.kv, self.do = self.clerk.kv, self.clerk.do
        self.writer = self.kv.with_timeout(30)
        self.sent, self.after = Counter(), None
        self.map = self.do(self.clerk.controllers.query())
        self.a, self.b = self.key(1), self.key(2)
        read, pin, in_turn = self.kv._read, pins.pin, asyncio.Lock()

        async def counted_read(call, request, decode):
            if not isinstance(request, KeysRead):
                return await read(call, request, decode)
            async with in_turn:
                self.sent[type(request)] += 1
                reply = await read(call, request, decode)
                if self.after is not None:
                    await self.after(request)
                return reply

        def counted_pin(cluster):
            self.sent["snapshot"] += 1
            return pin(cluster)

        self.kv._read = counted_read
        monkeypatch.setattr(pins, "pin", counted_pin)

    def key(self, gid, prefix=b""):
        """Return a key of the group. Those with different prefixes share a shard."""
        tags = (b"{%d}" % number for number in range(100))
        return prefix + next(tag for tag in tags if self.map.owners[shard_of(tag, self.map.shards)] == gid)

    def read(self, method, keys, **options):
        return set(self.do(getattr(self.kv, method)(keys, **options)))

    def keep_writing(self, *keys):
        async def write(request):
            for key in keys:
                await self.writer.incr(key)

        self.do(write(None))
        self.after = write


@pytest.fixture
def reader(request, monkeypatch):
    with Rig(1, 1, groups=2, coordinators=getattr(request, "param", 1)) as rig:
        rig.sleep(3)
        yield Reader(rig, monkeypatch)


def test_keys_of_one_group_take_one_request(reader):
    keys = [reader.a, reader.key(1, b"absent")]
    reader.keep_writing(reader.a)
    assert reader.read("get_many", keys) == reader.read("existing", keys) == {reader.a}
    assert reader.sent == {Gets: 1, Exists: 1}


@METHODS
@pytest.mark.parametrize("pause_s", [0.0, 0.2], ids=["locked", "unlocked"])
def test_a_token_that_moves_away_from_each_request_is_seen_once(reader, method, pause_s):
    """It is also created and deleted again between two requests that find its key absent."""
    a, b = reader.a, reader.b

    async def move(request):
        if next(left, None) is not None:
            await reader.writer.commit_if({}, {a: None, b: None, request.keys[0]: b"token"})
            await asyncio.sleep(pause_s)  # a commit is acknowledged before its locks are released

    reader.after = move
    for moves, atomic in [(1, True), (2, True), (3, True), (4, True), (6, True), (1000, True), (2, False)]:
        reader.do(reader.writer.commit_if({}, {a: None, b: b"token"}))
        reader.do(asyncio.sleep(pause_s))
        left = iter(range(moves))
        assert (len(reader.read(method, [a, b], atomic=atomic)) == 1) == atomic
        assert reader.sent.pop("snapshot", 0) == (moves == 1000)


@METHODS
@pytest.mark.parametrize("reader", [0], indirect=True)
def test_changes_in_one_group_need_no_snapshot(reader, method):
    reader.keep_writing(reader.a)
    assert reader.read(method, [reader.a, reader.b]) == {reader.a}
    assert not reader.sent["snapshot"]


def test_a_client_of_followers_waits_for_locked_keys_at_the_leaders(reader, monkeypatch):
    kv, sent, read = reader.writer.with_timeout(30), set(), RaftKV._read
    kv._any_replica, kv._flags = True, FOLLOWER_OK

    async def as_if_locked(client, call, request, decode):
        reply = await read(client, call, request, decode)
        sent.add((type(request), request.flags & FOLLOWER_OK))
        return [] if type(request) in (Gets, Versions) else reply

    reader.do(reader.writer.incr(reader.a))
    monkeypatch.setattr(RaftKV, "_read", as_if_locked)
    assert list(reader.do(kv.get_many([reader.a, reader.b]))) == [reader.a]
    assert sent == {(Gets, FOLLOWER_OK), (Get, 0), (Versions, FOLLOWER_OK), (Check, 0)}


@METHODS
def test_deletions_of_other_keys_need_no_snapshot(reader, method):
    async def delete_others(request):
        for key in (reader.key(1, b"other"), reader.key(2, b"other")):
            await reader.writer.put(key, b"")
            await reader.writer.delete(key)

    reader.after = delete_others
    assert reader.read(method, [reader.a, reader.b]) == set()
    assert not reader.sent["snapshot"]


def test_a_key_that_expires_during_the_read_is_not_seen_beside_its_successor(reader):
    async def expire_and_replace(request):
        reader.after = None
        await asyncio.sleep(2)
        await reader.writer.put(reader.b, b"successor")

    reader.do(reader.writer.put(reader.a, b"holder", ttl_s=1))
    reader.after = expire_and_replace
    assert reader.read("get_many", [reader.a, reader.b]) == {reader.b}


@METHODS
def test_a_migration_between_the_requests_changes_nothing(reader, method):
    async def migrate(request):
        reader.after = None
        await reader.clerk.controllers.move(shard_of(reader.a, reader.map.shards), 2)
        await asyncio.sleep(3)

    reader.do(reader.writer.put(reader.a, b""))
    reader.after = migrate
    assert reader.read(method, [reader.a, reader.b]) == {reader.a}


@METHODS
@pytest.mark.parametrize("reader", [0], indirect=True)
def test_without_a_snapshot_the_error_names_the_option(reader, method, monkeypatch):
    keys = [reader.a, reader.b]
    reader.keep_writing(*keys)
    with pytest.raises(Unavailable, match=r"keep changing.*no coordinator.*atomic=False"):
        reader.read(method, keys)
    reader.after = None
    monkeypatch.setattr(multi_get, "TXN_KEYS_MAX", 1)
    with pytest.raises(Unavailable, match=r"more than 1 keys.*atomic=False"):
        reader.read(method, keys)
    assert reader.read(method, keys, atomic=False) == set(keys)


def test_existing_keeps_no_values_of_a_snapshot(reader, monkeypatch):
    monkeypatch.setattr(multi_get, "TXN_KEYS_MAX", 1)
    keys = [reader.a, reader.b]
    reader.do(reader.writer.put_many(dict.fromkeys(keys, b"large")))
    read = multi_get.MultiGet(reader.kv._cluster, reader.kv._read, reader.kv._read, keys, is_pinned=False)
    assert set(reader.do(read.existing(True))) == set(keys) and reader.sent["snapshot"] == 1
    assert [entry.value for entry in read._entries.values()] == [b"", b""]


@pytest.mark.parametrize("keys_max", [1, 10])
def test_collections_exist_but_have_no_value(reader, monkeypatch, keys_max):
    monkeypatch.setattr(multi_get, "TXN_KEYS_MAX", keys_max)
    keys = [reader.a, reader.b]
    reader.do(Collections(reader.writer).operate(reader.b, [[LIST_PUSH, 0, b""]]))
    assert reader.read("existing", keys) == {reader.b}
    with pytest.raises(WrongType) as raised:
        reader.read("get_many", keys)
    assert raised.value.key == reader.b
    assert (reader.sent["snapshot"], reader.sent[Versions]) == ((2, 0) if keys_max == 1 else (0, 4))
