"""Makes a commit depend on the absence of the keys that it writes, without reading them first."""

from __future__ import annotations

from os.path import commonprefix

from raftkv.client.txn.core import TransactionCore
from raftkv.client.txn.scanned import Scanned, ScannedRanges
from raftkv.machines.key_ranges import KeyRange
from raftkv.machines.revisions import ABSENT_MARK
from raftkv.machines.slots import shard_of
from raftkv.protocol.cluster_versions import RANGES_VERSION
from raftkv.protocol.limits import KEY_BYTES_MAX

RANGE_KEYS_MIN = 64


def assume_absent(txn: TransactionCore, *, may_scan: bool) -> None:
    """Make the commit fail with a Conflict if a written key exists. `txn` has read nothing, and writes in one shard.

    With `may_scan`, keys that were written in order are checked as one empty range, which costs each replica one seek
    instead of a lookup for each key. That needs the read permission on the range, and also fails for other keys in it.
    """
    keys = list(txn._writes)
    may_scan = may_scan and len(keys) >= RANGE_KEYS_MIN and txn._cluster.router.cluster_version >= RANGES_VERSION
    if may_scan and keys == sorted(keys) and len(keys[-1]) < KEY_BYTES_MAX:
        low, high = keys[0], keys[-1] + b"\0"
        prefix = commonprefix([low, high]) or b""  # noqa: RUF071 - keys aren't paths
        txn._ranges = ScannedRanges([Scanned(KeyRange(prefix, low, high), {shard_of(low, txn._shards): ()})])
    else:
        txn._versions.update(dict.fromkeys(keys, ABSENT_MARK))
