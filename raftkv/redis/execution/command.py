"""`Spec` is a row of the command table. `Command` is an admitted request whose keys have been identified."""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import Any, Final, NamedTuple, final

from raftkv.machines.collections.operations import BY_CONSUMER, FLAGS, LIST_PUSH, NUMBER, SORTED_ADD
from raftkv.protocol.users import EVERYTHING, NODE
from raftkv.redis.execution.databases import PREFIXES
from raftkv.redis.execution.plans import Plan
from raftkv.redis.execution.view import View, Write
from raftkv.redis.wire.parser import Request, parse_int
from raftkv.redis.wire.replies import Refusal

COSTLY_MAX: Final = 32
"""How many costly commands of one connection run in one event-loop iteration."""

Needs = list[tuple[int, bytes]]
"""Permissions, each with the key, channel or prefix on which it is needed."""


class Kind(IntEnum):
    """How a command is executed. Its function is `run(view, args)` unless stated otherwise."""

    READ = 0
    """Only reads keys."""
    WRITE = 1
    """Writes keys without reading them: a blind write."""
    UPDATE = 2
    """Reads one key and writes it, such as INCR."""
    TRANSACTION = 3
    """Reads and writes several keys, such as MSETNX."""
    SLOW = 4
    """May compute for long, such as LCS, so it runs in a worker process."""
    SCRIPT = 5
    """Runs a script in a worker process, and has no function. Its third argument is the number of keys."""
    SCAN = 6
    """Goes through all shards: `await run(gateway, database, args)`."""
    SESSION = 7
    """Needs at most the session, so a worker can execute it, too: `run(session, args)`."""
    NODE = 8
    """Needs this daemon, but no keys: `run(gateway, session, args)`, which may return an awaitable."""
    MULTI = 9
    """Begins, prepares or ends a transaction. Its function is like that of NODE."""


class Served(NamedTuple):
    """The reply to a blocking command that has found what it waited for in `key`."""

    key: bytes
    reply: Any
    has_receipt: bool = False


class Blocking(NamedTuple):
    """A command that waits for up to `timeout_s` until one of `keys` has an element of type `kind`.

    `run(receipt, has_waited, view)` returns Served; None to wait; or the Blocking with which to continue.
    `plan(receipt)` does the same for the first key alone, without a transaction. `smaller()` is the Blocking with which
    to continue if the reply is too large.
    """

    keys: Request
    kind: int
    timeout_s: float
    run: Callable[[bytes, bool, View], Any]
    plan: Callable[[bytes], Plan] | None = None
    smaller: Callable[[], Blocking] | None = None


@final
class Spec:
    """One Redis command. `arity` counts its name, too; -n means at least n. The flags are those of Redis.

    `keys` is (first, last, step) among the arguments, as in the reply to COMMAND; a negative `last` counts from the
    end. `find_keys(args)` replaces it for a command that may name another database. `blind(args)` returns the command's
    effect if these arguments make it a blind write of one key. A command `is_costly` if a few bytes of it may take
    milliseconds, or make a large value.

    A command on one collection has `plan(args)` in place of `run`. Other commands on collections use only `View.apply`
    and `View.delete`. `block(args)` says how a command waits, if it does; in a MULTI or script `run` is used instead.
    `find_positions(args)` returns where the keys are, if that depends on the arguments.

    The command `needs` one permission: on each of its keys, or on the cluster. No user may run a row that names none.
    `find_needs(command)` replaces this rule. `subcommands` has the arity and permission of each subcommand but HELP.
    """

    def __init__(
        self,
        name: str,
        arity: int,
        kind: Kind,
        flags: str,
        run: Callable[..., Any] | None,
        keys: tuple[int, int, int] = (0, 0, 0),
        *,
        needs: int = NODE,
        find_needs: Callable[[Command], Needs] | None = None,
        find_keys: Callable[[Request], Request] | None = None,
        blind: Callable[[Request], Write | None] | None = None,
        subcommands: dict[str, tuple[int, int]] | None = None,
        is_costly: bool = False,
        plan: Callable[[Request], Plan] | None = None,
        block: Callable[[Request], Blocking | None] | None = None,
        find_positions: Callable[[Request], slice] | None = None,
        is_collection: bool = False,
    ) -> None:
        self.plan = plan
        self.block = block
        self.find_positions = find_positions
        self.is_collection = is_collection
        self.uses_pages = is_collection or plan is not None
        self.name = name
        self.arity = arity
        self.kind = kind
        self.flags = tuple(flags.split())
        self.run: Any = run
        self.first, self.last, self.step = keys
        self.needs = needs
        self.find_needs = find_needs
        self.find_keys = find_keys
        self.blind = blind
        self.subcommands = subcommands
        self.is_costly = is_costly
        self.may_write = "write" in self.flags or "may_replicate" in self.flags
        self.is_get = name == "get"
        self.consumes = "pop" in name or name.startswith("zrem") or name in ("lmove", "blmove", "ltrim")
        """Whether consumers and schedulers take jobs with this command."""
        self.uses_view = kind <= Kind.SLOW
        self.is_plain = kind <= Kind.TRANSACTION
        """Whether the command is about keys only, and runs in the daemon's event loop."""
        self.has_one_key = self.is_plain and self.first == self.last and not find_keys and not find_positions

    def permission_of(self, args: Request) -> tuple[str, int]:
        """Return the name of the command or of its subcommand, which must exist, and the permission that it needs."""
        if self.subcommands is None or len(args) < 2:
            return self.name, self.needs
        subcommand = args[1].lower().decode()
        _, needs = self.subcommands[subcommand]
        return f"{self.name}|{subcommand}", needs

    def keys(self, args: Request) -> Request:
        if self.has_one_key:
            return [args[self.first]]
        return args[self.key_positions(args)] if self.find_keys is None else self.find_keys(args)

    def key_positions(self, args: Request) -> slice:
        """Return where the keys are. Sharded channels aren't keys, although COMMAND names their positions."""
        if self.kind is Kind.SCRIPT:
            count = parse_int(args[2]) or 0
            return slice(3, 3 + count if 0 < count <= len(args) - 3 else 3)
        if self.find_positions is not None:
            return self.find_positions(args)
        if not self.first or self.kind is Kind.NODE:
            return slice(0, 0)
        return slice(self.first, (self.last if self.last >= 0 else len(args) + self.last) + 1, self.step)


@final
class Command:
    """A `request` as the client sent it. In `args` and `keys` each key has the prefix of its `database`."""

    __slots__ = (
        "args", "by_consumer", "database", "follower_ok", "identity", "keys", "kind", "lockable", "request", "shard",
        "spec", "write",
    )  # fmt: skip

    def __init__(self, spec: Spec, request: Request, database: int, follower_ok: bool) -> None:
        args = request
        if database:
            args, positions = list(request), spec.key_positions(request)
            args[positions] = [PREFIXES[database] + key for key in request[positions]]
        self.spec = spec
        self.request = request
        self.database = database
        self.args = args
        self.keys = spec.keys(args)
        self.write = None if spec.blind is None else spec.blind(args)
        self.kind = spec.kind if self.write is None else Kind.WRITE
        self.follower_ok = follower_ok
        """Whether a follower may execute the command in cluster mode: it only reads, and follows a READONLY."""
        self.identity = b""
        """The `Session.identity` of its client; empty if that isn't logged in."""
        self.lockable = EVERYTHING.write
        """The `Login.lockable` of its client."""
        self.by_consumer = False
        """The `Session.is_consumer` of its client."""
        self.shard = -1
        """The shard of the last key, once the router has found that this group serves all keys."""

    @property
    def reads(self) -> Request:
        """The keys that `run` needs in its view. DEL needs its key, for the reply."""
        is_blind = self.kind is Kind.WRITE and self.spec.kind is not Kind.TRANSACTION
        return [] if is_blind else self.keys

    @property
    def size_bytes(self) -> int:
        size_bytes = 0
        for arg in self.request:
            size_bytes += len(arg)
        return size_bytes

    @property
    def loads_script(self) -> bool:
        return self.spec.name == "script" and self.request[1].upper() == b"LOAD"

    @property
    def needs_worker(self) -> bool:
        return self.kind is Kind.SCRIPT or self.kind is Kind.SLOW or self.loads_script

    def take_write(self) -> Write | None:
        """Return `write`, and release it while it is still in the CPU cache. A later call builds it again."""
        write, self.write = self.write, None
        if write is None and self.kind is Kind.WRITE and self.spec.blind is not None:
            return self.spec.blind(self.args)
        return write

    def plan(self) -> Plan:
        """Return the plan of a command on one collection. Raise Refusal."""
        assert self.spec.plan is not None
        plan = self.spec.plan(self.args)
        if self.by_consumer and plan.operation[NUMBER] in (LIST_PUSH, SORTED_ADD):
            plan.operation[FLAGS] |= BY_CONSUMER
        return plan

    def run(self, view: View) -> Any:
        """Execute the command on a view of its keys. Return its reply, which may be a Refusal."""
        try:
            return self.execute(view)
        except Refusal as refusal:
            return refusal.with_traceback(None)

    def execute(self, view: View) -> Any:
        """Like `run`, but raise the Refusal."""
        spec = self.spec
        if spec.plan is not None:
            plan = self.plan()
            return plan.reply_to(view.apply(self.keys[0], plan.operation))
        if not spec.is_collection:
            view.inspected += self.keys
        return spec.run(view, self.args)


def has_arity(args: Request, arity: int) -> bool:
    return len(args) == arity if arity > 0 else len(args) >= -arity


def wrong_arity(name: str) -> Refusal:
    return Refusal(f"ERR wrong number of arguments for '{name}' command")
