"""The Redis command table, and COMMAND and HELP, which describe it. CONTRIBUTING.md shows how to add a command."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any, Final

from raftkv.daemons.redis.commands import (
    clients,
    connection,
    dumps,
    expiry,
    floats,
    keys,
    lcs,
    pubsub,
    ranges,
    scans,
    scripts,
    server,
    strings,
    transactions,
)  # fmt: skip
from raftkv.daemons.redis.execution.command import Kind, Spec, has_arity, wrong_arity
from raftkv.daemons.redis.session.state import Session
from raftkv.daemons.redis.wire.parser import Request
from raftkv.daemons.redis.wire.replies import Encoded, Refusal, Status, encode

if TYPE_CHECKING:
    from raftkv.daemons.redis.gateway import Gateway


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
    category = b"@write" if "write" in spec.flags else b"@read" if "readonly" in spec.flags else b"@connection"
    entry = [spec.name.encode(), spec.arity, flags, spec.first, spec.last, spec.step, [Status(category)], [], [], []]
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
    Spec("get", 2, Kind.READ, _READ, strings.get, _ONE),
    Spec("mget", -2, Kind.READ, _READ, strings.mget, _ALL),
    Spec("strlen", 2, Kind.READ, _READ, strings.strlen, _ONE),
    Spec("exists", -2, Kind.READ, _READ, strings.exists, _ALL),
    Spec("touch", -2, Kind.READ, _READ, strings.exists, _ALL),
    Spec("type", 2, Kind.READ, _READ, strings.type_, _ONE),
    Spec("ttl", 2, Kind.READ, _READ, expiry.ttl, _ONE),
    Spec("pttl", 2, Kind.READ, _READ, expiry.pttl, _ONE),
    Spec("expiretime", 2, Kind.READ, _READ, expiry.expiretime, _ONE),
    Spec("pexpiretime", 2, Kind.READ, _READ, expiry.pexpiretime, _ONE),
    Spec("getex", -2, Kind.UPDATE, "write fast", expiry.getex, _ONE),
    Spec("persist", 2, Kind.UPDATE, "write fast", expiry.persist, _ONE),
    Spec("expire", -3, Kind.UPDATE, "write fast", expiry.expire, _ONE),
    Spec("pexpire", -3, Kind.UPDATE, "write fast", expiry.expire, _ONE),
    Spec("expireat", -3, Kind.UPDATE, "write fast", expiry.expire, _ONE),
    Spec("pexpireat", -3, Kind.UPDATE, "write fast", expiry.expire, _ONE),
    Spec("setex", 4, Kind.UPDATE, _MANY, strings.setex, _ONE, blind=strings.blind_set),
    Spec("psetex", 4, Kind.UPDATE, _MANY, strings.setex, _ONE, blind=strings.blind_set),
    Spec("set", -3, Kind.UPDATE, _MANY, strings.set_, _ONE, blind=strings.blind_set),
    Spec("del", -2, Kind.TRANSACTION, "write", strings.delete, _ALL, blind=strings.blind_delete),
    Spec("unlink", -2, Kind.TRANSACTION, "write fast", strings.delete, _ALL, blind=strings.blind_delete),
    Spec("mset", -3, Kind.WRITE, _MANY, strings.mset, (1, -1, 2)),
    Spec("msetnx", -3, Kind.TRANSACTION, _MANY, strings.msetnx, (1, -1, 2)),
    Spec("setnx", 3, Kind.UPDATE, _WRITE, strings.setnx, _ONE),
    Spec("getset", 3, Kind.UPDATE, _WRITE, strings.getset, _ONE),
    Spec("getdel", 2, Kind.UPDATE, "write fast", strings.getdel, _ONE),
    Spec("append", 3, Kind.UPDATE, _WRITE, strings.append, _ONE),
    Spec("incr", 2, Kind.UPDATE, _WRITE, strings.incr, _ONE),
    Spec("decr", 2, Kind.UPDATE, _WRITE, strings.decr, _ONE),
    Spec("incrby", 3, Kind.UPDATE, _WRITE, strings.incrby, _ONE),
    Spec("decrby", 3, Kind.UPDATE, _WRITE, strings.decrby, _ONE),
    Spec("incrbyfloat", 3, Kind.UPDATE, _WRITE, floats.incrbyfloat, _ONE, is_costly=True),
    Spec("getrange", 4, Kind.READ, "readonly", ranges.getrange, _ONE),
    Spec("substr", 4, Kind.READ, "readonly", ranges.getrange, _ONE),
    Spec("setrange", 4, Kind.UPDATE, _MANY, ranges.setrange, _ONE, is_costly=True),
    Spec("getbit", 3, Kind.READ, _READ, ranges.getbit, _ONE),
    Spec("setbit", 4, Kind.UPDATE, _MANY, ranges.setbit, _ONE, is_costly=True),
    Spec("bitcount", -2, Kind.READ, "readonly", ranges.bitcount, _ONE, is_costly=True),
    Spec("object", -2, Kind.READ, "readonly", keys.object_, (2, 2, 1), subcommands={
        "encoding": 3, "refcount": 3, "idletime": 3, "freq": 3,
    }),
    Spec("rename", 3, Kind.TRANSACTION, "write", keys.rename, _TWO),
    Spec("renamenx", 3, Kind.TRANSACTION, "write fast", keys.renamenx, _TWO),
    Spec("copy", -3, Kind.TRANSACTION, _MANY, keys.copy, _TWO, find_keys=keys.source_and_target),
    Spec("move", 3, Kind.TRANSACTION, "write fast", keys.move, _ONE, find_keys=keys.source_and_target),
    Spec("lcs", -3, Kind.SLOW, "readonly", lcs.lcs, _TWO),
    Spec("dump", 2, Kind.SLOW, "readonly", dumps.dump, _ONE),
    Spec("restore", -4, Kind.SLOW, _MANY, dumps.restore, _ONE),
    Spec("eval", -3, Kind.SCRIPT, _EVAL, None),
    Spec("evalsha", -3, Kind.SCRIPT, _EVAL, None),
    Spec("eval_ro", -3, Kind.SCRIPT, _EVAL_RO, None),
    Spec("evalsha_ro", -3, Kind.SCRIPT, _EVAL_RO, None),
    Spec("flushdb", -1, Kind.SCAN, "write noscript", scans.flush),
    Spec("flushall", -1, Kind.SCAN, "write noscript", scans.flush),
    Spec("randomkey", 1, Kind.SCAN, "readonly", scans.randomkey),
    Spec("scan", -2, Kind.SCAN, "readonly", scans.scan),
    Spec("keys", 2, Kind.SCAN, "readonly", scans.keys),
    Spec("dbsize", 1, Kind.SCAN, "readonly", scans.dbsize),
    Spec("multi", 1, Kind.MULTI, _TXN, transactions.multi),
    Spec("exec", 1, Kind.MULTI, _TXN, transactions.exec_),
    Spec("discard", 1, Kind.MULTI, _TXN, transactions.discard),
    Spec("watch", -2, Kind.MULTI, _TXN, transactions.watch, _ALL),
    Spec("unwatch", 1, Kind.MULTI, _TXN, transactions.unwatch),
    Spec("publish", 3, Kind.NODE, _PUBLISH, pubsub.publish),
    Spec("spublish", 3, Kind.NODE, _PUBLISH, pubsub.publish, _ONE),
    Spec("subscribe", -2, Kind.NODE, _SUBSCRIBE, pubsub.subscribe),
    Spec("psubscribe", -2, Kind.NODE, _SUBSCRIBE, pubsub.subscribe),
    Spec("ssubscribe", -2, Kind.NODE, _SUBSCRIBE, pubsub.subscribe, _ALL),
    Spec("unsubscribe", -1, Kind.NODE, _SUBSCRIBE, pubsub.unsubscribe),
    Spec("punsubscribe", -1, Kind.NODE, _SUBSCRIBE, pubsub.unsubscribe),
    Spec("sunsubscribe", -1, Kind.NODE, _SUBSCRIBE, pubsub.unsubscribe, _ALL),
    Spec("pubsub", -2, Kind.NODE, "loading stale", pubsub.pubsub, subcommands={
        "channels": -2, "numsub": -2, "numpat": 2, "shardchannels": -2, "shardnumsub": -2,
    }),
    Spec("script", -2, Kind.NODE, "noscript", scripts.script, subcommands={
        "load": 3, "exists": -3, "flush": -2, "kill": 2,
    }),
    Spec("swapdb", 3, Kind.SESSION, "write fast", connection.swapdb),
    Spec("time", 1, Kind.SESSION, _NOW, connection.time),
    Spec("ping", -1, Kind.SESSION, "fast", connection.ping),
    Spec("echo", 2, Kind.SESSION, "fast", connection.echo),
    Spec("select", 2, Kind.SESSION, _NOW, connection.select),
    Spec("hello", -1, Kind.NODE, f"noscript no_auth {_NOW}", connection.hello),
    Spec("auth", -2, Kind.SESSION, f"noscript no_auth {_NOW}", connection.auth),
    Spec("quit", -1, Kind.SESSION, f"noscript no_auth {_NOW}", connection.quit_),
    Spec("reset", 1, Kind.NODE, f"noscript no_auth {_NOW}", connection.reset),
    Spec("client", -2, Kind.NODE, "noscript loading stale", clients.client, subcommands={
        "id": 2, "getname": 2, "setname": 3, "setinfo": 4, "info": 2, "list": -2, "no-evict": 3, "no-touch": 3,
        "reply": 3, "unblock": -3, "kill": -3, "pause": -3, "unpause": 2,
    }),
    Spec("command", -1, Kind.NODE, "loading stale", _command, subcommands={
        "count": 2, "list": 2, "info": -2, "getkeys": -4,
    }),
    Spec("config", -2, Kind.NODE, "admin noscript loading stale", server.config, subcommands={
        "get": -3, "set": -4, "resetstat": 2,
    }),
    Spec("info", -1, Kind.NODE, "loading stale", server.info),
    Spec("cluster", -2, Kind.NODE, "stale", server.cluster, subcommands={
        "slots": 2, "shards": 2, "nodes": 2, "info": 2, "myid": 2, "keyslot": 3,
    }),
    Spec("readonly", 1, Kind.NODE, "noscript stale fast", connection.readonly),
    Spec("readwrite", 1, Kind.NODE, "noscript stale fast", connection.readonly),
)  # fmt: skip

HELP: Final = {spec.name: Spec(spec.name, 2, Kind.SESSION, "", _help) for spec in SPECS if spec.subcommands}
"""The row that executes each command's subcommand HELP."""
_BY_NAME: Final[dict[bytes, Spec]] = {name.encode(): spec for spec in SPECS for name in (spec.name, spec.name.upper())}
