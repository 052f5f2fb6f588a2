"""The result types of commands: plain values that a printer formats.

Results hold data, never formatted output. Failures are raised as exceptions. These classes, like the others that every
command imports, are Structs: a dataclass takes ten times as long to define.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from msgspec import Struct, field

from raftkv.cli.exit_codes import ExitCode, one_line
from raftkv.cli.interpreter.options import OptionValues
from raftkv.protocol.group_ids import GroupId

if TYPE_CHECKING:
    from raftkv.backup.comparing import Finding
    from raftkv.client.admin.upgrade import Releases
    from raftkv.machines.shard_map import ShardMap
    from raftkv.protocol.replies.status import ClientStatus


class Outcome(Struct, frozen=True):
    """The base class of results, which provides the exit code."""

    @property
    def exit_code(self) -> ExitCode:
        """The command's exit code, once the result has been printed."""
        return ExitCode.DONE


class Done(Outcome, frozen=True):
    """The command has succeeded. `fields` are the values that it reports, such as the new version of a key."""

    fields: Mapping[str, Any] = field(default_factory=dict)


class DoneSoFar(Done, frozen=True, kw_only=True):
    """A result that must be printed at once, because it would be lost otherwise. `rest` then finishes the command."""

    rest: Callable[[], Awaitable[None]]


class Reassignment(Done, frozen=True, kw_only=True):
    """What Join, Leave and Move return for a terminal. `moves` is as in `Moves`."""

    moves: Sequence[tuple[int, int, int]]
    is_migrated: bool


class Nothing(Outcome, frozen=True):
    """The command has finished, and prints nothing in any format."""


class Previewed(Outcome, frozen=True):
    """What a preview returns to pass `options` to the call that follows it."""

    options: OptionValues


class Found(Outcome, frozen=True):
    """What Get returns for a key that exists: its value and version."""

    key: bytes
    value: bytes
    version: int


class Missing(Outcome, frozen=True):
    """What Get returns for a key that doesn't exist."""

    key: bytes

    @property
    def exit_code(self) -> ExitCode:
        return ExitCode.NOT_FOUND


class Values(Outcome, frozen=True):
    """What Get returns for several keys, in their order, as the answers arrive.

    The printer returns the exit code of a missing key if there is one.
    """

    values: AsyncIterator[Found | Missing]


class Existence(Outcome, frozen=True):
    """What Exists returns: how many of the keys that were `asked` for were `found`."""

    found: int
    asked: int

    @property
    def exit_code(self) -> ExitCode:
        return ExitCode.DONE if self.found == self.asked else ExitCode.NOT_FOUND


class Lifetime(Outcome, frozen=True):
    """What Ttl returns for a key that exists: its remaining TTL. `ttl_s` is None if it never expires."""

    key: bytes
    ttl_s: float | None


class Pairs(Outcome, frozen=True):
    """What Scan returns: keys and their values, in key order, as they arrive from the servers."""

    pairs: AsyncIterator[tuple[bytes, bytes]]


class Lines(Outcome, frozen=True):
    """A result that arrives in parts, such as the lines of Export. A part that is an `Outcome` sets the exit code.

    `code_if_any` is the exit code if there is at least one part. A result that `reads_snapshot` needs the event loop to
    keep its snapshot alive, even while the output is blocked.
    """

    lines: AsyncIterator[Any]
    code_if_any: ExitCode = ExitCode.DONE
    reads_snapshot: bool = False


class Summary(Struct, frozen=True):
    """What Show prints first. `length` is the number of elements, or of a string's bytes."""

    key: bytes
    type_name: str
    length: int
    ttl_s: float | None
    version: int


Element = Mapping[str, Any]
"""An element that Show prints. Its members depend on the type: index, field, value, member, score, id, fields."""


Emit = Callable[[Sequence[Any]], Awaitable[None]]
"""Prints and flushes parts of a `Feed`. Even without parts, it raises an error if the output has no reader any more."""


class Feed(Outcome, frozen=True):
    """What Watch returns: an endless stream of output, which is never buffered or paged. `run` produces it."""

    run: Callable[[Emit], Awaitable[None]]


class WatchEvent(Struct, frozen=True):
    """One event of Watch. Only changes have a `key`, and only a reset has a `reason`."""

    kind: str
    token: Callable[[], str]  # encoded on demand, because only JSON shows it
    key: bytes | None = None
    value: bytes | None = None
    revision: int | None = None
    shard: int | None = None
    ttl_s: float | None = None
    reason: str | None = None
    type: str | None = None
    operations: tuple[str, ...] = ()


class Configuration(Outcome, frozen=True):
    """What Query returns: one configuration, which is a numbered version of the shard map."""

    shard_map: ShardMap


class ReplicaHealth(Struct, frozen=True):
    """One replica as `Status` saw it. Fields that the replica didn't report are None."""

    role: str
    gid: int | None
    replica: int | None
    address: str
    state: str  # as reported (leader, follower, …, unformed), or down, or refuses
    term: int | None = None
    commit_index: int | None = None
    applied_index: int | None = None
    lag: int | None = None  # entries that the leader has committed and this replica has not applied
    has_left: bool = False  # its group has left the configuration, but still holds shards
    change: str | None = None  # joins or leaves, while its group's members are being changed
    code: str | None = None  # compiled or interpreted; None if the replica doesn't respond
    zone: str | None = None
    coordinator_gid: int = 1  # `gid` is that of shard groups only

    @property
    def group(self) -> str:
        """The GROUP of an operator's GROUP/ID."""
        return GroupId(self.role, self.gid or self.coordinator_gid).label


class ShardHealth(Struct, frozen=True):
    """One shard as `Status` saw it: the gid of its owner (0 if it has none), and its state there.

    That group's leader reports the state, such as serving.
    """

    shard: int
    gid: int
    state: str


class MoveHealth(Struct, frozen=True):
    """The migration of a shard from group `source` to group `target`, as the leader of the target reports it.

    If the target hasn't begun the migration, it is inferred from the group that still holds the shard. The source is -1
    if no group holds the shard, because its group was declared lost.
    """

    shard: int
    source: int
    target: int
    config_number: int
    phase: str  # waiting, search, copy, changes, handover; release: it has arrived, and is still kept at its source
    size_bytes: int  # copied so far
    age_s: float | None  # None: unknown
    waits_for: str | None  # why it is stalled, in one line; None: it is making progress
    slowed_by: str | None = None  # what throttles it, such as a rate limit, in one line
    bytes_per_s: int | None = None  # the recent rate; None: unknown
    estimated_bytes: int | None = None  # the shard's size, according to its source; None: unknown


class Moves(Outcome, frozen=True):
    """What Plan returns: the shards that a Join or Leave would move, in the order of their numbers.

    Each is a tuple of the shard, the gid that it would leave, and the gid that it would go to. Gid 0 stands for no
    group.
    """

    moves: Sequence[tuple[int, int, int]]


class ClusterHealth(Outcome, frozen=True):
    """What Status returns: the health of the whole cluster. It is healthy if `problems` is empty."""

    config_number: int | None
    replicas: Sequence[ReplicaHealth]
    shards: Sequence[ShardHealth]
    moves: Sequence[MoveHealth]
    problems: Sequence[str]
    notices: Sequence[str] = ()
    """Informational lines that are not problems, for example that a higher cluster version is available."""
    auth: str = "off"
    warnings: Sequence[str] = ()
    """Risks to a cluster that works now. Those about certificates are in `notices` too, where scripts expect them."""
    is_strict: bool = False

    @property
    def exit_code(self) -> ExitCode:
        return ExitCode.UNHEALTHY if self.problems or (self.is_strict and self.warnings) else ExitCode.DONE


class Verification(Outcome, frozen=True):
    """What Verify returns."""

    replicas: Sequence[Finding]

    @property
    def problems(self) -> list[Finding]:
        return [replica for replica in self.replicas if replica.verdict != "ok"]

    @property
    def exit_code(self) -> ExitCode:
        return ExitCode.UNHEALTHY if self.problems else ExitCode.DONE


class ClusterReleases(Outcome, frozen=True):
    """What `Upgrade --dry-run` returns: the release of each daemon, and why an upgrade would be refused.

    `consequences` says in one line what it would change.
    """

    found: Releases
    refusals: Sequence[str]
    consequences: str

    @property
    def exit_code(self) -> ExitCode:
        return ExitCode.REFUSED if self.refusals else ExitCode.DONE


class OpenTransaction(Struct, frozen=True):
    """An unfinished cross-group transaction, as the coordinators' leader reports it.

    Its outcome may be decided already: see `state`.
    """

    txid: str
    state: str  # begun, committed, aborted, fenced
    coordinator: int
    shards: Sequence[int]
    age_s: float
    client: ClientStatus | None = None


class HeldLocks(Struct, frozen=True):
    """The locks that a transaction holds in one shard, as the group's leader reports them."""

    txid: str
    gid: int
    shard: int
    kind: str  # prepared, or explicit
    keys: Sequence[bytes]
    age_s: float
    client: ClientStatus | None = None


class Transactions(Outcome, frozen=True):
    """What Txns returns: the open transactions, and the locks that transactions hold.

    `unanswered` has the groups whose leader didn't answer.
    """

    transactions: Sequence[OpenTransaction]
    locks: Sequence[HeldLocks]
    unanswered: Sequence[str]

    @property
    def exit_code(self) -> ExitCode:
        return ExitCode.UNHEALTHY if self.unanswered else ExitCode.DONE


class Survey(Outcome, frozen=True, kw_only=True):
    """The base class of results that combine the answers of many daemons. Each is defined with its command.

    The result is partial unless `unanswered` is empty. That has a phrase for each gap: `group 2 has no leader`.
    """

    unanswered: Sequence[str] = ()

    @property
    def exit_code(self) -> ExitCode:
        return ExitCode.UNHEALTHY if self.unanswered else ExitCode.DONE

    def gaps(self) -> list[str]:
        """Return the last lines of a partial result."""
        return [f"PARTIAL: {one_line(gap)}" for gap in self.unanswered]


class GrantRow(Struct, frozen=True):
    """Permissions on a prefix. If `database` is given, the prefix is within that database of the Redis port."""

    permissions: Sequence[str]
    prefix: bytes
    database: int | None = None


class UserRow(Struct, frozen=True):
    """One user: how many secrets it has, whether a client certificate logs it in, and its grants."""

    name: str
    secrets: int
    certificate: bool
    grants: Sequence[GrantRow]


class UserList(Outcome, frozen=True):
    """What Users returns: the authentication mode, the number of the user table, and the users."""

    mode: str
    table: int
    users: Sequence[UserRow]


class Text(Outcome, frozen=True):
    """Human-readable text, such as help. It is the same in all output formats."""

    text: str
    code: ExitCode = ExitCode.DONE

    @property
    def exit_code(self) -> ExitCode:
        return self.code


ClusterReport = ClusterHealth | ClusterReleases | Transactions | Verification | Survey
"""The results of the commands that query all daemons."""
ReadResult = Found | Missing | Values | Existence | Lifetime | Pairs
"""The results of the commands that read keys."""
Result = (
    Done | Nothing | Previewed | ReadResult | Lines | Feed | Configuration | Moves | ClusterReport | UserList | Text
)


def count(number: int, noun: str) -> str:
    """Return a number with its noun, in the plural where needed: `1 write`, `2 writes`, `2 processes`."""
    if number == 1:
        return f"1 {noun}"
    return f"{number} {noun}es" if noun.endswith("s") else f"{number} {noun}s"


def size_text(size_bytes: int) -> str:
    """Format a size, such as `1.5 MB`."""
    return f"{size_bytes / 1e6:.1f} MB" if size_bytes >= 1_000_000 else f"{size_bytes / 1e3:.1f} kB"
