"""`Session`: a client's per-connection settings and state. Commands access the session, never the socket."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol, final

from raftkv.client.rpc.deadlines import CancelScope
from raftkv.daemons.server.access.logins import Login
from raftkv.redis.pubsub.subscriptions import Subscriber
from raftkv.redis.session.multi import Multi


class Buffers(NamedTuple):
    """A connection's socket and buffers, for CLIENT LIST."""

    descriptor: int = -1
    is_reading: bool = False
    unparsed_bytes: int = 0
    """Received, but not yet a complete request."""
    request_bytes: int = 0
    """The arguments of the request in progress; of all waiting requests if those are large."""
    reply_bytes: int = 0
    """Replies that haven't been given to the transport yet."""
    unsent_bytes: int = 0


class Client(Protocol):
    """What a command may ask of the session's connection."""

    has_sent_all: bool
    """Whether the connection has ended in an orderly way, after the kernel had accepted all replies."""

    @property
    def unsent_bytes(self) -> int: ...

    @property
    def is_broken(self) -> bool: ...

    async def is_passed_on(self) -> bool:
        """Wait until the node that forwards this client, if any, confirms all replies so far. False if it doesn't."""

    def buffers(self) -> Buffers: ...

    def push(self, message: bytes) -> None:
        """Send encoded bytes soon, behind the replies that are complete."""

    def account_memory(self) -> None:
        """Report that the session's `held_bytes` have changed."""

    def login_changed(self) -> None:
        """Note that the client has logged in or out."""

    def close(self) -> None: ...


@final
class Session:
    """The state of one client. A script has a session of its own, without a `client`."""

    def __init__(self, number: int, is_cluster: bool, client: Client | None = None) -> None:
        self.id = number
        self.is_cluster = is_cluster
        self.client = client
        """None once the connection is closed, too."""
        self.login = Login("", None, _ignore)
        """It has no permissions. The session's owner replaces it."""
        self.identity = b""
        """The name and the credential with which the client has logged in."""
        self.is_revoked = False
        """Whether the connection was closed because it lost a permission. Nothing more may be done for it."""
        self.script_lacks: set[Any] = set()
        """What the scripts in flight have lacked, so that a retry isn't audited again."""
        self.peername = self.sockname = ""
        self.name = b""
        self.library: dict[bytes, bytes] = {}
        self.resp3 = False
        self.reads_followers = False
        """Whether the client has sent READONLY."""
        self.database = 0
        self.refused_database: str | None = None
        """The argument of the last SELECT, if it was refused. A client that continues believes that it uses that
        database, so its commands on keys are refused, too."""
        self.multi = Multi()
        self.subscriber: Subscriber | None = None
        self.silent_for = 0
        """How many further replies CLIENT REPLY suppresses; all if it is negative."""
        self.close_after_reply = False
        self.timeout = CancelScope(0.0)
        """The deadline of the commands in flight. After it they are neither sent nor retried."""
        self.opened_s = self.active_s = 0.0
        self.requests = 0
        self.last_command = "NULL"
        self.uses_collections = False
        """Whether the client has sent a command on a collection. Failures then look `like_a_restart`."""
        self.is_consumer = False
        """Whether the client has tried to pop. Its pushes may pass a job on, so a low disk refuses them last."""
        self.is_blocked = False
        self.unblocked_with: Any = None
        """The reply that ends the blocking command in progress, unless an attempt in flight succeeds."""
        self.wake: Callable[[], None] | None = None
        self.confirm_reply: Callable[[bool], None] | None = None
        """After a blocking command, it gets True at the client's next command or close, and False at the server's."""
        self.popped_key: bytes | None = None
        """Where the last blocking pop has found an element without waiting. The next one probably will, too."""
        self.is_script = False
        self.is_read_only_script = False
        self.script_time: list[bytes] = []
        """The reply to a script's first TIME: its clock stands still."""

    @property
    def held_bytes(self) -> int:
        return self.multi.held_bytes + (0 if self.subscriber is None else self.subscriber.held_bytes)

    def account_memory(self) -> None:
        if self.client is not None:
            self.client.account_memory()

    def push(self, message: bytes) -> None:
        if self.client is not None:
            self.client.push(message)

    def close(self) -> None:
        if self.client is not None:
            self.client.close()

    def unblock(self, reply: Any) -> None:
        if self.is_blocked:
            self.unblocked_with = reply
            if self.wake is not None:
                self.wake()

    def confirm(self, is_delivered: bool = True) -> None:
        confirm_reply, self.confirm_reply = self.confirm_reply, None
        if confirm_reply is not None:
            confirm_reply(is_delivered)

    def end_transaction(self) -> None:
        """Drop the queued commands and the watched keys."""
        self.multi = Multi()
        self.account_memory()


def _ignore(reason: Exception) -> None:
    pass
