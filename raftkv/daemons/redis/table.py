"""The table of all Redis commands: how many words each takes, where its keys are, how it is carried out, what it does.

Both the dispatch and the COMMAND command use it. Clients ask COMMAND where a command's keys are.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import Any, Final

from raftkv.daemons.redis import dumps, expiry, floats, keyspace, lcs, ranges, strings
from raftkv.daemons.redis.databases import PREFIXES, Prefixed
from raftkv.daemons.redis.parser import Request, parse_int
from raftkv.daemons.redis.replies import SHOWN_BYTES, Refusal, Status
from raftkv.daemons.redis.view import View

_COSTLY: Final = frozenset(("setrange", "setbit", "bitcount", "incrbyfloat"))
"""Commands of a few bytes that may take milliseconds, or make a value of a megabyte."""
COSTLY_MAX: Final = 32
"""How many costly commands of one connection run in one turn of the event loop."""


class Kind(IntEnum):
    """How a command is carried out."""

    NOW = 0
    """The command isn't about keys, and needs no leader."""
    READ = 1
    """The command only reads keys, all from the same applied state."""
    WRITE = 2
    """The command writes without reading first, such as a plain SET."""
    CHANGE = 3
    """The command reads one key and writes it, such as INCR."""
    TRANSACTION = 4
    """The command reads and writes several keys, such as MSETNX."""
    WALK = 5
    """The command goes through all keys of the shards, page by page."""
    CONTROL = 6
    """The command begins, ends or prepares a transaction, such as MULTI, EXEC and WATCH."""
    ACROSS = 7
    """The command is like a TRANSACTION, and may name another database: COPY and MOVE."""
    LONG = 8
    """The command may compute for long, such as LCS, so a worker process carries it out."""
    SCRIPT = 9
    """The command runs a script, in a worker process. Its third word is the number of the keys that follow."""


PLAIN_KINDS: Final = frozenset((Kind.READ, Kind.WRITE, Kind.CHANGE, Kind.TRANSACTION))
"""The kinds of commands that may run together with those behind them in a connection's queue."""


class FastPath(IntEnum):
    """The shortcut that a frequent command has: it does without a `View` of the command's keys."""

    NONE = 0
    GET = 1
    """The command reads one value."""
    PUT = 2
    """The command writes one value, unless its options make it read the old one."""
    DELETE = 3
    """The command deletes keys, and replies how many of them existed."""
    PUT_ALL = 4
    """The command writes all of its pairs of keys and values."""


class Spec:
    """One Redis command: a row of the table.

    `arity` is the number of its words, with its name; -n: at least n. Its keys are the words from `first` to `last`,
    each `step` apart. A negative `last` counts from the end, and `first` is 0 if there are no keys. (The reply to
    COMMAND has the same form.) `run(view, words)` carries the command out on a view of its keys.
    """

    __slots__ = (
        "arity",
        "fast_path",
        "first",
        "flags",
        "is_costly",
        "kind",
        "last",
        "may_write",
        "name",
        "run",
        "step",
    )

    def __init__(
        self,
        name: str,
        arity: int,
        kind: Kind,
        flags: str,
        first: int = 0,
        last: int = 0,
        step: int = 0,
        run: Callable[[View, Request], Any] | None = None,
        fast_path: FastPath = FastPath.NONE,
    ) -> None:
        self.name = name
        self.arity = arity
        self.kind = kind
        self.flags = tuple(flags.split())
        self.may_write = "write" in self.flags or "may_replicate" in self.flags
        self.is_costly = name in _COSTLY
        self.first = first
        self.last = last
        self.step = step
        self.run = run
        self.fast_path = fast_path

    @property
    def has_pairs(self) -> bool:
        """Whether the command's words are keys and values in turn, as in MSET."""
        return self.step == 2

    def keys(self, args: Request) -> Request:
        """Return the keys that the command is about."""
        return keyspace.keys_across(args) if self.kind is Kind.ACROSS else args[self.key_places(args)]

    def key_places(self, args: Request) -> slice:
        """Return where keys are among the words. Sharded channels aren't keys, though COMMAND names their places."""
        if self.kind is Kind.SCRIPT:
            count = parse_int(args[2]) or 0
            return slice(3, 3 + count if 0 < count <= len(args) - 3 else 3)
        if not self.first or self.kind is Kind.NOW:
            return slice(0, 0)
        return slice(self.first, (self.last if self.last >= 0 else len(args) + self.last) + 1, self.step)

    def keys_read(self, args: Request) -> Request:
        """Return the keys that have to be read before the command can be carried out: none if it just writes."""
        is_plain = self.kind_of(args) is Kind.WRITE and self.fast_path is not FastPath.DELETE
        return [] if is_plain else self.keys(args)

    def in_database(self, database: int, args: Request) -> Request:
        """Return the command's words with the database's prefix before each key."""
        if not database:
            return args
        words, places = Prefixed(args), self.key_places(args)
        words[places] = [PREFIXES[database] + key for key in args[places]]
        return words

    def has_arity(self, args: Request) -> bool:
        return len(args) == self.arity if self.arity > 0 else len(args) >= -self.arity

    def check_arity(self, args: Request) -> None:
        """Raise Refusal if the command has the wrong number of words."""
        if not self.has_arity(args):
            raise Refusal(f"ERR wrong number of arguments for '{self.name}' command")

    def kind_of(self, args: Request) -> Kind:
        """Return how the command is carried out with these arguments. A plain SET only writes; with NX, for instance,
        it has to read the key first."""
        if self.fast_path is FastPath.PUT:
            return Kind.CHANGE if strings.plain_item(args) is None else Kind.WRITE
        if self.fast_path is FastPath.DELETE:
            return Kind.WRITE if len(args) == 2 else Kind.TRANSACTION
        return self.kind

    def bound(self, args: Request) -> Callable[[View], Any]:
        """Return a function that carries the command out, with these words, on a view of its keys."""
        run = self.run
        assert run is not None, self.name
        return lambda view: run(view, args)

    def described(self) -> list[Any]:
        """The command's entry in the reply to COMMAND."""
        flags = [Status(flag.encode()) for flag in self.flags]
        category = b"@write" if "write" in self.flags else b"@read" if "readonly" in self.flags else b"@connection"
        return [
            self.name.encode(), self.arity, flags, self.first, self.last, self.step,
            [Status(category)], [], [], [],
        ]  # fmt: skip


def find(name: bytes) -> Spec | None:
    """The command of that name, in upper or lower case; None if there is none."""
    return _BY_NAME.get(name) or _BY_NAME.get(name.lower())


def spec_of(args: Request) -> Spec:
    """Return the row of the table for a request's command, which must be known to exist."""
    spec = find(args[0])
    assert spec is not None
    return spec


def unknown(args: Request) -> Refusal:
    """The error for a command that isn't there, in Redis' words."""
    name = args[0][:SHOWN_BYTES].decode("utf-8", "surrogateescape")
    shown = ""
    for arg in args[1:]:
        if len(shown) >= SHOWN_BYTES:
            break
        shown += f"'{arg[: SHOWN_BYTES - len(shown)].decode('utf-8', 'surrogateescape')}' "
    return Refusal(f"ERR unknown command '{name}', with args beginning with: {shown}")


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
    Spec("get", 2, Kind.READ, _READ, 1, 1, 1, strings.get, FastPath.GET),
    Spec("mget", -2, Kind.READ, _READ, 1, -1, 1, strings.mget),
    Spec("strlen", 2, Kind.READ, _READ, 1, 1, 1, strings.strlen),
    Spec("exists", -2, Kind.READ, _READ, 1, -1, 1, strings.exists),
    Spec("touch", -2, Kind.READ, _READ, 1, -1, 1, strings.exists),
    Spec("type", 2, Kind.READ, _READ, 1, 1, 1, strings.type_),
    Spec("ttl", 2, Kind.READ, _READ, 1, 1, 1, expiry.ttl),
    Spec("pttl", 2, Kind.READ, _READ, 1, 1, 1, expiry.pttl),
    Spec("expiretime", 2, Kind.READ, _READ, 1, 1, 1, expiry.expiretime),
    Spec("pexpiretime", 2, Kind.READ, _READ, 1, 1, 1, expiry.pexpiretime),
    Spec("getex", -2, Kind.CHANGE, "write fast", 1, 1, 1, expiry.getex),
    Spec("persist", 2, Kind.CHANGE, "write fast", 1, 1, 1, expiry.persist),
    Spec("expire", -3, Kind.CHANGE, "write fast", 1, 1, 1, expiry.expire),
    Spec("pexpire", -3, Kind.CHANGE, "write fast", 1, 1, 1, expiry.expire),
    Spec("expireat", -3, Kind.CHANGE, "write fast", 1, 1, 1, expiry.expire),
    Spec("pexpireat", -3, Kind.CHANGE, "write fast", 1, 1, 1, expiry.expire),
    Spec("setex", 4, Kind.WRITE, _MANY, 1, 1, 1, strings.setex, FastPath.PUT),
    Spec("psetex", 4, Kind.WRITE, _MANY, 1, 1, 1, strings.setex, FastPath.PUT),
    Spec("set", -3, Kind.WRITE, _MANY, 1, 1, 1, strings.set_, FastPath.PUT),
    Spec("del", -2, Kind.WRITE, "write", 1, -1, 1, strings.delete, FastPath.DELETE),
    Spec("unlink", -2, Kind.WRITE, "write fast", 1, -1, 1, strings.delete, FastPath.DELETE),
    Spec("mset", -3, Kind.WRITE, _MANY, 1, -1, 2, strings.mset, FastPath.PUT_ALL),
    Spec("msetnx", -3, Kind.TRANSACTION, _MANY, 1, -1, 2, strings.msetnx),
    Spec("setnx", 3, Kind.CHANGE, _WRITE, 1, 1, 1, strings.setnx),
    Spec("getset", 3, Kind.CHANGE, _WRITE, 1, 1, 1, strings.getset),
    Spec("getdel", 2, Kind.CHANGE, "write fast", 1, 1, 1, strings.getdel),
    Spec("append", 3, Kind.CHANGE, _WRITE, 1, 1, 1, strings.append),
    Spec("incr", 2, Kind.CHANGE, _WRITE, 1, 1, 1, strings.incr),
    Spec("decr", 2, Kind.CHANGE, _WRITE, 1, 1, 1, strings.decr),
    Spec("incrby", 3, Kind.CHANGE, _WRITE, 1, 1, 1, strings.incrby),
    Spec("decrby", 3, Kind.CHANGE, _WRITE, 1, 1, 1, strings.decrby),
    Spec("incrbyfloat", 3, Kind.CHANGE, _WRITE, 1, 1, 1, floats.incrbyfloat),
    Spec("getrange", 4, Kind.READ, "readonly", 1, 1, 1, ranges.getrange),
    Spec("substr", 4, Kind.READ, "readonly", 1, 1, 1, ranges.getrange),
    Spec("setrange", 4, Kind.CHANGE, _MANY, 1, 1, 1, ranges.setrange),
    Spec("getbit", 3, Kind.READ, _READ, 1, 1, 1, ranges.getbit),
    Spec("setbit", 4, Kind.CHANGE, _MANY, 1, 1, 1, ranges.setbit),
    Spec("bitcount", -2, Kind.READ, "readonly", 1, 1, 1, ranges.bitcount),
    Spec("object", -2, Kind.READ, "readonly", 2, 2, 1, keyspace.object_),
    Spec("rename", 3, Kind.TRANSACTION, "write", 1, 2, 1, keyspace.rename),
    Spec("renamenx", 3, Kind.TRANSACTION, "write fast", 1, 2, 1, keyspace.renamenx),
    Spec("copy", -3, Kind.ACROSS, _MANY, 1, 2, 1, keyspace.copy),
    Spec("move", 3, Kind.ACROSS, "write fast", 1, 1, 1, keyspace.move),
    Spec("lcs", -3, Kind.LONG, "readonly", 1, 2, 1, lcs.lcs),
    Spec("dump", 2, Kind.LONG, "readonly", 1, 1, 1, dumps.dump),
    Spec("restore", -4, Kind.LONG, _MANY, 1, 1, 1, dumps.restore),
    Spec("eval", -3, Kind.SCRIPT, _EVAL),
    Spec("evalsha", -3, Kind.SCRIPT, _EVAL),
    Spec("eval_ro", -3, Kind.SCRIPT, _EVAL_RO),
    Spec("evalsha_ro", -3, Kind.SCRIPT, _EVAL_RO),
    Spec("flushdb", -1, Kind.WALK, "write noscript"),
    Spec("flushall", -1, Kind.WALK, "write noscript"),
    Spec("randomkey", 1, Kind.WALK, "readonly"),
    Spec("scan", -2, Kind.WALK, "readonly"),
    Spec("keys", 2, Kind.WALK, "readonly"),
    Spec("dbsize", 1, Kind.WALK, "readonly"),
    Spec("multi", 1, Kind.CONTROL, _TXN),
    Spec("exec", 1, Kind.CONTROL, _TXN),
    Spec("discard", 1, Kind.CONTROL, _TXN),
    Spec("watch", -2, Kind.CONTROL, _TXN, 1, -1, 1),
    Spec("unwatch", 1, Kind.CONTROL, _TXN),
    Spec("publish", 3, Kind.NOW, _PUBLISH),
    Spec("spublish", 3, Kind.NOW, _PUBLISH, 1, 1, 1),
    Spec("subscribe", -2, Kind.NOW, _SUBSCRIBE),
    Spec("psubscribe", -2, Kind.NOW, _SUBSCRIBE),
    Spec("ssubscribe", -2, Kind.NOW, _SUBSCRIBE, 1, -1, 1),
    Spec("unsubscribe", -1, Kind.NOW, _SUBSCRIBE),
    Spec("punsubscribe", -1, Kind.NOW, _SUBSCRIBE),
    Spec("sunsubscribe", -1, Kind.NOW, _SUBSCRIBE, 1, -1, 1),
    Spec("pubsub", -2, Kind.NOW, "loading stale"),
    Spec("script", -2, Kind.NOW, "noscript"),
    Spec("swapdb", 3, Kind.NOW, "write fast"),
    Spec("time", 1, Kind.NOW, _NOW),
    Spec("ping", -1, Kind.NOW, "fast"),
    Spec("echo", 2, Kind.NOW, "fast"),
    Spec("select", 2, Kind.NOW, _NOW),
    Spec("hello", -1, Kind.NOW, f"noscript no_auth {_NOW}"),
    Spec("auth", -2, Kind.NOW, f"noscript no_auth {_NOW}"),
    Spec("quit", -1, Kind.NOW, f"noscript no_auth {_NOW}"),
    Spec("reset", 1, Kind.NOW, f"noscript no_auth {_NOW}"),
    Spec("client", -2, Kind.NOW, "noscript loading stale"),
    Spec("command", -1, Kind.NOW, "loading stale"),
    Spec("config", -2, Kind.NOW, "admin noscript loading stale"),
    Spec("info", -1, Kind.NOW, "loading stale"),
    Spec("cluster", -2, Kind.NOW, "stale"),
    Spec("readonly", 1, Kind.NOW, "noscript stale fast"),
    Spec("readwrite", 1, Kind.NOW, "noscript stale fast"),
)

_BY_NAME: Final[dict[bytes, Spec]] = {spec.name.encode(): spec for spec in SPECS} | {
    spec.name.upper().encode(): spec for spec in SPECS
}
