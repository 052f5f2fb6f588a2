"""BACKUP requests. The client sets a write barrier (`raft/write_barrier.py`) on all groups at once.

While the barrier holds, one replica of each group copies its state. `SetWriteBarrier` and `BackupGoOn` go to the
leader, and the other requests to that replica.
"""

from __future__ import annotations

from enum import IntEnum

from raftkv.protocol.fields import Number, Positive
from raftkv.protocol.messages import Verb
from raftkv.protocol.requests.base import Request
from raftkv.protocol.users import BACKUP

READ_BYTES_MAX = 1 << 20
"""The most that one `BackupRead` returns."""
DESCRIBE_WAIT_S = 0.5
"""How long the answer to a DESCRIBE waits for the copy."""
IDLE_S = 60.0
"""A copy without a request for this long is removed, because its client is gone."""


class DigestState(IntEnum):
    READING = 0
    """The value is the number of bytes read so far. The client asks again."""
    DONE = 1
    """The value is the encoded sections (`storage/inspection.py`), which may be more than an array can hold."""
    DAMAGED = 2
    """The value is the name of the damaged file."""


class BackupRequest(Request):
    """`number` identifies the write barrier. A backup has all keys, and the hashes of all secrets."""

    verb = Verb.BACKUP
    permission = BACKUP

    number: Positive


class SetWriteBarrier(BackupRequest, tag=1):
    """Set the barrier. Reply: [0, whether this barrier holds]."""

    label = "backup_halt"
    is_audited = True


class BackupGoOn(BackupRequest, tag=2):
    """Lift the barrier. Reply: [0, whether it has held until now]."""


class BackupPrepare(BackupRequest, tag=3):
    """Copy the state at the barrier, once that is set. The reply comes when little is left to flush."""

    is_audited = True


class BackupDescribe(BackupRequest, tag=4):
    """Reply: [] until the copy is made, then [held shards, store ID, size of the stream, [[file, size, crc32] …]].

    The gids of the coordinator groups whose logs decide a prepared transaction follow, and then
    [[shard, chain, position] …] of the trails.
    """


class BackupRead(BackupRequest, tag=5):
    """Reply: [bytes of the copy's stream]. That is a snapshot's (`storage/checkpoint.py`), and ends with the files."""

    offset: Number
    length: Number


class BackupDrop(BackupRequest, tag=6):
    """Remove the copy. Later requests for it get `Expired`."""


class BackupDigest(BackupRequest, tag=7):
    """Check all files, and hash the copy. Reply: [a `DigestState`, its value]."""
