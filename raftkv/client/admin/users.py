"""Changes users and permissions at the controllers, and waits until the replicas have the change.

A change takes effect at each replica when that replica applies it. So a revocation holds only once *every* replica has
confirmed it: a follower serves reads and Redis clients, too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Protocol, cast

from raftkv.client.admin.past_owners import LOOK_BACK_MAX, Queried, look_back
from raftkv.client.admin.status import UNFORMED
from raftkv.client.rpc.cluster import Cluster, bad_reply
from raftkv.client.rpc.pool import Pool
from raftkv.client.rpc.retry import brief
from raftkv.client.rpc.routing import LATEST
from raftkv.client.tasks import gather_ordered
from raftkv.machines.commands.base import CONTROLLERS_SHARD, NO_SESSION
from raftkv.machines.commands.controller import AddUser, ControlCommand, SetSecret, UserCommand
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.credentials import Password, hash_secret, new_secret
from raftkv.protocol.errors import BadRequest, NoAnswer, NotAuthenticated, RaftKVError, Unavailable, Unconfirmed
from raftkv.protocol.limits import HANDSHAKE_S_MAX
from raftkv.protocol.replies.config import ConfigReply, decode_config_reply
from raftkv.protocol.replies.status import StatusReply
from raftkv.protocol.request_codec import encode
from raftkv.protocol.requests.cluster import LATEST_CONFIG, GetHealth, ListUsers
from raftkv.protocol.users import CERTIFICATE, Mode, Outcome, name_problem, names_of

ANSWER_TIMEOUT_S = 1.0
POLL_S = 0.02
POLL_S_MAX = 0.5
GRANT_WAIT_S = 3.0
"""How long a change that revokes nothing waits for replicas that respond but are behind."""
ASKED_AT_ONCE = 64
_LONG_GONE = f"groups that left more than {LOOK_BACK_MAX} configurations ago"

Answer = StatusReply | RaftKVError
"""A reply to HEALTH, or the error. Without the monitor permission it has only the fields of `HealthReply`."""


class Client(Queried, Protocol):
    """The part of `Controllers` that is used here."""

    _cluster: Cluster

    async def moved_away(self) -> Mapping[int, Sequence[str]]: ...


class Grant(NamedTuple):
    """Permissions on the keys or channels under `prefix`. Cluster-wide permissions have the empty prefix."""

    prefix: bytes
    permissions: tuple[str, ...]


class UserInfo(NamedTuple):
    """A user: how many secrets it has, whether a client certificate with its name logs it in, and its grants."""

    name: str
    secrets: int
    certificate: bool
    grants: tuple[Grant, ...]


class Users(NamedTuple):
    """The user table: the authentication mode ("off", "trial" or "on"), the table's number, and the users by name."""

    mode: str
    table: int
    users: tuple[UserInfo, ...]


class UserChange(NamedTuple):
    """The result of a change: the table's number after it, and whether it changed anything.

    `lagging` describes each replica that has not confirmed the change. `secret` is the new secret, if there is one.
    """

    table: int
    changed: bool
    lagging: tuple[str, ...] = ()
    secret: str = ""

    def __repr__(self) -> str:
        return f"UserChange(table={self.table}, changed={self.changed}, lagging={self.lagging})"


async def standing(client: Client) -> ConfigReply:
    """Return all that the controllers tell any user with the latest shard map, such as the authentication mode."""
    cluster = client._cluster
    route = cluster.router.controllers_route
    return await cluster.caller.ask(cluster.call("query"), route, LATEST_CONFIG, decode_config_reply)


async def list_users(cluster: Cluster) -> Users:
    """Return the user table."""
    call = cluster.call("users")
    route = cluster.router.controllers_route
    return await cluster.caller.ask(call, route, ListUsers(), _decode_users)


async def submit(cluster: Cluster, command: str, change: ControlCommand) -> tuple[UserChange, bool]:
    """Have the controllers execute a command. Also return whether it revoked a credential or a permission."""
    call = cluster.call(command, is_write=True)
    call.has_hashes = _has_hashes(change)
    await cluster.router.shard_map(call)  # brings the cluster time, for the command's timestamp
    outcome = Outcome.unpack(await cluster.write(call, CONTROLLERS_SHARD, change, int))
    return UserChange(outcome.num, outcome.has_changed), outcome.has_revoked


def _has_hashes(change: ControlCommand) -> bool:
    if isinstance(change, AddUser):
        return any(each != CERTIFICATE for each in change.credentials)
    return isinstance(change, SetSecret) and change.credential not in (None, CERTIFICATE)


class Committed(NamedTuple):
    """A change that the controllers have committed, and that the replicas may still lack."""

    change: UserChange
    revokes: bool
    rollout: Rollout

    async def wait(self) -> UserChange:
        return await self.rollout.wait(self.change, revokes=self.revokes)


async def commit(
    client: Client, command: str, request: UserCommand, *, revokes: bool = False, secret: str = ""
) -> Committed:
    """Commit a change of a user. With `revokes`, the wait is that of a revocation even for a repetition.

    `secret` is the user's new secret. If that is the client's own user, the client logs in with it from then on.
    """
    name, pool = request.name, client._cluster.pool
    if (problem := name_problem(name)) is not None:
        raise BadRequest(problem)
    rollout = await Rollout.begin(client, name)
    change, has_revoked = await submit(client._cluster, command, request)
    if isinstance(pool.credentials, Password) and pool.credentials.user == name:
        if secret:
            pool.credentials = Password(name, secret)
        elif revokes or has_revoked:
            pool.rotation_grace_s = 0.0  # the client has revoked its own access, so no new secret will follow
    return Committed(change._replace(secret=secret), revokes or has_revoked, rollout)


async def commit_secret(client: Client, name: str, *, keep_old: bool) -> Committed:
    """Generate a secret for a user, and commit it."""
    secret = new_secret()
    return await commit(
        client, "secret", SetSecret(*NO_SESSION, name, hash_secret(secret.encode()), keep_old), secret=secret
    )


class Rollout:
    """Asks all replicas which user table they have. Call `begin` before the change, and `wait` after it."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._cluster = client._cluster
        self._map: ShardMap | None = None
        self._listed: list[str] = []
        self._found_before: list[str] = []
        self._is_logged_out = False

    @classmethod
    async def begin(cls, client: Client, name: str | None = None) -> Rollout:
        """Prepare for a change of the user `name`.

        The caller may revoke its own access, and then can't learn of members and departed groups any more. So if `name`
        may be the caller, they are found now.
        """
        rollout = cls(client)
        await rollout._list_replicas()
        pool = client._cluster.pool
        by_certificate = pool.credentials is None and pool.ssl is not None
        if (by_certificate and name) or (isinstance(pool.credentials, Password) and pool.credentials.user == name):
            rollout._found_before = [address for address in await rollout._survey({}) if address != _LONG_GONE]
        return rollout

    async def check_keys(self) -> None:
        """Raise unless all daemons respond, and have a cluster key in common."""
        answers = await self._survey({})
        silent = [f"{address} ({error})" for address, error in answers.items() if isinstance(error, RaftKVError)]
        if silent:
            raise Unavailable(f"nothing was changed: can't check the cluster key of {_some(silent)}")
        statuses = {address: each for address, each in answers.items() if isinstance(each, dict)}
        keys = {address: set(each["auth"]["keys"]) for address, each in statuses.items()}
        if keyless := [address for address, ids in keys.items() if not ids]:
            raise BadRequest(f"no cluster key at {_some(keyless)}; restart all daemons with --cluster-key first")
        if not set.intersection(*keys.values()):
            raise BadRequest("the daemons have no cluster key in common; give them all the same --cluster-key file")

    async def wait(self, change: UserChange, *, revokes: bool) -> UserChange:
        """Wait until all replicas have table `change.table`. Return the change, with the replicas that don't.

        A revocation waits until the client's timeout, and then raises Unconfirmed. Any other change doesn't wait for
        replicas that don't respond.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + (self._cluster.timeout_s if revokes else min(self._cluster.timeout_s, GRANT_WAIT_S))
        confirmed: dict[str, Answer] = {}
        pause_s = POLL_S
        while True:
            try:
                await self._list_again()
                answers = await self._survey(confirmed)
            except RaftKVError as error:
                answers = {"the controllers": error}
            confirmed = {address: each for address, each in answers.items() if _has_table(each, change.table)}
            lagging = {address: each for address, each in answers.items() if address not in confirmed}
            is_hopeless = not revokes and all(isinstance(each, RaftKVError) for each in lagging.values())
            if not lagging or is_hopeless or loop.time() + pause_s >= deadline_s:
                break
            await asyncio.sleep(pause_s)
            pause_s = min(1.5 * pause_s, POLL_S_MAX)
        change = change._replace(lagging=tuple(_describe(address, each) for address, each in lagging.items()))
        if lagging and revokes:
            raise Unconfirmed(change.lagging, change.secret)
        return change

    async def _list_replicas(self) -> None:
        fetched = await self._cluster.router.fetch(self._cluster.call("query"), LATEST)
        groups = [*fetched.shard_map.groups.values(), *fetched.coordinators.values()]
        self._map = fetched.shard_map
        self._listed = [*fetched.controllers, *_flat(groups)]

    async def _list_again(self) -> None:
        """A group that joins after this call logs the new table before it gets a shard."""
        try:
            if not self._is_logged_out:
                await self._list_replicas()
        except NotAuthenticated:
            self._is_logged_out = True

    async def _survey(self, known: dict[str, Answer]) -> dict[str, Answer]:
        """Ask the listed replicas, the members that they report, and departed groups that may still hold a shard."""
        answers: dict[str, Answer] = {}
        await self._ask_all([*self._listed, *self._found_before], answers, known)
        latest = self._map
        if latest is None or self._found_before or self._is_logged_out or not (moving := _unserved(latest, answers)):
            return answers
        past = await look_back(self._client, latest, moving)
        moved = await self._client.moved_away()
        departed = [moved.get(gid, at) for gid, at in past.addresses.items() if gid not in latest.groups]
        if departed or not past.is_whole:  # ask everyone again, so that the end of the migrations is noticed
            fresh: dict[str, Answer] = {}
            await self._ask_all(self._listed, fresh, {})
            answers.update({address: each for address, each in fresh.items() if isinstance(each, dict)})
            if _unserved(latest, answers):
                await self._ask_all(_flat(departed), answers, {})
            if not past.is_whole and _unserved(latest, answers):
                answers[_LONG_GONE] = Unavailable("no known group serves some shards")
        return answers

    async def _ask_all(self, addresses: Iterable[str], answers: dict[str, Answer], known: dict[str, Answer]) -> None:
        while new := [address for address in dict.fromkeys(addresses) if address not in answers]:
            asked = [address for address in new if address not in known]
            answers.update({address: known[address] for address in new if address in known})
            found = await gather_ordered([self._ask(address) for address in asked], ASKED_AT_ONCE)
            answers.update(zip(asked, found, strict=True))
            addresses = _flat(_members_of(answers[address]) for address in new)

    async def _ask(self, address: str) -> Answer:
        """Ask without a login if the caller's is refused: it may be revoked, or too new for this replica."""
        anonymous = Pool(self._cluster.pool.ssl)
        anonymous.cluster_id = self._cluster.pool.cluster_id
        try:
            with suppress(NotAuthenticated):
                if not self._is_logged_out:
                    return await _health(self._cluster.pool, address)
            return await _health(anonymous, address)
        except RaftKVError as error:
            return error
        finally:
            await anonymous.close()


async def _health(pool: Pool, address: str) -> StatusReply:
    channel = await pool.get(address, timeout_s=HANDSHAKE_S_MAX)
    try:
        body = await channel.request(*encode(GetHealth()), timeout_s=ANSWER_TIMEOUT_S)
    except NoAnswer:
        channel.abort("no answer")  # the connection may be half-open
        raise
    if type(body) is not dict:
        raise bad_reply("a status request")
    return cast("StatusReply", body)


def _unserved(latest: ShardMap, answers: dict[str, Answer]) -> list[int]:
    """Return the shards that a group other than those in `answers` may serve.

    A group that has the latest configuration hands a shard over only to its owner in that one, or in a later one.
    """
    served = {
        shard
        for each in answers.values()
        if isinstance(each, dict) and each.get("role") == "shardkv" and each.get("config_num", 0) >= latest.num
        for shard, state in each.get("shards", ())
        if state == "serving"
    }
    return [shard for shard, gid in enumerate(latest.owners) if gid and shard not in served]


def _has_table(answer: Answer, table: int) -> bool:
    """A daemon with an empty directory counts: it has no data, and gets the table with its group's log."""
    return isinstance(answer, dict) and (answer.get("state") == UNFORMED or _table_of(answer) >= table)


def _members_of(answer: Answer) -> list[str]:
    members = answer.get("membership", {}).get("members", ()) if isinstance(answer, dict) else ()
    return [member["address"] for member in members if member["address"]]


def _table_of(answer: Answer) -> int:
    return answer["auth"]["table"] if isinstance(answer, dict) else -1


def _describe(address: str, answer: Answer) -> str:
    if isinstance(answer, RaftKVError):
        return f"{address} ({brief(answer)})"
    return f"{address} (at user table {_table_of(answer)})"


def _flat(groups: Iterable[Iterable[str]]) -> list[str]:
    return [address for group in groups for address in group]


def _some(items: list[str]) -> str:
    return ", ".join(items[:5]) + (f" and {len(items) - 5} more" if len(items) > 5 else "")


def _decode_users(body: Any) -> Users:
    try:
        num, mode, rows = body[:3]
        users = [
            UserInfo(name, secrets, certificate, _decode_grants(grants)) for name, secrets, certificate, grants in rows
        ]
        return Users(Mode(mode).name.lower(), num, tuple(users))
    except (TypeError, ValueError):
        raise bad_reply("a request for the users") from None


def _decode_grants(grants: Any) -> tuple[Grant, ...]:
    return tuple(Grant(prefix, tuple(names_of(bits))) for prefix, bits in sorted(dict(grants).items()))
