"""Rules of authentication, each with a way to switch it off in the real daemons or the SDK."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raftkv.client.admin.users import Rollout, UserChange
from raftkv.daemons import member
from raftkv.daemons.remote.map_follower import ControllerPolls, MapFollower
from raftkv.daemons.server import dispatch
from raftkv.daemons.server.access import checks, handshake
from raftkv.daemons.server.access.freshness import confirm_table
from raftkv.daemons.server.access.logins import Login, Logins
from raftkv.machines.commands.keys import ShardWrite
from raftkv.machines.commands.transactions import TxnPrepare, TxnVote
from raftkv.machines.users import UserTable
from raftkv.protocol.messages import credentials_in, decode_hello
from raftkv.protocol.requests.reads import ReadRequest
from raftkv.protocol.transport.connection import Connection
from raftkv.protocol.users import USER
from raftkv.sim.scenario import Scenario, load
from tests.sim.ablations import Ablation

AUTH = load("auth")
REVOKED = ("RevocationHolds",)
IMPOSTOR = ("OnlyDaemonsActAsDaemons",)


def only(name: str, at_once: int = 1, **faults: float) -> Scenario:
    """Return a short `auth` with these faults, in which authentication is on from the start."""
    return replace(
        AUTH,
        name=f"auth, {name}",
        virtual_seconds=20,
        operations_min=0,
        faults_min=0,
        auth=replace(AUTH.auth, born_closed=1.0, revocations_min=0, think_s=(0.05, 0.2), holds_locks=False),
        nemesis=replace(AUTH.nemesis, faults=faults, at_once=at_once, start_s=(6.0, 6.0)),
    )


def deny_does_not_wait(patch: pytest.MonkeyPatch) -> None:
    async def wait(self: Rollout, change: UserChange, *, revokes: bool) -> UserChange:
        return change

    patch.setattr(Rollout, "wait", wait)


def deny_waits_for_leaders(patch: pytest.MonkeyPatch) -> None:
    survey = Rollout._survey

    async def leaders(self: Rollout, known: dict[str, Any]) -> dict[str, Any]:
        answers = await survey(self, known)
        return {at: each for at, each in answers.items() if not isinstance(each, dict) or each["state"] == "leader"}

    patch.setattr(Rollout, "_survey", leaders)


def table_trusted_after_a_restart(patch: pytest.MonkeyPatch) -> None:
    async def trusting(logins: Logins, *rest: Any) -> None:
        if "prober0" in logins.table.users:  # with an older one, AllowedIsNeverRefused would come first
            logins.confirm()
        await confirm_table(logins, *rest)

    patch.setattr(member, "confirm_table", trusting)


def connections_keep_permissions(patch: pytest.MonkeyPatch) -> None:
    refresh = Logins._refresh

    def without_users(self: Logins) -> None:
        kept = {login: None for login in self._logins if login.permissions.write and not login.is_node}
        for login in kept:
            del self._logins[login]
        refresh(self)
        self._logins.update(kept)

    patch.setattr(Logins, "_refresh", without_users)


def relay_not_checked(patch: pytest.MonkeyPatch) -> None:
    """Any user may have a get or a put relayed."""

    def trusting(logins: Logins, login: Login, kind: Any, is_relayed: bool) -> bool:
        is_trusted = is_relayed and issubclass(kind, ReadRequest | ShardWrite) and not login.is_anonymous
        return not is_trusted and checks.check_kind(logins, login, kind, is_relayed)

    patch.setattr(dispatch, "check_kind", trusting)


def no_forwarding_fence(patch: pytest.MonkeyPatch) -> None:
    trust = Logins.trust
    patch.setattr(Logins, "trust", lambda self, login, users_num: trust(self, login, -1))


def configuration_before_table(patch: pytest.MonkeyPatch) -> None:
    """A group that is behind logs the configurations, and fetches the user table with its next poll."""
    query = ControllerPolls._query

    async def hiding(self: ControllerPolls, *args: Any) -> Any:
        assert isinstance(self, MapFollower)
        config, reply = await query(self, *args)
        is_behind = self._machine.config_num < config.num
        return config, reply._replace(auth=reply.auth._replace(users_num=0)) if is_behind else reply

    patch.setattr(MapFollower, "_query", hiding)


def table_not_reloaded(patch: pytest.MonkeyPatch) -> None:
    load_table = UserTable.load
    patch.setattr(UserTable, "load", lambda self, engine: None if self.num else load_table(self, engine))


def daemon_hello_believed(patch: pytest.MonkeyPatch) -> None:
    checked = handshake.Handshake.on_hello

    def on_hello(self: handshake.Handshake, connection: Connection, frame: list[Any]) -> None:
        hello = decode_hello(frame)
        if hello.role != "client" and credentials_in(frame) is None:
            self.login = self._logins.connect(connection.peername, None, connection.refuse)
            self._admit(connection, hello, self.login)
        else:
            checked(self, connection, frame)

    patch.setattr(handshake.Handshake, "on_hello", on_hello)


def users_may_prepare(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(TxnPrepare, "permission", USER)
    patch.setattr(TxnPrepare, "needs", lambda _: ())
    patch.setattr(TxnVote, "permission", USER)
    patch.setattr(TxnVote, "needs", lambda _: ())


def refusal_before_confirmation(patch: pytest.MonkeyPatch) -> None:
    """A restarted replica answers Denied instead of Unavailable until it has confirmed its table."""
    refuse = Logins.refuse

    def hasty(self: Logins, login: Login, *request: Any, **options: Any) -> None:
        with pytest.MonkeyPatch.context() as briefly:
            briefly.setattr(Logins, "is_ready", True)
            refuse(self, login, *request, **options)

    patch.setattr(Logins, "refuse", hasty)


def renewals_not_checked(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(checks, "_revoked_lock", lambda *_: None)


CALM = only("calm")
LOCKS = replace(CALM, name="auth, locks", auth=replace(CALM.auth, holds_locks=True))
RESTARTS = only("restarts", at_once=4, power_after_revocation=1)
STALE_GROUP = only("stale group", stale_group=1)
SNAPSHOTS = only("snapshots", isolate_follower=1, power_loss=1)
SNAPSHOTS = replace(SNAPSHOTS, cluster=replace(AUTH.cluster, snapshot_entries=(5, 5)))

AUTH_ABLATIONS = {
    "deny does not wait for replicas": Ablation(deny_does_not_wait, CALM, REVOKED, 10),
    "deny waits only for leaders": Ablation(deny_waits_for_leaders, only("followers", isolate_follower=1), REVOKED, 10),
    "user table not confirmed after a restart": Ablation(table_trusted_after_a_restart, RESTARTS, REVOKED, 30),
    "open connections keep their permissions": Ablation(connections_keep_permissions, CALM, REVOKED, 10),
    "relayed request not checked": Ablation(relay_not_checked, CALM, REVOKED, 10),
    "renewal of a lock not checked": Ablation(renewals_not_checked, LOCKS, REVOKED, 10),
    "no forwarding fence": Ablation(no_forwarding_fence, STALE_GROUP, REVOKED, 10),
    "configuration logged before the user table": Ablation(configuration_before_table, STALE_GROUP, REVOKED, 20),
    "user table not reloaded after a snapshot": Ablation(table_not_reloaded, SNAPSHOTS, ("SameUserTable",), 10),
    "daemon's hello accepted without the cluster key": Ablation(daemon_hello_believed, CALM, IMPOSTOR, 10),
    "users may prepare transactions": Ablation(users_may_prepare, CALM, IMPOSTOR, 10),
    "users refused before the user table is confirmed": Ablation(
        refusal_before_confirmation, RESTARTS, ("AllowedIsNeverRefused",), 10
    ),
}
