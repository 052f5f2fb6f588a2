"""`Import redis://…` from a real Redis into a real cluster. Both sides are read back with Redis commands."""

import re
import shutil
import socket
from contextlib import ExitStack
from itertools import product
from math import inf

import pytest
import redis
import rq

from raftkv.cli.kv import sources
from raftkv.cli.kv.from_redis import keys, server
from raftkv.protocol.addresses import split_address
from raftkv.protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from tests.cli.clusters import run
from tests.cli.kv.cluster_rig import cli  # noqa: F401
from tests.ports import free_port
from tests.protocol.certificates import Authority
from tests.system.resp import redis_server
from tests.waiting import HANG_S, wait_until

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.xdist_group("raftkv_cluster"),
    pytest.mark.skipif(shutil.which("redis-server") is None, reason="there is no redis-server"),
]
# ruff: noqa: F811

PASSWORD = "hunter2/@#"
HUGE = b"x" * (VALUE_BYTES_MAX + 1)
HOUR_MS = 3_600_000


def connect(port, db=0):
    return redis.Redis("127.0.0.1", port, db, protocol=2, socket_timeout=HANG_S)


def url(client, rest=""):
    return f"redis://127.0.0.1:{client.get_connection_kwargs()['port']}{rest}"


def in_db(client, db):
    return connect(client.get_connection_kwargs()["port"], db)


@pytest.fixture
def source(tmp_path, monkeypatch):
    monkeypatch.delenv("REDISCLI_AUTH", raising=False)
    monkeypatch.setattr(keys, "SCAN_KEYS", 5)
    monkeypatch.setattr(keys, "PAGE_ELEMENTS", 50)
    with redis_server(tmp_path, "--databases", 20) as port, connect(port) as client:
        yield client


@pytest.fixture
def target(raftkv_cluster):
    with connect(split_address(raftkv_cluster.redis)[1]) as client:
        yield client


def fill(client, tag=b""):
    """Store every type, small and in several pages, with and without a TTL."""
    for size in (1, 620):
        name, items = b"%b\xff\0%d" % (tag, size), [b"\xfe%d" % n for n in range(size)]
        client.set(b"string" + name, b"".join(items[1:]))
        client.hset(b"hash" + name, mapping={item: item * 2 for item in items})
        client.rpush(b"list" + name, *items, *items)
        client.sadd(b"set" + name, *items)
        client.zadd(b"zset" + name, {b"low": -inf, b"high": inf, **{item: n / 7 for n, item in enumerate(items)}})
        for item in items[:110]:
            client.xadd(b"stream" + name, {"f": item, "g": ""})
        client.xdel(b"stream" + name, client.xadd(b"stream" + name, {"f": "v"}, f"{2**63}-{2**64 - 1}"))
        for kind in (b"string", b"hash", b"list", b"set", b"zset", b"stream") if size > 1 else ():
            client.pexpire(kind + name, HOUR_MS)
    client.xadd(b"empty" + tag, {"f": "v"}, "7-7", maxlen=0, approximate=False)


def contents(client):
    readers = {
        b"string": client.get,
        b"hash": client.hgetall,
        b"list": lambda key: client.lrange(key, 0, -1),
        b"set": client.smembers,
        b"zset": lambda key: client.zrange(key, 0, -1, withscores=True),
        b"stream": client.xrange,
    }
    return {key: (readers[client.type(key)](key), client.pttl(key) > 0) for key in client.scan_iter()}


def spy(monkeypatch, change):
    """Have `change(command, reply)` see or replace each reply."""
    ask = server.Server.ask

    async def changed(self, commands):
        return [change(*each) for each in zip(commands, await ask(self, commands), strict=True)]

    monkeypatch.setattr(server.Server, "ask", changed)


def test_all_types_and_databases_arrive_and_a_second_run_changes_nothing(cli, source, target):
    fill(source)
    fill(in_db(source, 3), b"3")
    source.set("", "blank")
    target.set(b"list\xff\x001", "replaced")
    assert cli(f"import {url(source)} --dry-run")[0] == 1
    for options, counts in (("--overwrite", "26 new, 1 replaced"), ("", "27 unchanged")):
        code, out, said = cli(f"import {url(source)} {options}")
        assert (code, out, len(said.splitlines())) == (0, "OK\n", 2)
        assert "27 keys in databases 0, 3\n" in said and counts in said
        assert (contents(target), contents(in_db(target, 3))) == (contents(source), contents(in_db(source, 3)))
    assert abs(target.pexpiretime(b"zset\xff\x00620") - source.pexpiretime(b"zset\xff\x00620")) < HANG_S * 1000
    assert target.xadd("empty", {"f": "v"}, "7-*") == b"7-8"
    assert target.xadd(b"stream\xff\x00620", {"f": "v"}) == b"%d-0" % (2**63 + 1)


def test_diff_verifies_a_copy(cli, source, target):
    fill(source)
    fill(in_db(source, 1))
    cli(f"import {url(source)}")
    for prefix, database in (('""', ""), ('""', "/0"), ('""', "/1"), ("list --strip-prefix ''", "/5")):
        assert cli(f"diff {prefix} --file {url(source, database)}")[:2] == (0, "")
    source.rpush(b"list\xff\x00620", "more")
    assert cli(f'diff "" --file {url(source)} --keys')[0] == 9


def test_one_database_keeps_its_number_and_the_prefix_applies_within_it(cli, source, target):
    source.set("zero", 0)
    in_db(source, 2).set("old/two", 2)
    assert cli(f"import {url(source, '/2')} --strip-prefix old/ --prefix new/")[0] == 0
    assert (target.keys(), in_db(target, 2).keys()) == ([], [b"new/two"])
    assert cli(f"diff new/ --strip-prefix old/ --file {url(source, '/2')}")[0] == 0
    assert cli(f"import {url(source, '/2')} --prefix new/ --prune --yes")[0] == 2
    target.set("new/extra", 1)
    code, _, said = cli(f"import {url(source)} --prefix new/ --prune --yes")
    assert (code, "end the URL with /DB" in said, target.keys()) == (2, True, [b"new/extra"])
    assert (cli(f"import {url(source, '/0')} --prefix new/ --prune --yes")[0], target.keys()) == (0, [b"new/zero"])


def test_db_takes_database_0_into_another(cli, source, target):
    source.set("zero", 0)
    in_db(source, 1).set("one", 1)
    in_db(target, 2).set("extra", 1)
    code, _, said = cli(f"import {url(source)} --db 2 --prune --all --yes")
    assert code == 2 and "ends with /0" in said
    assert cli(f"diff '' --db 2 --file {url(source, '/0')} --keys")[:2] == (9, "- extra\n+ zero\n")
    assert cli(f"import {url(source, '/0')} --db 2 --prune --all --yes")[0] == 0
    assert (target.keys(), in_db(target, 2).keys()) == ([], [b"zero"])


def test_a_user_that_can_only_read_suffices(cli, source, target, monkeypatch):
    fill(source)
    in_db(source, 1).set("k", "v")
    source.execute_command("ACL", "SETUSER", "mover", "on", f">{PASSWORD}", *server.PERMISSIONS.split(), "-memory")
    monkeypatch.setenv("REDISCLI_AUTH", PASSWORD)
    assert cli(f"import {url(source).replace('//', '//mover@')}")[0] == 0
    assert contents(target) == contents(source)
    source.execute_command("ACL", "SETUSER", "mover", "-hscan")
    code, _, said = cli(f"import {url(source).replace('//', '//mover@')}")
    assert code == 1 and f"the Redis user needs {server.PERMISSIONS}" in said


@pytest.mark.parametrize(
    ("start", "end", "expected"),
    [
        ("redis://:hunter2%2F%40%23@", "", 0),
        ("valkey://default:hunter2%2F%40%23@", "/0", 0),
        ("redis://hunter2%2F%40%23@", "", 0),
        ("redis://", "", 1),
        ("redis://:hunter2" + "x" * 80 + "@", "", 1),
        (f"redis://:{PASSWORD}@", "", 2),
        ("reddis://:hunter2@", "", 2),
        ("tls://:hunter2@", "", 2),
        (":hunter2@", "/0", 2),
        ("redis://", "?password=hunter2", 2),
        ("redis://:hunter2@", "/one", 2),
        ("redis://:hunter2%2F%40%23@", "/99", 1),
    ],
)
def test_passwords_are_used_and_never_shown(start, end, expected, cli, source):
    source.config_set("requirepass", PASSWORD)
    for command in ("import", 'diff "" --file'):
        code, _, said = cli(f"{command} '{url(source, end).replace('redis://', start)}'")
        assert (code, "hunter2" in said, "bug" in said) == (expected, False, False), said


def test_tls_verifies_the_server_and_presents_a_certificate(cli, target, tmp_path):
    files, port = Authority(tmp_path, is_plain=True).issue("redis", "IP:127.0.0.1"), free_port()
    options = "--tls-port", port, "--tls-cert-file", files.cert, "--tls-key-file", files.key
    with redis_server(tmp_path, *options, "--tls-ca-cert-file", files.ca) as plain, connect(plain) as source:
        source.set("k", "v")
        trusting = f"rediss://127.0.0.1:{port}?ssl_ca_certs={files.ca}"
        assert "?ssl_ca_certs=FILE" in cli(f"import rediss://127.0.0.1:{port}")[2]
        other = Authority(tmp_path / "other").cert
        assert "not signed by the authority in" in cli(f"import rediss://127.0.0.1:{port}?ssl_ca_certs={other}")[2]
        misnamed = f"import {trusting.replace('127.0.0.1', 'localhost')}"
        assert "ssl_check_hostname=false" in cli(misnamed)[2]
        assert "a client certificate" in cli(f"{misnamed}&ssl_check_hostname=false")[2]
        assert "contains no PEM private key" in cli(f"import {trusting}&ssl_certfile={files.cert}")[2]
        assert "TLS (rediss://)" in cli(f"import redis://127.0.0.1:{port}")[2]
        assert (cli(f"import {trusting}")[0], target.keys()) == (3, [])
        assert cli(f"import {trusting}&ssl_certfile={files.cert}&ssl_keyfile={files.key}")[0] == 0
    assert target.get("k") == b"v"


def test_a_cluster_is_read_from_all_its_primaries(cli, target, tmp_path):
    with ExitStack() as stack:
        nodes, buses = [], [free_port() for _ in range(3)]
        for number, bus in enumerate(buses):
            options = "--cluster-enabled", "yes", "--cluster-port", bus, "--cluster-config-file", f"{number}.conf"
            port = stack.enter_context(redis_server(tmp_path, *options))
            nodes.append(stack.enter_context(connect(port)))
            nodes[-1].execute_command("CLUSTER", "ADDSLOTSRANGE", number * 5462, min(number * 5462 + 5461, 16383))
            for node in nodes[:-1]:
                node.execute_command("CLUSTER", "MEET", "127.0.0.1", port, bus)
        wait_until(lambda: all(b"state:ok" in node.execute_command("CLUSTER", "INFO") for node in nodes))
        for node, tag in zip(nodes, (b"{b}", b"{c}", b"{a}"), strict=True):
            fill(node, tag)
        nodes[0].set("b", 1), nodes[0].set("f", 2)  # different slots
        code, _, said = cli(f"import {url(nodes[1])}")
        assert (code, "a cluster of 3 shards: 41 keys" in said) == (0, True)
        assert contents(target) == {key: value for node in nodes for key, value in contents(node).items()}
        nodes[0].execute_command("CLUSTER", "SETSLOT", 7, "MIGRATING", nodes[1].execute_command("CLUSTER", "MYID"))
        code, _, said = cli(f"import {url(nodes[1])}")
        assert code == 1 and "is migrating slot 7" in said
        nodes[0].execute_command("CLUSTER", "SETSLOT", 7, "STABLE")
        nodes[2].shutdown(nosave=True)
        assert cli(f"import {url(nodes[1])}")[0] == 3


def test_a_preview_lists_all_that_is_refused(cli, source, target, monkeypatch):
    def as_in_redis_8(command, reply):
        if command[0] == b"HPTTL":
            return [5_000 if command[1] == b"sessions" else -1]
        return b"ReJSON-RL" if command == (b"TYPE", b"document") else reply

    pack = server.pack_command
    monkeypatch.setattr(server, "pack_command", lambda words: pack((b"PING",) if words[0] == b"HPTTL" else words))
    spy(monkeypatch, as_in_redis_8)
    source.mset({"fits": HUGE[1:], "large": HUGE, "k" * (KEY_BYTES_MAX + 1): "v", b"\xffredis-db1:k": "v"})
    source.hset("widest", HUGE[1:], HUGE[1:])
    source.zadd("scored", {HUGE[1:]: 1})
    source.hset("sessions", mapping=dict.fromkeys(range(600), "v"))
    source.rpush("late", *range(500), HUGE, *range(500))
    source.sadd("document", "m")
    source.xadd("entries", {"f": HUGE[1:], "g": HUGE[1:]})
    source.xadd("events", {"f": "v"})
    source.xgroup_create("events", "workers")
    source.pfadd("visitors", "a")
    in_db(source, 16).set("far", "v")
    source.function_load("#!lua name=lib\nredis.register_function('f', function() return 1 end)")
    listed = [
        "key large: the value is larger than 1,048,576 bytes (it has 1,048,577)",
        "the key is larger than 8,192 bytes",
        "its name is reserved",
        "key late: an element is larger",
        "key entries: an entry is larger",
        'key document: its type "ReJSON-RL" is not supported',
        "key far: it is in database 16",
        "key events: it has 1 consumer group",
        "key sessions: some of its fields have TTLs",
        "a HyperLogLog",
        "Redis functions",
    ]
    code, _, said = cli(f"import {url(source)} --dry-run")
    assert (code, [said.count(text) for text in listed], target.keys()) == (1, [1] * len(listed), [])
    assert "9 keys would be refused" in said
    assert cli(f"import {url(source)}")[0] == 1
    code, _, said = cli(f"import {url(source)} --skip-refused")
    assert (code, [said.count(text) for text in listed]) == (0, [1] * len(listed))
    assert "6 pairs stored" in said and "7 skipped (refused); 2 incomplete" in said
    kept = b"fits", b"widest", b"scored", b"sessions", b"events", b"visitors"
    assert contents(target) == {key: value for key, value in contents(source).items() if key in kept}


def test_replies_are_bounded_in_size(cli, source, monkeypatch):
    source.rpush("list", *[HUGE[:300_000]] * 12)
    source.hset("hash", mapping=dict.fromkeys(range(5_000), "v"))
    source.set("huge", HUGE * 5)
    sizes = []
    spy(monkeypatch, lambda command, reply: sizes.append(len(repr(reply))) or reply)
    cli(f"import {url(source)} --dry-run")
    assert 600_000 < max(sizes) < keys.REPLY_BYTES and len(sizes) > 5_000 // (2 * keys.PAGE_ELEMENTS)


@pytest.mark.parametrize(
    ("kind", "after"),
    [
        *product(["string"], [b"SCAN", b"GETRANGE", b"STRLEN"]),
        *product(["hash", "list", "set", "zset", "stream"], [b"SCAN", b"TYPE", b"MEMORY"]),
    ],
)
def test_a_key_that_vanishes_is_skipped_and_fails_the_import(kind, after, cli, source, target, monkeypatch):
    fill(source)
    source.delete(*set(source.keys()) - {key := kind.encode() + b"\xff\x001"})
    spy(monkeypatch, lambda command, reply: (command[0] == after and source.delete(key), reply)[1])
    code, _, said = cli(f"import {url(source)}")
    assert (code, target.keys(), "was written meanwhile" in said) == (5, [], True)


@pytest.mark.parametrize(
    ("meanwhile", "code"),
    [(["SET k w"], 5), (["SET k w", "SAVE"], 5), (["SAVE"], 0), (["HGET h f"], 0)],
)
def test_a_write_during_the_copy_fails_it_even_if_it_was_saved(meanwhile, code, cli, source, monkeypatch):
    def interfere(command, reply):
        for line in meanwhile if command[0] == b"PTTL" else ():
            source.execute_command(*line.split())
        return reply

    source.set("k", "v")
    spy(monkeypatch, interfere)
    assert cli(f"import {url(source)} --dry-run")[0] == 0
    assert cli(f"import {url(source)}")[0] == cli(f'diff "" --file {url(source)}')[0] == code


def test_a_replica_that_has_lost_its_primary_is_refused(cli, source, target):
    source.set("k", "v")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        source.replicaof(*silent.getsockname())
        code, _, said = cli(f"import {url(source)}")
        assert (code, "REPLICAOF NO ONE" in said, target.keys()) == (5, True, [])
        source.replicaof("NO", "ONE")
    assert cli(f"import {url(source)}")[0] == 0


@pytest.mark.parametrize("ignores_select", [False, True])
def test_statistics_do_not_decide_what_is_read(ignores_select, cli, source, target, monkeypatch):
    source.set("session", "v", px=HOUR_MS)
    in_db(source, 5).set("five", "v")
    monkeypatch.setattr("raftkv.cli.kv.from_redis.source.PROBED_DATABASES", 2)
    spy(monkeypatch, lambda command, reply: re.sub(rb"(?m)^db\d.*", b"", reply) if command[0] == b"INFO" else reply)
    if ignores_select:  # as Kvrocks does
        pack = server.pack_command
        monkeypatch.setattr(server, "pack_command", lambda words: pack((b"PING",) if words[0] == b"SELECT" else words))
    assert cli(f"import {url(source)}")[0] == 0
    assert contents(target) == {b"session": (b"v", True)}
    assert in_db(target, 5).keys() == ([] if ignores_select else [b"five"])
    target.persist("session")
    assert cli(f'diff "" --file {url(source)}')[0] == 9


def test_a_collection_that_shrinks_is_refused_and_not_left_incomplete(cli, source, target, monkeypatch):
    source.rpush("jobs", *range(200))
    source.set("k", "v")
    spy(monkeypatch, lambda command, reply: (command[0] == b"LRANGE" and source.lpop("jobs"), reply)[1])
    code, _, said = cli(f"import {url(source)} --dry-run")
    assert code == 1 and "1 key would be refused" in said
    code, _, said = cli(f"import {url(source)}")
    assert (code, target.exists("jobs")) == (1, 0)
    assert "key jobs: it has shrunk while it was read: stop all writers" in said


def test_an_incomplete_key_that_then_shrinks_is_skipped(cli, source, target, monkeypatch):
    for _ in range(200):
        source.xadd("events", {"f": "v"})
    source.xgroup_create("events", "workers")
    spy(monkeypatch, lambda command, reply: (command[0] == b"XRANGE" and source.xtrim("events", 9, False), reply)[1])
    code, _, said = cli(f"import {url(source)} --skip-refused")
    assert (code, target.keys(), "it has shrunk" in said) == (5, [], True)


def test_fields_may_expire_while_their_hash_is_read(cli, source, target, monkeypatch):
    def as_in_redis_8(command, reply):
        if command[0] == b"HLEN":
            return reply + 100
        return [5_000] if command[0] == b"HPTTL" else reply

    source.hset("sessions", mapping=dict.fromkeys(range(600), "v"))
    pack = server.pack_command
    monkeypatch.setattr(server, "pack_command", lambda words: pack((b"PING",) if words[0] == b"HPTTL" else words))
    spy(monkeypatch, as_in_redis_8)
    assert cli(f"import {url(source)} --skip-refused")[0] == 0
    assert (target.hlen("sessions"), contents(target)) == (600, contents(source))


def test_many_streams_are_described_in_bounded_pipelines(cli, source, monkeypatch):
    monkeypatch.setattr(keys, "SCAN_KEYS", 100)
    for number in range(40):
        source.xadd(f"stream{number}", {"f": HUGE[:300_000]})
    sizes, ask = [], server.Server.ask

    async def measured(self, commands):
        replies = await ask(self, commands)
        sizes.append(len(repr(replies)))
        return replies

    monkeypatch.setattr(server.Server, "ask", measured)
    assert cli(f"import {url(source)} --dry-run")[0] == 0
    assert keys.REPLY_BYTES < max(sizes) < 3 * keys.REPLY_BYTES  # XINFO has each entry twice


def test_large_elements_beyond_the_first_page_make_pages_small(cli, source, monkeypatch):
    monkeypatch.setattr(keys, "SKEWED_ELEMENTS", 2)
    source.rpush("list", *range(200_000), *[HUGE[:600_000]] * 8)
    monkeypatch.setattr(keys, "PAGE_ELEMENTS", 199_990)
    monkeypatch.setattr(keys, "OBJECT_BYTES", 0)
    monkeypatch.setattr(keys, "REPLY_BYTES", 1 << 30)
    lengths = []
    spy(monkeypatch, lambda command, reply: (command[0] == b"LRANGE" and lengths.append(len(reply)), reply)[1])
    assert cli(f"import {url(source)} --dry-run")[0] == 0
    assert lengths == [199_990, *[2] * 9]


def test_a_scan_may_repeat_elements_and_end_with_an_empty_page(cli, source, target, monkeypatch):
    source.sadd("set", *(members := [b"m%d" % n for n in range(300)]))
    pages = iter([[b"1", members[:200]], [b"2", []], [b"3", members[100:]], [b"0", []]] * 2)
    spy(monkeypatch, lambda command, reply: next(pages) if command[0] == b"SSCAN" else reply)
    assert (cli(f"import {url(source)}")[0], target.smembers("set")) == (0, set(members))
    assert cli(f'diff "" --file {url(source)}')[0] == 0


def test_an_import_that_loses_its_source_can_be_repeated(cli, source, target, monkeypatch):
    source.rpush("jobs", *range(200))

    def disconnect(command, reply):
        if command[:3] == (b"LRANGE", b"jobs", 50):
            source.client_kill_filter(skipme=True)
        return reply

    with monkeypatch.context() as patch:
        spy(patch, disconnect)
        code, _, said = cli(f"import {url(source)}")
    assert (code, target.llen("jobs"), "nothing was stored" in said) == (3, 0, True)
    assert (cli(f"import {url(source)}")[0], contents(target)) == (0, contents(source))


def test_the_jobs_of_a_moved_queue_run(cli, source, target):
    jobs = [rq.Queue(connection=source).enqueue("operator.mul", n, n) for n in range(3)]
    assert cli(f"import {url(source)}")[0] == 0
    queue = rq.Queue(connection=target)
    rq.SimpleWorker([queue], connection=target).work(burst=True)
    assert [queue.fetch_job(job.id).return_value() for job in jobs] == [0, 1, 4]


def test_the_cluster_itself_is_refused_as_a_source(cli, target):
    code, _, said = cli(f"import {url(target)}")
    assert code == 2 and "is a RaftKV daemon, not Redis" in said


def test_a_silent_or_absent_server_is_unavailable(cli):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        code, _, said = cli(f"import redis://{address} --timeout 0.2")
        assert code == 3 and f"{address} didn't answer within 0.2 s" in said
    assert cli(f"import redis://{address}")[0] == 3
    assert "a Redis server is written as redis://HOST:PORT" in cli(f"import {address}")[2]


def test_a_server_that_is_loading_is_refused(cli, source, monkeypatch):
    spy(monkeypatch, lambda command, reply: reply.replace(b"\nloading:0", b"\nloading:1"))
    code, _, said = cli(f"import {url(source)}")
    assert code == 3 and "still loading" in said


def test_the_missing_extra_is_named(cli, monkeypatch):
    monkeypatch.setattr(sources, "find_spec", lambda name: None)
    code, _, said = cli("import redis://127.0.0.1:1")
    assert code == 1 and "install `raftkv[redis]`" in said


def test_a_hint_does_not_repeat_a_password():
    ran = run("raftkv", "import", "redis://:hunter2@127.0.0.1:1")
    assert "raftkv kv import" in ran.err and "hunter2" not in ran.err


def test_a_huge_element_is_refused_without_being_read(cli, source, monkeypatch):
    monkeypatch.setattr(keys, "OVERSIZED_BYTES", VALUE_BYTES_MAX)
    source.rpush("huge", bytes(2 * VALUE_BYTES_MAX))
    code, _, said = cli(f"import {url(source)} --skip-refused")
    assert code == 0 and "key huge: an element is larger" in said
    assert "cmdstat_lrange" not in source.info("commandstats")
