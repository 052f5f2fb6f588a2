"""Random changes of users, which the streams of `tests/machines/streams.py` lack. The baseline imports this too."""

from __future__ import annotations

import hashlib
import random
from typing import Any

from raftkv.machines.coordinator import CoordinatorMachine
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.users import ADMIN, CERTIFICATE, MONITOR, READ, WRITE
from tests.compatibility.old_release import CLUSTER_VERSIONS, VERSION
from tests.machines.support import Controllers, Replica
from tests.wire import ADD_USER, ALLOW, AUTH, DENY, REMOVE_USER, SECRET


def random_change(rng: random.Random) -> list[Any]:
    name, secret = rng.choice("abc"), rng.randbytes(32)
    permission, prefix = rng.choice([(ADMIN, b""), (MONITOR, b""), (READ, b"a"), (WRITE, b"a"), (WRITE, b"ab")])
    return rng.choice(
        [
            [SECRET, name, rng.choice([secret, CERTIFICATE, None]), rng.random() < 0.5],
            [ALLOW, name, permission, prefix],
            [DENY, name, permission, prefix],
            [ADD_USER, name, [secret], [[prefix, permission]]],
            [REMOVE_USER, name],
            [AUTH, rng.randrange(3)],
        ]
    )


def digest(seed: int) -> str:
    """Return a digest of the rows of the controllers, a group and the coordinators after each change."""
    rng, running = random.Random(seed), hashlib.sha256()
    controllers = Controllers()
    copies: list[Replica[Any]] = [Replica(KvMachine(1)), Replica(CoordinatorMachine())]
    for replica in (controllers, *copies):
        replica.machine.set_cluster_version(CLUSTER_VERSIONS[VERSION])
    table = controllers.machine.users
    for _ in range(200):
        since = table.num
        controllers.run_one(controllers.client.command(*random_change(rng), shard=-1))
        update = table.changes_since(since)
        for copy in copies:
            assert copy.run_one(update)[0] == 0
        running.update(repr([sorted(replica.engine.rows.items()) for replica in (controllers, *copies)]).encode())
    assert table.num > 30
    return running.hexdigest()
