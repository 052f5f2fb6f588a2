"""The client requests that only backups and restores use. `machines/shardkv/restores.py` describes their commands."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from raftkv.client.admin.controllers import Controllers
from raftkv.client.admin.users import Rollout, UserChange, standing, submit
from raftkv.client.rpc.calls import Route
from raftkv.client.rpc.cluster import bad_reply, result_of
from raftkv.client.rpc.retry import Call
from raftkv.client.tasks import gather_ordered
from raftkv.machines.commands.base import NO_SESSION
from raftkv.machines.commands.controller import (
    AddUser,
    BeginChain,
    EndChain,
    RecordBackup,
    RecordCut,
    RestoreBegin,
    RestoreEnd,
    RestoreEndAt,
    RestoreMark,
    RestoreStep,
)
from raftkv.machines.commands.maintenance import (
    Piece,
    RestoreClear,
    RestoreClose,
    RestoreFill,
    RestorePieces,
    RestoreRows,
)
from raftkv.machines.commands.transactions import TxnDecide, TxnProbe
from raftkv.machines.records import Pair
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shardkv.transactions.participants import NOT_HERE
from raftkv.protocol.errors import Busy, ConnectFailed, OutcomeUnknown, RaftKVError
from raftkv.protocol.replies.config import ConfigReply, decode_config_reply
from raftkv.protocol.replies.restores import Restore
from raftkv.protocol.replies.status import StatusReply
from raftkv.protocol.replies.trails import NONCE_BYTES, ChainState, Coverage, chain_id
from raftkv.protocol.replies.transactions import decode_decide_reply
from raftkv.protocol.requests.backups import BackupPrepare, BackupRead, BackupRequest
from raftkv.protocol.requests.cluster import LATEST_CONFIG, ListUsers
from raftkv.protocol.requests.commands import RestoreRequest, TxnRequest
from raftkv.protocol.timeouts import PAUSE_S_MIN, pause_s
from raftkv.protocol.users import User

T = TypeVar("T")

ANSWER_SHARE = 0.8
"""For which share of a write barrier a leader may take to set or release it. The other groups wait meanwhile."""
NUMBER_STEP_MAX = 1 << 24
USERS_AT_ONCE = 64
DIALS_AT_ONCE = 64


class BackupClient(Controllers):
    """A client of the controllers that can also set write barriers, and copy and fill the groups."""

    answer_s = ANSWER_SHARE * PAUSE_S_MIN
    """How long a daemon may take to answer during a write barrier."""
    has_users = False
    """Whether the cluster has had users, so that its files may contain the hashes of their secrets."""

    def adapt_to(self, leaders: Iterable[StatusReply]) -> None:
        """Fit `answer_s` to the shortest barrier of these leaders."""
        self.answer_s = ANSWER_SHARE * min(pause_s(leader["election_timeout_ms"]) for leader in leaders)

    @property
    def addresses(self) -> Sequence[str]:
        return self._cluster.addresses

    @property
    def timeout_s(self) -> float:
        return self._cluster.timeout_s

    def number_above(self, number: int) -> int:
        """Return a write barrier's number. It is random, so that concurrent backups get different ones."""
        return number + self._cluster.rng.randint(1, NUMBER_STEP_MAX)

    async def standing(self) -> ConfigReply:
        """Return all that the controllers tell with the latest shard map."""
        return await standing(self)

    async def standing_at(self, address: str) -> ConfigReply:
        """Like `standing`, but ask one controller, once. The leader needs a round trip less than a follower."""
        call = self._cluster.call("query")
        return decode_config_reply(await self._ask_one(call, address, LATEST_CONFIG))

    async def backup(self, address: str, request: BackupRequest) -> list[Any]:
        """Send a BACKUP request to the daemon at `address`, once, and return its answer."""
        call = self._cluster.call("backup")
        call.has_hashes = self.has_users and isinstance(request, BackupPrepare | BackupRead)
        answer = await self._ask_one(call, address, request)
        if type(answer) is not list:
            raise bad_reply("a backup request")
        return answer

    async def tell(self, addresses: Sequence[str], request: BackupRequest) -> list[object]:
        """Send a BACKUP request to several daemons. Return their answers; None for each that refuses or times out."""

        async def one(address: str) -> object:
            try:
                async with asyncio.timeout(self.answer_s):
                    return await self.backup(address, request)
            except (RaftKVError, TimeoutError):
                return None

        return await gather_ordered(map(one, addresses), len(addresses))

    async def backed_up(self, cluster_time_ms: int) -> None:
        """Tell the controllers that the backup of this cluster time is complete."""
        await self._change("backup completion record", RecordBackup(*NO_SESSION, cluster_time_ms))

    async def begin_chain(self, replaces: bytes | None) -> bytes:
        """Return the ID of a new chain. Raise BadRequest if another follower has a chain other than `replaces`."""
        command = BeginChain(*NO_SESSION, self._cluster.rng.randbytes(NONCE_BYTES), replaces)
        return chain_id(await self._change("start of a chain", command), command.nonce)

    async def end_chain(self) -> bytes:
        """End the continuous backup. Return the ID with which to end the trails."""
        command = EndChain(*NO_SESSION, self._cluster.rng.randbytes(NONCE_BYTES))
        return chain_id(await self._change("end of the continuous backup", command), command.nonce)

    async def record_cut(self, chain: bytes, number: int, coverage: Coverage | None) -> ChainState:
        return ChainState(await self._change("follower's report", RecordCut(*NO_SESSION, chain, number, coverage)))

    async def begin_restore(self, backup_id: bytes, floor_ms: int) -> int:
        return await self._change("start of the restore", RestoreBegin(*NO_SESSION, backup_id, floor_ms))

    async def mark_restore(self, number: int, mark: bytes) -> None:
        await self._change("restore progress update", RestoreMark(*NO_SESSION, number, mark))

    async def begin_step(self, number: int, step: int, floor_ms: int, mark: bytes) -> None:
        await self._change("restore progress update", RestoreStep(*NO_SESSION, number, step, floor_ms, mark))

    async def end_restore(self, number: int, *, is_complete: bool, step: int = 0) -> bool:
        """Complete or cancel a restore, unless it is over. Return whether it is complete. `step` is its last one."""
        name = "end of the restore"
        end = RestoreEndAt(*NO_SESSION, number, step) if step else RestoreEnd(*NO_SESSION, number, is_complete)
        with suppress(OutcomeUnknown):  # cluster time jumps with it, so an attempt that is sent again has expired
            return number == await self._change(name, end)
        return number == await self._change(name, end)

    async def check_may_add_users(self) -> None:
        """Raise unless this client is an admin, and may send hashes of secrets to the controllers."""
        call = self._cluster.call("users")
        call.has_hashes = True
        await self._cluster.caller.ask(call, self._cluster.router.controllers_route, ListUsers(), lambda _: None)

    async def check_secrecy(self) -> None:
        """Raise TlsRequired if a replica that can be reached may not send the hashes of secrets to this client."""

        async def check(address: str) -> None:
            with suppress(ConnectFailed, Busy):
                (await self._cluster.pool.get(address, timeout_s=self.answer_s)).check_secrecy()

        addresses = [address for group in (await self.query()).groups.values() for address in group]
        await gather_ordered(map(check, addresses), DIALS_AT_ONCE)

    async def add_users(self, users: Mapping[str, User]) -> tuple[int, tuple[str, ...]]:
        """Create those of the users that don't exist. Return their number, and the replicas that lack them so far."""

        async def add(name: str, user: User) -> UserChange:
            command = AddUser(*NO_SESSION, name, list(user.credentials), sorted(user.grants.items()))
            return (await submit(self._cluster, "restore", command))[0]

        rollout = await Rollout.begin(self)
        changes = await gather_ordered((add(name, user) for name, user in users.items()), USERS_AT_ONCE)
        last = UserChange(max((change.table for change in changes), default=0), True)
        return sum(change.changed for change in changes), (await rollout.wait(last, revokes=False)).lagging

    async def cluster_id(self) -> bytes:
        return await self._cluster.router.cluster_id(self._cluster.call("query"))

    async def state_after(self, command: TxnProbe | TxnDecide) -> int:
        """Log a command for one shard, wherever that is served, and return the transaction's state there."""
        cluster, [shard], state = self._cluster, command.shards, NOT_HERE
        call, request = cluster.call(f"recovery of transaction {command.txid.hex()}"), TxnRequest(command.encode())
        route = partial(cluster.router.route, shard=shard)
        while state == NOT_HERE:
            state = (await cluster.caller.ask(call, route, request, decode_decide_reply))[shard]
        return state

    async def close_group(self, shard_map: ShardMap, gid: int, restore: Restore) -> bool:
        """Close the shards of a group, unless they hold data. Return whether they are closed."""
        command = RestoreClose(restore.number, shard_map.num, restore.floor_ms).encode()
        return bool(await self._log_at(shard_map, gid, command, bool))

    def fill_group(self, shard_map: ShardMap, gid: int, number: int, pairs: list[Pair]) -> Coroutine[Any, Any, int]:
        """Store pairs in a group. They are encoded at once, so that the caller can free them before it waits."""
        return self._log_at(shard_map, gid, RestoreFill(number, pairs).encode(), int)

    def fill_pieces(self, shard_map: ShardMap, gid: int, number: int, pieces: list[Piece]) -> Coroutine[Any, Any, int]:
        """Like `fill_group`, for collections."""
        return self._log_at(shard_map, gid, RestorePieces(number, pieces).encode(), int)

    def store_rows(self, shard_map: ShardMap, gid: int, command: RestoreRows) -> Coroutine[Any, Any, int]:
        """Like `fill_group`, for a step of a continuous backup."""
        return self._log_at(shard_map, gid, command.encode(), int)

    async def clear_range(self, shard_map: ShardMap, command: RestoreClear) -> None:
        """Repeat the command until it has deleted its whole range."""
        while resume := await self._log_at(shard_map, shard_map.owners[command.shard], command.encode(), bytes):
            command.low = resume

    async def _log_at(self, shard_map: ShardMap, gid: int, command: bytes, result_type: type[T]) -> T:
        """Have a group carry out a command that may be repeated, so that no outcome is ever unknown."""
        cluster = self._cluster

        async def route_of(call: Call) -> Route:
            return Route(shard_map.num, cluster.router.replicas(shard_map, gid))

        call = cluster.call(f"restore of group {gid}")
        return await cluster.caller.ask(call, route_of, RestoreRequest(command), result_of(result_type))
