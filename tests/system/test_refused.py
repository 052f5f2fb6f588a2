"""What a daemon refuses leaves nothing behind: many large requests of each kind, and the process is weighed."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator

import hiredis
import msgpack
import pytest

from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.limits import FRAME_BYTES_MAX, KEY_BYTES_MAX, TXN_KEYS_MAX, VALUE_BYTES_MAX
from raftkv.protocol.messages import Hello, Verb, encode_hello
from raftkv.protocol.transport.channel import Channel
from tests.system.cluster import Cluster, running
from tests.system.resp import Resp, packed
from tests.waiting import HANG_S, wait_until
from tests.wire import ReadOp

MIB = 1024 * 1024
SIZES = pytest.mark.parametrize(
    ("times", "kept_bytes_max"), [(100, 16 * MIB), pytest.param(1_000, 48 * MIB, marks=pytest.mark.release)]
)
"""The smallest of these requests has 16 kB; most take a quarter of a megabyte or more."""


@pytest.fixture(scope="module")
def one_replica(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Not the shared cluster: memory that earlier tests have freed would hide a leak."""
    folder = tmp_path_factory.mktemp("refused")
    with running(Cluster(folder, replicas=1, controllers=1, redis="plain")) as cluster:
        yield cluster


MANY = [b"%d" % n for n in range(TXN_KEYS_MAX + 1)]
LARGE = b"v" * (VALUE_BYTES_MAX + 1)
REDIS = {
    "a value": packed("SET", "k", LARGE),
    "a key": packed("GET", b"k" * (KEY_BYTES_MAX * 2)),
    "keys to write": packed("MSET", *[word for key in MANY for word in (key, b"v")]),
    "keys to delete": packed("DEL", *MANY),
    "words of the wrong number": packed("MSET", *MANY),
    "an unknown command": packed("NONSENSE", *MANY),
    "a pattern": packed("SCAN", 0, "MATCH", b"a" * 300_000),
    "wild letters": packed("KEYS", b"?" * 15_000),
    "a MULTI": packed("MULTI") + packed("SET", "k", LARGE[: 1 << 18]) + packed("NONSENSE", *MANY) + packed("EXEC"),
    "a reply": packed("MGET", *["large"] * 100),
}


@pytest.mark.release
@SIZES
@pytest.mark.parametrize("name", REDIS)
def test_refused_redis_commands_leave_nothing(one_replica: Cluster, name: str, times: int, kept_bytes_max: int) -> None:
    [process] = one_replica.groups[1]
    with Resp(process.redis_port) as client:
        assert client.ask("SET", "large", LARGE[:-1]) == b"OK"

        def refuse() -> None:
            client.send(REDIS[name])
            replies = [client.reply() for _ in range(4 if name == "a MULTI" else 1)]
            assert isinstance(replies[-1], hiredis.ReplyError), replies[-1]

        for _ in range(20):
            refuse()
        before = process.resident_bytes()
        for _ in range(times):
            refuse()
        assert process.resident_bytes() - before < kept_bytes_max


def command(*items: object) -> bytes:
    return msgpack.packb(items)


NATIVE: dict[str, tuple[int, list[object]]] = {
    "a value": (Verb.WRITE, [1, command(1, 0, b"c" * 16, 1, 1, 0, b"k", LARGE)]),
    "a scan": (Verb.READ, [1, 0, ReadOp.SCAN, 0, b"p" * VALUE_BYTES_MAX, None, 10, 10]),
    "keys to check": (Verb.READ, [1, 0, ReadOp.CHECK, 0, MANY]),
    "keys to get": (Verb.READ, [1, 0, ReadOp.GETS, 0, MANY]),
    "keys to look for": (Verb.READ, [1, 0, ReadOp.EXISTS, 0, MANY]),
    "a command of many words": (Verb.WRITE, [1, command(1, 0, b"c" * 16, 1, 1, 0, *MANY)]),
    "an unknown verb": (99, [LARGE]),
}


@pytest.mark.release
@SIZES
@pytest.mark.parametrize("name", NATIVE)
def test_refused_requests_leave_nothing(one_replica: Cluster, name: str, times: int, kept_bytes_max: int) -> None:
    [process] = one_replica.groups[1]
    verb, body = NATIVE[name]

    async def refuse() -> int:
        channel = await Channel.open(process.address, Hello.of_client())
        before = 0
        try:
            for turn in range(times + 20):
                before = before if turn != 20 else process.resident_bytes()
                with pytest.raises(RaftKVError):
                    await channel.request(verb, body, timeout_s=HANG_S)
        finally:
            channel.close()
        return process.resident_bytes() - before

    assert asyncio.run(refuse()) < kept_bytes_max


UNFINISHED = {
    "redis": packed("SET", "k", LARGE).replace(b"*3", b"*99") + packed(*[LARGE] * 7)[4:],
    "native": encode_hello(Hello.of_client()) + FRAME_BYTES_MAX.to_bytes(4, "big") + LARGE * 8,
}


@pytest.mark.release
@pytest.mark.parametrize("kind", UNFINISHED)
def test_what_never_came_in_whole_goes_with_its_connection(one_replica: Cluster, kind: str) -> None:
    [process] = one_replica.groups[1]
    port = process.redis_port if kind == "redis" else int(process.address.rpartition(":")[2])
    before = process.resident_bytes()
    for _ in range(40):
        with socket.create_connection(("127.0.0.1", port)) as client:
            client.sendall(UNFINISHED[kind])
    wait_until(lambda: process.resident_bytes() - before < 48 * MIB)
