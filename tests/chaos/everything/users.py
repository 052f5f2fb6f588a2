"""Turns authentication on, and then alternately grants and revokes the access of one user, the prober.

After each change the prober reads and writes, with the SDK and at every gateway, over the connections that it already
has. `raftkv.sim.auth.revocations` judges the results. AllowedIsNeverRefused: no daemon refuses the workloads' user.
"""

import asyncio
from functools import partial

import hiredis

from raftkv.protocol.errors import BadRequest, Denied, NotAuthenticated, OutcomeUnknown, RaftKVError, Unavailable
from raftkv.sim.auth.revocations import ANONYMOUS, PROBER, Revocations
from raftkv.sim.workloads.redis_user import ERRORS
from tests.chaos.everything.gateway import Connection
from tests.chaos.everything.stage import until_done

WORKER = "worker"
PREFIX = b"prober/"
PERMISSIONS = ("read", "write")
TIMEOUT_S = 2.0
ADMIN_TIMEOUT_S = 10.0
THINK_S = 2.0


class ScannedRevocations(Revocations):
    """Takes the prober's keys from the last scan, instead of from the replicas' engines."""

    stored = frozenset()

    def _stored_keys(self):
        return self.stored


class Users:
    def __init__(self, stage):
        self._stage = stage
        self._revocations = ScannedRevocations(stage)

    async def set_up(self):
        async with self._stage.cluster.operator(ADMIN_TIMEOUT_S) as admin:
            await until_done(admin.new_secret, "admin")
            await until_done(admin.allow, "admin", "admin")
            self._stage.login = {"user": WORKER, "password": (await until_done(admin.new_secret, WORKER)).secret}
            await until_done(admin.allow, WORKER, "write,script")
            await until_done(admin.set_auth, "on")
        self._revocations.revoked([ANONYMOUS])

    def clients(self):
        return [self._administer()]

    async def _administer(self):
        """One client sends all changes. Its session keeps one that timed out from being applied after a later one."""
        async with self._stage.cluster.operator(ADMIN_TIMEOUT_S) as admin, self._stage.connect() as kv:
            await self._stage.repeat(partial(self._grant_and_revoke, admin, kv), THINK_S)

    async def _grant_and_revoke(self, admin, kv):
        stage, revocations = self._stage, self._revocations
        secret = (await admin.new_secret(PROBER)).secret
        await self._scan(kv)
        revocations.granting((PROBER, each) for each in PERMISSIONS)
        await admin.allow(PROBER, PERMISSIONS, PREFIX)
        stage.probes.hit("grants")
        lost, revoke = stage.rng.choice(
            [
                (["write"], partial(admin.deny, PROBER, "write", PREFIX)),
                (PERMISSIONS, partial(admin.deny, PROBER, PERMISSIONS, PREFIX)),
                ([secret], partial(admin.new_secret, PROBER)),
                ([secret], partial(_remove_prober, admin)),
            ]
        )
        prober = Prober(stage, revocations, secret)
        try:
            await prober.probe_all()
            await until_done(revoke)
            revocations.revoked((PROBER, each) for each in lost)
            stage.probes.hit("revocations")
            for _ in range(2):
                await prober.probe_all()
                await asyncio.sleep(stage.rng.uniform(0, THINK_S))
        finally:
            await prober.close()

    async def _scan(self, kv):
        self._revocations.stored = {key async for key, _ in kv.scan(PREFIX)}

    async def check(self, kv):
        await self._scan(kv)
        self._revocations.check_final_data()
        for daemon in self._stage.cluster.daemons + self._stage.cluster.others:
            for line in refusals_of_worker(daemon.log()):
                self._stage.violate(f"AllowedIsNeverRefused: {line}")


async def _remove_prober(admin):
    try:
        await admin.remove_user(PROBER)
    except BadRequest:  # an earlier attempt was committed, but not confirmed
        await admin.confirm_users()


def refusals_of_worker(log):
    """Return the worker's refusals and failed logins: all its audit records except those of its prefix deletions."""
    return [line for line in log.splitlines() if f'"user": "{WORKER}"' in line and '"event": "change"' not in line]


class Prober:
    """The clients that use one secret, and an anonymous one."""

    def __init__(self, stage, revocations, secret):
        self._stage = stage
        self._revocations = revocations
        self._secret = secret
        self._kv = stage.connect(
            TIMEOUT_S, user=PROBER, password=secret, reads=stage.rng.choice(("leader", "follower"))
        )
        self._anonymous = stage.connect(TIMEOUT_S, user=None, password=None)
        self._connections = {}

    async def close(self):
        for connection in self._connections.values():
            connection.close()
        await self._kv.close()
        await self._anonymous.close()

    async def probe_all(self):
        probes = [
            self._probe("get", "read", self._kv.get),
            self._probe("put", "write", lambda key: self._kv.put(key, b"")),
            self._probe("transaction", "write", lambda key: self._kv.run_transaction(lambda txn: txn.put(key, b""))),
            self._probe("anonymous put", "write", lambda key: self._anonymous.put(key, b""), is_anonymous=True),
        ]
        for daemon in self._stage.cluster.data_daemons:
            permission = self._stage.rng.choice(PERMISSIONS)
            send = partial(self._ask_gateway, daemon, permission)
            probes.append(self._probe(f"Redis {permission} at {daemon.name}", permission, send))
        await asyncio.gather(*probes)

    async def _probe(self, text, permission, send, *, is_anonymous=False):
        key = PREFIX + self._stage.recorder.token()
        needs = [ANONYMOUS] if is_anonymous else [(PROBER, self._secret), (PROBER, permission)]
        request = self._revocations.sending(f"{text} of {key}", needs, [key] if permission == "write" else [])
        try:
            await send(key)
        except RaftKVError as error:
            self._revocations.answered(request, error)
            if request.is_forbidden and isinstance(error, Denied | NotAuthenticated):
                self._stage.probes.hit(f"{'anonymous' if is_anonymous else 'revoked'} requests refused")
        else:
            self._revocations.answered(request, None)
            self._stage.probes.hit("allowed requests served")

    async def _ask_gateway(self, daemon, permission, key):
        connection, replies = self._connections.get(daemon), []
        if connection is None or not connection.is_open:
            connection = self._connections[daemon] = await Connection.open(daemon, PROBER, self._secret)
        if not connection.is_open:
            raise Unavailable("no connection, or no login")
        command = [b"SET", key, b""] if permission == "write" else [b"GET", key]
        if not await connection.ask([command], replies.extend, TIMEOUT_S):
            raise OutcomeUnknown("no reply")
        if isinstance(replies[0], hiredis.ReplyError):
            text = str(replies[0])
            raise next((ERRORS[start] for start in ERRORS if text.startswith(start)), Unavailable)(text)
