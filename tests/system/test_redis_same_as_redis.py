"""The gateway answers what Redis answers: the same commands to both, and the same bytes come back.

SEEDS=all runs ten times as many random commands, transactions and scripts.
"""

from __future__ import annotations

import os
import random
import shutil
import socket
import time
from collections.abc import Callable, Iterator
from typing import Any, BinaryIO

import hiredis
import pytest

from raftkv.redis import collection_table
from raftkv.redis.table import SPECS
from tests.system.cluster import Cluster
from tests.system.redis_commands import (
    SAMPLES,
    UNORDERED,
    BitfieldCommands,
    CollectionCommands,
    Commands,
    LargeCommands,
)
from tests.system.resp import Resp, missed_deadline, packed, redis_server
from tests.waiting import HANG_S, attempts

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        shutil.which("redis-server") is None, reason="there is no redis-server: apt-get install redis-server"
    ),
]

Ports = tuple[int, list[int]]


@pytest.fixture(scope="module")
def ports(shared_cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ports]:
    """Of a real Redis; and of a leader, a follower, and a replica of another group."""
    nodes = [shared_cluster.leader(1), shared_cluster.follower(1), shared_cluster.leader(2)]
    for node in nodes:
        with Resp(node.redis_port) as resp:
            resp.wait_for_worker()
    with redis_server(tmp_path_factory.mktemp("redis")) as real:
        yield real, [node.redis_port for node in nodes]


COMMANDS = """
get a
set a 1
get a
GET a
set a 2 nx
set a 2 xx
set a 3 get
set none 3 get
del none
set none 3 xx get
set none 3 nx get
set none 4 nx get
set a
set a b c
set a b nx xx
set a b keepttl
set a b keepttl nx
set a b ex
set a b ex 0x
set a b px nope
set a b keepttl ex 10
set a b get
getset a new
getset fresh v
getset a
setnx a v
setnx b v
incr n
incr n
incrby n 40
incrby n x
incrby n 1.5
incrby n 007
decrby n -5
decr n
get n
incr a
incrby n 9223372036854775807
decrby n -9223372036854775808
set low -9223372036854775808
decr low
decrby low 1
set big 9223372036854775807
incr big
set odd " 1"
incr odd
set odd +1
incr odd
set odd 01
incr odd
set odd ""
incr odd
append s abc
append s ""
append empty ""
exists empty
append s def
strlen s
strlen nothing
getdel s
getdel s
get s
exists a b nothing a
exists
del a b nothing a
del
unlink n low big
unlink nothing
touch odd nothing
type odd
type nothing
ttl odd
pttl nothing
expiretime odd
pexpiretime nothing
persist odd
persist nothing
getex odd
getex odd persist
getex odd foo
set t b ex 10
ttl t
set t b ex 0
set t b px -1
set t b exat 0
set t b exat 1
get t
set t b ex 9223372036854775807
set t b px 9223372036854775800
set t b ex 10 px 10
set t b ex 10 ex 20
ttl t
set t b ex x keepttl
set t b ex 10 nx
set t b ex 10 xx
set t b ex 10 foo
set t b persist
setex t 0 b
setex t x b
setex t 10 b
setex t
psetex t 0 b
psetex t 1000000 c
get t
ttl t
expire t 10 nx
expire t 10 xx
expire t 5 gt
expire t 5 lt
expire t 50 lt
expire t 50 gt
expire t x foo
expire t x
expire t 10 nx gt
expire t 10 gt lt
expire t 10 xx gt
expire t 9223372036854775807
PEXPIRE t 9223372036854775807
expire t -9223372036854775808
expire t -1
get t
expire t 10
set t 1
expire t 10 gt
expire t -1 gt
expire t 10 lt
ttl t
set t 1
expire t 0 nx
get t
set t 1
expireat t 1
get t
getex t ex 10
set t 1
getex t ex 10
ttl t
getex t ex 0
getex t ex x
getex t persist
getex t persist
ttl t
getex t ex
getex t ex 10 px 10
getex t persist ex 10
getex t ex 10 persist
getex t keepttl
getex t exat 1
get t
getex t ex 0
getex t foo
set t 1 ex 10
persist t
persist t
persist nothing
set t 1 ex 100
incr t
append t 1
ttl t
getset t 1
ttl t
set t 1 ex 100
set t 2 keepttl
ttl t
set t 2 xx
ttl t
set t 2 ex 100 get
ttl t
mset t 1
ttl t
set t 2 ex 100
getdel t
setnx t 1
ttl t
expire nothing 10
expire nothing x
set t 1 exat 99999999999
expiretime t
set t 1 pxat x
set t 1 ex 10 nx
pexpireat t 1
exists t
persist
expire t
set t 1
multi
expire t 100
incr t
ttl t
set t 5 ex 50
append t 0
ttl t
persist t
ttl t
setex t 70 v
expire t -1
get t
exec
multi
set t v px 99999
exec
ttl t
del t
mset k1 v1 k2 v2 k1 v3
mset k1
mset k1 v1 k2
mget k1 k2 k3 k1
mget
msetnx k1 x k9 y
get k9
msetnx m1 x m2 y
msetnx m1
bitfield bits
bitfield bits get u8 0
exists bits
bitfield bits overflow fail set u2 100 9
strlen bits
expire bits 100
bitfield bits set i64 0 -1 incrby i64 0 -9223372036854775808 overflow sat incrby i64 0 9223372036854775807
bitfield bits overflow sat set u8 #1 -1 incrby u63 3 -9223372036854775808 incrby i5 7 -9223372036854775808
ttl bits
get bits
bitfield bits set u8 0 1 get u8
bitfield bits set u8 0 1 overflow
bitfield bits foo u8 0
bitfield bits get u0 0
bitfield bits get i65 0
bitfield bits get u08 0
bitfield bits get u8 4294967295
bitfield bits get u8 4294967296
bitfield bits get u8 #536870912
bitfield bits get u8 #
bitfield_ro bits overflow sat get u8 0
bitfield_ro bits incrby u8 0 0
bitfield_ro
del bits
memory usage bits
memory usage bits samples 0
memory usage bits samples
memory usage bits samples -1
memory usage bits samples x
memory usage bits foo 1
memory usage
memory foo
wait x 0
wait 0 x
wait 0 -1
wait 0
role x
dbsize
keys m*
keys
foo
foo bar
FOO bar baz
echo hello
echo
echo a b
ping
ping hello
ping hello you
PING
select 0
select 16
select x
select 0
auth secret
auth default secret
auth somebody secret
auth a b c
hello 4
hello x
hello 2 foo
hello 2 setname
client getname
client setname ok
client getname
client setname "not ok"
client setname
client foo
client
client reply on
config get save
config foo
config get
cluster info
cluster foo
readonly
readwrite
command foo
command getkeys get a
command getkeys mset a 1 b 2
command getkeys ping
command getkeys nothing
multi
multi
watch a
set a 1
incr a
foo
exec
multi
set a 1
incr a
incr k1
get a
exec
multi
get
exec
exec
multi
set a 5
discard
discard
get a
multi
exec
watch a b
multi
incr a
exec
watch
unwatch
watch a
set a 100
multi
incr a
exec
watch a
set a 102
multi
unwatch
incr a
exec
watch a
set a 101
unwatch
multi
incr a
exec
multi
ping
echo x
mset x1 1 x2 2
mget x1 x2 x3
del x1
exists x1 x2
getset x2 3
append x2 4
exec
scan 0 count 1000 match x*
scan x
scan 0 count 0
scan 0 count
scan 0 foo 1
scan
multi
set a 5
mset a 1 b
exec
get a
multi
set a 6
client foo
exec
multi
set a 6
config get
exec
get a
multi
exec x
exec
exec x
reset
quit now
"""


def words_of(line: str) -> list[bytes]:
    words = line.split(" ")
    joined = line.split('"')
    if len(joined) == 3:  # one word in quotes, at the end
        return [word.encode() for word in joined[0].split()] + [joined[1].encode()]
    return [word.encode() for word in words]


def shown(reply: Any) -> Any:
    """For a comparison: errors by their text, what has no order sorted."""
    if isinstance(reply, hiredis.ReplyError):
        return f"error: {reply}"
    if isinstance(reply, list):
        return [shown(item) for item in reply]
    return reply


def same(words: list[bytes], ours: Any, theirs: Any) -> bool:
    if words[0].lower() == b"keys" and isinstance(ours, list):
        return sorted(ours) == sorted(theirs)
    return bool(ours == theirs)


Differences = list[tuple[str, Any, Any]]


def is_seconds_off(line: str, mine: Any, theirs: Any) -> bool:
    """Whether two replies differ only as they do when the machine stalls between a SET and its TTL."""
    if line == "exec" and isinstance(mine, list) and isinstance(theirs, list) and len(mine) == len(theirs):
        pairs = zip(mine, theirs, strict=True)
        return all(one == other or (other in (50, 100) and is_seconds_off("ttl", one, other)) for one, other in pairs)
    are_times = line.startswith(("ttl", "expiretime")) and isinstance(mine, int) and isinstance(theirs, int)
    return are_times and min(mine, theirs) >= 0 and abs(mine - theirs) <= 5


def assert_none(compare: Callable[[], Differences]) -> None:
    """All replies of one pass must be the same. A pass in which only seconds are off is repeated."""
    for _ in range(3):
        differences = compare()
        if not differences or not all(is_seconds_off(*difference) for difference in differences):
            break
    assert not differences, "\n".join(map(repr, differences))


def empty(real: Resp, ours: Resp) -> None:
    real.ask("flushall")
    for key in ours.ask("keys", "*"):
        ours.ask("del", key)


@pytest.mark.parametrize("node", [0, 1, 2], ids=["leader", "follower", "other-group"])
@pytest.mark.parametrize("protocol", [2, 3])
def test_the_same_replies(ports: Ports, node: int, protocol: int) -> None:
    def compare() -> Differences:
        differences = []
        with Resp(ports[0]) as real, Resp(ports[1][node]) as ours:
            empty(real, ours)
            if protocol == 3:
                real.ask("hello", 3)
                ours.ask("hello", 3)
            for line in COMMANDS.strip().splitlines():
                words = words_of(line)
                theirs, mine = shown(real.ask(*words)), shown(ours.ask(*words))
                if not same(words, mine, theirs):
                    differences.append((line, mine, theirs))
                if line == "reset" and protocol == 3:
                    real.ask("hello", 3)
                    ours.ask("hello", 3)
        return differences

    assert_none(compare)


@pytest.mark.parametrize("node", [0, 1, 2], ids=["leader", "follower", "other-group"])
def test_a_pipeline_is_answered_in_order(ports: Ports, node: int) -> None:
    """The same, sent at once, by bytes as they come."""
    lines = [line for line in COMMANDS.strip().splitlines() if not line.startswith(("keys", "reset", "quit"))]
    sent = b"".join(packed(*words_of(line)) for line in lines)

    def compare() -> Differences:
        with Resp(ports[0]) as real, Resp(ports[1][node]) as ours:
            empty(real, ours)
            real.send(sent)
            ours.send(sent)
            both = [(line, shown(ours.reply()), shown(real.reply())) for line in lines]
        return [triple for triple in both if triple[1] != triple[2]]

    assert_none(compare)


@pytest.mark.parametrize(
    "data",
    [
        b"PING\r\n",
        b"PING\n",
        b"  PING   hello \r\n",
        b'SET q "a b\\x41\\n"\r\nGET q\r\n',
        b"GET 'a b\\'c'\r\n",
        b'GET "a\r\n',
        b"GET 'a'b\r\n",
        b"\r\n\r\nPING\r\n",
        b"*1\r\n$4\r\nPING\r\nPING\r\n*1\r\n$4\r\nPING\r\n",
        b"*0\r\n*-1\r\n*1\r\n$4\r\nPING\r\n",
        b"*a\r\n",
        b"*9999999999999999999999\r\n",
        b"*1\r\nPING\r\n",
        b"*1\r\n:5\r\n",
        b"*1\r\n*1\r\n$4\r\nPING\r\n",
        b"*1\r\n+PING\r\n",
        b"*1\r\n$-1\r\n",
        b"*1\r\n$a\r\n",
        b"*1\r\n$99999999999\r\n",
        b"*1\r\n$04\r\nPING\r\n",
        b"*01\r\n$4\r\nPING\r\n",
        b"%1\r\n$4\r\nPING\r\n$1\r\na\r\n",
        b"*3\r\n$3\r\nSET\r\n$1\r\nz\r\n$0\r\n\r\n*2\r\n$3\r\nGET\r\n$1\r\nz\r\n",
        b"*1\r\n$4\r\nPINGxx*1\r\n$4\r\nPING\r\n",
        b"A" * (64 * 1024 + 2),
        b"*1\r\n$" + b"1" * (64 * 1024),
    ],
    ids=lambda data: repr(data[:40]),
)
def test_the_same_protocol_errors(ports: Ports, data: bytes) -> None:
    """Whole, and byte by byte where that isn't much; all that comes back until the other end closes."""
    real_port, nodes = ports
    with Resp(nodes[0]) as resp:
        resp.ask("del", "q", "z")
    theirs, ours = answer_to(real_port, data, len(data)), answer_to(nodes[0], data, len(data))
    assert ours == theirs
    if len(data) < 100:
        assert answer_to(nodes[0], data, 1) == theirs


def answer_to(port: int, data: bytes, piece: int) -> bytes:
    with Resp(port) as resp:
        resp.ask("del", "q", "z")
        try:
            for at in range(0, len(data), piece):
                resp.send(data[at : at + piece])
            resp.socket.shutdown(socket.SHUT_WR)
        except OSError:
            pass  # it has said what is wrong, and gone
        return resp.rest()


def typed_reply(stream: BinaryIO) -> tuple[bytes, Any]:
    """Read a reply, and keep its RESP type, which hiredis drops. The items of a map are pairs."""
    line = stream.readline()
    assert line, "the server has closed the connection"
    mark, text = line[:1], line[1:-2]
    if mark not in b"$*~%":
        return mark, text
    if text == b"-1":
        return mark, None
    if mark == b"$":
        return mark, stream.read(int(text) + 2)[:-2]
    if mark == b"%":
        return mark, [(typed_reply(stream), typed_reply(stream)) for _ in range(int(text))]
    return mark, [typed_reply(stream) for _ in range(int(text))]


def comparable(name: str, reply: tuple[bytes, Any], queued: list[str]) -> Any:
    """Remove from a reply what Redis leaves unspecified: the order of some elements, and the choice of random ones."""
    mark, items = reply
    if not isinstance(items, list):
        return mark if name in SAMPLES and mark in b"$," and items is not None else reply
    if name == "exec":
        return mark, [comparable(each, item, []) for each, item in zip(queued, items, strict=True)]
    if name in SAMPLES:
        return mark, [comparable(name, item, []) for item in items]
    if name == "scan":
        return mark, [items[0], comparable("keys", items[1], [])]
    if name == "hgetall" and mark == b"*":
        items = list(zip(items[::2], items[1::2], strict=True))
    return mark, sorted(items) if name in UNORDERED else items


def compare_random(real_port: int, port: int, protocol: int, commands: Commands, pipelines: int) -> int:
    """Send the same random pipelines to both, assert that the replies are the same, and return their number.

    Return 0 if a command has timed out, after which the two stores differ.
    """
    count = 0
    queued: list[str] = []
    with Resp(real_port) as real, Resp(port) as ours:
        for resp in (real, ours):
            resp.ask("hello", protocol)
            assert resp.ask("flushall") == b"OK"
        with real.socket.makefile("rb") as from_real, ours.socket.makefile("rb") as from_ours:
            for _ in range(pipelines):
                pipeline = [words for _ in range(commands.rng.choice(commands.depths)) for words in commands.take()]
                for resp in (real, ours):
                    resp.send(b"".join(packed(*words) for words in pipeline))
                replies = [(typed_reply(from_ours), typed_reply(from_real)) for _ in pipeline]
                for words, (mine, theirs) in zip(pipeline, replies, strict=True):
                    if mine[0] == b"-" and missed_deadline(mine[1].decode("latin-1")):
                        return 0
                    assert comparable(words[0], mine, queued) == comparable(words[0], theirs, queued), (words, queued)
                    queued = [*queued, words[0]] if theirs == (b"+", b"QUEUED") else queued * (words[0] != "multi")
                count += len(pipeline)
    return count


@pytest.mark.release
@pytest.mark.parametrize("seed", range(60 if os.environ.get("SEEDS") == "all" else 6))
@pytest.mark.parametrize(
    ("kind", "pipelines"),
    [
        (Commands, 150),
        (BitfieldCommands, 40),
        (CollectionCommands, 150),
        # Beside other tests, set algebra on these can exceed the gateway's deadline of 4 s.
        pytest.param(LargeCommands, 60, marks=pytest.mark.release),
    ],
)
def test_random_commands_and_scripts(ports: Ports, kind: type[Commands], pipelines: int, seed: int) -> None:
    for _ in attempts("a script"):
        if compare_random(ports[0], ports[1][seed % 3], 2 + seed % 2, kind(random.Random(seed)), pipelines):
            break


@pytest.mark.parametrize(
    "value", [b"", b"-5", b"300", b"70000", b"word", b"abc" * 9_000, random.Random(1).randbytes(300)], ids=len
)
def test_each_restores_what_the_other_has_dumped(ports: Ports, value: bytes) -> None:
    with Resp(ports[0]) as real, Resp(ports[1][0]) as ours:
        for source, target in ((real, ours), (ours, real)):
            source.ask("set", "dumped", value)
            payload = source.ask("dump", "dumped")
            assert target.ask("restore", "restored", 900_000, payload, "replace") == b"OK"
            assert target.ask("get", "restored") == value
            assert 0 < target.ask("ttl", "restored") <= 900
            assert str(target.ask("restore", "restored", 0, payload)).startswith("BUSYKEY")
            assert "checksum are wrong" in str(target.ask("restore", "other", 0, b"\1" + payload[1:]))


def test_a_collection_cannot_be_dumped_but_a_restore_replaces_it(ports: Ports) -> None:
    with Resp(ports[0]) as real, Resp(ports[1][0]) as ours:
        for resp in (real, ours):
            resp.ask("del", "queue")
            resp.ask("rpush", "queue", "job")
        real.ask("set", "word", "text")
        assert "only strings, and this key holds a list" in str(ours.ask("dump", "queue"))
        assert "only strings" in str(ours.ask("restore", "queue", 0, real.ask("dump", "queue"), "replace"))
        assert str(ours.ask("restore", "queue", 0, real.ask("dump", "word"))).startswith("BUSYKEY")
        assert ours.ask("lrange", "queue", 0, -1) == [b"job"]
        assert ours.ask("restore", "queue", 0, real.ask("dump", "word"), "replace") == b"OK"
        assert ours.ask("get", "queue") == b"text"


@pytest.mark.release
def test_approximate_trimming_is_limited_by_default(ports: Ports) -> None:
    script = "for _ = 1, 101 do redis.call('xadd', KEYS[1], '*', 'field', 'value') end"
    for port in (ports[0], ports[1][0]):
        with Resp(port) as resp:
            resp.ask("del", "long")
            for _ in range(100):
                assert resp.ask("eval", script, 1, "long") is None
            assert [resp.ask("xtrim", "long", "maxlen", "~", 0) for _ in range(2)] == [10_000, 100]


def test_the_same_descriptions_of_commands_on_collections(ports: Ports) -> None:
    names = [spec.name for spec in collection_table.SPECS]
    with Resp(ports[0]) as real, Resp(ports[1][0]) as ours:
        mine, theirs = ([entry[:7] for entry in resp.ask("command", "info", *names)] for resp in (ours, real))
    assert mine == theirs


def test_the_same_categories(ports: Ports) -> None:
    """Redis describes subcommands separately, and only its admins may run ROLE."""
    names = [spec.name for spec in SPECS if not spec.subcommands and spec.name != "role"]
    with Resp(ports[0]) as real, Resp(ports[1][0]) as ours:
        mine, theirs = ({each[0]: each[6] for each in resp.ask("command", "info", *names)} for resp in (ours, real))
    assert mine == theirs


def test_client_info_begins_with_the_same_fields(ports: Ports) -> None:
    with Resp(ports[0]) as real, Resp(ports[1][0]) as ours:
        mine, theirs = (dict(each.split(b"=") for each in resp.ask("client", "info").split()) for resp in (ours, real))
    assert list(mine)[: len(theirs)] == list(theirs) and int(mine[b"fd"]) > 2
    for name in b"flags db multi argv-mem multi-mem omem events cmd user redir resp".split():
        assert mine[name] == theirs[name], name


def test_every_node_estimates_the_same_memory_usage(ports: Ports) -> None:
    with Resp(ports[1][0]) as resp:
        resp.ask("del", "sized")
        resp.ask("sadd", "sized", *(f"{number:0200}" for number in range(2_000)))
    for port in ports[1]:
        with Resp(port) as resp:
            assert resp.ask("memory", "usage", "sized", "samples", 0) == 400_005
            assert resp.ask("eval", "return redis.call('memory', 'usage', 'sized')", 0) == 400_005


def test_a_script_may_keep_cursors_in_numbers(ports: Ports) -> None:
    script = """
        local cursor, count = 0, 0
        repeat
            local page = redis.call('scan', tostring(cursor), 'match', 'paged*', 'count', 5)
            cursor, count = tonumber(page[1]), count + #page[2]
        until cursor == 0
        return count"""
    with Resp(ports[1][0]) as resp:
        resp.ask("mset", *(f"paged{number // 2}" for number in range(60)))
        assert resp.ask("eval", script, 0) == 30


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("blpop nothing 0", ()),
        ("blmove nothing a left left 0", ("timeout",)),
        ("xread block 0 streams no $", ("error",)),
    ],
)
def test_a_blocked_client_is_listed_and_any_node_unblocks_it(ports: Ports, command: str, reason: tuple[str]) -> None:
    def observe(port: int, other_port: int) -> list[Any]:
        with Resp(port) as waiter, Resp(port) as here, Resp(other_port) as other:
            number = waiter.ask("client", "id")
            seen = [other.ask("client", "unblock", number, *options) for options in ((), ("never",))]
            waiter.send(packed(*command.split()))
            deadline_s = time.monotonic() + HANG_S
            while b" flags=b " not in here.ask("client", "list", "id", number):
                assert time.monotonic() < deadline_s, "the client isn't listed as blocked"
            assert b"blocked_clients:1\r" in here.ask("info", "clients")
            seen += [other.ask("client", "unblock", number, *reason), waiter.reply(), waiter.ask("ping")]
            assert b"blocked_clients:0\r" in here.ask("info", "clients")
            return [shown(reply) for reply in (*seen, other.ask("client", "unblock", number))]

    assert observe(ports[1][1], ports[1][2]) == observe(ports[0], ports[0])


@pytest.mark.parametrize("protocol", [2, 3])
def test_the_same_bytes_to_a_subscriber(ports: Ports, protocol: int) -> None:
    lines = (
        "unsubscribe; subscribe a b a; psubscribe a*; ssubscribe a; ping; ping x; echo x; publish a 1; spublish a 2; "
        "unsubscribe b c; punsubscribe; sunsubscribe; unsubscribe; ping; subscribe a; reset; publish a 3; "
        "client reply off; subscribe a; unsubscribe; quit"
    )
    received = []
    for port in (ports[0], ports[1][0]):
        with Resp(port) as resp:
            resp.ask("hello", protocol)
            resp.send(b"".join(packed(*line.split()) for line in lines.split("; ")))
            received.append(resp.rest())
    assert received[0] == received[1]
