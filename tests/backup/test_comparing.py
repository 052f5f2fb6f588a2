"""The verdicts of `verify`, with scripted replicas."""

import asyncio
import itertools
from collections import Counter

import pytest

from raftkv.backup.comparing import STALL_S, verify
from raftkv.backup.requests import BackupClient
from raftkv.client.admin.members import POLLS_MAX
from raftkv.client.admin.upgrade import releases
from raftkv.machines.rows import KIND_VALUE, Incarnation, shard_prefix
from raftkv.machines.sections import PREFIX_BYTES
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.errors import ConnectFailed, Unavailable
from raftkv.protocol.requests.backups import DigestState
from raftkv.storage.inspection import encode_sections, sections_of
from tests.virtual import run_virtual
from tests.wire import BackupOp


def done(value):
    rows = [(shard_prefix(3, Incarnation(1, 0)) + KIND_VALUE + b"secret", value)]
    return [DigestState.DONE, encode_sections(sections_of(rows, PREFIX_BYTES, print))]


A, B, C = done(b"a"), done(b"b"), done(b"c")
MISSED = Unavailable("the replica missed the write barrier")


class Scripted(BackupClient):
    """A cluster of only controllers. Each answers DIGEST from its script, and then repeats the last answer."""

    def __init__(self, scripts):
        self.scripts = {
            f"host:{at + 1}": itertools.chain(each, itertools.cycle(each[-1:])) for at, each in enumerate(scripts)
        }
        super().__init__(list(self.scripts))
        self.held = set()

    async def query(self):
        return ShardMap(0, (0,), {})

    async def coordinators(self):
        return {}

    moved_away = coordinators

    async def status_of(self, address):
        replica = list(self.scripts).index(address)
        return {
            "role": "controller", "gid": 0, "replica": replica, "address": address, "term": 1, "damaged": None,
            "state": "follower" if replica else "leader", "members": dict(enumerate(self.scripts)),
            "levels": PRESENT.first, "version": PRESENT.name, "level": PRESENT.highest, "halt": 0,
        }  # fmt: skip

    async def backup(self, address, request):
        op, number = BackupOp(request.op()), request.number
        await asyncio.sleep(0.5)
        if op is not BackupOp.DIGEST:
            change = self.held.add if op in (BackupOp.HALT, BackupOp.PREPARE) else self.held.discard
            change((address, number, op in (BackupOp.HALT, BackupOp.GO_ON)))
            return [0, True]
        if isinstance(answer := next(self.scripts[address]), Exception):
            raise answer
        return answer


@pytest.mark.parametrize(
    ("scripts", "verdicts", "reason"),
    [
        ([[A]], "ok", ""),
        ([[A], [A], [A]], "ok ok ok", ""),
        ([[B], [A], [A]], "differs ok ok", "differs from the majority in the values of shard 3;"),
        ([[A], [B], [C]], "differs differs differs", "no majority agrees on the values of shard 3;"),
        ([[A], [B], [MISSED]], "differs differs unverified", "no majority"),
        ([[MISSED, MISSED, A], [A], [A]], "ok ok ok", ""),
        ([[MISSED], [A], [A]], "unverified ok ok", "missed the write barrier"),
        ([[A], [MISSED], [MISSED]], "unverified unverified unverified", "no other replica"),
        ([[[DigestState.DAMAGED, "identity"]], [A], [A]], "damaged ok ok", "identity is damaged"),
        ([[[DigestState.READING, 7]], [A], [A]], "unverified ok ok", "no progress"),
        ([[*([DigestState.READING, at] for at in range(int(4 * STALL_S))), A], [A], [A]], "ok ok ok", ""),
        ([[["nonsense"]], [A], [A]], "unverified ok ok", "a digest request"),
    ],
)
def test_verdicts(scripts, verdicts, reason):
    async def scenario():
        async with Scripted(scripts) as client:
            findings = await verify(client)
        assert [each.verdict for each in findings] == verdicts.split()
        assert findings[0].name == "controller/0" and reason in findings[0].reason
        assert not client.held, "a write barrier or a copy was left behind"

    run_virtual(scenario())


class Stalling(Scripted):
    """Only the first controller's address is given, beside two stale ones. The others miss their first polls."""

    addresses = ("gone:1", "host:1", "gone:2")

    def __init__(self, missed):
        super().__init__([[A], [A], [A]])
        self.missed, self.polls = missed, Counter()

    async def status_of(self, address):
        self.polls[address] += 1
        if address not in self.scripts or (address != "host:1" and self.polls[address] <= self.missed):
            raise ConnectFailed(address, "no connection within 1 s")
        return await super().status_of(address)


@pytest.mark.parametrize(
    ("missed", "polls", "verdict"),
    [(0, 1, "ok"), (1, 2, "ok"), (POLLS_MAX - 1, POLLS_MAX, "ok"), (POLLS_MAX, POLLS_MAX, "unverified")],
)
def test_silent_members_are_polled_again(missed, polls, verdict):
    async def scenario():
        async with Stalling(missed) as client:
            assert [each.verdict for each in await verify(client)] == [verdict] * 3
            assert client.polls["host:2"] == polls
        async with Stalling(missed) as client:
            found = await releases(client, client.addresses, POLLS_MAX)
            assert all(each.release for each in found.daemons) == (verdict == "ok")

    run_virtual(scenario())
