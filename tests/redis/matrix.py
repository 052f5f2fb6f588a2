"""Every Redis command, with grants that just allow it and grants that just don't. It doesn't read the command table."""

from __future__ import annotations

from typing import NamedTuple

from raftkv.protocol.users import ADMIN, BACKUP, CHANNEL, MONITOR, READ, SCRIPT, WRITE

Grants = dict[bytes, int]

_OTHERS = CHANNEL | SCRIPT | BACKUP
_SHA = "0" * 40


class Row(NamedTuple):
    """`commands` are separated by semicolons or lines. If `too_little` is None, any user may run them."""

    enough: Grants
    too_little: Grants | None
    commands: str

    @property
    def requests(self) -> list[list[str]]:
        return [line.split() for line in self.commands.strip().replace("\n", ";").split(";")]


MATRIX = {
    "read": Row(
        {b"a/": READ},
        {b"": _OTHERS, b"b/": WRITE},
        """get a/k; mget a/j a/k; strlen a/k; exists a/k; touch a/k; type a/k; ttl a/k; pttl a/k; expiretime a/k
        pexpiretime a/k; getrange a/k 0 9; substr a/k 0 9; getbit a/k 1; bitcount a/k; lcs a/k a/j; dump a/k; watch a/k
        object encoding a/k; object refcount a/k; object idletime a/k; object freq a/k; keys a/*; scan 0 match a/*
        bitfield_ro a/k get u8 0; memory usage a/k""",
    ),
    "write": Row(
        {b"a/": WRITE},
        {b"": READ | _OTHERS, b"b/": WRITE},
        """getex a/k; persist a/k; expire a/k 900; pexpire a/k 900000; expireat a/k 1; pexpireat a/k 1; setex a/k 900 1
        psetex a/k 900000 1; set a/k 1; del a/k; unlink a/k; mset a/j 1 a/k 1; msetnx a/j 1 a/k 1; setnx a/k 1
        getset a/k 1; getdel a/k; append a/k 1; incr a/k; decr a/k; incrby a/k 2; decrby a/k 2; incrbyfloat a/k 1.5
        setrange a/k 0 1; setbit a/k 1 1; rename a/k a/j; renamenx a/j a/k; copy a/k a/j; restore a/k 0 x
        bitfield a/k set u8 0 1; bitfield a/k get u8 0""",
    ),
    "second-key": Row(
        {b"a/": WRITE, b"b/": WRITE},
        {b"": _OTHERS, b"b/": WRITE},
        """mget b/k a/k; exists b/k a/k; lcs b/k a/k; watch b/k a/k; del b/k a/k; mset b/k 1 a/k 1; msetnx b/k 1 a/k 1
        rename b/k a/k; rename a/k b/k; renamenx b/k a/k; copy a/k b/k; copy b/k a/k""",
    ),
    "copy-source": Row({b"a/": READ, b"b/": WRITE}, {b"": READ | _OTHERS, b"a/": WRITE}, "copy a/k b/k replace"),
    "other-database": Row(
        {b"a/": WRITE, b"\xffredis-db1:a/": WRITE},
        {b"": READ | _OTHERS, b"a/": WRITE, b"\xffredis-db10:": WRITE},
        "move a/k 1; copy a/k a/j db 1",
    ),
    "move-source": Row({b"": WRITE}, {b"": READ | _OTHERS, b"\xffredis-db1:": WRITE}, "move a/k 1"),
    "read-all": Row(
        {b"": READ},
        {b"": _OTHERS, b"a/": WRITE},
        r"dbsize; randomkey; keys *; keys a*; keys a?k; keys [a]/k; keys a\\/*; scan 0; scan 0 match a/* match *",
    ),
    "channel": Row(
        {b"a/": CHANNEL},
        {b"": WRITE | SCRIPT | BACKUP, b"b/": CHANNEL},
        r"publish a/c m; spublish a/c m; subscribe a/c; ssubscribe a/c; psubscribe a/*; psubscribe \a\/*",
    ),
    "all-channels": Row(
        {b"": CHANNEL},
        {b"": WRITE | SCRIPT | BACKUP, b"a/": CHANNEL},
        "psubscribe *; psubscribe a/* a*; psubscribe a[/x]*; subscribe a/c b/c; ssubscribe a/c b/c",
    ),
    "script": Row(
        {b"": SCRIPT},
        {b"": WRITE | CHANNEL | BACKUP},
        f"""eval return(1) 0; eval_ro return(1) 0; evalsha {_SHA} 0; evalsha_ro {_SHA} 0; script load return(1)
        script exists {_SHA}""",
    ),
    "declared-key": Row({b"": SCRIPT, b"a/": READ}, {b"": _OTHERS, b"b/": WRITE}, "eval return(1) 1 a/k"),
    "monitor": Row(
        {b"": MONITOR},
        {b"": WRITE | CHANNEL | SCRIPT},
        """client list; pubsub channels; pubsub numsub a/c; pubsub numpat; pubsub shardchannels; pubsub shardnumsub a/c
        slowlog get; slowlog len""",
    ),
    "admin": Row(
        {b"": ADMIN},
        {b"": WRITE | _OTHERS},
        """client kill id 1; client pause 1; client unpause; client unblock 1; config set timeout 0; config resetstat
        script flush; script kill; slowlog reset""",
    ),
    "user": Row(
        {},
        None,
        """ping; echo x; time; select 0; hello 2; multi; exec; discard; unwatch; unsubscribe; punsubscribe; sunsubscribe
        acl whoami; info; readonly; readwrite; config get save; command; command count; command list; command info get
        command getkeys get b/k; client id; client getname; client setname x; client setinfo lib-name x; client info
        client no-evict on; client no-touch on; client reply on; cluster slots; cluster shards; cluster nodes
        cluster info; cluster myid; cluster keyslot b/k; object help; role; wait 0 0""",
    ),
    "write-all": Row({b"": WRITE}, {b"": READ | _OTHERS, b"a/": WRITE}, "swapdb 0 1; flushdb; flushall"),
}
BEFORE_LOGIN = {"auth", "reset", "quit"}
