"""Which errors the Redis users of the scenario `queues` accept."""

import random
from unittest.mock import AsyncMock, MagicMock

import hiredis
import pytest

from raftkv.sim.queues.users import Records, User
from tests.virtual import run_virtual


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("is_same_key", [False, True])
def test_wrongtype_is_valid_only_after_the_users_own_psetex(is_late, is_same_key):
    cluster, rng, pending = MagicMock(), random.Random(1), []
    cluster.recorder.token.return_value, cluster.world.scheduler.now = b"1.", 0.0
    rng.random, rng.choice = lambda: 0.0 if is_same_key else 0.9, lambda options: options[-1]

    async def ask(commands, written, timeout_s):
        name = commands[0][0]
        if name == b"SADD":
            pending.append(written)
        else:
            written([b"OK"])
        if name == (b"MULTI" if is_late else b"SADD"):
            pending.pop()([hiredis.ReplyError("WRONGTYPE")])
        return name != b"SADD"

    user = User(cluster, Records(), rng, 1.0)
    user.connection, user._helper, user.connect = MagicMock(ask=ask), user, AsyncMock()
    run_virtual(user.watch())
    assert cluster.violate.call_count == (0 if is_late and is_same_key else 1)
