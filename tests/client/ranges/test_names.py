"""`ls` against a model, on the real daemons in simulation."""

import asyncio
import random
import re

import pytest

from raftkv.client.collections import Collections
from raftkv.client.ranges.scan import Scanner
from raftkv.machines.collections import operations as op
from raftkv.machines.shardkv.keys import ranges
from raftkv.protocol.errors import BadRequest
from tests.daemons.coordinator.rig import TxnRig

pytestmark = pytest.mark.long

PIECES = [b"a", b"b", b"/", b":", b"0", b".", b"\0", b"\xff", b"\xff", b"{t}", "é".encode()]


def model(keys, prefix, delimiter):
    pattern = re.compile(b".*?(?:%s)|.*" % (b"[/:]" if delimiter is None else re.escape(delimiter)), re.DOTALL)
    return sorted({prefix + pattern.match(key[len(prefix) :])[0] for key in keys if key.startswith(prefix)})


async def listed(kv, *prefix, **options):
    return [name async for name in kv.ls(*prefix, **options)]


@pytest.mark.parametrize("seed", [3, 4])
def test_ls_agrees_with_a_model(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(ranges, "SEEKS_MAX", 3 if seed % 2 else 256)
    monkeypatch.setattr("raftkv.daemons.shardkv.purges.Purges.applied", lambda _: None)  # expired rows stay

    def random_key(most):
        return b"".join(rng.choices(PIECES, k=rng.randint(0, most)))

    keys = sorted({random_key(5) for _ in range(900)} | {b"", b"\xff" * 8192, b"/" * 8192})
    rng.shuffle(keys)
    expired, deleted, collections, strings = keys[:150], keys[150:250], keys[250:280], keys[280:]

    async def check(kv):
        await kv.put_many(dict.fromkeys(deleted, b"v"))
        await kv.put_many(dict.fromkeys(expired, b"v"), ttl_s=1)
        for key in collections:
            await Collections(kv).operate(key, [[op.HASH_PUT, 0, b"field", b"v"]])
        for key in deleted:
            await kv.delete(key)
        await asyncio.sleep(3)
        await kv.put_many(dict.fromkeys(strings, b"v"))  # this also advances the groups' time
        for prefix in [b"", b"", b"\xff", b"/" * 8192, *(random_key(2) for _ in range(25))]:
            for delimiter in (None, rng.choice([b"\xff", b"\0", b"a/", b"\xff\xff", "é".encode(), b"nowhere"])):
                expected = model(strings + collections, prefix, delimiter)
                assert await listed(kv, prefix, delimiter=delimiter) == expected
                for after in (None, random_key(3), *rng.sample(expected, min(3, len(expected))), *expected[-1:]):
                    rest, limit = [name for name in expected if after is None or name > after], rng.choice([0, 1, 9])
                    assert await listed(kv, prefix, delimiter=delimiter, after=after, limit=limit) == rest[:limit]
                assert await listed(kv, prefix, delimiter=delimiter, after=after) == rest

    with TxnRig(seed, servers=1) as rig:
        clerk = rig.clerk()
        clerk.do(check(clerk.kv), 600)


def test_requests_do_not_depend_on_the_keys_below_the_names(monkeypatch):
    send, requests = Scanner._range, []
    monkeypatch.setattr(Scanner, "_range", lambda *arguments: requests.append(1) or send(*arguments))
    with TxnRig(servers=1) as rig:
        clerk = rig.clerk()
        clerk.do(clerk.kv.put_many({f"{name:02}/{number}": "v" for name in range(20) for number in range(200)}), 600)
        assert clerk.do(listed(clerk.kv), 60) == [b"%02d/" % name for name in range(20)]
        assert len(requests) <= 2
        for delimiter in ("", "x" * 65):
            with pytest.raises(BadRequest, match="a delimiter must have 1 to 64 bytes"):
                clerk.do(listed(clerk.kv, delimiter=delimiter), 60)
