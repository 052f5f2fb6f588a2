"""A `RedisRig` with users, and with a record of everything that commands reach."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

from raftkv.protocol.credentials import hash_secret
from raftkv.protocol.users import Mode, User
from tests.redis.matrix import Grants
from tests.redis.rig import RedisRig, decoded, many, on_a_leader

SECRET = "rkv_" + "5e" * 32
"""Every user has this secret."""
NO_KEY = "NOPERM this user has no permissions to access one of the keys used as arguments"
NO_CHANNEL = "NOPERM this user has no permissions to access one of the channels used as arguments"
NOAUTH = "NOAUTH Authentication required."


class OneShard:
    """Stands in for the scanner's SDK."""

    async def shard_count(self) -> int:
        return 1

    async def scan_shard(self, shard: int, prefix: bytes, *, after: bytes | None, limit: int, keys_only: bool) -> Any:
        keys = [key for key in (b"a/1", b"a/2", b"b/1", b"b/2") if key.startswith(prefix) and key > (after or b"")]
        value: Any = type("Value", (), {"ttl_s": None})
        return [(key, value) for key in keys[:limit]], keys[limit - 1] if len(keys) > limit else None

    async def scan_shards(self, shards: list[int], prefix: bytes, *, limit: int, keys_only: bool) -> Any:
        return {}

    def _scanner(self, keys: Any, keys_only: bool) -> Any:
        async def count(tally: Any, only: set[int] | None) -> None:
            page, _ = await self.scan_shard(0, keys.prefix, after=keys.low, limit=10, keys_only=True)
            await tally.add(len(page))

        return SimpleNamespace(count=count)

    async def clear_shard(self, shard: int, prefix: bytes, *, spared: bytes, all: bool) -> None:
        pass


class Client:
    def __init__(self, rig: RedisRig) -> None:
        self._rig = rig
        self.connection, self.transport = rig.connect()

    def send(self, *commands: str | list[str]) -> None:
        self.connection.data_received(many(*commands))

    def replies(self) -> list[Any]:
        return decoded(self.transport.drain())

    async def call(self, *commands: str | list[str]) -> list[Any]:
        self.send(*commands)
        for _ in range(10):
            if self.connection.pipeline.queue:
                await self._rig.rig.commit_all()
        return self.replies()


class AuthRig:
    """`reached` has the calls that have read, written, published or broadcast; `audit` has the audit records."""

    def __init__(self, rig: RedisRig) -> None:
        self.rig = rig
        self.reached: list[Any] = []
        self.audit: list[dict[str, Any]] = []
        rig.remote.is_serving = True
        gateway = rig.gateway
        gateway.scanner._kv = kv = OneShard()  # type: ignore[assignment]
        rig.logins.audit.refusal = rig.logins.audit.change = self.audit.append  # type: ignore[method-assign,assignment]
        for owner, name in (
            (rig.rig.replica, "submit"), (rig.role, "look_up"), (rig.executor.local, "value"), (rig.remote, "_add"),
            (gateway.bus, "publish"), (gateway.bus.subscriptions, "add"), (gateway, "broadcast"), (kv, "shard_count"),
        ):  # fmt: skip
            self._spy(owner, name)

    def _spy(self, owner: Any, name: str) -> None:
        method = getattr(owner, name)

        def noted(*args: Any) -> Any:
            self.reached.append((name, args))
            return method(*args)

        setattr(owner, name, noted)

    def change(self, mode: Mode = Mode.ON, **users: Grants | None) -> None:
        """Apply a new user table, in which these users have these grants. None removes a user."""
        table = self.rig.logins.table
        for name, grants in users.items():
            if grants is None:
                del table.users[name]
            else:
                table.users[name] = User((hash_secret(SECRET.encode()),), grants)
        table.num = table.revoked_num = table.num + 1
        table.mode = mode
        self.rig.logins.applied()

    def client(self, user: str = "") -> Client:
        client = Client(self.rig)
        if user:
            client.send(f"AUTH {user} {SECRET}")
            assert client.replies() == [b"OK"]
        return client


def with_users(script: Callable[[AuthRig], Awaitable[None]], mode: Mode = Mode.ON, **users: Grants) -> None:
    async def run(rig: RedisRig) -> None:
        auth = AuthRig(rig)
        auth.change(mode, **users)
        await script(auth)

    on_a_leader(run)
