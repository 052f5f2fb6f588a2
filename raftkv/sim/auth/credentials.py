"""A cluster key and secrets drawn from a seeded generator. The SDK uses `os.urandom`, which would prevent replay."""

from __future__ import annotations

import random

from raftkv.client.admin.controllers import Controllers
from raftkv.client.admin.users import UserChange
from raftkv.machines.commands.base import NO_SESSION
from raftkv.machines.commands.controller import SetSecret
from raftkv.protocol.credentials import BY_KEY, NONCE_BYTES, SECRET_PREFIX, ClusterKey, hash_secret


class SeededKey(ClusterKey):
    def __init__(self, rng: random.Random) -> None:
        super().__init__([_secret(rng).encode()])
        self._rng = rng

    def to_wire(self) -> list[object]:
        return [BY_KEY, self._rng.randbytes(NONCE_BYTES), -1]


class SeededControllers(Controllers):
    async def new_secret(self, name: str, *, keep_old: bool = False) -> UserChange:
        secret = _secret(self._cluster.rng)
        return await self._change_users(
            "secret", SetSecret(*NO_SESSION, name, hash_secret(secret.encode()), keep_old), secret=secret
        )


def _secret(rng: random.Random) -> str:
    return SECRET_PREFIX + rng.randbytes(32).hex()
