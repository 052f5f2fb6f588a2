"""Transaction workloads for the SDK: list-append, bank transfers, and a ring of pointers.

* Lists (`l0`, …) are read and appended to, usually several per transaction, sometimes one by a plain operation. Every
  element is unique, so the history can be checked for dependency cycles (Kingsbury's list-append).
* Accounts (`b0`, …) transfer money. A transaction that reads all accounts checks that their sum is constant.
* Pointers (`r0`, …) form a ring and swap positions. A client that reads all of them checks that they form one ring.

Each outcome reported to a client is saved and compared with the records of the groups and the coordinators. tests/chaos
runs the same workloads against real processes.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Protocol

from raftkv.client.kv import RaftKV
from raftkv.client.txn.coordinators import Driver
from raftkv.client.txn.core import TxnPhase
from raftkv.client.txn.status import TxnStatus
from raftkv.client.txn.transaction import Transaction
from raftkv.client.values import Value
from raftkv.protocol.errors import Aborted, OutcomeUnknown, RaftKVError
from raftkv.protocol.replies.transactions import State
from raftkv.sim.check.history import History, Operation, Status, Step
from raftkv.sim.probes import Probes
from raftkv.sim.scenario import TxnPlan, draw

START_BALANCE = 100
ABANDON_AFTER_S = (0.001, 0.3)
"""How long a client waits for a commit that it then abandons."""
LOCKED_IDLE_S = (0.01, 3.0)
"""How long, at most, a transaction is idle after it has taken its explicit locks."""
RACE_AFTER_S = (0.005, 0.05, 0.5)
STATUS_QUERY_SHARE = 0.03
"""The share of commits after which a client queries the transaction's status."""


class Quit(Exception):
    """Raised by the body of a transaction."""


class Recorder(Protocol):
    """The part of the run's recorder that these clients need. It also records the plain operations of the run."""

    history: History
    probes: Probes

    def now_ns(self) -> int:
        """The time by the history's clock."""

    def token(self) -> bytes:
        """An element that is unique in the run."""

    def name(self, host: str) -> str:
        """A new name, `host/…`, for a user on `host`."""

    def ended(self, client: str, call_ns: int, now_ns: int, status: Status) -> None:
        """Count a transaction of `client` that was called at `call_ns` and has ended."""


@dataclass
class Open:
    """A transaction whose client doesn't know yet how it ended.

    `writes` says whether it has written anything. If it only read, it may be recorded as committed although the
    client's commit failed, so that outcome isn't compared.
    """

    client: str
    kind: str
    call_ns: int
    steps: list[Step] = field(default_factory=list)
    txid: bytes = b""
    may_be_committed: bool = False
    writes: bool = False

    def operation(self, return_ns: int | None, status: Status) -> Operation:
        return Operation.txn(self.client, self.steps, self.call_ns, return_ns, status)


Body = Callable[[Transaction, Open], Awaitable[None]]


class TxnRecorder:
    """Records how the transactions of a run have ended.

    `told` has the transactions whose outcome was reported to a client, and whether they committed. `outcomes` counts
    transactions by kind and status. `lists` are the lists in use, and `full` those that have grown too long.
    """

    def __init__(self, recorder: Recorder, plan: TxnPlan, violate: Callable[[str], None]) -> None:
        self.recorder = recorder
        self.plan = plan
        self.violate = violate
        self.told: dict[bytes, bool] = {}
        self.outcomes: Counter[tuple[str, Status]] = Counter()
        self.abort_reasons: Counter[str] = Counter()
        self.lists = [b"l%d" % number for number in range(plan.lists)]
        self.full: list[bytes] = []
        self.room = 0
        """The number of the range in which `range_workload.py` inserts lists."""
        self._open: dict[int, Open] = {}

    def begin(self, client: str, kind: str) -> Open:
        opened = Open(client, kind, self.recorder.now_ns())
        self._open[id(opened)] = opened
        return opened

    def end(self, opened: Open, status: Status) -> None:
        del self._open[id(opened)]
        recorder = self.recorder
        now_ns = recorder.now_ns()
        recorder.ended(opened.client, opened.call_ns, now_ns, status)
        recorder.probes.hit(f"transaction {status}")
        self.outcomes[opened.kind, status] += 1
        if opened.steps:
            recorder.history.add(opened.operation(None if status is Status.UNKNOWN else now_ns, status))
        if opened.txid and (status is Status.OK or (status is Status.FAIL and opened.writes)):
            self.tell(opened.txid, status is Status.OK)

    def note_error(self, error: Exception) -> None:
        self.recorder.probes.hit(f"client got {type(error).__name__}")
        if isinstance(error, Aborted):
            self.abort_reasons[error.reason] += 1

    def tell(self, txid: bytes, committed: bool) -> None:
        """Record the outcome that was reported to a client. Contradicting an earlier report is a violation."""
        if self.told.setdefault(txid, committed) != committed:
            self.violate(f"DecisionNeverChanges: transaction {txid.hex()} was told committed and aborted")

    def has_grown(self, key: bytes, elements: int) -> None:
        """Replace a list by a new, empty one if it is full. `elements` is the length that a client has just read."""
        if elements >= self.plan.elements and key in self.lists:
            self.full.append(key)
            self.lists[self.lists.index(key)] = b"l%d" % (len(self.lists) + len(self.full) - 1)

    def in_flight(self) -> list[Operation]:
        """Return the open transactions that may be committed, whose outcome would be unknown if the run ended now."""
        committing = [opened for opened in self._open.values() if opened.steps and opened.may_be_committed]
        return [opened.operation(None, Status.UNKNOWN) for opened in committing]

    def give_up(self, host: str) -> None:
        """End the open transactions of a process that has died, and so will never learn their outcomes."""
        for key, opened in list(self._open.items()):
            if opened.client.startswith(f"{host}/"):
                status = Status.UNKNOWN if opened.may_be_committed else Status.FAIL
                opened.txid = b""  # no outcome was reported
                self.end(opened, status)
                assert key not in self._open

    def close(self) -> None:
        for host in sorted({opened.client.split("/")[0] for opened in self._open.values()}):
            self.give_up(host)

    # ---- invariants of every committed read of all accounts or pointers

    def check_bank(self, balances: list[int]) -> None:
        if sum(balances) != START_BALANCE * len(balances):
            self.violate(f"BankKeepsItsMoney: {sum(balances)} of {START_BALANCE * len(balances)} in {balances}")

    def check_ring(self, following: list[int]) -> None:
        at, seen = 0, 0
        while seen <= len(following):
            at, seen = following[at], seen + 1
            if at == 0:
                break
        if seen != len(following):
            self.violate(f"RingStaysARing: {following}")


class TxnUser:
    """One sequential user that runs transactions. `plan` is that of the recorder by default."""

    def __init__(
        self, host: str, kv: RaftKV, recorder: TxnRecorder, rng: random.Random, plan: TxnPlan | None = None
    ) -> None:
        self._host = host
        self._kv = kv
        self._txns = recorder
        self._recorder = recorder.recorder
        self._rng = rng
        self._plan = plan or recorder.plan
        self._kinds = list(self._plan.mix)
        self._weights = list(self._plan.mix.values())
        self._name = self._recorder.name(host)

    async def act(self) -> None:
        kind = self._rng.choices(self._kinds, self._weights)[0]
        if kind == "lists":
            await self._change_lists()
        elif kind == "read":
            await self._read_lists()
        elif kind == "plain":
            await self._plain(self._rng.choice(self._txns.lists))
        elif kind == "transfer":
            await self._run(kind, self._transfer)
        elif kind == "swap":
            await self._run(kind, self._swap)
        elif self._rng.random() < 0.5:
            await self.audit_bank()
        else:
            await self.audit_ring()

    async def audit_bank(self) -> bool:
        """Read all accounts, and return whether there was an answer. It is a violation if their sum has changed."""
        balances: list[int] = []

        async def body(txn: Transaction, opened: Open) -> None:
            balances[:] = [await self._number(txn, b"b", i, START_BALANCE) for i in range(self._plan.accounts)]

        if not await self._run("bank", body):
            return False
        self._txns.check_bank(balances)
        return True

    async def audit_ring(self) -> bool:
        """Read all pointers, and return whether there was an answer. It is a violation if they don't form one ring."""
        following: list[int] = []
        size = self._plan.ring

        async def body(txn: Transaction, opened: Open) -> None:
            following[:] = [await self._number(txn, b"r", i, (i + 1) % size) for i in range(size)]

        if not await self._run("ring", body):
            return False
        self._txns.check_ring(following)
        return True

    async def read_all_lists(self) -> bool:
        """Read all lists, the full ones too, in several transactions. Return whether all were answered."""
        everything = [*self._txns.full, *self._txns.lists]
        step = len(self._txns.lists)
        parts = [everything[at : at + step] for at in range(0, len(everything), step)]
        return all([await self._read_atomically(keys) for keys in parts])

    async def _read_atomically(self, keys: list[bytes]) -> bool:
        async def body(txn: Transaction, opened: Open) -> None:
            for key in keys:
                await self._read(txn, opened, key)

        return await self._run("read", body)

    # ---- lists

    async def _change_lists(self) -> None:
        rng = self._rng
        lists = self._txns.lists
        keys = rng.sample(lists, min(len(lists), rng.randint(1, 3)))
        changed = [key for key in keys if rng.random() < 0.7] or keys[:1]
        tokens = {key: [self._recorder.token() for _ in range(rng.choice((1, 1, 1, 2)))] for key in changed}
        locked = keys if rng.random() < self._plan.locked else []
        reads_again = rng.random() < 0.1
        for_update = rng.random() < self._plan.locked / 2

        async def body(txn: Transaction, opened: Open) -> None:
            if locked:
                await txn.lock(*locked)
                self._recorder.probes.hit("transaction with explicit locks")
                await asyncio.sleep(draw(rng, LOCKED_IDLE_S) * rng.random())
            for key in keys:
                await self._read(txn, opened, key, for_update=for_update)
                for token in tokens.get(key, ()):
                    await txn.append(key, token)
                    opened.steps.append(Step.append(key, token))
            if reads_again:
                await self._read(txn, opened, changed[0])

        await self._run("lists", body)

    async def _read_lists(self) -> None:
        lists = self._txns.lists
        if self._rng.random() < self._plan.retried / 2:
            await self._read_and_quit(self._rng.choice(lists))
        else:
            await self._read_atomically(self._rng.sample(lists, min(len(lists), self._rng.randint(1, 4))))

    async def _read_and_quit(self, key: bytes) -> None:
        """Read a list in `run_transaction`, and then raise or abort. What was read counts like a committed read."""
        opened = self._txns.begin(self._name, "quit")
        raises = self._rng.random() < 0.5

        async def body(txn: Transaction) -> None:
            opened.steps.clear()
            await self._read(txn, opened, key)
            if raises:
                raise Quit
            await txn.abort()

        try:
            with suppress(Quit):
                await self._kv.run_transaction(body)
        except RaftKVError:
            self._end(opened, Status.FAIL)
        else:
            self._end(opened, Status.OK)

    async def _read(self, txn: Transaction, opened: Open, key: bytes, *, for_update: bool = False) -> None:
        found = await txn.get(key, for_update=for_update)
        self._note(opened, key, found)

    def _note(self, opened: Open, key: bytes, found: Value | None) -> None:
        elements = [] if found is None else elements_of(found.value)
        opened.steps.append(Step.read(key, elements))
        self._txns.has_grown(key, len(elements))

    async def _plain(self, key: bytes, appends: bool | None = None) -> None:
        """Do a plain read or append, which counts as a transaction of one step. By default, chance decides which."""
        opened = self._txns.begin(self._name, "plain")
        try:
            if self._rng.random() < 0.5 if appends is None else not appends:
                self._note(opened, key, await self._kv.get(key))
            else:
                token = self._recorder.token()
                opened.steps.append(Step.append(key, token))
                opened.may_be_committed = True
                await self._kv.append(key, token)
        except RaftKVError as error:
            self._txns.note_error(error)
            unknown = opened.may_be_committed and (isinstance(error, OutcomeUnknown) or not error.definite)
            self._end(opened, Status.UNKNOWN if unknown else Status.FAIL)
        else:
            self._end(opened, Status.OK)

    # ---- bank and ring

    async def _transfer(self, txn: Transaction, opened: Open) -> None:
        source, target = self._rng.sample(range(self._plan.accounts), 2)
        has = await self._number(txn, b"b", source, START_BALANCE)
        gets = await self._number(txn, b"b", target, START_BALANCE)
        amount = self._rng.randint(1, 30)
        if has >= amount:
            await txn.put(b"b%d" % source, b"%d" % (has - amount))
            await txn.put(b"b%d" % target, b"%d" % (gets + amount))

    async def _swap(self, txn: Transaction, opened: Open) -> None:
        """Swap two neighbours in the ring of pointers: a → b → c → d becomes a → c → b → d.

        The pointers that the transaction reads may be inconsistent. Then its commit fails.
        """
        size = self._plan.ring
        a = self._rng.randrange(size)
        b = await self._number(txn, b"r", a, (a + 1) % size)
        c = await self._number(txn, b"r", b, (b + 1) % size)
        d = await self._number(txn, b"r", c, (c + 1) % size)
        if len({a, b, c}) == 3:
            await txn.put(b"r%d" % a, b"%d" % c)
            await txn.put(b"r%d" % c, b"%d" % b)
            await txn.put(b"r%d" % b, b"%d" % d)

    async def _number(self, txn: Transaction, prefix: bytes, number: int, absent: int) -> int:
        found = await txn.get(prefix + b"%d" % number)
        return absent if found is None else int(found.value)

    # ---- one transaction

    async def _run(self, kind: str, body: Body) -> bool:
        """Run a transaction, and return whether it definitely committed."""
        opened = self._txns.begin(self._name, kind)
        if self._rng.random() < self._plan.retried:
            return await self._run_until_committed(opened, body)
        txn = self._kv.transaction()
        try:
            await txn.begin()
            opened.txid = txn.txid
            await body(txn, opened)
            opened.writes = txn.writes
            if self._rng.random() < self._plan.abandoned:
                self._recorder.probes.hit("transaction abandoned")
                opened.may_be_committed = True
                async with asyncio.timeout(draw(self._rng, ABANDON_AFTER_S)):
                    await txn.commit()
            elif self._plan.raced and opened.writes and self._rng.random() < self._plan.raced:
                opened.may_be_committed = True
                await self._commit_and_resolve(txn)
            else:
                opened.may_be_committed = True
                await txn.commit()
        except (RaftKVError, TimeoutError) as error:
            self._txns.note_error(error)
            if txn.phase is TxnPhase.OPEN:
                await txn.abort()
            await self._failed(opened, txn.phase is TxnPhase.UNKNOWN)
            return False
        await self._committed(opened)
        return True

    async def _commit_and_resolve(self, txn: Transaction) -> None:
        """Resolve a transaction during its commit, as a client with another list of coordinator groups would."""
        cluster, txid, shards = self._kv._cluster, txn.txid, [part.shard for part in txn._parts()]

        async def resolve() -> None:
            await asyncio.sleep(self._rng.random() * self._rng.choice(RACE_AFTER_S))
            with suppress(RaftKVError):
                call = cluster.call("racing resolve", None, is_write=True)
                if gids := await cluster.router.find_coordinators(call):
                    state = await Driver(cluster, txid, self._rng.choice(gids)).resolve(call, shards)
                    self._recorder.probes.hit(f"racing resolve: {state.name.lower()}")
                    self._txns.tell(txid, state is State.COMMITTED)

        race = asyncio.create_task(resolve())
        try:
            await txn.commit()
        finally:
            await race

    async def _run_until_committed(self, opened: Open, body: Body) -> bool:
        async def attempt(txn: Transaction) -> None:
            opened.steps.clear()  # the previous attempt definitely had no effect
            opened.txid = txn.txid
            await body(txn, opened)
            opened.writes = txn.writes
            opened.may_be_committed = True

        try:
            await self._kv.run_transaction(attempt)
        except RaftKVError as error:
            self._txns.note_error(error)
            await self._failed(opened, isinstance(error, OutcomeUnknown))
            return False
        await self._committed(opened)
        return True

    async def _committed(self, opened: Open) -> None:
        self._end(opened, Status.OK)
        if opened.writes and self._rng.random() < STATUS_QUERY_SHARE:
            with suppress(RaftKVError):
                status = await self._kv.txn_status(opened.txid)
                if status in (TxnStatus.PENDING, TxnStatus.ABORTED):
                    self._txns.violate(f"DecisionNeverChanges: {opened.txid.hex()} was acknowledged, and is {status}")

    async def _failed(self, opened: Open, is_unknown: bool) -> None:
        self._end(opened, Status.UNKNOWN if is_unknown else Status.FAIL)
        if is_unknown and self._rng.random() < 0.5:
            try:
                status = await self._kv.txn_status(opened.txid)
            except RaftKVError:
                return
            self._recorder.probes.hit(f"asked for a transaction: {status}")
            if status in (TxnStatus.COMMITTED, TxnStatus.ABORTED):
                self._txns.tell(opened.txid, status is TxnStatus.COMMITTED)

    def _end(self, opened: Open, status: Status) -> None:
        self._txns.end(opened, status)
        if status is Status.UNKNOWN:
            self._name = self._recorder.name(self._host)


def elements_of(value: bytes) -> list[bytes]:
    """Split the value of a list into its tokens."""
    return [token + b"." for token in value.split(b".")[:-1]]
