"""The Redis command table, and COMMAND and HELP, which describe it. CONTRIBUTING.md shows how to add a command."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any, Final

from raftkv.protocol.users import ADMIN, ANYONE, CHANNEL, MONITOR, READ, SCRIPT, USER, WRITE
from raftkv.redis import collection_table, permissions
from raftkv.redis.categories import categories_of
from raftkv.redis.commands import (
    bitfields,
    clients,
    connection,
    dumps,
    expiry,
    keys,
    lcs,
    memory,
    pubsub,
    ranges,
    scans,
    scripts,
    server,
    slowlog,
    strings,
    transactions,
)  # fmt: skip
from raftkv.redis.execution.command import Kind, Spec, has_arity, wrong_arity
from raftkv.redis.session.state import Session
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import Encoded, Refusal, Status, encode

if TYPE_CHECKING:
    from raftkv.redis.gateway import Gateway


def find(name: bytes) -> Spec | None:
    """Return the command of that name, in any case; None if there is none."""
    return _BY_NAME.get(name) or _BY_NAME.get(name.lower())


def _command(gateway: Gateway, session: Session, args: Request) -> Any:
    match args[1].upper() if len(args) > 1 else b"INFO":
        case b"COUNT":
            return len(SPECS)
        case b"LIST":
            return [spec.name.encode() for spec in SPECS]
        case b"INFO":
            return [None if spec is None else _described(spec) for spec in (map(find, args[2:]) if args[2:] else SPECS)]
    return _keys_in(args[2:])


@cache
def _described(spec: Spec) -> Any:
    flags = [Status(flag.encode()) for flag in spec.flags]
    categories = [Status(f"@{name}".encode()) for name in categories_of(spec)]
    entry = [spec.name.encode(), spec.arity, flags, spec.first, spec.last, spec.step, categories, [], [], []]
    return Encoded(encode(entry, False))


def _keys_in(args: Request) -> Request:
    spec = find(args[0])
    if spec is None:
        raise Refusal("ERR Invalid command specified")
    if not has_arity(args, spec.arity):
        raise wrong_arity(spec.name)
    found = args[spec.key_positions(args)]
    if not found and spec.kind is not Kind.SCRIPT:
        raise Refusal("ERR The command has no key arguments")
    return found


def _help(session: Session, args: Request) -> Any:
    head = args[0].upper() + b" <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"
    names = sorted(_BY_NAME[args[0].lower()].subcommands or ())
    return [Status(head), *(Status(name.upper().encode()) for name in names)]


_ONE: Final = (1, 1, 1)
_TWO: Final = (1, 2, 1)
_ALL: Final = (1, -1, 1)
_READ: Final = "readonly fast"
_WRITE: Final = "write denyoom fast"
_MANY: Final = "write denyoom"
_NOW: Final = "loading stale fast"
_TXN: Final = "noscript loading stale fast"
_EVAL: Final = "noscript stale may_replicate movablekeys"
_EVAL_RO: Final = "readonly noscript stale movablekeys"
_PUBLISH: Final = "pubsub loading stale fast may_replicate"
_SUBSCRIBE: Final = "pubsub noscript loading stale"

SPECS: Final = (
    Spec("get", 2, Kind.READ, _READ, strings.get, _ONE, needs=READ),
    Spec("mget", -2, Kind.READ, _READ, strings.mget, _ALL, needs=READ),
    Spec("strlen", 2, Kind.READ, _READ, strings.strlen, _ONE, needs=READ),
    Spec("exists", -2, Kind.READ, _READ, strings.exists, _ALL, needs=READ),
    Spec("touch", -2, Kind.READ, _READ, strings.exists, _ALL, needs=READ),
    Spec("type", 2, Kind.READ, _READ, strings.type_, _ONE, needs=READ),
    Spec("ttl", 2, Kind.READ, _READ, expiry.ttl, _ONE, needs=READ),
    Spec("pttl", 2, Kind.READ, _READ, expiry.pttl, _ONE, needs=READ),
    Spec("expiretime", 2, Kind.READ, _READ, expiry.expiretime, _ONE, needs=READ),
    Spec("pexpiretime", 2, Kind.READ, _READ, expiry.pexpiretime, _ONE, needs=READ),
    Spec("getex", -2, Kind.UPDATE, "write fast", expiry.getex, _ONE, needs=WRITE),
    Spec("persist", 2, Kind.UPDATE, "write fast", expiry.persist, _ONE, needs=WRITE),
    Spec("expire", -3, Kind.UPDATE, "write fast", expiry.expire, _ONE, needs=WRITE),
    Spec("pexpire", -3, Kind.UPDATE, "write fast", expiry.expire, _ONE, needs=WRITE),
    Spec("expireat", -3, Kind.UPDATE, "write fast", expiry.expire, _ONE, needs=WRITE),
    Spec("pexpireat", -3, Kind.UPDATE, "write fast", expiry.expire, _ONE, needs=WRITE),
    Spec("setex", 4, Kind.UPDATE, _MANY, strings.setex, _ONE, blind=strings.blind_set, needs=WRITE),
    Spec("psetex", 4, Kind.UPDATE, _MANY, strings.setex, _ONE, blind=strings.blind_set, needs=WRITE),
    Spec("set", -3, Kind.UPDATE, _MANY, strings.set_, _ONE, blind=strings.blind_set, needs=WRITE),
    Spec("del", -2, Kind.TRANSACTION, "write", strings.delete, _ALL, blind=strings.blind_delete, needs=WRITE),
    Spec("unlink", -2, Kind.TRANSACTION, "write fast", strings.delete, _ALL, blind=strings.blind_delete, needs=WRITE),
    Spec("mset", -3, Kind.WRITE, _MANY, strings.mset, (1, -1, 2), needs=WRITE),
    Spec("msetnx", -3, Kind.TRANSACTION, _MANY, strings.msetnx, (1, -1, 2), needs=WRITE),
    Spec("setnx", 3, Kind.UPDATE, _WRITE, strings.setnx, _ONE, needs=WRITE),
    Spec("getset", 3, Kind.UPDATE, _WRITE, strings.getset, _ONE, needs=WRITE),
    Spec("getdel", 2, Kind.UPDATE, "write fast", strings.getdel, _ONE, needs=WRITE),
    Spec("append", 3, Kind.UPDATE, _WRITE, strings.append, _ONE, needs=WRITE),
    Spec("incr", 2, Kind.UPDATE, _WRITE, strings.incr, _ONE, needs=WRITE),
    Spec("decr", 2, Kind.UPDATE, _WRITE, strings.decr, _ONE, needs=WRITE),
    Spec("incrby", 3, Kind.UPDATE, _WRITE, strings.incrby, _ONE, needs=WRITE),
    Spec("decrby", 3, Kind.UPDATE, _WRITE, strings.decrby, _ONE, needs=WRITE),
    Spec("incrbyfloat", 3, Kind.UPDATE, _WRITE, strings.incrbyfloat, _ONE, is_costly=True, needs=WRITE),
    Spec("getrange", 4, Kind.READ, "readonly", ranges.getrange, _ONE, needs=READ),
    Spec("substr", 4, Kind.READ, "readonly", ranges.getrange, _ONE, needs=READ),
    Spec("setrange", 4, Kind.UPDATE, _MANY, ranges.setrange, _ONE, is_costly=True, needs=WRITE),
    Spec("getbit", 3, Kind.READ, _READ, ranges.getbit, _ONE, needs=READ),
    Spec("setbit", 4, Kind.UPDATE, _MANY, ranges.setbit, _ONE, is_costly=True, needs=WRITE),
    Spec("bitcount", -2, Kind.READ, "readonly", ranges.bitcount, _ONE, is_costly=True, needs=READ),
    Spec("bitfield", -2, Kind.UPDATE, _MANY, bitfields.bitfield, _ONE, is_costly=True, needs=WRITE),
    Spec("bitfield_ro", -2, Kind.READ, _READ, bitfields.bitfield, _ONE, is_costly=True, needs=READ),
    Spec("memory", -2, Kind.READ, "readonly", memory.usage, (2, 2, 1), is_costly=True, subcommands={
        "usage": (-3, READ),
    }),
    Spec("object", -2, Kind.READ, "readonly", keys.object_, (2, 2, 1), subcommands={
        "encoding": (3, READ), "refcount": (3, READ), "idletime": (3, READ), "freq": (3, READ),
    }),
    Spec("rename", 3, Kind.TRANSACTION, "write", keys.rename, _TWO, needs=WRITE),
    Spec("renamenx", 3, Kind.TRANSACTION, "write fast", keys.renamenx, _TWO, needs=WRITE),
    Spec("copy", -3, Kind.TRANSACTION, _MANY, keys.copy, _TWO, find_keys=keys.source_and_target,
         needs=WRITE, find_needs=permissions.copy),
    Spec("move", 3, Kind.TRANSACTION, "write fast", keys.move, _ONE, find_keys=keys.source_and_target, needs=WRITE),
    *collection_table.SPECS,
    Spec("lcs", -3, Kind.SLOW, "readonly", lcs.lcs, _TWO, needs=READ),
    Spec("dump", 2, Kind.SLOW, "readonly", dumps.dump, _ONE, needs=READ),
    Spec("restore", -4, Kind.SLOW, _MANY, dumps.restore, _ONE, needs=WRITE),
    Spec("eval", -3, Kind.SCRIPT, _EVAL, None, needs=SCRIPT, find_needs=permissions.script),
    Spec("evalsha", -3, Kind.SCRIPT, _EVAL, None, needs=SCRIPT, find_needs=permissions.script),
    Spec("eval_ro", -3, Kind.SCRIPT, _EVAL_RO, None, needs=SCRIPT, find_needs=permissions.script),
    Spec("evalsha_ro", -3, Kind.SCRIPT, _EVAL_RO, None, needs=SCRIPT, find_needs=permissions.script),
    Spec("flushdb", -1, Kind.SCAN, "write noscript", scans.flush, needs=WRITE, find_needs=permissions.database),
    Spec("flushall", -1, Kind.SCAN, "write noscript", scans.flush, needs=WRITE, find_needs=permissions.all_databases),
    Spec("randomkey", 1, Kind.SCAN, "readonly", scans.read, needs=READ, find_needs=permissions.database),
    Spec("scan", -2, Kind.SCAN, "readonly", scans.read, needs=READ, find_needs=permissions.scan),
    Spec("keys", 2, Kind.SCAN, "readonly", scans.read, needs=READ, find_needs=permissions.keys),
    Spec("dbsize", 1, Kind.SCAN, _READ, scans.read, needs=READ, find_needs=permissions.database),
    Spec("multi", 1, Kind.MULTI, _TXN, transactions.multi, needs=USER),
    Spec("exec", 1, Kind.MULTI, "noscript loading stale", transactions.exec_, needs=USER),
    Spec("discard", 1, Kind.MULTI, _TXN, transactions.discard, needs=USER),
    Spec("watch", -2, Kind.MULTI, _TXN, transactions.watch, _ALL, needs=READ),
    Spec("unwatch", 1, Kind.MULTI, _TXN, transactions.unwatch, needs=USER),
    Spec("publish", 3, Kind.NODE, _PUBLISH, pubsub.publish, needs=CHANNEL, find_needs=permissions.channel),
    Spec("spublish", 3, Kind.NODE, _PUBLISH, pubsub.publish, _ONE, needs=CHANNEL, find_needs=permissions.channel),
    Spec("subscribe", -2, Kind.NODE, _SUBSCRIBE, pubsub.subscribe, needs=CHANNEL, find_needs=permissions.channels),
    Spec("psubscribe", -2, Kind.NODE, _SUBSCRIBE, pubsub.subscribe, needs=CHANNEL, find_needs=permissions.patterns),
    Spec("ssubscribe", -2, Kind.NODE, _SUBSCRIBE, pubsub.subscribe, _ALL,
         needs=CHANNEL, find_needs=permissions.channels),
    Spec("unsubscribe", -1, Kind.NODE, _SUBSCRIBE, pubsub.unsubscribe, needs=USER),
    Spec("punsubscribe", -1, Kind.NODE, _SUBSCRIBE, pubsub.unsubscribe, needs=USER),
    Spec("sunsubscribe", -1, Kind.NODE, _SUBSCRIBE, pubsub.unsubscribe, _ALL, needs=USER),
    Spec("pubsub", -2, Kind.NODE, "loading stale", pubsub.pubsub, subcommands={
        "channels": (-2, MONITOR), "numsub": (-2, MONITOR), "numpat": (2, MONITOR), "shardchannels": (-2, MONITOR),
        "shardnumsub": (-2, MONITOR),
    }),
    Spec("script", -2, Kind.NODE, "noscript", scripts.script, subcommands={
        "load": (3, SCRIPT), "exists": (-3, SCRIPT), "flush": (-2, ADMIN), "kill": (2, ADMIN),
    }),
    Spec("swapdb", 3, Kind.SESSION, "write fast", connection.swapdb, needs=WRITE, find_needs=permissions.all_databases),
    Spec("time", 1, Kind.SESSION, _NOW, connection.time, needs=USER),
    Spec("ping", -1, Kind.SESSION, "fast", connection.ping, needs=USER),
    Spec("echo", 2, Kind.SESSION, "fast", connection.echo, needs=USER),
    Spec("select", 2, Kind.SESSION, _NOW, connection.select, needs=USER),
    Spec("hello", -1, Kind.NODE, f"noscript no_auth {_NOW}", connection.hello, needs=ANYONE),
    Spec("auth", -2, Kind.NODE, f"noscript no_auth {_NOW}", connection.auth, needs=ANYONE),
    Spec("acl", -2, Kind.SESSION, "noscript loading stale", connection.whoami, subcommands={"whoami": (2, USER)}),
    Spec("quit", -1, Kind.SESSION, f"noscript no_auth {_NOW}", connection.quit_, needs=ANYONE),
    Spec("reset", 1, Kind.NODE, f"noscript no_auth {_NOW}", connection.reset, needs=ANYONE),
    Spec("client", -2, Kind.NODE, "noscript loading stale", clients.client, subcommands={
        "id": (2, USER), "getname": (2, USER), "setname": (3, USER), "setinfo": (4, USER), "info": (2, USER),
        "list": (-2, MONITOR), "no-evict": (3, USER), "no-touch": (3, USER), "reply": (3, USER), "unblock": (-3, ADMIN),
        "kill": (-3, ADMIN), "pause": (-3, ADMIN), "unpause": (2, ADMIN),
    }),
    Spec("command", -1, Kind.NODE, "loading stale", _command, needs=USER, subcommands={
        "count": (2, USER), "list": (2, USER), "info": (-2, USER), "getkeys": (-4, USER),
    }),
    Spec("config", -2, Kind.NODE, "noscript loading stale", server.config, subcommands={
        "get": (-3, USER), "set": (-4, ADMIN), "resetstat": (2, ADMIN),
    }),
    Spec("slowlog", -2, Kind.NODE, "noscript loading stale", slowlog.slowlog, subcommands={
        "get": (-2, MONITOR), "len": (2, MONITOR), "reset": (2, ADMIN),
    }),
    Spec("info", -1, Kind.NODE, "loading stale", server.info, needs=USER),
    Spec("role", 1, Kind.NODE, f"noscript {_NOW}", server.role, needs=USER),
    Spec("wait", 3, Kind.NODE, "noscript", server.wait, needs=USER),
    Spec("cluster", -2, Kind.NODE, "stale", server.cluster, subcommands={
        "slots": (2, USER), "shards": (2, USER), "nodes": (2, USER), "info": (2, USER), "myid": (2, USER),
        "keyslot": (3, USER),
    }),
    Spec("readonly", 1, Kind.NODE, "noscript stale fast", connection.readonly, needs=USER),
    Spec("readwrite", 1, Kind.NODE, "noscript stale fast", connection.readonly, needs=USER),
)  # fmt: skip

HELP: Final = {
    spec.name: Spec(f"{spec.name}|help", 2, Kind.SESSION, "", _help, needs=USER) for spec in SPECS if spec.subcommands
}
"""The row that executes each command's subcommand HELP."""
LONG_ARGUMENTS_MIN: Final = 256
IN_WORKER: Final = {
    spec.name: Spec(spec.name, spec.arity, Kind.SLOW, " ".join(spec.flags), spec.run, _ONE, needs=spec.needs)
    for spec in SPECS
    if spec.run is bitfields.bitfield
}
"""The rows that replace these commands' own from LONG_ARGUMENTS_MIN on, which would stall the event loop."""
_BY_NAME: Final[dict[bytes, Spec]] = {name.encode(): spec for spec in SPECS for name in (spec.name, spec.name.upper())}
