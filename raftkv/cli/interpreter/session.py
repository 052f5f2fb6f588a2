"""State shared by the commands of one running program: settings and connections.

A session creates each client on first use, inside the running event loop, and reuses it. A shell or script therefore
has one session with the servers, and `help` opens none. This module never prints.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from msgspec import Struct

from raftkv.cli.exit_codes import UsageError, one_line
from raftkv.cli.interpreter.options import SNAPSHOT, TIMEOUT, OptionValues
from raftkv.client.access import is_rereadable
from raftkv.client.settings import TIMEOUT_S_DEFAULT as TIMEOUT_S_DEFAULT
from raftkv.client.settings import SettingsFile, local_controllers

if TYPE_CHECKING:
    import ssl

    from raftkv.backup.requests import BackupClient
    from raftkv.client.admin.controllers import Controllers
    from raftkv.client.admin.losses import Forecast
    from raftkv.client.collections import Collections
    from raftkv.client.kv import RaftKV
    from raftkv.client.snapshots import Snapshot
    from raftkv.client.txn.transaction import Transaction
    from raftkv.client.values import Value
    from raftkv.protocol.security.pem_files import PemSource

C = TypeVar("C", bound="RaftKV | Controllers")

OUTCOMES_KEPT = 1_000
"""A session remembers the outcomes of this many of its own transactions, for `Txn status`."""

NO_CONTROLLERS = (
    "no controllers: specify --controllers HOST:PORT,… or RAFTKV_CONTROLLERS, "
    "or start a cluster on this machine with `raftkv local up`"
)


class Connector(Protocol):
    """Creates a session's clients. Tests substitute a fake."""

    has_user: bool

    def kv(self, controllers: Sequence[str], timeout_s: float) -> RaftKV: ...
    def collections(self, kv: Any) -> Collections: ...
    def controllers(self, controllers: Sequence[str], timeout_s: float) -> Controllers: ...
    def backups(self, controllers: Sequence[str], timeout_s: float) -> BackupClient: ...
    def replace_secret(self, user: str, secret: str) -> bool: ...


class SdkConnector:
    """Creates the SDK's clients. The SDK is imported only when the first one is needed."""

    def __init__(self, ssl: ssl.SSLContext | None = None, withheld: str = "", **credentials: Any) -> None:
        """`credentials` are further arguments of the clients, such as `user`. `withheld` is `Access.withheld`."""
        self._withheld = withheld
        self._arguments = {"ssl": ssl, **credentials}
        self.has_user = "user" in credentials

    def kv(self, controllers: Sequence[str], timeout_s: float) -> RaftKV:
        """Return a client of the key-value store."""
        from raftkv.client.kv import RaftKV

        return self._client(RaftKV, controllers, timeout_s)

    def collections(self, kv: Any) -> Collections:
        """Return a client for keys of any type, which shares the connections of `kv`."""
        from raftkv.client.collections import Collections

        return Collections(kv)

    def controllers(self, controllers: Sequence[str], timeout_s: float) -> Controllers:
        """Return a client of the controllers."""
        from raftkv.client.admin.controllers import Controllers

        return self._client(Controllers, controllers, timeout_s)

    def backups(self, controllers: Sequence[str], timeout_s: float) -> BackupClient:
        """Return a client that makes and restores backups."""
        from raftkv.backup.requests import BackupClient

        return self._client(BackupClient, controllers, timeout_s)

    def replace_secret(self, user: str, secret: str) -> bool:
        """If the clients log in as `user`, use this secret for new clients. Return whether they do."""
        if self._arguments.get("user") != user:
            return False
        self._arguments["password"] = secret
        return True

    def _client(self, kind: Callable[..., C], controllers: Sequence[str], timeout_s: float) -> C:
        client = kind(controllers, timeout_s=timeout_s, **self._arguments)
        client._cluster.pool.withheld = self._withheld
        return client


class Settings(Struct, frozen=True):
    """The settings of a program, from its command line, the environment and the configuration file."""

    program: str
    controllers: tuple[str, ...]
    timeout_s: float = TIMEOUT_S_DEFAULT
    output: str = "plain"
    tls_cert: PemSource | None = None
    tls_ca: PemSource | None = None
    context: str = ""
    """The name of the context that has selected the controllers, if one has."""
    is_protected: bool = False
    explicit_timeout_s: float | None = None
    """The timeout on the command line or in the environment, which overrides that of any context."""
    selection: tuple[str, ...] = ()
    """The options that a suggested command needs to reach the same cluster as the same user."""
    insecure: bool | None = None
    explicit_insecure: bool | None = None
    """The switch on the command line or in the environment, which overrides that of any context."""

    @property
    def cluster(self) -> str:
        """The cluster's name in prompts: its context, `local`, or its first controller; empty without controllers."""
        if self.context or not self.controllers:
            return one_line(self.context)
        return "local" if self.controllers == local_controllers() else self.controllers[0]

    @property
    def cluster_to_confirm(self) -> str:
        """The cluster's name in confirmations, which mark a protected one."""
        return self.cluster + " (protected)" * self.is_protected


class _SnapshotReader:
    """Not an `asynccontextmanager`: after a broken pipe, the loop would close its generator before the caller's."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot

    async def __aenter__(self) -> RaftKV:
        return (await self._snapshot.__aenter__())._view

    async def __aexit__(self, *error: object) -> None:
        await self._snapshot.close()


class InterruptAdvice(Struct, eq=False):
    """The end of the message after Ctrl-C. A function is called on cancellation. None or empty means no advice."""

    text: str | Callable[[], str | None] | None


class Session:
    """What the commands of one program share: the settings, the open transaction, and the clients created so far.

    There is one client for each timeout that was asked for.
    """

    def __init__(
        self, settings: Settings, connector: Connector | None = None, file: SettingsFile | None = None
    ) -> None:
        self.settings = settings
        self._file = file
        self._connector = connector or SdkConnector()
        self._kv: dict[float, RaftKV] = {}
        self._controllers: dict[float, Controllers] = {}
        self.one_shot = False
        """Whether the program runs only one command, so that no transaction can be begun."""
        self.is_interactive = False
        """Whether the commands are typed into the shell."""
        self.check_cluster: Callable[[Sequence[str]], None] | None = None
        """Called once with the controllers when a client is next needed. It may raise LocalFailure."""
        self.transaction: Transaction | None = None
        self.transaction_failure: str | None = None
        """Why the open transaction has failed, such as `line 3 failed`. Its commands are then refused."""
        self.drafts: dict[bytes, Callable[[], None]] = {}
        """For each key that the open transaction has edited, a function that saves the text if that fails."""
        self._outcomes: dict[bytes, str] = {}
        self.unsettled_at_interrupt: list[str] = []
        """The writes that were in flight at Ctrl-C."""
        self.forecast: Forecast | None = None
        """What a Leave --lost would lose, as the user was told before the last question."""
        self._advice_at_interrupt: str | None = None
        self.secret_changes = 0
        """How often the user has replaced its own secret. A client from `own_controllers` keeps the one it had."""

    def timeout_s(self, options: OptionValues) -> float:
        """Return the timeout of a call: the one in its `options`, or else that of the program."""
        return float(options.get(TIMEOUT, self.settings.timeout_s))

    @property
    def may_be_restricted(self) -> bool:
        """Whether the session logs in as a user, whose grants may cover only some keys."""
        return self._connector.has_user or bool(self.settings.tls_cert)

    def kv(self, options: OptionValues) -> RaftKV:
        """Return the key-value client for a call with these `options`.

        Raises UsageError if no controllers are known.
        """
        timeout_s, addresses = self.timeout_s(options), self._addresses()
        if timeout_s not in self._kv:
            self._kv[timeout_s] = self._connector.kv(addresses, timeout_s)
        return self._kv[timeout_s]

    def collections(self, options: OptionValues, kv: RaftKV | None = None) -> Collections:
        """Return the client for keys of any type that belongs to `kv`, by default `kv(options)`."""
        return self._connector.collections(kv or self.kv(options))

    def reader(self, options: OptionValues) -> AbstractAsyncContextManager[RaftKV]:
        """Provide `kv(options)`, or with --snapshot a client that reads from a new snapshot."""
        if not options.get(SNAPSHOT):
            return nullcontext(self.kv(options))
        if self.in_transaction:
            raise UsageError("--snapshot is not allowed inside a transaction, whose Commit checks its reads")
        return _SnapshotReader(self.kv(options).snapshot())

    async def look_up(self, options: OptionValues, key: bytes) -> Value | None:
        """Read a key of any type, in the open transaction if there is one."""
        return await self.collections(options).get(key, self.open_transaction(options))

    def controllers(self, options: OptionValues) -> Controllers:
        """Return the client of the controllers for a call with these `options`.

        Raises UsageError if no controllers are known.
        """
        timeout_s, addresses = self.timeout_s(options), self._addresses()
        if timeout_s not in self._controllers:
            self._controllers[timeout_s] = self._connector.controllers(addresses, timeout_s)
        return self._controllers[timeout_s]

    def own_controllers(self, timeout_s: float) -> Controllers:
        """Return a new client of the controllers, which the caller must close.

        Raises UsageError if no controllers are known.
        """
        return self._connector.controllers(self._addresses(), timeout_s)

    def own_backup_client(self, options: OptionValues) -> BackupClient:
        """Return a client for a Backup or Restore with these `options`, as `own_controllers` does."""
        return self._connector.backups(self._addresses(), self.timeout_s(options))

    async def replace_secret(self, user: str, secret: str, by: Controllers) -> None:
        """If the session logs in as `user`, use this secret from now on. The client `by` already uses it."""
        if not self._connector.replace_secret(user, secret):
            return
        self.secret_changes += 1
        outdated: list[RaftKV | Controllers] = [*self._kv.values(), *self._controllers.values()]
        self._kv = {}
        self._controllers = {timeout_s: client for timeout_s, client in self._controllers.items() if client is by}
        for client in outdated:
            if client is not by:
                await client.close()

    def _addresses(self) -> tuple[str, ...]:
        if not self.settings.controllers:
            raise UsageError(NO_CONTROLLERS)
        check, self.check_cluster = self.check_cluster, None
        if check is not None:
            check(self.settings.controllers)
        return self.settings.controllers

    # ---- other clusters

    def settings_file(self) -> SettingsFile:
        """Return the settings file as it is now; a pipe is read only once. Raises UsageError."""
        from raftkv.cli.settings.config_file import load

        if self._file is None or not self._file.contexts or is_rereadable(self._file.path or ""):
            self._file = load(os.environ)
        return self._file

    # ---- the transaction that Begin has opened

    @property
    def in_transaction(self) -> bool:
        """Whether a Begin has been read, and no Commit or Abort since. The transaction itself may have failed."""
        return self.transaction is not None or self.transaction_failure is not None

    def open_transaction(self, options: OptionValues) -> Transaction | None:
        """Return the transaction that the next command belongs to; None if none is open.

        The transaction adopts the timeout in the command's `options`. Raises Aborted if an earlier line of the
        transaction has failed.
        """
        if self.transaction_failure is not None:
            from raftkv.protocol.errors import Aborted

            raise Aborted(self.transaction_failure)
        if self.transaction is not None:
            self.transaction.timeout_s = self.timeout_s(options)
        return self.transaction

    async def fail_transaction(self, reason: str) -> None:
        """Abort the open transaction, which releases its locks, and refuse its commands until Commit or Abort."""
        if self.transaction is not None:
            self.transaction_failure = self.transaction_failure or reason
            self.note_outcome(self.transaction.txid, "aborted")
            await self.transaction.abort()
            self.keep_drafts()

    async def end_transaction(self) -> None:
        """Abort the open transaction, if there is one. Nothing of it is written."""
        txn, self.transaction, self.transaction_failure = self.transaction, None, None
        if txn is not None:
            self.note_outcome(txn.txid, "aborted")
            await txn.abort()
            self.keep_drafts()

    def keep_drafts(self) -> None:
        """Save the texts that were edited in a transaction that has failed."""
        while self.drafts:
            self.drafts.popitem()[1]()

    def note_outcome(self, txid: bytes, outcome: str) -> None:
        """Remember for `Txn status` how a transaction of this session ended.

        The servers have no record of transactions that wrote nothing.
        """
        self._outcomes[txid] = outcome
        if len(self._outcomes) > OUTCOMES_KEPT:
            del self._outcomes[next(iter(self._outcomes))]

    def outcome_of(self, txid: bytes) -> str | None:
        """Return how a transaction of this session ended: `committed` or `aborted`.

        None means that it isn't known here, and a server has to be asked.
        """
        return self._outcomes.get(txid)

    # ---- Ctrl-C

    @contextmanager
    def on_interrupt(self, text: str | Callable[[], str | None] | None = None) -> Iterator[InterruptAdvice]:
        """If Ctrl-C cancels the block, end the message with this advice, such as how to continue an Import.

        The block may change the advice's `text` as it makes progress. The innermost block that has advice gives it.
        """
        advice = InterruptAdvice(text)
        try:
            yield advice
        except asyncio.CancelledError:
            if not self._advice_at_interrupt:
                self._advice_at_interrupt = advice.text() if callable(advice.text) else advice.text
            raise

    def take_interrupt_advice(self) -> str | None:
        """Return and forget the advice of the command that was cancelled."""
        advice, self._advice_at_interrupt = self._advice_at_interrupt, None
        return advice

    def interrupt(self, task: asyncio.Task[Any]) -> None:
        """Handle Ctrl-C: remember which writes may have applied, then cancel the task that waits for them."""
        if task.cancelling():
            return  # it is already being cancelled, and its writes have been recorded
        self._advice_at_interrupt = None  # a timeout cancels, too
        clients: list[RaftKV | Controllers] = [*self._kv.values(), *self._controllers.values()]
        self.unsettled_at_interrupt = [name for client in clients for name in client.unsettled_writes()]
        task.cancel()

    async def close(self) -> None:
        """Abort the open transaction, and close every client."""
        await self.end_transaction()
        clients: list[RaftKV | Controllers] = [*self._kv.values(), *self._controllers.values()]
        self._kv.clear()
        self._controllers.clear()
        for client in clients:
            await client.close()
