"""A count can be restricted to some shards, as for DBSIZE in Redis Cluster mode."""

from raftkv.client.ranges.scan import Tally, key_range
from raftkv.machines.slots import shard_of
from tests.acceptance.kv_rig import Rig


def test_count_covers_only_the_given_shards_and_range() -> None:
    keys = [b"%02d" % number for number in range(40)]
    with Rig(1, 0) as rig:
        clerk = rig.clerk()
        clerk.do(clerk.kv.put_many(dict.fromkeys(keys, b"")))
        shards = clerk.do(clerk.kv.shard_count())
        for only in (set(), {shard_of(keys[10], shards)}, set(range(0, shards, 2))):
            tally = Tally(None)
            clerk.do(clerk.kv._scanner(key_range(b"", b"10", b"30"), keys_only=True).count(tally, only))
            assert tally.total == sum(shard_of(key, shards) in only for key in keys[10:30])
