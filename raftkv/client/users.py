"""Changes users and permissions at the controllers, and waits until the replicas have the change.

A change takes effect at each replica when that replica applies it. So a revocation holds only once *every* replica has
confirmed it: a follower serves reads and Redis clients, too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from raftkv.client.cluster import CONTROLLERS_SHARD, Cluster, bad_reply
from raftkv.client.past_owners import look_back
from raftkv.client.pool import Pool
from raftkv.client.retry import brief
from raftkv.client.routing import LATEST
from raftkv.client.tasks import gather_ordered
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.errors import BadRequest, Denied, NoAnswer, NotAuthenticated, RaftKVError, Unavailable, Unconfirmed
from raftkv.protocol.levels import USERS_LEVEL
from raftkv.protocol.messages import Verb
from raftkv.protocol.users import Mode, Outcome, UsersOp, names_of

if TYPE_CHECKING:
    from raftkv.client.controllers import Controllers

ANSWER_TIMEOUT_S = 1.0
POLL_S = 0.02
POLL_S_MAX = 0.5
GRANT_WAIT_S = 3.0
"""How long a change that revokes nothing waits for replicas that respond but are behind."""
ASKED_AT_ONCE = 64

Answer = dict[str, Any] | RaftKVError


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


async def list_users(cluster: Cluster) -> Users:
    route = cluster.router.controllers_route
    return await cluster.caller.ask(cluster.call("users"), route, Verb.USERS, [UsersOp.LIST], _decode_users)


async def submit(cluster: Cluster, command: str, op: int, args: Sequence[Any]) -> tuple[UserChange, bool]:
    """Have the controllers execute a command. Also return whether it revoked a credential or a permission."""
    call = cluster.call(command, is_write=True)
    await cluster.router.shard_map(call)  # brings the cluster time, with which the command is stamped
    outcome = Outcome.unpack(await cluster.write(call, CONTROLLERS_SHARD, op, args, int))
    return UserChange(outcome.num, outcome.has_changed), outcome.has_revoked


class Rollout:
    """Asks all replicas which user table they have. Use it in `async with`, which closes its connections.

    The caller may revoke its own access. So the replicas are listed before the change, and are asked without a login
    once the caller's is refused.
    """

    def __init__(self, client: Controllers, cluster: Cluster) -> None:
        self._client = client
        self._cluster = cluster
        self._anonymous = Pool(cluster.pool.ssl)
        self._map: ShardMap | None = None
        self._listed: list[str] = []

    async def __aenter__(self) -> Rollout:
        await self._list_replicas()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._anonymous.close()

    async def check_keys(self) -> None:
        """Raise unless all daemons respond, have a cluster key in common, and are at a version that has users."""
        answers = await self._survey({})
        silent = [f"{address} ({error})" for address, error in answers.items() if isinstance(error, RaftKVError)]
        if silent:
            raise Unavailable(f"nothing was changed: can't check the cluster key of {_some(silent)}")
        statuses = {address: each for address, each in answers.items() if isinstance(each, dict)}
        keys = {address: set(each.get("auth", {}).get("keys", ())) for address, each in statuses.items()}
        if keyless := [address for address, ids in keys.items() if not ids]:
            raise BadRequest(f"no cluster key at {_some(keyless)}; restart all daemons with --cluster-key first")
        if not set.intersection(*keys.values()):
            raise BadRequest("the daemons have no cluster key in common; give them all the same --cluster-key file")
        if behind := [address for address, each in statuses.items() if each.get("level", 0) < USERS_LEVEL]:
            raise BadRequest(f"cluster version below {USERS_LEVEL} at {_some(behind)}; run `raftkv-ctl upgrade` first")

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
            confirmed = {address: each for address, each in answers.items() if _table_of(each) >= change.table}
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
        self._listed = [*(fetched.controllers or self._cluster.addresses), *_flat(groups)]

    async def _list_again(self) -> None:
        """A group that joins after this call logs the new table before it gets a shard."""
        try:
            await self._list_replicas()
        except NotAuthenticated:
            self._map = None

    async def _survey(self, known: dict[str, Answer]) -> dict[str, Answer]:
        """Ask the listed replicas, the members that they report, and departed groups that may still hold a shard."""
        answers: dict[str, Answer] = {}
        await self._ask_all(self._listed, answers, known)
        latest = self._map
        if latest is not None and (moving := _not_served_by_owner(latest, answers)):
            past = await look_back(self._client, latest, moving)
            moved = await self._client.moved_away()
            departed = [moved.get(gid, at) for gid, at in past.addresses.items() if gid not in latest.groups]
            if departed:  # ask everyone again, so that the end of the migrations is noticed
                answers = {}
                await self._ask_all(self._listed, answers, {})
                if _not_served_by_owner(latest, answers):
                    await self._ask_all(_flat(departed), answers, known)
        return answers

    async def _ask_all(self, addresses: Iterable[str], answers: dict[str, Answer], known: dict[str, Answer]) -> None:
        while new := [address for address in dict.fromkeys(addresses) if address not in answers]:
            asked = [address for address in new if address not in known]
            answers.update({address: known[address] for address in new if address in known})
            found = await gather_ordered([self._ask(address) for address in asked], ASKED_AT_ONCE)
            answers.update(zip(asked, found, strict=True))
            addresses = _flat(_members_of(answers[address]) for address in new)

    async def _ask(self, address: str) -> Answer:
        try:
            try:
                return await _request(self._cluster.pool, address, Verb.STATUS)
            except (NotAuthenticated, Denied):
                return await _request(self._anonymous, address, Verb.HEALTH)
        except RaftKVError as error:
            return error


async def _request(pool: Pool, address: str, verb: int) -> dict[str, Any]:
    channel = await pool.get(address, timeout_s=ANSWER_TIMEOUT_S)
    try:
        body = await channel.request(verb, [], timeout_s=ANSWER_TIMEOUT_S)
    except NoAnswer:
        channel.abort("no answer")  # the connection may be half-open
        raise
    if type(body) is not dict:
        raise bad_reply("a status request")
    return body


def _not_served_by_owner(latest: ShardMap, answers: dict[str, Answer]) -> list[int]:
    served = {
        (shard, each["gid"])
        for each in answers.values()
        if isinstance(each, dict) and each.get("config_num", 0) >= latest.num
        for shard, state in each.get("shards", ())
        if state == "serving"
    }
    return [shard for shard, gid in enumerate(latest.owners) if gid and (shard, gid) not in served]


def _members_of(answer: Answer) -> list[str]:
    members = answer.get("membership", {}).get("members", ()) if isinstance(answer, dict) else ()
    return [member["address"] for member in members if member["address"]]


def _table_of(answer: Answer) -> int:
    return int(answer.get("auth", {}).get("table", -1)) if isinstance(answer, dict) else -1


def _describe(address: str, answer: Answer) -> str:
    if isinstance(answer, RaftKVError):
        return f"{address} ({brief(answer)})"
    if answer.get("level", 0) < USERS_LEVEL:
        return f"{address} (below cluster version {USERS_LEVEL})"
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
