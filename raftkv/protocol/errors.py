"""The error hierarchy: every error that can occur between a client and a server.

    RaftKVError
    ├── NotLeader                  1   redirect   retry at the replica named in the error, or at the next one
    ├── WrongGroup                 2   refresh    this group does not currently serve the shard
    ├── Locked                     3   same       a transaction has locked the key
    ├── Conflict                   4   never      final: another client changed or locked a key of the transaction
    │   └── UndoConflict           –   never      client side: a key changed after an undo had planned its write
    ├── Aborted                    5   never      final: logged as the transaction's outcome
    │   └── TooOld                 –   never      client side: the transaction began too long ago; nothing was written
    ├── Busy                       6   same       a queue is full
    ├── TooLarge                   7   never
    ├── BadRequest                 8   never
    │   ├── BadShard              20   never
    │   ├── NoSuchGroup           18   never
    │   ├── GroupExists           19   never
    │   ├── NoSuchConfig          22   never
    │   └── LastGroup             26   never
    ├── Expired                    9   never      first sent too long ago to know whether it was applied
    ├── Unavailable               10   redirect   not executed: no leader, no quorum or no response
    │   ├── ShuttingDown          23   redirect
    │   ├── Timeout                –   never      client side: the deadline passed; not executed
    │   │   └── LockTimeout        –   never      client side: another client still holds the named lock
    │   ├── StatusWithheld         –   redirect   client side: a running daemon can't check the login yet
    │   └── ConnectFailed          –   redirect   client side: no connection; nothing was sent
    ├── OutcomeUnknown            11   redirect   the write may have been applied, or may be applied later
    │   ├── Interrupted            –   never      client side: interrupted by Ctrl-C
    │   └── CommitUnknown          –   never      client side: the transaction's outcome could not be determined
    ├── Unconfirmed                –   never      client side: a revocation is committed, but some replicas may lack it
    ├── LockLost                   –   never      client side: a named lock or kept key is no longer held
    ├── MigrationRefused           –   never      the source group refuses to hand over a shard
    │   ├── Superseded            27   never      a later configuration assigned the shard to another group
    │   ├── ListLost              28   never      the copy must restart as a new attempt
    │   └── NotHolder             29   never      request the shard from an earlier owner
    ├── DrainOver                 30   never      the shard map changed while the last group was leaving
    ├── CasMismatch               12   never      final: logged as this request's reply
    ├── VersionMismatch           13   never      final: logged as this request's reply
    │   └── TargetExists           –   never      client side: a copy or move would overwrite a key
    ├── BadCounter                32   never      final: the value is not an integer, or the sum would overflow
    ├── WrongType                 35   never      final: the key holds a collection, and the request needs a string
    ├── SnapshotLost              36   never      no replica has the snapshot any more
    ├── NotRetained               37   never      no journal has these changes, or this old value
    ├── UndoRefused                –   never      client side: some keys can't be undone safely; nothing was written
    ├── Denied                    34   never      the user lacks a permission
    ├── HandshakeRefused           –   never      the two sides are incompatible
    │   ├── WrongCluster          14
    │   ├── WrongPeer             15
    │   ├── ReplicaMustBeReplaced 16
    │   ├── BadVersion            17
    │   ├── OutdatedServer         –              the daemon's release is too old (`transport/channel.py`)
    │   ├── TlsRefused            31
    │   └── NotAuthenticated      33              the credentials are missing, wrong or revoked
    │       └── TlsRequired        –              client side: a secret would leave the machine without TLS
    ├── Malformed                 24   never      the data violates the protocol
    ├── ConnectionLost             –   redirect   client side: the connection broke after the request was sent
    │   └── NoAnswer               –   redirect   client side: sent, but no reply arrived in time
    └── ServerError               25   never      any other error reported by a server

The number is the wire code. Codes never change and are never reused (21 is retired). Errors without a code are never
sent. The next column is the class's `retry` policy:

    same      retry at the same server after a backoff
    redirect  retry at another replica (NotLeader may name one)
    refresh   fetch the shard map, then retry at the group that owns the shard
    never     a retry would get the same result

`definite` means that *this attempt* was not applied and never will be. It says nothing about earlier attempts of the
same request, which `raftkv.client.rpc.retry` tracks. A server that stops waiting for a proposal in its log must
therefore reply `OutcomeUnknown`, never NotLeader or Unavailable. `final` means that the error was logged as the
request's reply, so it holds for every attempt.

`str()` of an error is one human-readable line: what happened, where, and what to do.
"""

from __future__ import annotations

import copyreg
from types import NoneType
from typing import Any, ClassVar, Literal

from raftkv.protocol.error_details import Details, Remedy, Unwritten

Retry = Literal["same", "redirect", "refresh", "never"]
Shape = tuple[tuple[type, ...], ...]

_STR: tuple[type, ...] = (str,)
_INT: tuple[type, ...] = (int,)
_BYTES: tuple[type, ...] = (bytes,)
_MAYBE_STR: tuple[type, ...] = (str, NoneType)
_MAYBE_BYTES: tuple[type, ...] = (bytes, NoneType)

SHOWN_BYTES_MAX = 64


def show(data: bytes) -> str:
    """Return bytes as text for people: on one line, quoted, escaped, and cut after 64 bytes."""
    if len(data) > SHOWN_BYTES_MAX:
        return f"{data[:SHOWN_BYTES_MAX]!r}… ({len(data)} bytes)"[1:]
    return repr(data)[1:]


class RaftKVError(Exception):
    """Base class of all RaftKV request errors. `raftkv.protocol.errors` shows the hierarchy."""

    code: ClassVar[int | None] = None
    retry: ClassVar[Retry] = "never"
    definite: ClassVar[bool] = True
    final: ClassVar[bool] = False
    shape: ClassVar[Shape] = (_STR,)
    """The types that each field on the wire may have, in the order of the constructor's arguments."""
    details: Details = Details()
    """Client-side context for the failed request. It is never sent over the wire."""

    def __init__(self, *fields: Any) -> None:
        super().__init__(*fields)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle without calling `__init__` again: the parameters of some subclasses differ from their `args`."""
        return copyreg.__newobj__, (type(self), *self.args), self.__dict__  # type: ignore[attr-defined]

    @property
    def fields(self) -> list[object]:
        """The fields sent over the wire, in the order of the constructor's arguments."""
        return list(self.args)

    def to_wire(self) -> tuple[int, list[object]]:
        """Return (code, fields) for the wire. An error without a code becomes a ServerError with the same message."""
        if self.code is None:
            return ServerError.code, [ServerError.code, str(self)]
        return self.code, self.fields

    def to_result(self) -> list[Any]:
        """Return [code, *fields], the form in which state machines store a failed command's result."""
        code, fields = self.to_wire()
        return [code, *fields]

    @property
    def unwritten(self) -> Unwritten | None:
        """The parts of the message, if it says that nothing was written."""
        return None

    def __str__(self) -> str:
        if (unwritten := self.unwritten) is not None:
            return unwritten.text()
        return " ".join(str(field) for field in self.args) or type(self).__name__


class NotLeader(RaftKVError):
    """This replica is not the leader. `leader_address` is the leader's address, if known."""

    code: ClassVar[int] = 1
    retry = "redirect"
    shape = (_MAYBE_STR,)

    def __init__(self, leader_address: str | None = None) -> None:
        super().__init__(leader_address)
        self.leader_address = leader_address

    def __str__(self) -> str:
        if self.leader_address is None:
            return "this replica is not the leader, and the leader is unknown; try another replica"
        return f"this replica is not the leader; try {self.leader_address}"


class WrongGroup(RaftKVError):
    """The group doesn't serve the shard in configuration `config_num`, its current version of the shard map.

    `holder_gid` is a group that may serve the shard, or -1.
    """

    code: ClassVar[int] = 2
    retry = "refresh"
    shape = (_INT, _INT)

    def __init__(self, config_num: int, holder_gid: int = -1) -> None:
        super().__init__(config_num, holder_gid)
        self.config_num = config_num
        self.holder_gid = holder_gid

    def __str__(self) -> str:
        holder = f"; group {self.holder_gid} holds it" if self.holder_gid >= 0 else ""
        return f"the group does not serve this shard in configuration {self.config_num}{holder}"


class Locked(RaftKVError):
    """The key is locked by the transaction with ID `txn`. With authentication, `txn` is empty except for admins."""

    code: ClassVar[int] = 3
    retry = "same"
    shape = (_BYTES,)

    def __init__(self, txn: bytes) -> None:
        super().__init__(txn)
        self.txn = txn

    def __str__(self) -> str:
        holder = f"transaction {self.txn.hex()}" if self.txn else "another transaction"
        return f"the key is locked by {holder}; retry after that transaction ends"


class Conflict(RaftKVError):
    """Another client changed `keys` after the transaction read them, or another transaction has locked them.

    Nothing was written.
    """

    code: ClassVar[int | None] = 4
    final = True
    shape = ((list, tuple),)

    def __init__(self, keys: list[bytes]) -> None:
        super().__init__(list(keys))
        self.keys = list(keys)

    @property
    def unwritten(self) -> Unwritten | None:
        shown = ", ".join(show(key) if isinstance(key, bytes) else repr(key) for key in self.keys[:3])
        more = f" and {len(self.keys) - 3} more" if len(self.keys) > 3 else ""
        subject = f"keys {shown}{more} were" if len(self.keys) > 1 else f"key {shown} was" if shown else "a key was"
        return Unwritten(f"conflict: {subject} changed or locked by another client", "retry the transaction")


class UndoConflict(Conflict):
    """A key changed between the planning of an undo and its write. `written` keys were undone by earlier batches."""

    code = None
    written = 0

    @property
    def unwritten(self) -> Unwritten | None:
        return None if self.written else Unwritten(self._problem())

    def _problem(self) -> str:
        return f"conflict: key {show(self.keys[0])} changed after the undo was planned"

    def __str__(self) -> str:
        return f"{self._problem()}; {self.written:,} other keys were undone" if self.written else super().__str__()


class Aborted(RaftKVError):
    """The transaction was aborted; nothing was written."""

    code: ClassVar[int | None] = 5
    final = True

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    @property
    def unwritten(self) -> Unwritten:
        return Unwritten(f"the transaction was aborted: {self.reason}", "retry the transaction")


class TooOld(Aborted):
    """The timestamp in the transaction's ID is too old for the transaction to begin. No server has a record of it.

    The ID contains the cluster time (the controllers' clock) as last seen by the client. The client should refresh its
    cluster time.
    """

    code = None


class Busy(RaftKVError):
    """The server has temporarily reached a limit, which `what` describes."""

    code: ClassVar[int] = 6
    retry = "same"

    def __init__(self, what: str) -> None:
        super().__init__(what)
        self.what = what

    def __str__(self) -> str:
        return f"the server is busy: {self.what}; try again later"


class TooLarge(RaftKVError):
    """A key, value, transaction or message exceeds a limit. `what` names it, and `limit_bytes` is the limit."""

    code: ClassVar[int] = 7
    shape = (_STR, _INT)
    advice = ""

    def __init__(self, what: str, limit_bytes: int, *, advice: str = "") -> None:
        super().__init__(what, limit_bytes)
        self.advice = advice
        self.what = what
        self.limit_bytes = limit_bytes

    def __str__(self) -> str:
        unit = "" if self.what.startswith("the number of") else " bytes"
        advice = self.advice and f"; {self.advice}"
        return f"{self.what} is larger than the limit of {self.limit_bytes}{unit}{advice}"


class BadRequest(RaftKVError):
    """The request is invalid, and no server can execute it. `reason` explains why."""

    code: ClassVar[int] = 8

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class Expired(RaftKVError):
    """The outcome is unknown: the request was first sent so long ago that its session may have expired.

    A session is the per-client state that a shard uses to deduplicate retries, so that each write is applied once.
    """

    code: ClassVar[int] = 9

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return f"expired: {self.reason}; an earlier attempt may have been applied; read before retrying"


class Unavailable(RaftKVError):
    """The request was not executed, for example because there is no leader or no server responded."""

    code: ClassVar[int | None] = 10
    retry: ClassVar[Retry] = "redirect"
    unwritten: Unwritten | None = None

    def __init__(self, reason: str, *, details: Details | None = None) -> None:
        super().__init__(reason)
        self.reason = reason
        if details is not None:
            self.details = details


class ShuttingDown(Unavailable):
    """The server is shutting down and accepts no new requests."""

    code: ClassVar[int | None] = 23

    def __init__(self, reason: str = "the server is shutting down; another replica will take over") -> None:
        super().__init__(reason)


class Timeout(Unavailable):
    """The deadline passed, and the request was definitely not executed."""

    code = None
    retry = "never"


class LockTimeout(Timeout):
    """Another client still held a named lock when the time to wait for it had passed."""


class StatusWithheld(Unavailable):
    """A daemon is running, but can't check the caller's login yet, and so doesn't show its status."""

    code = None


class ConnectFailed(Unavailable):
    """The connection attempt failed, and nothing was sent. `is_refused` means that no process listens there."""

    code = None

    def __init__(self, address: str, reason: str, *, is_refused: bool = False) -> None:
        super().__init__(f"{address}: {reason}")
        self.address = address
        self.problem = reason
        self.is_refused = is_refused


class OutcomeUnknown(RaftKVError):
    """The write may have been applied, or may be applied later. `request` is a description of the write."""

    code: ClassVar[int | None] = 11
    retry: ClassVar[Retry] = "redirect"
    definite = False

    def __init__(self, request: str, *, details: Details | None = None) -> None:
        super().__init__(request)
        self.request = request
        if details is not None:
            self.details = details

    def __str__(self) -> str:
        return f"outcome unknown: {self.request} may have been applied, or may be applied later; read before retrying"


class Interrupted(OutcomeUnknown):
    """The client was interrupted by Ctrl-C after it sent the write."""

    code = None
    retry = "never"

    def __str__(self) -> str:
        return f"interrupted: {self.request} may have been applied, or may be applied later; read before retrying"


class CommitUnknown(OutcomeUnknown):
    """Transaction `txid` may have committed, or may commit later. `problem` explains why the outcome is unknown."""

    code = None
    retry = "never"

    def __init__(self, txid: bytes, problem: str, *, details: Details | None = None) -> None:
        super().__init__(f"the commit of transaction {txid.hex()}", details=details)
        self.txid = txid
        self.problem = problem

    def __str__(self) -> str:
        txid = self.txid.hex()
        return (
            f"outcome unknown: transaction {txid} may have committed, or may commit later ({self.problem}); "
            f"run `Txn resolve {txid}` to determine the outcome before retrying"
        )


class Unconfirmed(RaftKVError):
    """A revocation is committed, but the replicas in `lagging` have not confirmed it and may still allow access.

    If the revocation replaced a secret, `secret` is the new one.
    """

    definite = False

    def __init__(self, lagging: tuple[str, ...], secret: str = "") -> None:
        super().__init__(lagging)
        self.lagging = lagging
        self.secret = secret

    def __str__(self) -> str:
        return (
            f"the change is committed, but is not confirmed by {', '.join(self.lagging)}; until then the old access "
            "may still work there; run `raftkv-ctl auth --wait` once they are back"
        )


class LockLost(RaftKVError):
    """A named lock, a leadership or a kept key is no longer held. A transaction that it guards has written nothing."""


class MigrationRefused(RaftKVError):
    """The source group refuses to hand over a shard to the destination group. Clients never see this error."""


class Superseded(MigrationRefused):
    """A later configuration, `config_num`, assigned the shard to a group other than the requesting one.

    The source group has not frozen the shard for the requesting group, and will not.
    """

    code: ClassVar[int] = 27
    shape = (_INT,)

    def __init__(self, config_num: int) -> None:
        super().__init__(config_num)
        self.config_num = config_num

    def __str__(self) -> str:
        return f"configuration {self.config_num} assigned the shard to another group"


class ListLost(MigrationRefused):
    """The shard copy can't be completed: the source group has lost its list of the keys changed during the copy.

    The source group has not frozen the shard for this attempt, and will not. The next attempt must have a number higher
    than `attempt`.
    """

    code: ClassVar[int] = 28
    shape = (_INT,)

    def __init__(self, attempt: int) -> None:
        super().__init__(attempt)
        self.attempt = attempt

    def __str__(self) -> str:
        return f"the change list of attempt {self.attempt} was lost; the copy will restart"


class NotHolder(MigrationRefused):
    """The group doesn't hold the shard's data. `holder_gid` is a group that may hold it, or -1."""

    code: ClassVar[int] = 29
    shape = (_INT,)

    def __init__(self, holder_gid: int = -1) -> None:
        super().__init__(holder_gid)
        self.holder_gid = holder_gid

    def __str__(self) -> str:
        holder = f"; group {self.holder_gid} may hold it" if self.holder_gid >= 0 else ""
        return f"the group does not hold the shard{holder}"


class DrainOver(RaftKVError):
    """The last group did not leave, because the shard map changed or the leave was cancelled meanwhile. Retry."""

    code: ClassVar[int] = 30
    shape = ()

    def __str__(self) -> str:
        return "the shard map was changed concurrently; try again"


class CasMismatch(RaftKVError):
    """The key's value was not the expected one: it was `current`, at `version`.

    If `version` is 0, the key did not exist. Otherwise `current` is None if the value is too long to include.
    """

    code: ClassVar[int] = 12
    final = True
    shape = (_MAYBE_BYTES, _INT)

    def __init__(self, current: bytes | None, version: int) -> None:
        super().__init__(current, version)
        self.current = current
        self.version = version

    @property
    def unwritten(self) -> Unwritten:
        if self.version == 0:
            return Unwritten("compare failed: the key does not exist")
        value = "different" if self.current is None else show(self.current)
        return Unwritten(f"compare failed: the value is {value} (version {self.version})")


class VersionMismatch(RaftKVError):
    """The key is at `version` (0 if absent), not at the version the write required. Only `commit_if` sets `key`."""

    code: ClassVar[int | None] = 13
    final = True
    shape = (_INT,)

    def __init__(self, version: int, key: bytes | None = None) -> None:
        super().__init__(version)
        self.version = version
        self.key = key

    @property
    def unwritten(self) -> Unwritten | None:
        key = "the key" if self.key is None else f"key {show(self.key)}"
        state = "does not exist" if self.version == 0 else f"is at version {self.version}"
        return Unwritten(f"version mismatch: {key} {state}")


class TargetExists(VersionMismatch):
    """A copy or move without `overwrite` has found its target `key` at `version`."""

    code = None
    unwritten = None

    def __init__(self, version: int, key: bytes) -> None:
        super().__init__(version, key)

    def __str__(self) -> str:
        return f"the target {show(self.key or b'')} exists; pass overwrite=True to replace it"


class BadCounter(RaftKVError):
    """An increment failed: the value is not a decimal 64-bit integer, or the sum would overflow.

    `current` is the value, truncated to 65 bytes.
    """

    code: ClassVar[int] = 32
    final = True
    shape = (_BYTES, (bool,))

    def __init__(self, current: bytes, overflows: bool) -> None:
        super().__init__(current, overflows)
        self.current = current
        self.overflows = overflows

    @property
    def unwritten(self) -> Unwritten:
        shown = show(self.current[:SHOWN_BYTES_MAX]) + "…" * (len(self.current) > SHOWN_BYTES_MAX)
        if self.overflows:
            return Unwritten(f"the value is {shown}, and the sum would overflow 64 bits")
        digits = self.current.removeprefix(b"-")
        is_too_large = digits.isdigit() and len(digits) >= len(str(1 << 63))
        return Unwritten(f"the value {shown} is not {'a 64-bit' if is_too_large else 'an'} integer")


class WrongType(RaftKVError):
    """The key holds a collection, and the request needs a string. `type_name` is what Redis' TYPE calls it.

    The SDK sets `key` for reads, where one call may have several keys.
    """

    code: ClassVar[int] = 35
    final = True

    def __init__(self, type_name: str, key: bytes | None = None) -> None:
        super().__init__(type_name)
        self.type_name = type_name
        self.key = key

    @property
    def problem(self) -> str:
        key = "the key" if self.key is None else f"key {show(self.key)}"
        return f"{key} holds a {self.type_name}, not a string"

    def __str__(self) -> str:
        return f"{self.problem}; use a Redis client for its elements"


class SnapshotLost(RaftKVError):
    """A replica that held the snapshot has restarted, is unreachable, or has dropped it. Take a new snapshot."""

    code: ClassVar[int] = 36

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return f"the snapshot was lost: {self.reason}; take a new snapshot"


class NotRetained(RaftKVError):
    """No journal has the changes or the old value that a request needs. Nothing was written.

    If the request reaches back too far, `floor_us` is the earliest Unix time, in microseconds, that it may name.
    """

    code: ClassVar[int] = 37
    shape = (_STR, _INT)
    remedy: Remedy | None = None
    """The parts of `reason`, if it suggests a command without its arguments. Only the client sets this."""

    def __init__(self, reason: str, floor_us: int = 0) -> None:
        super().__init__(reason, floor_us)
        self.reason = reason
        self.floor_us = floor_us

    @classmethod
    def suggesting(cls, remedy: Remedy) -> NotRetained:
        error = cls(remedy.text())
        error.remedy = remedy
        return error

    def __str__(self) -> str:
        if not self.floor_us:
            return self.reason
        from raftkv.protocol.timestamps import format_exact

        return f"{self.reason}; the earliest possible time is {format_exact(self.floor_us + 999)}"


Obstacle = Literal["changed", "collection", "edited", "not_kept", "ttl"]
OBSTACLES: dict[Obstacle, str] = {
    "changed": "changed again after the end of the period",
    "collection": "is or was a collection, and only a backup can restore that",
    "edited": "is a collection that may have changed in the period",
    "not_kept": "lacks its old value, because one log entry replaced too much data",
    "ttl": "has or had a TTL, and may be a lock",
}


class UndoRefused(RaftKVError):
    """`count` keys can't be undone safely, so nothing was written. `examples` has the first key of each obstacle."""

    def __init__(self, count: int, examples: dict[Obstacle, bytes]) -> None:
        super().__init__(count, examples)
        self.count = count
        self.examples = examples

    @property
    def problem(self) -> str:
        reasons = "; ".join(f"key {show(key)} {OBSTACLES[obstacle]}" for obstacle, key in self.examples.items())
        return reasons if self.count == 1 else f"{self.count:,} keys can't be undone: {reasons}"

    @property
    def unwritten(self) -> Unwritten:
        return Unwritten(self.problem, "pass with_ttl=True to undo keys with a TTL" if "ttl" in self.examples else "")


class Denied(RaftKVError):
    """The user lacks a permission that the request needs. The request had no effect."""

    code: ClassVar[int] = 34

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return f"permission denied: {self.reason}"


class HandshakeRefused(RaftKVError):
    """The handshake failed because the two sides of the connection are incompatible."""

    withheld = ""
    """Why the client didn't use the credentials in its settings file, if so. It ends the message of a refused login."""

    def _explained(self, text: str) -> str:
        return f"{text}; {self.withheld}" if self.withheld else text


class WrongCluster(HandshakeRefused):
    """The two sides belong to different clusters. `mine` is the refusing side's cluster ID, `yours` the other's."""

    code: ClassVar[int] = 14
    shape = (_BYTES, _BYTES)

    def __init__(self, mine: bytes, yours: bytes) -> None:
        super().__init__(mine, yours)
        self.mine = mine
        self.yours = yours

    def __str__(self) -> str:
        return (
            f"wrong cluster: the server belongs to cluster {self.mine.hex() or '(none)'}, the request is for "
            f"{self.yours.hex() or '(none)'}; check the addresses"
        )


class WrongPeer(HandshakeRefused):
    """The daemon at this address is not the expected one: its role, group, replica ID or peers differ."""

    code: ClassVar[int] = 15

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return f"wrong peer: {self.reason}"


class ReplicaMustBeReplaced(HandshakeRefused):
    """The replica is no longer a member: its data directory was lost, or was restored from an old copy."""

    code: ClassVar[int] = 16

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class BadVersion(HandshakeRefused):
    """The two sides use different protocol versions. `mine` is the version of the refusing side."""

    code: ClassVar[int] = 17
    shape = (_INT, _INT)

    def __init__(self, mine: int, yours: int) -> None:
        super().__init__(mine, yours)
        self.mine = mine
        self.yours = yours

    def __str__(self) -> str:
        return (
            f"protocol version mismatch: expected {self.mine}, received {self.yours}; use the same release of raftkv "
            "on both sides"
        )


class TlsRefused(HandshakeRefused):
    """Only one side uses TLS, or one side rejects the other's certificate.

    `reason` describes the problem with the other side, for example "does not use TLS". `subject` names the other side,
    and precedes `reason` in the message.
    """

    code: ClassVar[int] = 31

    def __init__(self, reason: str, subject: str = "it") -> None:
        super().__init__(reason)
        self.reason = reason
        self.subject = subject

    def __str__(self) -> str:
        return self._explained(f"{self.subject} {self.reason}")


class NotAuthenticated(HandshakeRefused):
    """The credentials are missing, wrong or revoked. The request had no effect."""

    code: ClassVar[int | None] = 33

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return self._explained(f"not authenticated: {self.reason}")


class TlsRequired(NotAuthenticated):
    """The client refuses to transfer a secret or its hash beyond loopback without TLS. It has sent neither."""

    code = None

    def __str__(self) -> str:
        return self._explained(
            f"{self.reason}; specify the cluster's CA with --tls-ca or RAFTKV_TLS_CA, or on a trusted network use "
            "--insecure or RAFTKV_INSECURE=1 (in Python, ssl= or insecure=True)"
        )


class NoSuchGroup(BadRequest):
    code: ClassVar[int] = 18
    shape = (_INT,)

    def __init__(self, gid: int) -> None:
        RaftKVError.__init__(self, gid)
        self.gid = gid
        self.reason = f"there is no group {gid}"

    def __str__(self) -> str:
        return f"there is no group {self.gid}; Query lists the groups"


class GroupExists(BadRequest):
    code: ClassVar[int] = 19
    shape = (_INT,)

    def __init__(self, gid: int) -> None:
        RaftKVError.__init__(self, gid)
        self.gid = gid
        self.reason = f"group {gid} has already joined"

    def __str__(self) -> str:
        return f"{self.reason}; nothing was changed"

    def because(self, explanation: str) -> GroupExists:
        """Add why the Join doesn't correct the group's addresses."""
        self.reason += f", and {explanation}"
        return self


class BadShard(BadRequest):
    code: ClassVar[int] = 20
    shape = (_INT, _INT)

    def __init__(self, shard: int, shards: int) -> None:
        RaftKVError.__init__(self, shard, shards)
        self.shard = shard
        self.shards = shards
        self.reason = f"there is no shard {shard}"

    def __str__(self) -> str:
        return f"there is no shard {self.shard}; shards are 0 to {self.shards - 1}"


class LastGroup(BadRequest):
    """Group `gid` can't leave: it may hold data, and no other group remains to receive the data."""

    code: ClassVar[int] = 26
    shape = (_INT,)

    def __init__(self, gid: int) -> None:
        RaftKVError.__init__(self, gid)
        self.gid = gid
        self.reason = f"group {gid} is the last group"

    def __str__(self) -> str:
        return (
            f"group {self.gid} is the last group, and it holds data or has not confirmed that it is empty; join "
            "another group first (if the group is permanently lost, --force discards its data)"
        )


class NoSuchConfig(BadRequest):
    code: ClassVar[int] = 22
    shape = (_INT,)

    def __init__(self, num: int) -> None:
        RaftKVError.__init__(self, num)
        self.num = num
        self.reason = f"there is no configuration {num}"

    def __str__(self) -> str:
        return f"there is no configuration {self.num}; Query without a number shows the latest"


class Malformed(RaftKVError):
    """The data is not in the RaftKV protocol, or a message violates the protocol."""

    code: ClassVar[int] = 24

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return f"malformed message: {self.reason}"


class ConnectionLost(RaftKVError):
    """The connection broke after the request was sent, so the request may or may not have been executed."""

    retry = "redirect"
    definite = False

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class NoAnswer(ConnectionLost):
    """No reply arrived in time. The server may have received the request, or may receive it later."""


class ServerError(RaftKVError):
    """Any other error reported by a server. `error_code` may be unknown to this release."""

    code: ClassVar[int] = 25
    definite = False
    shape = (_INT, _STR)

    def __init__(self, error_code: int, text: str) -> None:
        super().__init__(error_code, text)
        self.error_code = error_code
        self.text = text

    def __str__(self) -> str:
        if self.error_code == self.code:
            return f"the server failed: {self.text}"
        return f"the server returned error {self.error_code}: {self.text}"


def _tree(root: type[RaftKVError]) -> list[type[RaftKVError]]:
    return [root, *(found for child in root.__subclasses__() for found in _tree(child))]


BY_CODE: dict[int, type[RaftKVError]] = {error.code: error for error in _tree(RaftKVError) if error.code is not None}


def from_wire(code: Any, fields: Any) -> RaftKVError:
    """Return the error that (code, fields) stand for, or a ServerError if the code is unknown.

    Fields that a later release has appended are ignored. Raise Malformed if a known field is missing or has a wrong
    type.
    """
    if type(code) is not int or not isinstance(fields, (list, tuple)):
        raise Malformed(f"invalid error code and fields: {show_value(code)}, {show_value(fields)}")
    error = BY_CODE.get(code)
    if error is None:
        return ServerError(code, " ".join(show_value(field) for field in fields[:8]) or "no details")
    shape = error.shape
    if len(fields) < len(shape):
        raise Malformed(f"{error.__name__} requires {len(shape)} fields, received {len(fields)}")
    for value, types in zip(fields, shape, strict=False):
        if type(value) not in types:
            raise Malformed(f"{error.__name__} with an invalid field: {show_value(value)}")
    if error is Conflict:
        keys, *_ = fields
        if not all(type(key) is bytes for key in keys):
            raise Malformed("Conflict with a key that is not bytes")
    return error(*fields[: len(shape)])


def from_result(result: Any) -> RaftKVError:
    """Return the error in the result of a failed command, [code, *fields]. Raise Malformed as `from_wire` does."""
    if not isinstance(result, (list, tuple)) or not result:
        raise Malformed(f"a result must be an array, not {show_value(result)}")
    code, *fields = result
    return from_wire(code, fields)


def show_value(value: Any) -> str:
    """Return a decoded value as text for an error: short and on one line, however large or deeply nested it is."""
    if isinstance(value, (list, tuple, dict)):
        return f"{type(value).__name__} of {len(value)}"
    if isinstance(value, bytes):
        return show(value)
    text = repr(value)
    return text if len(text) <= SHOWN_BYTES_MAX else text[:SHOWN_BYTES_MAX] + "…"
