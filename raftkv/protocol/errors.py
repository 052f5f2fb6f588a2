"""The error tree: everything that can be refused or go wrong between a client and a server.

    RaftKVError
    ├── NotLeader                  1   redirect   ask the replica that the error names, or the next one
    ├── WrongGroup                 2   refresh    this group doesn't serve the shard (now)
    ├── Locked                     3   same       a transaction holds the key
    ├── Conflict                   4   never      final: a transaction lost against another one
    ├── Aborted                    5   never      final: logged as the transaction's outcome
    │   └── TooOld                 –   never      client side: the transaction began too long ago, nothing was done
    ├── Busy                       6   same       a queue is full
    ├── TooLarge                   7   never
    ├── BadRequest                 8   never
    │   ├── BadShard              20   never
    │   ├── NoSuchGroup           18   never
    │   ├── GroupExists           19   never
    │   ├── NoSuchConfig          22   never
    │   └── LastGroup             26   never
    ├── Expired                    9   never      first sent too long ago to know whether it applied
    ├── Unavailable               10   redirect   not done: no leader, no quorum, no answer
    │   ├── ShuttingDown          23   redirect
    │   ├── Timeout                –   never      client side: the deadline passed, nothing was done
    │   └── ConnectFailed          –   redirect   client side: no connection, nothing was sent
    ├── OutcomeUnknown            11   redirect   the write may have been applied, or may still be
    │   ├── Interrupted            –   never      client side: stopped by Ctrl-C
    │   └── CommitUnknown          –   never      client side: nobody could say how the transaction ended
    ├── MigrationRefused           –   never      one group doesn't give a shard to another one that asks for it
    │   ├── Superseded            27   never      a later configuration gave the shard to another group
    │   ├── ListLost              28   never      the copy must begin again, as a new attempt
    │   └── NotHolder             29   never      ask an earlier owner
    ├── DrainOver                 30   never      the map was changed while the last group was to leave
    ├── CasMismatch               12   never      final: logged as this request's reply
    ├── VersionMismatch           13   never      final: logged as this request's reply
    ├── BadCounter                32   never      final: the value is no integer, or the sum would overflow
    ├── HandshakeRefused           –   never      the two sides don't belong together
    │   ├── WrongCluster          14
    │   ├── WrongPeer             15
    │   ├── ReplicaMustBeReplaced 16
    │   ├── BadVersion            17
    │   └── TlsRefused            31
    ├── Malformed                 24   never      bytes that aren't our protocol
    ├── ConnectionLost             –   redirect   client side: the connection broke after the request was sent
    │   └── NoAnswer               –   redirect   client side: sent, but no reply came in time
    └── ServerError               25   never      anything else that a server says

The number is the class's code on the wire: stable for ever, never reused (21 was a refusal that isn't there any more).
An error of a class without a number is never sent. The word behind the number is the class's `retry`:

    same      ask the same server again, after a back-off
    redirect  ask another replica (NotLeader may say which)
    refresh   fetch the shard map, then ask the group that it names
    never     the answer won't change by asking again

`definite` means that *this attempt* has certainly not been applied, and never will be. It says nothing of earlier
attempts of the same request, of which `raftkv.client.retry` keeps account. So a server that gives up waiting for a
proposal in its log must answer `OutcomeUnknown`, never NotLeader or Unavailable.
`final` means that the refusal was logged as the request's reply, so that it holds for every attempt.

`str()` of an error is one line for people: what, where, what to do next.
"""

from __future__ import annotations

import copyreg
from types import NoneType
from typing import Any, ClassVar, Literal

from raftkv.protocol.error_details import Details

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
    """The base class of all errors in the tree above."""

    code: ClassVar[int | None] = None
    retry: ClassVar[Retry] = "never"
    definite: ClassVar[bool] = True
    final: ClassVar[bool] = False
    shape: ClassVar[Shape] = (_STR,)
    """The types that each field on the wire may have, in the order of the constructor's arguments."""
    details: Details = Details()
    """What the client knows about the request, beside the error's text. It is never sent."""

    def __init__(self, *fields: Any) -> None:
        super().__init__(*fields)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle without calling `__init__` again: the parameters of some subclasses differ from their `args`."""
        return copyreg.__newobj__, (type(self), *self.args), self.__dict__  # type: ignore[attr-defined]

    @property
    def fields(self) -> list[Any]:
        """The fields that are sent, in the order of the constructor's arguments."""
        return list(self.args)

    def to_wire(self) -> tuple[int, list[Any]]:
        """Return (code, fields), to be sent. An error without a code becomes a ServerError with its text."""
        if self.code is None:
            return ServerError.code, [ServerError.code, str(self)]
        return self.code, self.fields

    def to_result(self) -> list[Any]:
        """Return [code, *fields], the form in which state machines keep a failure as a command's result."""
        code, fields = self.to_wire()
        return [code, *fields]

    def __str__(self) -> str:
        return " ".join(str(field) for field in self.args) or type(self).__name__


class NotLeader(RaftKVError):
    """Another replica leads the group, at `leader_address` if that is known."""

    code: ClassVar[int] = 1
    retry = "redirect"
    shape = (_MAYBE_STR,)

    def __init__(self, leader_address: str | None = None) -> None:
        super().__init__(leader_address)
        self.leader_address = leader_address

    def __str__(self) -> str:
        if self.leader_address is None:
            return "this replica is not the leader and knows of none; try another replica"
        return f"this replica is not the leader; ask {self.leader_address}"


class WrongGroup(RaftKVError):
    """The group doesn't serve the shard in configuration `config_num`, the version of the shard map that it knows.

    Group `holder_gid` may serve the shard; -1 stands for no group.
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
    """A transaction, whose id is `txn`, has locked the key."""

    code: ClassVar[int] = 3
    retry = "same"
    shape = (_BYTES,)

    def __init__(self, txn: bytes) -> None:
        super().__init__(txn)
        self.txn = txn

    def __str__(self) -> str:
        return f"the key is locked by transaction {self.txn.hex()}; try again when it has ended"


class Conflict(RaftKVError):
    """Somebody has changed `keys` since the transaction read them, or another transaction holds them.

    Nothing was written.
    """

    code: ClassVar[int] = 4
    final = True
    shape = ((list, tuple),)

    def __init__(self, keys: list[bytes]) -> None:
        super().__init__(list(keys))
        self.keys = list(keys)

    def __str__(self) -> str:
        shown = ", ".join(show(key) if isinstance(key, bytes) else repr(key) for key in self.keys[:3])
        more = f" and {len(self.keys) - 3} more" if len(self.keys) > 3 else ""
        return f"conflict: somebody else was first with {shown}{more}; nothing was written; run the transaction again"


class Aborted(RaftKVError):
    """The transaction was aborted; nothing was written."""

    code: ClassVar[int | None] = 5
    final = True

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return f"the transaction was aborted: {self.reason}; nothing was written; run it again"


class TooOld(Aborted):
    """By its id the transaction is too old to begin, and no server has heard of it.

    A transaction's id has the controllers' clock (map time) in it, as the client knew it. The client should fetch that
    again.
    """

    code = None


class Busy(RaftKVError):
    """The server has reached a limit for now. `what` says which one, in words."""

    code: ClassVar[int] = 6
    retry = "same"

    def __init__(self, what: str) -> None:
        super().__init__(what)
        self.what = what

    def __str__(self) -> str:
        return f"the server is busy: {self.what}; try again later"


class TooLarge(RaftKVError):
    code: ClassVar[int] = 7
    shape = (_STR, _INT)

    def __init__(self, what: str, limit_bytes: int) -> None:
        super().__init__(what, limit_bytes)
        self.what = what
        self.limit_bytes = limit_bytes

    def __str__(self) -> str:
        unit = "" if self.what.startswith("the number of") else " bytes"
        return f"{self.what} is larger than the limit of {self.limit_bytes}{unit}"


class BadRequest(RaftKVError):
    """No server can ever carry out the request. `reason` says what is wrong with it."""

    code: ClassVar[int] = 8

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class Expired(RaftKVError):
    """It isn't known whether the request applied: it was first sent so long ago that its session may be gone.

    A session is what a shard remembers of a client, so that a write that is sent again applies once.
    """

    code: ClassVar[int] = 9

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return f"expired: {self.reason}; an earlier attempt may have applied: read before you try again"


class Unavailable(RaftKVError):
    """Nobody could carry out the request, for instance for want of a leader or an answer, and it was not done."""

    code: ClassVar[int | None] = 10
    retry: ClassVar[Retry] = "redirect"

    def __init__(self, reason: str, *, details: Details | None = None) -> None:
        super().__init__(reason)
        self.reason = reason
        if details is not None:
            self.details = details


class ShuttingDown(Unavailable):
    """The server is going away and takes no new work."""

    code: ClassVar[int | None] = 23

    def __init__(self, reason: str = "the server is shutting down; another replica takes over") -> None:
        super().__init__(reason)


class Timeout(Unavailable):
    """The deadline passed, and the request was certainly not carried out."""

    code = None
    retry = "never"


class ConnectFailed(Unavailable):
    """No connection could be made, and nothing was sent. With `is_refused` no process listens at the address."""

    code = None

    def __init__(self, address: str, reason: str, *, is_refused: bool = False) -> None:
        super().__init__(f"{address}: {reason}")
        self.address = address
        self.problem = reason
        self.is_refused = is_refused


class OutcomeUnknown(RaftKVError):
    """The write `request` (text for people) may have been applied, or may still be."""

    code: ClassVar[int | None] = 11
    retry: ClassVar[Retry] = "redirect"
    definite = False

    def __init__(self, request: str, *, details: Details | None = None) -> None:
        super().__init__(request)
        self.request = request
        if details is not None:
            self.details = details

    def __str__(self) -> str:
        return f"outcome unknown: {self.request} may have applied or may still; read before you try again"


class Interrupted(OutcomeUnknown):
    """Ctrl-C has stopped the client after the write was sent."""

    code = None
    retry = "never"

    def __str__(self) -> str:
        return f"interrupted: {self.request} may have applied or may still; read before you try again"


class CommitUnknown(OutcomeUnknown):
    """The transaction `txid` may be committed, or may still be; `problem` is why nobody could say."""

    code = None
    retry = "never"

    def __init__(self, txid: bytes, problem: str, *, details: Details | None = None) -> None:
        super().__init__(f"the commit of transaction {txid.hex()}", details=details)
        self.txid = txid
        self.problem = problem

    def __str__(self) -> str:
        txid = self.txid.hex()
        return (
            f"outcome unknown: transaction {txid} may be committed, or may still be ({self.problem}); "
            f"`Txn resolve {txid}` settles it, do not run it again before"
        )


class MigrationRefused(RaftKVError):
    """One group doesn't give a shard to another one that asks for it. Clients never get this error."""


class Superseded(MigrationRefused):
    """The shard isn't for the group that asks for it: a later configuration, `config_num`, gave it to another one.

    The old owner hasn't stopped serving the shard for the group that asks, and won't.
    """

    code: ClassVar[int] = 27
    shape = (_INT,)

    def __init__(self, config_num: int) -> None:
        super().__init__(config_num)
        self.config_num = config_num

    def __str__(self) -> str:
        return f"configuration {self.config_num} gave the shard to another group"


class ListLost(MigrationRefused):
    """The copy of a shard can't be completed: its old owner has lost the list of the keys that changed meanwhile.

    The old owner hasn't stopped serving the shard for this attempt, and won't. A new attempt must have a higher number
    than `attempt`.
    """

    code: ClassVar[int] = 28
    shape = (_INT,)

    def __init__(self, attempt: int) -> None:
        super().__init__(attempt)
        self.attempt = attempt

    def __str__(self) -> str:
        return f"the list of changes of attempt {self.attempt} is gone; the copy begins again"


class NotHolder(MigrationRefused):
    """The group doesn't have the shard. Group `holder_gid` may have it; -1 stands for none."""

    code: ClassVar[int] = 29
    shape = (_INT,)

    def __init__(self, holder_gid: int = -1) -> None:
        super().__init__(holder_gid)
        self.holder_gid = holder_gid

    def __str__(self) -> str:
        holder = f"; group {self.holder_gid} may" if self.holder_gid >= 0 else ""
        return f"the group does not hold the shard{holder}"


class DrainOver(RaftKVError):
    """The last group didn't leave, because the map was changed or the leave was given up meanwhile: begin again."""

    code: ClassVar[int] = 30
    shape = ()

    def __str__(self) -> str:
        return "another change of the map came between; try again"


class CasMismatch(RaftKVError):
    """The key had the value `current` at `version`, and not the expected one.

    If `version` is 0 the key was absent. Otherwise a `current` of None stands for a value that is too long to show.
    """

    code: ClassVar[int] = 12
    final = True
    shape = (_MAYBE_BYTES, _INT)

    def __init__(self, current: bytes | None, version: int) -> None:
        super().__init__(current, version)
        self.current = current
        self.version = version

    def __str__(self) -> str:
        if self.version == 0:
            return "compare failed: the key does not exist; nothing was written"
        value = "another one" if self.current is None else show(self.current)
        held = f"{value} (version {self.version})"
        return f"compare failed: the value is {held}; nothing was written"


class VersionMismatch(RaftKVError):
    """The key is at `version` (0: absent), not at the one that the write asked for. Only `commit_if` sets `key`."""

    code: ClassVar[int] = 13
    final = True
    shape = (_INT,)

    def __init__(self, version: int, key: bytes | None = None) -> None:
        super().__init__(version)
        self.version = version
        self.key = key

    def __str__(self) -> str:
        key = "the key" if self.key is None else f"key {show(self.key)}"
        state = "does not exist" if self.version == 0 else f"is at version {self.version}"
        return f"version mismatch: {key} {state}; nothing was written"


class BadCounter(RaftKVError):
    """An increment was refused: the value is not a 64-bit integer in decimal, or the sum would not be one.

    `current` is the value, cut after 65 bytes.
    """

    code: ClassVar[int] = 32
    final = True
    shape = (_BYTES, (bool,))

    def __init__(self, current: bytes, overflows: bool) -> None:
        super().__init__(current, overflows)
        self.current = current
        self.overflows = overflows

    def __str__(self) -> str:
        shown = show(self.current[:SHOWN_BYTES_MAX]) + "…" * (len(self.current) > SHOWN_BYTES_MAX)
        if self.overflows:
            return f"the value is {shown}, and the sum would overflow 64 bits; nothing was written"
        digits = self.current.removeprefix(b"-")
        is_too_large = digits.isdigit() and len(digits) >= len(str(1 << 63))
        return f"the value {shown} is not an integer{' of 64 bits' * is_too_large}; nothing was written"


class HandshakeRefused(RaftKVError):
    """The two ends of a connection don't belong together."""


class WrongCluster(HandshakeRefused):
    """The two ends belong to different clusters: `mine` is that of the end that refuses, `yours` that of the other
    one."""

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
    """The node at this address is not the one that was meant: its role, group, replica id or peers differ."""

    code: ClassVar[int] = 15

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return f"wrong peer: {self.reason}"


class ReplicaMustBeReplaced(HandshakeRefused):
    """The replica isn't a member any more: it has lost its data directory, or got an old one back."""

    code: ClassVar[int] = 16

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class BadVersion(HandshakeRefused):
    """The two ends speak different versions of the protocol; `mine` is that of the end that refuses."""

    code: ClassVar[int] = 17
    shape = (_INT, _INT)

    def __init__(self, mine: int, yours: int) -> None:
        super().__init__(mine, yours)
        self.mine = mine
        self.yours = yours

    def __str__(self) -> str:
        return (
            f"protocol version {self.yours} was offered, {self.mine} is spoken here; "
            "use the same release of raftkv on both sides"
        )


class TlsRefused(HandshakeRefused):
    """Only one end speaks TLS, or one doesn't accept the other's certificate.

    `reason` says what is wrong with the other end, as in "does not speak TLS". `subject` is put in front of that, to
    name the other end.
    """

    code: ClassVar[int] = 31

    def __init__(self, reason: str, subject: str = "it") -> None:
        super().__init__(reason)
        self.reason = reason
        self.subject = subject

    def __str__(self) -> str:
        return f"{self.subject} {self.reason}"


class NoSuchGroup(BadRequest):
    code: ClassVar[int] = 18
    shape = (_INT,)

    def __init__(self, gid: int) -> None:
        RaftKVError.__init__(self, gid)
        self.gid = gid
        self.reason = f"there is no group {gid}"

    def __str__(self) -> str:
        return f"there is no group {self.gid}; Query shows the groups"


class GroupExists(BadRequest):
    code: ClassVar[int] = 19
    shape = (_INT,)

    def __init__(self, gid: int) -> None:
        RaftKVError.__init__(self, gid)
        self.gid = gid
        self.reason = f"group {gid} has joined already"

    def __str__(self) -> str:
        return f"group {self.gid} has joined already; nothing was changed"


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
    """Group `gid` can't leave: it may hold data, and no group would be left to take that over."""

    code: ClassVar[int] = 26
    shape = (_INT,)

    def __init__(self, gid: int) -> None:
        RaftKVError.__init__(self, gid)
        self.gid = gid
        self.reason = f"group {gid} would be the last one to leave"

    def __str__(self) -> str:
        return (
            f"group {self.gid} is the last one, and holds data, or does not say that it doesn't; join another group "
            "before it leaves (if it is lost for ever, --force gives the data up)"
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
    """Bytes that are not our protocol, or a message that breaks its rules."""

    code: ClassVar[int] = 24

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return f"malformed message: {self.reason}"


class ConnectionLost(RaftKVError):
    """The connection broke after the request was sent, so it isn't known whether the request was carried out."""

    retry = "redirect"
    definite = False

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class NoAnswer(ConnectionLost):
    """No reply came in time. The request may have arrived, or may still arrive."""


class ServerError(RaftKVError):
    """Any other error that a server sends. `error_code` may be one that this release doesn't know."""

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
        return f"the server said error {self.error_code}: {self.text}"


def _tree(root: type[RaftKVError]) -> list[type[RaftKVError]]:
    return [root, *(found for child in root.__subclasses__() for found in _tree(child))]


BY_CODE: dict[int, type[RaftKVError]] = {error.code: error for error in _tree(RaftKVError) if error.code is not None}


def from_wire(code: Any, fields: Any) -> RaftKVError:
    """Return the error that (code, fields) stand for, or a ServerError if the code is unknown.

    Fields that a later release has appended are ignored. Raise Malformed if a known field is missing or has a wrong
    type.
    """
    if type(code) is not int or not isinstance(fields, (list, tuple)):
        raise Malformed(f"not an error's number and fields: {show_value(code)}, {show_value(fields)}")
    error = BY_CODE.get(code)
    if error is None:
        return ServerError(code, " ".join(show_value(field) for field in fields[:8]) or "no more is known")
    shape = error.shape
    if len(fields) < len(shape):
        raise Malformed(f"{error.__name__} has {len(shape)} fields, {len(fields)} came")
    for value, types in zip(fields, shape, strict=False):
        if type(value) not in types:
            raise Malformed(f"{error.__name__} with a field of {show_value(value)}")
    if error is Conflict and not all(type(key) is bytes for key in fields[0]):
        raise Malformed("Conflict with a key that is not bytes")
    return error(*fields[: len(shape)])


def from_result(result: Any) -> RaftKVError:
    """Return the error in the result of a failed command, [code, *fields]. Raise Malformed as `from_wire` does."""
    if not isinstance(result, (list, tuple)) or not result:
        raise Malformed(f"a result must be an array, not {show_value(result)}")
    return from_wire(result[0], list(result[1:]))


def show_value(value: Any) -> str:
    """Return a decoded value as text for an error: short and on one line, however large or deeply nested it is."""
    if isinstance(value, (list, tuple, dict)):
        return f"{type(value).__name__} of {len(value)}"
    if isinstance(value, bytes):
        return show(value)
    text = repr(value)
    return text if len(text) <= SHOWN_BYTES_MAX else text[:SHOWN_BYTES_MAX] + "…"
