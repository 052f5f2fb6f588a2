"""Backup messages. The body of a BACKUP request is [op, barrier number, … arguments]; see `BackupOp`.

The backup client sets a write barrier on all groups at once. While the barrier holds, one replica of each group copies
its state. `raftkv/raft/halt.py` describes the write barrier.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, NamedTuple

from raftkv.protocol.errors import Malformed, show_value
from raftkv.raft.halt import NUMBER_MAX

READ_BYTES_MAX = 1 << 20
"""How much one READ returns at most."""
DESCRIBE_WAIT_S = 0.5
"""How long the answer to a DESCRIBE waits for the copy."""
IDLE_S = 60.0
"""A copy that nobody has asked about for this time is removed: whoever wanted it is gone."""


class BackupOp(IntEnum):
    HALT = 1
    """To the leader: let the halt begin. Answer: [0, whether the group is halted by it]."""
    GO_ON = 2
    """To the leader: end the halt. Answer: [0, whether it has lasted until this moment]."""
    PREPARE = 3
    """To any replica: copy the state of that halt when it comes. Answer, once little is left to flush: []."""
    DESCRIBE = 4
    """To that replica. Answer: [] while the copy is being made, and then [its shards as `Placement.held_shards` says,
    the store's id, size of the copy's stream, [[name, size, crc32] of each file]]."""
    READ = 5
    """To that replica. Arguments: offset, length. Answer: [bytes of the copy's stream]. The stream is that of a
    snapshot (`storage/checkpoint.py`), which ends with the files in their order."""
    DROP = 6
    """To that replica: remove the copy. Answer: []. Whoever asks about it afterwards gets `Expired`."""
    DIGEST = 7
    """To that replica, if it supports cluster version 3: check all files, and hash the copy. Answer: [a `DigestState`,
    its value]."""


class DigestState(IntEnum):
    READING = 0
    """The value is the number of bytes read so far. The client asks again."""
    DONE = 1
    """The value is the encoded sections (`storage/inspection.py`), which may be more than an array can hold."""
    DAMAGED = 2
    """The value is the name of the damaged file."""


class BackupBody(NamedTuple):
    op: BackupOp
    number: int
    offset: int = 0
    length: int = 0


def decode_backup_body(body: list[Any]) -> BackupBody:
    """Decode the body of a BACKUP request. Raise Malformed."""
    items = 4 if body and body[0] == BackupOp.READ else 2
    good = len(body) == items and all(type(item) is int and 0 <= item <= NUMBER_MAX for item in body)
    if not good or body[0] not in tuple(BackupOp) or body[1] == 0:
        raise Malformed(f"the body of a BACKUP is [op, number, …], not {show_value(body)}")
    op, *numbers = body
    return BackupBody(BackupOp(op), *numbers)
