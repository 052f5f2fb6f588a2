"""Carries Redis commands out on this replica, for keys whose shards it serves as the leader of their group.

The commands reach the replica as requests of native clients do, by `Replica.submit` and `Replica.read`. Each command
ends with a call of `deliver(token, result)`.

A write is sent to the log once, and never again. So a SET needs no session in its shard. Each of the others says that
the replies to all earlier ones may be forgotten, and the session never holds more than one. If a write was *certainly*
not done, its result is a `definite` error, and the write may be tried elsewhere. After any other error the outcome is
unknown, and the client is told so.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgpack

from raftkv.client.patience import Waiting
from raftkv.daemons.redis.replies import Refusal, waited_enough
from raftkv.daemons.redis.view import NOT_KEPT, REPLY_BYTES_MAX, Edit, Found, Item, View, state_of
from raftkv.machines.commands import DELETE_IF
from raftkv.machines.header import CLIENT_ID
from raftkv.machines.kv import APPEND_IF, DELETE, EXPIRE_IF, PUT, PUT_EXPIRING, SET
from raftkv.machines.results import CONFLICT, OK, VERSION_MISMATCH
from raftkv.machines.shard_states import ShardState
from raftkv.machines.slots import shard_of
from raftkv.machines.txn_commands import TXN_COMMIT, make_txid, refuse_txn_shape
from raftkv.protocol.errors import Busy, Conflict, NotLeader, RaftKVError, Unavailable, from_result
from raftkv.protocol.limits import ID_BYTES, KEY_BYTES_MAX

if TYPE_CHECKING:
    from raftkv.daemons.replica.replica import Replica
    from raftkv.daemons.replica.waiting import Deliver
    from raftkv.daemons.shardkv.role import ShardKvRole
    from raftkv.daemons.tasks import Tasks
    from raftkv.storage.store import Store

TRIES_MAX: Final = 8
"""How often a command that reads and writes its keys is tried, if each time others write them in between."""
PAUSE_S: Final = 0.002
"""The longest pause before the third try of a command whose keys others keep writing. It is twice as long before each
further try."""
PAUSE_FOR_LEADER_S: Final = 0.05
"""How long to wait before a group without a leader is asked again."""
LOOK_S: Final = 0.5
"""How often `watch_log` looks whether the log still takes commands."""
STUCK_MS: Final = 3_000
"""For how long the log must have taken no command before those that wait for it are refused. Together with LOOK_S this
is less than the 4 s that a command may take to get into a log."""

Run = Callable[[View], Any]
"""The work of one command, or of several together: a function that reads and writes a view, and returns the reply."""

LOAD_STEP: Final = 1_024
"""How many keys are read in one turn of the loop, if there are many."""
LOAD_BYTES: Final = 4 * 1024 * 1024
"""How many bytes of values are read in one turn of the loop, in some milliseconds. The last value may exceed it."""
LOADS_MAX: Final = 4
"""How often `load_much` tries to read the keys while others write them. After that it reads them in one turn, if they
are small."""


class MuchToRead(Exception):
    """The values are too much to be read in one turn of the loop. `load_much` reads them in several."""


_OWN: Final = frozenset((PUT, PUT_EXPIRING, DELETE, DELETE_IF, APPEND_IF, EXPIRE_IF))
"""The log's commands for writes of Redis clients. (So is TXN_COMMIT, but it has no client id that tells whose it
is, and SET, which nobody else sends.)"""


class Direct:
    """Reads and writes keys on this replica, for Redis clients. `rng` makes the client id of its writes."""

    def __init__(self, role: ShardKvRole, store: Store, rng: random.Random, tasks: Tasks) -> None:
        self.tasks = tasks
        self.loaded_bytes = 0
        """The bytes of values that the last `load` has read."""
        self._role = role
        self._store = store
        self._rng = rng
        self._machine = role.machine
        self._pack = msgpack.Packer(autoreset=True).pack
        self._client_id = rng.getrandbits(8 * ID_BYTES).to_bytes(ID_BYTES, "big")
        self._seq = 0

    # ---- where things are

    @property
    def leads(self) -> bool:
        replica = self._role.replica
        return replica is not None and replica.is_leader

    def shard_here(self, key: bytes) -> int:
        """The key's shard if this group serves it, else -1. A key that is too long to exist has -1, too."""
        shards = self._machine.shard_count
        if not shards or len(key) > KEY_BYTES_MAX:
            return -1
        shard = shard_of(key, shards)
        return shard if self._machine.serves(shard) else -1

    def all_here(self, keys: Sequence[bytes]) -> bool:
        """Whether this replica leads, and serves the shards of all these keys."""
        return self.leads and all(self.shard_here(key) >= 0 for key in keys)

    async def shards(self, timeout_s: float) -> tuple[int, int]:
        """Return the shards that this group serves, and those that it is handing over, each as a set: bit n is shard n.

        A replica that doesn't lead first asks the leader whether its own state is fresh. Raise Unavailable if the group
        has no leader within `timeout_s`.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        while await self.until_readable(follower_ok=True) is not None:
            if loop.time() >= deadline_s:
                raise Unavailable("this group has no leader: what it serves isn't known")
            await asyncio.sleep(PAUSE_FOR_LEADER_S)
        serving = leaving = 0
        for shard, state in self._machine.shards.states():
            serving |= (state == ShardState.SERVING) << shard
            leaving |= (state == ShardState.EXPORTING) << shard
        return serving, leaving

    def is_queued_for(self, shard: int, key: bytes) -> bool:
        """Whether writes of the key already wait for a transaction to release its lock: a further write mustn't
        overtake them."""
        return self._role.is_waited_for(shard, key)

    # ---- reads

    def when_readable(self, deliver: Deliver, token: Any, *, follower_ok: bool = False) -> None:
        """Call `deliver(token, None)` once reads by `value` and `load` are linearizable, or `deliver(token, error)`.

        With `follower_ok` a replica that follows may read its own state, after it has asked its leader.
        """
        replica = self._role.replica
        if replica is None:
            deliver(token, NotLeader(None))
        else:
            replica.read(deliver, token, follower_ok=follower_ok)

    async def until_readable(self, *, follower_ok: bool = False) -> RaftKVError | None:
        """Wait until reads by `value` and `load` are linearizable. Return None, or the error if they can't be.

        With `follower_ok` a replica that follows may read its own state, after it has asked its leader.
        """
        asked: asyncio.Future[RaftKVError | None] = asyncio.get_running_loop().create_future()
        self.when_readable(_settle, asked, follower_ok=follower_ok)
        return await asked

    def check_readable(self) -> Replica:
        """Return the replica. Raise NotLeader or Busy if its state can't be read at this moment."""
        replica = self._role.replica
        if replica is None:
            raise NotLeader(None)
        replica.check_readable()
        return replica

    def value(self, key: bytes) -> bytes | None:
        """Return the key's value in the applied state. Raise WrongGroup or Locked."""
        machine = self._machine
        value: bytes | None = machine.reads.value(self._store.engine, shard_of(key, machine.shard_count or 1), key)
        return value

    def load(self, keys: Sequence[bytes]) -> dict[bytes, Found]:
        """Read all keys from the applied state at one instant, for a `View`. Raise WrongGroup, Locked or MuchToRead."""
        found: dict[bytes, Found] = {}
        if self._load_from(0, keys, len(keys), found) < len(keys):
            raise MuchToRead
        return found

    def _load_from(self, at: int, keys: Sequence[bytes], count: int, found: dict[bytes, Found]) -> int:
        """Read up to `count` keys into `found`, from position `at` of `keys` on, until their values have LOAD_BYTES.

        Return the position of the first key that isn't read yet.
        """
        shards = self._machine.shard_count or 1
        end = min(at + count, len(keys))
        size_bytes = 0
        while at < end and size_bytes <= LOAD_BYTES:
            key = keys[at]
            found[key] = one = tuple(self._role.look_up(shard_of(key, shards), key).to_wire())
            if one[0] is not None:
                size_bytes += len(one[0])
            at += 1
        self.loaded_bytes = size_bytes
        return at

    async def load_much(self, keys: Sequence[bytes], patience: Waiting) -> dict[bytes, Found]:
        """Read all keys like `load`, but in steps between which others are served.

        Only the first REPLY_BYTES_MAX of the values are kept. All keys are read twice. If none has changed in between,
        the result is how all of them were at one instant: the one between the two readings.
        """
        keys = list(dict.fromkeys(keys))
        for _ in range(LOADS_MAX):
            found: dict[bytes, Found] = {}
            kept_bytes = at = 0
            while at < len(keys):
                some: dict[bytes, Found] = {}
                at = self._load_from(at, keys, LOAD_STEP, some)
                for key, one in some.items():
                    if one[0] is not None:
                        kept_bytes += len(one[0])
                        if kept_bytes > REPLY_BYTES_MAX:
                            one = (NOT_KEPT, *one[1:])
                    found[key] = one
                await _pause(patience)
            at = 0
            while at < len(keys):
                some = {}
                at = self._load_from(at, keys, LOAD_STEP, some)
                if any(state_of(again) != state_of(found[key]) for key, again in some.items()):
                    break
                await _pause(patience)
            else:
                return found
        try:
            return self.load(keys)
        except MuchToRead:
            raise Busy("others write these keys all the time") from None

    # ---- writes

    def put(self, shard: int, key: bytes, item: Item, if_version: int | None, deliver: Deliver, token: Any) -> None:
        """Write `item` to the key, if its version is still `if_version`; None stands for any version.

        `deliver` gets the command's result array, or an error. It may be called before this returns.
        """
        if if_version is None and SET not in self._machine.above:
            value, ttl_ms, expires_ms = item if isinstance(item, list) else (item, 0, 0)
            self._submit([SET, shard, key, value, ttl_ms, expires_ms], deliver, token)
            return
        self._seq = seq = self._seq + 1
        map_time_ms = self._role.map_time_ms
        if isinstance(item, list):
            value, *term = item
            command = [PUT_EXPIRING, shard, self._client_id, seq, seq, map_time_ms, key, value, if_version, *term]
        else:
            command = [PUT, shard, self._client_id, seq, seq, map_time_ms, key, item, if_version]
        self._submit(command, deliver, token)

    def edit(self, shard: int, key: bytes, edit: Edit, if_version: int, deliver: Deliver, token: Any) -> None:
        """Append to the key's value or change its expiry, if its version is still `if_version`.

        Only the change gets into the log, not the whole value.
        """
        self._seq = seq = self._seq + 1
        header = [shard, self._client_id, seq, seq, self._role.map_time_ms]
        if isinstance(edit, bytes):
            command = [APPEND_IF, *header, key, edit, if_version]
        else:
            command = [EXPIRE_IF, *header, key, if_version, edit]
        self._submit(command, deliver, token)

    @property
    def can_edit(self) -> bool:
        """Whether the group's level, the number that says what all its replicas understand, is high enough for the
        commands that `edit` and `delete_if` send."""
        return APPEND_IF not in self._machine.above

    def delete(self, shard: int, key: bytes, deliver: Deliver, token: Any) -> None:
        self._seq = seq = self._seq + 1
        self._submit([DELETE, shard, self._client_id, seq, seq, self._role.map_time_ms, key], deliver, token)

    def delete_if(self, shard: int, key: bytes, if_version: int, deliver: Deliver, token: Any) -> None:
        self._seq = seq = self._seq + 1
        header = [shard, self._client_id, seq, seq, self._role.map_time_ms]
        self._submit([DELETE_IF, *header, key, if_version], deliver, token)

    def commit(
        self, loaded: Mapping[bytes, Found], changes: Mapping[bytes, Item], deliver: Deliver, token: Any
    ) -> None:
        """Write `changes` as one transaction, on condition that nobody has written the `loaded` keys meanwhile."""
        shards = self._machine.shard_count or 1
        parts: dict[int, list[Any]] = {}
        for position, pairs in (
            (1, ((key, found[1]) for key, found in loaded.items())),
            (2, changes.items()),
        ):
            for key, item in pairs:
                shard = shard_of(key, shards)
                parts.setdefault(shard, [shard, [], []])[position].append([key, item])
        txid = make_txid(self._role.map_time_ms, self._rng.getrandbits(64).to_bytes(8))
        command = [TXN_COMMIT, txid, [parts[shard] for shard in sorted(parts)]]
        refusal = refuse_txn_shape(command, self._machine.shard_count, self._machine.level)
        if refusal is not None:
            deliver(token, from_result(refusal))
            return
        self._role.flush_decisions()
        self._submit(command, partial(self._committed, deliver), token)

    def _committed(self, deliver: Deliver, token: Any, result: Any) -> None:
        self._role.count_commit(result)
        deliver(token, result)

    async def watch_log(self) -> None:
        """Refuse the commands of Redis clients that wait for the log when it has taken none for STUCK_MS.

        Run until cancelled. The clients are about to send the commands again. Without this, each would be done several
        times when the log goes on.
        """
        while True:
            await asyncio.sleep(LOOK_S)
            replica = self._role.replica
            if replica is not None and replica.writes.stuck_ms >= STUCK_MS:
                replica.writes.take_back(self._is_ours)

    def _is_ours(self, command: list[Any]) -> bool:
        """Whether the command comes from a Redis client, or may do so: commits of native clients look the same. To
        refuse those, too, does no harm: their clients send them again, and they apply once."""
        op = command[0]
        return op in (SET, TXN_COMMIT) or (op in _OWN and command[CLIENT_ID] == self._client_id)

    def _submit(self, command: list[Any], deliver: Deliver, token: Any) -> None:
        replica = self._role.replica
        if replica is None:
            deliver(token, NotLeader(None))
        else:
            replica.submit(self._pack(command), command, deliver, token)

    # ---- reads and writes

    def transact(self, keys: Sequence[bytes], run: Run, deliver: Deliver, token: Any, patience: Waiting) -> None:
        """Carry out `run` on the keys atomically. `deliver` gets the reply that `run` returns, or a RaftKVError."""
        _Attempt(self, keys, run, deliver, token, patience).begin()

    def pause_s(self, tries: int) -> float:
        """Return how long to wait after `tries` failed tries: a random time, so that two commands that write the same
        key don't get in each other's way again."""
        return PAUSE_S * (0.5 + self._rng.random() / 2) * (1 << (tries - 2))


async def _pause(patience: Waiting) -> None:
    """Let others be served for a turn of the loop. Raise Timeout if the client has gone."""
    await asyncio.sleep(0)
    if patience.deadline_s == float("-inf"):
        raise waited_enough()


def _settle(asked: asyncio.Future[RaftKVError | None], error: RaftKVError | None) -> None:
    if not asked.done():
        asked.set_result(error)


class _Attempt:
    """Tries one command that reads and writes, at most TRIES_MAX times while others write its keys in between.

    It reads the keys from the applied state, runs the command, and has its changes written on condition that nobody has
    written the keys meanwhile. If somebody has, it begins again. The condition also makes sure that it has read the
    latest values.

    A command that changes nothing has no such check. So it runs once more, on a state that is fresh enough for a
    linearizable read.
    """

    __slots__ = ("_deliver", "_direct", "_keys", "_patience", "_reply", "_run", "_token", "_tries")

    def __init__(
        self, direct: Direct, keys: Sequence[bytes], run: Run, deliver: Deliver, token: Any, patience: Waiting
    ) -> None:
        self._direct = direct
        self._keys = keys
        self._run = run
        self._deliver = deliver
        self._token = token
        self._patience = patience
        self._tries = 0
        self._reply: Any = None

    def begin(self, is_fresh: bool = False) -> None:
        direct = self._direct
        try:
            replica = direct.check_readable()
            if not replica.is_leader:
                raise replica.not_leader()
            self._decide(direct.load(self._keys), None if is_fresh else replica)
        except MuchToRead:
            direct.tasks.start(self._begin_slowly(), "redis-read")
        except RaftKVError as error:
            self._deliver(self._token, error)

    async def _begin_slowly(self) -> None:
        direct = self._direct
        error = await direct.until_readable()
        try:
            if error is not None:
                raise error
            loaded = await direct.load_much(self._keys, self._patience)
            direct.check_readable()
            self._decide(loaded, None)
        except RaftKVError as refusal:
            self._deliver(self._token, refusal.with_traceback(None))

    def _decide(self, loaded: dict[bytes, Found], replica: Replica | None) -> None:
        """Run the command on the `loaded` keys. Then write its changes, or deliver its reply if it changes nothing.

        `replica` is None if `loaded` is fresh enough for such a reply. Otherwise a command that changes nothing begins
        again once `replica` has a fresh enough state.
        """
        view = View(loaded)
        try:
            self._reply = self._run(view)
        except Refusal as refusal:
            self._reply, changes = refusal.with_traceback(None), {}
        else:
            changes = view.changes
        if changes:
            self._write(loaded, changes, view.edits)
        elif replica is None:
            self._deliver(self._token, self._reply)
        else:
            replica.read(self._readable, None)

    def _readable(self, _: None, error: RaftKVError | None) -> None:
        if error is not None:
            self._deliver(self._token, error)
        else:
            self.begin(True)

    def _write(self, loaded: dict[bytes, Found], changes: dict[bytes, Item], edits: dict[bytes, Edit]) -> None:
        """Write the changes with the cheapest command of the log: one for a single key, else a transaction."""
        if len(loaded) == 1:
            ((key, item),) = changes.items()
            if item is not None or self._direct.can_edit:
                before, version, *_ = loaded[key]
                shard = self._direct.shard_here(key)
                if item is None:
                    self._direct.delete_if(shard, key, version, self._written, None)
                elif key in edits and self._direct.can_edit:
                    self._direct.edit(shard, key, edits[key], version, self._written, None)
                else:
                    self._direct.put(shard, key, item, 0 if before is None else version, self._written, None)
                return
        self._direct.commit(loaded, changes, self._written, None)

    def _written(self, _: None, result: Any) -> None:
        """Deliver the reply, or an error. If others have written the keys meanwhile, try again."""
        if isinstance(result, RaftKVError):
            self._deliver(self._token, result)
        elif result[0] == OK:
            self._deliver(self._token, self._reply)
        elif result[0] not in (VERSION_MISMATCH, CONFLICT):
            self._deliver(self._token, from_result(result))
        else:
            self._tries += 1
            if self._tries == TRIES_MAX:
                self._deliver(self._token, Conflict(list(self._keys)))
            elif asyncio.get_running_loop().time() >= self._patience.deadline_s:
                self._deliver(self._token, waited_enough())
            elif self._tries == 1:
                self.begin()
            else:
                asyncio.get_running_loop().call_later(self._direct.pause_s(self._tries), self.begin)
