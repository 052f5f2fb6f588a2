"""`Controllers`: the asyncio client that reads and changes the shard map, and fetches any daemon's status.

Shard map changes are commands in the controllers' log. Like any write, they are applied exactly once.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self

from raftkv.client.admin.joins import correction, former_addresses
from raftkv.client.admin.losses import (
    Forecast,
    HeldShards,
    foresee,
    foresee_coordinators,
    living,
    status_unless_dead,
)
from raftkv.client.admin.members import MemberChange
from raftkv.client.admin.past_owners import all_configs
from raftkv.client.admin.users import Rollout, UserChange, Users, commit, commit_secret, list_users, submit
from raftkv.client.ranges.selection import OMITTED, prefix_of_grant
from raftkv.client.rpc.calls import Route, fixed_route
from raftkv.client.rpc.cluster import TIMEOUT_S_DEFAULT, Cluster, bad_reply
from raftkv.client.rpc.replicas import Replicas
from raftkv.client.rpc.retry import Call
from raftkv.client.rpc.routing import LATEST
from raftkv.client.tasks import gather_ordered
from raftkv.machines.commands.base import CONTROLLERS_SHARD, NO_SESSION
from raftkv.machines.commands.controller import (
    Allow,
    BeginLastLeave,
    CancelLastLeave,
    ControlCommand,
    DeclareLost,
    Deny,
    FinishLastLeave,
    ForceLeave,
    Join,
    Leave,
    Move,
    RemoveUser,
    SetAuthMode,
    SetSecret,
    UserCommand,
)
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.credentials import ClusterKey, credentials_of
from raftkv.protocol.errors import (
    BadRequest,
    ConnectionLost,
    DrainOver,
    GroupExists,
    HandshakeRefused,
    LastGroup,
    Malformed,
    NoSuchGroup,
    NotAuthenticated,
    NotLeader,
    RaftKVError,
    StatusWithheld,
    Unavailable,
)
from raftkv.protocol.member_messages import MemberOp
from raftkv.protocol.request_codec import encode
from raftkv.protocol.requests.base import Request
from raftkv.protocol.requests.cluster import (
    AddReplica,
    CloseShards,
    GetHealth,
    GetStatus,
    RemoveReplica,
    ReplaceReplica,
    Transfer,
    Upgrade,
)
from raftkv.protocol.requests.reads import NO_FLAGS, ReadShards
from raftkv.protocol.typed import T, decode
from raftkv.protocol.users import CERTIFICATE, CLUSTER_WIDE, SCRIPT, Mode, bits_of, names_of

if TYPE_CHECKING:
    import ssl

STATUS_AT_ONCE = 64
"""How many daemons are asked at the same time."""
CLOSE_WAIT_S = 5.0
"""How long the last group may take to confirm that its shards are empty, before it leaves."""
LEAVES_MAX = 5
"""How often `leave` tries to remove the groups, when other changes of the map come in between."""

Status = dict[str, Any]
_MEMBER_CHANGES = {kind.op(): kind for kind in (ReplaceReplica, AddReplica, RemoveReplica)}


class Controllers:
    """The asyncio client of the controllers. `controllers` lists "HOST:PORT" addresses; options are as in `RaftKV`."""

    def __init__(
        self,
        controllers: Sequence[str],
        *,
        timeout_s: float | timedelta = TIMEOUT_S_DEFAULT,
        ssl: ssl.SSLContext | None = None,
        rng: random.Random | None = None,
        user: str | None = None,
        password: str | None = None,
        cluster_key: ClusterKey | str | os.PathLike[str] | None = None,
        insecure: bool | None = None,
    ) -> None:
        credentials = credentials_of(user, password, cluster_key)
        self._cluster = Cluster(
            controllers, timeout_s=timeout_s, ssl=ssl, rng=rng, credentials=credentials, insecure=insecure
        )

    async def join(self, groups: Mapping[int, Sequence[str]]) -> int:
        """Add groups, given as a mapping from gid to replica addresses. Return the new configuration number.

        Shards are rebalanced onto the new groups, and are served during migration. Raise GroupExists or BadRequest.
        For a group that has already joined, other addresses replace ones at which it doesn't respond.
        """
        if not groups:
            raise BadRequest("Join requires at least one group")
        for gid, addresses in groups.items():
            if not addresses:
                raise BadRequest(f"group {gid} has no addresses")
            for address in addresses:
                parse_address(address)
        names = ", ".join(str(gid) for gid in sorted(groups))
        joining = [(gid, list(groups[gid])) for gid in sorted(groups)]
        try:
            return await self._change(f"join of group {names}", Join(*NO_SESSION, joining))
        except GroupExists:
            corrected = await correction(self, self._cluster, groups)
            if corrected is None:
                raise
        try:
            return await self._change(f"join of group {names}", corrected)
        except GroupExists as error:
            raise error.because("these aren't the addresses of its members; `raftkv-ctl Status` lists them") from None

    async def _former_addresses(self, gid: int) -> tuple[str, ...]:
        return await former_addresses(self, self._cluster, gid)

    async def leave(self, gids: Sequence[int], *, force: bool = False) -> int:
        """Remove groups. Return the new configuration number. Raise NoSuchGroup or LastGroup.

        The last group can leave only if it confirms that its shards are empty. `force` skips this check and discards
        all data; it is refused with BadRequest while any replica of the group responds.
        """
        if not gids:
            raise BadRequest("Leave requires at least one group")
        if force:
            latest = await self.query()
            if not latest.groups.keys() - set(gids):
                await self._check_lost({gid: latest.groups[gid] for gid in gids if gid in latest.groups})
                await self._check_held_nowhere(latest, set(gids))
        name = f"leave of group {', '.join(str(gid) for gid in gids)}"
        for _ in range(LEAVES_MAX):
            try:
                return await self._change(name, (ForceLeave if force else Leave)(*NO_SESSION, list(gids)))
            except LastGroup:
                pass
            with contextlib.suppress(DrainOver):
                return await self._last_leave(name, list(gids))
        raise DrainOver

    async def _last_leave(self, name: str, gids: list[int]) -> int:
        """Let `gids`, which are all groups of the map, leave if none of them holds data. Raise LastGroup, DrainOver.

        Meanwhile the groups don't serve their shards. If they can't leave they serve them again, even if this process
        dies.
        """
        latest = await self.query()
        leave_num = await self._change(name, BeginLastLeave(*NO_SESSION, gids, latest.num))
        try:
            for gid in gids:
                await self._close_shards(gid, latest, leave_num)
            return await self._change(name, FinishLastLeave(*NO_SESSION, gids, leave_num))
        except BaseException:
            with contextlib.suppress(RaftKVError):
                await self._change(f"cancellation of the {name}", CancelLastLeave(*NO_SESSION, leave_num))
            raise

    async def _close_shards(self, gid: int, latest: ShardMap, leave_num: int) -> None:
        cluster = self._cluster
        call = cluster.call(f"drain of group {gid}", None, timeout_s=CLOSE_WAIT_S)
        route = Route(latest.num, cluster.router.replicas(latest, gid))
        try:
            await cluster.caller.ask(
                call, partial(fixed_route, route), CloseShards(leave_num, latest.num), lambda reply: reply
            )
        except NotAuthenticated:
            raise
        except (Unavailable, HandshakeRefused) as error:
            raise LastGroup(gid) from error

    async def _check_lost(self, groups: Mapping[int, Sequence[str]]) -> None:
        """Raise BadRequest if a replica of these groups answers that still has its data: then that isn't given up."""
        for gid, address in (await living(self, "shardkv", groups)).items():
            raise BadRequest(
                f"group {gid} responds at {address}, and force is only for lost groups; join another group to receive "
                "the shards"
            )

    async def _check_held_nowhere(self, latest: ShardMap, gids: set[int]) -> None:
        """Raise BadRequest if a group that has left answers and still holds shards of `gids`: their data isn't lost.

        By configuration `latest` these shards belong to the groups `gids`. But those haven't asked for them yet, and
        until they do the old owner serves them.
        """
        call = self._cluster.call("query")
        groups = dict((await self._cluster.router.fetch(call, LATEST)).locations)
        async for config in all_configs(self, latest):
            if config.given_up_ms:
                break
            for gid, addresses in config.groups.items():
                groups.setdefault(gid, addresses)

        async def held(address: str) -> list[int]:
            status = await status_unless_dead(self, address)
            return [] if status is None else [shard for shard, _ in status.get("shards") or ()]

        asked = [(gid, address) for gid in sorted(groups.keys() - gids) for address in groups[gid]]
        found = await gather_ordered([held(address) for _, address in asked], STATUS_AT_ONCE)
        for (gid, address), shards in zip(asked, found, strict=True):
            if shards:
                raise BadRequest(
                    f"group {gid} has left, but responds at {address} and still holds {len(shards)} shards; join it "
                    "again to avoid losing data"
                )

    async def foresee_loss(self, gids: Sequence[int], *, role: str = "shardkv") -> Forecast:
        """Return a forecast of the data loss from declaring these groups lost. This changes nothing.

        Use it for groups whose disks are all gone. With role "coordinator", the groups are coordinator groups. Raise
        BadRequest if any of their replicas responds, LastGroup if no group would remain to serve shards, and
        Unavailable if the loss can't be determined now.
        """
        if not gids:
            raise BadRequest("Leave requires at least one group")
        return await (foresee_coordinators if role == "coordinator" else foresee)(self, gids)

    async def give_up_lost(self, forecast: Forecast) -> int:
        """Declare the groups of a fresh `foresee_loss` forecast lost. Return the latest configuration number.

        Their shards are reassigned to other groups, and the shards that the forecast lists as lost restart empty. Raise
        BadRequest if the shard map has changed since the forecast.
        """
        gids, shards, kept = list(forecast.gids), list(forecast.shards), list(forecast.kept)
        loss = DeclareLost(*NO_SESSION, forecast.role, gids, forecast.config_num, shards, kept)
        return await self._change(f"loss of {forecast.role} {', '.join(map(str, gids))}", loss, "leave")

    async def held_shards(self, gid: int, addresses: Sequence[str]) -> HeldShards:
        """Return the shards that a group currently holds, according to its leader. `addresses` are its replicas."""
        route = Route(LATEST, Replicas("shardkv", gid, tuple(addresses), self._cluster.rng))
        call = self._cluster.call(f"shards of group {gid}")
        decode = partial(_decoded, HeldShards, "a shard list request")
        return await self._cluster.caller.ask(call, partial(fixed_route, route), ReadShards(NO_FLAGS, shard=0), decode)

    async def move(self, shard: int, gid: int) -> int:
        """Move one shard to a group. Return the new configuration number. Raise BadShard or NoSuchGroup."""
        name = f"move of shard {shard} to group {gid}"
        return await self._change(name, Move(*NO_SESSION, shard, gid), "move")

    async def query(self, num: int | None = None) -> ShardMap:
        """Return configuration `num` of the shard map, or the latest one. Raise NoSuchConfig."""
        if num is not None and num < 0:
            raise BadRequest(f"configurations are numbered from 0, not {num}")
        call = self._cluster.call("query")
        return (await self._cluster.router.fetch(call, LATEST if num is None else num)).shard_map

    async def wait_beyond(self, num: int) -> ShardMap:
        """Return the latest shard map. If its number isn't above `num`, wait up to a second for a newer one."""
        call = self._cluster.call("query")
        return (await self._cluster.router.fetch_beyond(call, num)).shard_map

    async def coordinators(self) -> dict[int, tuple[str, ...]]:
        """Return the addresses of each registered coordinator group, by gid."""
        call = self._cluster.call("query")
        return dict((await self._cluster.router.fetch(call, LATEST)).coordinators)

    async def moved_away(self) -> dict[int, tuple[str, ...]]:
        """Return the current addresses, by gid, of groups that have left and changed address since they joined."""
        call = self._cluster.call("query")
        return dict((await self._cluster.router.fetch(call, LATEST)).locations)

    async def _controller_addresses(self) -> tuple[str, ...]:
        """Return the controllers' current addresses. The given ones may be outdated, or nodes that only redirect."""
        call = self._cluster.call("query")
        return (await self._cluster.router.fetch(call, LATEST)).controllers

    async def status(self) -> dict[str, Status | RaftKVError]:
        """Return each controller's status by address, or the error for a controller that doesn't respond."""

        async def one(address: str) -> Status | RaftKVError:
            try:
                return await self.status_of(address)
            except RaftKVError as error:
                return error

        async def ask(addresses: Sequence[str]) -> dict[str, Status | RaftKVError]:
            answers = await gather_ordered([one(address) for address in addresses], STATUS_AT_ONCE)
            return dict(zip(addresses, answers, strict=True))

        given = await ask(self._cluster.addresses)
        if any(isinstance(answer, NotLeader) for answer in given.values()):  # a node that runs no controller
            with contextlib.suppress(Unavailable):
                return await ask(await self._controller_addresses())
        return given

    async def status_of(self, address: str) -> Status:
        """Return the status of the daemon at `address`, whatever its role.

        The request is not retried, because no other daemon can answer it. Raise Unavailable if there is no response.
        """
        return _status(await self._ask_one(self._cluster.call("status"), address, GetStatus()))

    async def raise_level(self, number: int) -> None:
        """Raise the cluster version to `number`. The controllers are upgraded first, and the groups follow.

        `admin/upgrade.py` checks whether the cluster is ready. Afterwards the cluster may use the features of the
        new version, and releases that don't support that version can no longer open the data.

        Raise Unavailable while a controller doesn't respond or doesn't support the version, and BadRequest if the
        leader doesn't support it.
        """
        call = self._cluster.call(f"upgrade to cluster version {number}", is_write=True)
        route = self._cluster.router.controllers_route
        await self._cluster.caller.ask(call, route, Upgrade(number), lambda reply: reply)

    async def change_members(
        self, role: str, gid: int, op: MemberOp, place: int, address: str | None = None, *, seen: int = -1
    ) -> MemberChange:
        """Start to replace, add or remove the replica with ID `place`, and return once the request is committed.

        The group's leader completes the change; `raftkv.client.admin.members` reports its progress. `role` is the role
        of the group's daemons, and `gid` is ignored for controllers. `address` is the new daemon's address, by default
        that of the replica it replaces. `seen` is the log index of the membership that the caller last saw, or -1.

        Repeating a change in progress is harmless. Raise BadRequest with the reason if the group refuses the change, or
        NoSuchGroup.
        """
        call = self._cluster.call(f"{op.name.lower()} of replica {place}", is_write=True, command=op.name.lower())
        route_of = await self._route_to(role, gid)
        request = _MEMBER_CHANGES[op](place, address, seen)
        return await self._cluster.caller.ask(
            call, route_of, request, partial(_decoded, MemberChange, "a membership change")
        )

    async def _route_to(self, role: str, gid: int) -> Callable[[Call], Awaitable[Route]]:
        """Return the function that finds the leader of any group, for `Caller.ask`. Raise NoSuchGroup."""
        router = self._cluster.router
        if role == "controller":
            return router.controllers_route
        if role == "coordinator":
            await router.find_coordinators(self._cluster.call("query"))
            return lambda call: router.coordinators_route(call, gid)
        latest = await self.query()
        if gid not in latest.groups:
            raise NoSuchGroup(gid)
        # Not those that the router remembers: they may have moved since this client looked last.
        route = Route(latest.num, Replicas("shardkv", gid, latest.groups[gid], self._cluster.rng))
        return partial(fixed_route, route)

    async def transfer(self, address: str, target: int | None = None) -> None:
        """Ask the leader at `address` to transfer leadership to replica `target`, or to the most up-to-date replica.

        Raise NotLeader or Unavailable.
        """
        target_id = -1 if target is None else target
        await self._ask_one(self._cluster.call("transfer"), address, Transfer(target_id))

    async def health_of(self, address: str) -> Status:
        """Like `status_of`, but needs no login. Without `monitor`, it has only the identity and readiness."""
        return _status(await self._ask_one(self._cluster.call("status"), address, GetHealth()))

    # ---- users

    async def users(self) -> Users:
        """Return the authentication mode, and all users with their permissions."""
        return await list_users(self._cluster)

    async def new_secret(self, name: str, *, keep_old: bool = False) -> UserChange:
        """Generate a secret for a user, and create the user if needed. The result's `secret` is the only copy.

        The secret replaces the user's credentials, unless `keep_old` is true. Replacing is a revocation, as in `deny`.
        """
        return await (await commit_secret(self, name, keep_old=keep_old)).wait()

    async def use_certificate(self, name: str, *, keep_old: bool = False) -> UserChange:
        """Like `new_secret`, but the new credential is any client certificate whose common name is `name`."""
        return await self._change_users("secret", SetSecret(*NO_SESSION, name, CERTIFICATE, keep_old))

    async def drop_old_secret(self, name: str) -> UserChange:
        """Revoke the older of a user's two credentials. Raise Unconfirmed as `deny` does."""
        return await self._change_users("secret", SetSecret(*NO_SESSION, name, None, False), revokes=True)

    async def allow(
        self, name: str, permissions: str | Iterable[str], prefix: bytes | str = OMITTED, *, all: bool = False
    ) -> UserChange:
        """Grant permissions, such as "read,write", on the keys or channels under `prefix`.

        Without a prefix, or with `all=True`, the grant is cluster-wide. An empty prefix alone raises BadRequest, and
        so does a prefix with "admin", "backup" or "monitor", which it can't limit.
        """
        bits, prefix = _bits(permissions), prefix_of_grant("allow", prefix, all)
        if prefix and (unlimited := bits & CLUSTER_WIDE & ~SCRIPT):  # a script reaches only the keys of other grants
            names = ",".join(names_of(unlimited))
            raise BadRequest(f"a prefix can't limit {names}; grant that in a separate call, without a prefix")
        return await self._change_users("allow", Allow(*NO_SESSION, name, bits, prefix))

    async def deny(
        self, name: str, permissions: str | Iterable[str], prefix: bytes | str = OMITTED, *, all: bool = False
    ) -> UserChange:
        """Revoke permissions under `prefix`, which is as in `allow`. Once this returns, no new request can use them.

        Raise BadRequest if another grant would still give them, and Unconfirmed if a replica doesn't confirm in time.
        """
        prefix = prefix_of_grant("deny", prefix, all)
        return await self._change_users("deny", Deny(*NO_SESSION, name, _bits(permissions), prefix), revokes=True)

    async def remove_user(self, name: str) -> UserChange:
        """Remove a user, and close its connections. Raise Unconfirmed as `deny` does."""
        return await self._change_users("deny", RemoveUser(*NO_SESSION, name), revokes=True)

    async def set_auth(self, mode: Literal["off", "trial", "on"]) -> UserChange:
        """Set the authentication mode. In "trial", requests that lack a permission are audited, but executed.

        For "on", all daemons must respond and have the cluster key, and the caller must be an admin or have the key.
        """
        if mode not in ("off", "trial", "on"):
            raise BadRequest(f"the authentication mode must be off, trial or on, not {mode!r}")
        rollout = await Rollout.begin(self)
        if mode == "on" and (await self.users()).mode != "on":
            await rollout.check_keys()
        change, _ = await submit(self._cluster, "auth", SetAuthMode(*NO_SESSION, int(Mode[mode.upper()])))
        return await rollout.wait(change, revokes=mode == "on")

    async def confirm_users(self) -> UserChange:
        """Wait until all replicas have the current user table, and so all revocations. Raise Unconfirmed."""
        rollout = await Rollout.begin(self)
        return await rollout.wait(UserChange((await self.users()).table, False), revokes=True)

    async def _change_users(
        self, command: str, request: UserCommand, *, revokes: bool = False, secret: str = ""
    ) -> UserChange:
        return await (await commit(self, command, request, revokes=revokes, secret=secret)).wait()

    def unsettled_writes(self, of: asyncio.Task[Any] | None = None) -> list[str]:
        """See `RaftKV.unsettled_writes`."""
        return self._cluster.unsettled_writes(of)

    async def close(self) -> None:
        """Close the connections. Requests in progress fail."""
        await self._cluster.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        await self.close()

    # ---- inside

    async def _change(self, name: str, change: ControlCommand, command: str | None = None) -> int:
        """Execute a command at the controllers. Return the number in its result, usually the new configuration's."""
        call = self._cluster.call(name, is_write=True, command=command)
        await self._cluster.router.shard_map(call)  # brings the cluster time, for the command's timestamp
        return await self._cluster.write(call, CONTROLLERS_SHARD, change, int)

    async def _ask_one(self, call: Call, address: str, request: Request) -> Any:
        parse_address(address)
        try:
            return await self._request_at(call, address, request)
        except HandshakeRefused as error:
            error.withheld = self._cluster.pool.withheld
            raise

    async def _request_at(self, call: Call, address: str, request: Request) -> Any:
        channel = await self._cluster.pool.get(address, timeout_s=call.timeout_s)
        if call.has_hashes:
            channel.check_secrecy()
        left_s = call.deadline - asyncio.get_running_loop().time()
        try:
            return await channel.request(*encode(request), timeout_s=max(left_s, 0.001))
        except ConnectionLost as error:
            if type(request) is GetStatus and channel.revocation is not None:
                if self._cluster.pool.has_password_file and left_s > 0:
                    return await self._ask_one(call, address, request)
                raise channel.revocation from None
            raise Unavailable(str(error)) from None
        except Unavailable as error:
            if type(request) is GetStatus and type(error) is Unavailable:  # the daemon's own answer
                raise StatusWithheld(*error.args) from None
            raise


def _status(body: Any) -> Status:
    if type(body) is not dict or not all(type(key) is str for key in body):
        raise bad_reply("a status request")
    return body


def _bits(permissions: str | Iterable[str]) -> int:
    return bits_of([name.strip() for name in permissions.split(",")] if isinstance(permissions, str) else permissions)


def _decoded(kind: type[T], request: str, body: Any) -> T:
    try:
        return decode(kind, body)
    except Malformed:
        raise bad_reply(request) from None
